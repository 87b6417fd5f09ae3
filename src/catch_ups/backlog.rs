//! The sizes of the entries that a leader applies while a follower catches up.

use std::collections::VecDeque;

use crate::RaftMachineStorage;

/// The size at which a run ends, which is also the most that one read takes.
const RUN_BYTES: u64 = 1 << 20;

/// Consecutive entries, which begin at the end of the previous run.
#[derive(Clone, Debug)]
struct Run {
    /// The index after the last entry of the run.
    end: u64,
    bytes: u64,
}

/// The sizes of the entries that were applied since the first [`count`](Self::count).
///
/// Each entry is read once, just after it was applied, so it usually comes from the cache.
/// [`RaftMachineStorage::entry_bytes`] cannot serve: it would scan the whole backlog of a borrowed
/// database in each call, and its estimates of short ranges do not add up.
///
/// Invariant: the ends of the runs ascend, and the last one is the first uncounted index.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    runs: VecDeque<Run>,
}

impl Backlog {
    /// Reads the newly applied entries up to `applied` from the store and counts their sizes.
    /// Forgets the runs that lie wholly before `first_needed`.
    ///
    /// The first call only sets the start. If it has `applied` 10 and the next call has 15, the
    /// entries 11 to 15 are counted, or only 13 to 15 if `first_needed` is 13 by then.
    pub(super) fn count(&mut self, storage: &RaftMachineStorage, first_needed: u64, applied: u64) {
        let end = applied + 1;
        let mut next = match self.runs.back() {
            Some(last) => last.end.max(first_needed),
            None => end,
        };

        // An unreadable entry counts as empty. The read that needs it will report the error.
        while next < end
            && let Ok(entries) = storage.read_entries(next..end, Some(RUN_BYTES))
            && let Some(last) = entries.last()
        {
            next = last.index + 1;
            let sizes = entries
                .iter()
                .map(|entry| entry.data.len() + entry.context.len());
            self.add(next, sizes.sum::<usize>() as u64);
        }

        let needless_runs = self.runs.partition_point(|run| run.end <= first_needed);
        self.runs.drain(..needless_runs);

        // Make the last run end at `end`, even if no run is left or a read has failed. The next
        // call continues from there.
        self.add(end, 0);
    }

    fn add(&mut self, end: u64, bytes: u64) {
        match self.runs.back_mut() {
            Some(last) if last.bytes < RUN_BYTES || bytes == 0 => {
                last.end = end;
                last.bytes += bytes;
            }
            _ => self.runs.push_back(Run { end, bytes }),
        }
    }

    /// Returns the size of the counted entries from `index` on, with the whole run of `index`.
    pub(super) fn bytes_from(&self, index: u64) -> u64 {
        let runs = self.runs.iter().rev().take_while(|run| run.end > index);
        runs.map(|run| run.bytes).sum()
    }
}
