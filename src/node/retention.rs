//! The rule for the length of the log. Pure.
//!
//! The log is halved when it exceeds twice the larger of the state and a floor. A snapshot thus
//! follows as many bytes of entries as the previous one has, whatever the size of the state (Raft
//! dissertation, 5.1.2).

use std::collections::VecDeque;

/// The multiple of the state or floor to which the log may grow while a follower needs it.
const CATCH_UP_FACTOR: u64 = 8;

/// The number of runs in a log of the floor's size. It sets the precision of a compaction.
pub(super) const RUNS_PER_FLOOR: u64 = 64;

/// Consecutive entries, which begin at the end of the previous run.
struct Run {
    end: u64,
    bytes: u64,
}

/// The facts about the machine that the rule needs.
#[derive(Clone, Copy)]
pub(super) struct StateSize {
    /// The size of the last snapshot.
    pub bytes: u64,
    /// Whether each compaction needs a new snapshot.
    pub is_rewritten: bool,
}

/// The sizes of the applied entries in the log, and their limits.
///
/// Invariant: the runs cover the entries from `first` to the applied index, and sum up to `bytes`.
pub(super) struct Retention {
    floor_bytes: u64,
    kept_entries: u64,
    first: u64,
    runs: VecDeque<Run>,
    bytes: u64,
    /// The end of the applied entries at the last compaction.
    compacted_at: u64,
}

impl Retention {
    pub(super) fn new(floor_bytes: u64, kept_entries: Option<u64>, first: u64) -> Self {
        Retention {
            floor_bytes,
            kept_entries: kept_entries.unwrap_or(u64::MAX),
            first,
            runs: VecDeque::new(),
            bytes: 0,
            compacted_at: first,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn end(&self) -> u64 {
        self.runs.back().map_or(self.first, |run| run.end)
    }

    /// Adds the next applied entries, which precede `end`.
    pub(super) fn add(&mut self, end: u64, bytes: u64) {
        self.bytes += bytes;
        match self.runs.back_mut() {
            Some(last)
                if last.bytes + bytes <= self.floor_bytes.min(self.bytes) / RUNS_PER_FLOOR =>
            {
                last.end = end;
                last.bytes += bytes;
            }
            _ => self.runs.push_back(Run { end, bytes }),
        }
    }

    /// Records that the log begins at `first` after a compaction or a received snapshot. A run
    /// counts in full until its last entry is deleted.
    pub(super) fn compacted(&mut self, first: u64) {
        while let Some(run) = self.runs.front()
            && run.end <= first
        {
            self.bytes -= run.bytes;
            self.runs.pop_front();
        }
        self.first = first;
        self.compacted_at = self.end();
    }

    /// Returns the first index of a log with at most `bytes` of applied entries.
    pub(super) fn first_within(&self, bytes: u64) -> u64 {
        let mut first = self.first;
        let mut left = self.bytes;
        for run in &self.runs {
            if left <= bytes {
                break;
            }
            first = run.end;
            left -= run.bytes;
        }
        first
    }

    /// Returns the new first index if a compaction is due. `needed` returns the first entry that a
    /// follower needs.
    pub(super) fn due(
        &self,
        state: StateSize,
        needed: impl FnOnce() -> Option<u64>,
    ) -> Option<u64> {
        let larger = self.floor_bytes.max(state.bytes);
        let kept_bytes = if state.is_rewritten {
            larger
        } else {
            self.floor_bytes
        };
        let entries_max = self.kept_entries.saturating_mul(2);
        if self.bytes <= kept_bytes.saturating_mul(2) && self.end() - self.first <= entries_max {
            return None;
        }

        let by_entries = self.end().saturating_sub(self.kept_entries);
        let first = self.first_within(kept_bytes).max(by_entries);
        match needed() {
            Some(needed)
                if needed < first && self.bytes <= larger.saturating_mul(CATCH_UP_FACTOR) =>
            {
                // The limit of entries bounds the time of a restart, so its snapshots cannot wait.
                (self.end() - self.compacted_at > entries_max).then_some(needed)
            }
            _ => Some(first),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds entries of 10 bytes to an empty log with a floor of 100 bytes, until a compaction is
    /// due. Returns the numbers of entries before and after it.
    fn first_compaction(state: StateSize, entries: Option<u64>, needed: Option<u64>) -> (u64, u64) {
        let mut retention = Retention::new(100, entries, 1);
        let compaction = (2..10_000).find_map(|end| {
            retention.add(end, 10);
            let first = retention.due(state, || needed)?;
            Some((end - 1, end - first))
        });
        compaction.unwrap()
    }

    fn in_memory(bytes: u64) -> StateSize {
        StateSize {
            bytes,
            is_rewritten: true,
        }
    }

    #[test]
    fn log_is_halved_at_twice_the_larger_of_state_and_floor() {
        assert_eq!(first_compaction(in_memory(5), None, None), (21, 10));
        assert_eq!(first_compaction(in_memory(500), None, None), (101, 50));
    }

    #[test]
    fn durable_state_counts_only_for_a_follower() {
        let state = StateSize {
            bytes: 500,
            is_rewritten: false,
        };
        assert_eq!(first_compaction(state, None, None), (21, 10));
        assert_eq!(first_compaction(state, None, Some(3)), (401, 10));
    }

    #[test]
    fn limit_of_entries_is_on_time_but_spares_a_follower() {
        assert_eq!(first_compaction(in_memory(5), Some(4), None), (9, 4));
        assert_eq!(first_compaction(in_memory(5), Some(4), Some(3)), (9, 7));
    }

    #[test]
    fn half_of_a_mixed_log_is_counted_in_bytes() {
        let mut retention = Retention::new(100, None, 1);
        retention.add(2, 150);
        (3..=100).for_each(|end| retention.add(end, 1));

        assert_eq!(retention.due(in_memory(0), || None), Some(2));
        retention.compacted(2);
        assert_eq!(retention.bytes(), 98);
    }
}
