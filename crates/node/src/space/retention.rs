//! The rule for the length of the log. This module does no I/O.
//!
//! A compaction keeps a certain size of applied entries, and is due when they have grown to twice
//! that size. The size is at least the *floor*, which is `NodeConfig::kept_bytes`. If each
//! compaction needs a snapshot, the size is also at least that of the last snapshot. The cost of
//! snapshots thus stays proportional to the bytes of new entries, however large the state is (Raft
//! dissertation, 5.1.2).
//!
//! `NodeConfig::kept_entries` limits the number of entries in the same way. A leader postpones a
//! compaction, up to a limit, while a follower still needs the entries.
//!
//! A host lowers the floor of its nodes while their logs together exceed its budget.
//!
//! A leader also *spares* the entries that a silent member has missed, while they are smaller than
//! the state and thus cheaper to send than a snapshot. A state of unknown size counts as empty.
//! Nothing is spared beyond `kept_entries`, because that many commands are known to be slow.
//!
//! To save memory, the rule records the sizes of *runs* of consecutive entries, not of each entry.

use std::collections::VecDeque;

/// While a follower needs its entries, the log may grow to this multiple of the floor or of the
/// state's size, whichever is larger.
const CATCH_UP_FACTOR: u64 = 8;

/// The number of runs in a log of the floor's size. It sets the precision of a compaction.
pub(crate) const RUNS_PER_FLOOR: u64 = 64;

/// Consecutive entries, which begin at the end of the previous run.
struct Run {
    /// The index after the last entry of the run.
    end: u64,
    bytes: u64,
}

/// The facts about the machine that the rule needs.
#[derive(Clone, Copy)]
pub(crate) struct StateSize {
    /// The size of the last snapshot.
    pub bytes: u64,
    /// Whether each compaction needs a new snapshot.
    pub compaction_needs_snapshot: bool,
}

/// The sizes of the applied entries in the log, and their limits.
///
/// Invariant: the runs cover the entries from `first` to the applied index, and sum up to `bytes`.
pub(crate) struct LogRetention {
    /// The floor in the node's options.
    configured_bytes: u64,
    floor_bytes: u64,
    kept_entries: u64,
    /// The first index of the log.
    first: u64,
    runs: VecDeque<Run>,
    bytes: u64,
    /// The end of the applied entries at the last compaction.
    end_at_compaction: u64,
    /// The first entry that is spared for a silent member.
    spared_index: Option<u64>,
}

impl LogRetention {
    pub(crate) fn new(floor_bytes: u64, kept_entries: Option<u64>, first: u64) -> Self {
        LogRetention {
            configured_bytes: floor_bytes,
            floor_bytes,
            kept_entries: kept_entries.unwrap_or(u64::MAX),
            first,
            runs: VecDeque::new(),
            bytes: 0,
            end_at_compaction: first,
            spared_index: None,
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Makes a compaction due once the log exceeds `bytes_max`, or ends that limit.
    pub(crate) fn limit(&mut self, bytes_max: Option<u64>) {
        let floor_bytes_max = bytes_max.map_or(u64::MAX, |bytes| bytes / 2);
        self.floor_bytes = self.configured_bytes.min(floor_bytes_max);
    }

    /// Returns the size of the applied entries from `index` on. The run that contains `index`
    /// counts in full.
    pub(crate) fn bytes_from(&self, index: u64) -> u64 {
        let runs = self.runs.iter().rev().take_while(|run| run.end > index);
        runs.map(|run| run.bytes).sum()
    }

    /// Chooses the entries to spare until the next call: the most that a silent member has missed,
    /// as long as `is_affordable` accepts their size.
    pub(crate) fn spare(&mut self, missed_indexes: &[u64], is_affordable: impl Fn(u64) -> bool) {
        let indexes = missed_indexes.iter().copied();
        self.spared_index = indexes
            .filter(|index| is_affordable(self.bytes_from(*index)))
            .min();
    }

    /// Returns whether any entries are spared.
    pub(crate) fn is_sparing(&self) -> bool {
        self.spared_index.is_some()
    }

    /// Returns the size of the runs before the spared entries.
    fn unspared_bytes(&self) -> u64 {
        let Some(spared_index) = self.spared_index else {
            return self.bytes;
        };

        let runs = self.runs.iter().take_while(|run| run.end <= spared_index);
        runs.map(|run| run.bytes).sum()
    }

    /// Returns the index after the last applied entry.
    fn end(&self) -> u64 {
        self.runs.back().map_or(self.first, |run| run.end)
    }

    /// Records newly applied entries, which have `bytes` in total and end before the index `end`.
    pub(crate) fn add(&mut self, end: u64, bytes: u64) {
        self.bytes += bytes;

        // Extend the last run as long as it stays small, relative to both the floor and the log.
        let run_bytes_max = self.floor_bytes.min(self.bytes) / RUNS_PER_FLOOR;
        match self.runs.back_mut() {
            Some(last) if last.bytes + bytes <= run_bytes_max => {
                last.end = end;
                last.bytes += bytes;
            }
            _ => self.runs.push_back(Run { end, bytes }),
        }
    }

    /// Records that the log begins at `first` after a compaction or a received snapshot. A run
    /// counts in full until its last entry is deleted.
    pub(crate) fn record_compaction(&mut self, first: u64) {
        while let Some(run) = self.runs.front()
            && run.end <= first
        {
            self.bytes -= run.bytes;
            self.runs.pop_front();
        }

        self.first = first;
        self.end_at_compaction = self.end();
    }

    /// Returns the index at which the log has to begin to keep at most `bytes` of applied entries.
    pub(crate) fn first_index_within(&self, bytes: u64) -> u64 {
        let mut first = self.first;
        let mut remaining_bytes = self.bytes;
        for run in &self.runs {
            if remaining_bytes <= bytes {
                break;
            }
            first = run.end;
            remaining_bytes -= run.bytes;
        }
        first
    }

    /// Returns the new first index of the log if a compaction is due.
    ///
    /// `first_needed` returns the index of the first entry that a follower still needs.
    pub(crate) fn due_compaction(
        &self,
        state: StateSize,
        first_needed: impl FnOnce() -> Option<u64>,
    ) -> Option<u64> {
        let floor_or_state_bytes = self.floor_bytes.max(state.bytes);
        let kept_bytes = if state.compaction_needs_snapshot {
            floor_or_state_bytes
        } else {
            self.floor_bytes
        };

        let entries_max = self.kept_entries.saturating_mul(2);
        let has_too_many_bytes =
            self.bytes > kept_bytes.saturating_mul(2) && self.unspared_bytes() > kept_bytes;
        let has_too_many_entries = self.end() - self.first > entries_max;
        if !has_too_many_bytes && !has_too_many_entries {
            return None;
        }

        let spared_index = self.spared_index.unwrap_or(u64::MAX);
        let first_by_bytes = self.first_index_within(kept_bytes).min(spared_index);
        let first_by_entries = self.end().saturating_sub(self.kept_entries);
        let first = first_by_bytes.max(first_by_entries);

        // Compact in full unless a follower needs the entries, and the log may still grow for it.
        let Some(needed_index) = first_needed() else {
            return Some(first);
        };
        let catch_up_bytes_max = floor_or_state_bytes.saturating_mul(CATCH_UP_FACTOR);
        if needed_index >= first || self.bytes > catch_up_bytes_max {
            return Some(first);
        }

        // A follower still needs some of the entries, so the compaction should wait. But a
        // compaction also stores the state, so waiting makes a restart replay more commands. After
        // `entries_max` commands, compact only up to the first entry that the follower needs.
        let entries_since_compaction = self.end() - self.end_at_compaction;
        if entries_since_compaction > entries_max {
            Some(needed_index)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOR_BYTES: u64 = 100;
    const ENTRY_BYTES: u64 = 10;
    const FIRST_INDEX: u64 = 1;
    const NO_ENTRY_LIMIT: Option<u64> = None;
    const NO_FOLLOWER: Option<u64> = None;
    const FOLLOWER_NEEDS_ENTRY_3: Option<u64> = Some(3);

    /// The numbers of entries in a log before and after a compaction.
    struct EntryCounts {
        before: u64,
        after: u64,
    }

    /// Adds entries of 10 bytes to an empty log with a floor of 100 bytes, until a compaction is
    /// due. Returns the numbers of entries before and after it. `needed_index` is the first entry
    /// that a follower still needs.
    fn first_compaction(
        state: StateSize,
        kept_entries: Option<u64>,
        needed_index: Option<u64>,
    ) -> EntryCounts {
        let mut retention = LogRetention::new(FLOOR_BYTES, kept_entries, FIRST_INDEX);
        for end in 2..10_000 {
            retention.add(end, ENTRY_BYTES);
            if let Some(first) = retention.due_compaction(state, || needed_index) {
                return EntryCounts {
                    before: end - 1,
                    after: end - first,
                };
            }
        }
        panic!("no compaction became due");
    }

    /// Describes a machine in memory, whose last snapshot has `bytes` bytes.
    fn in_memory(bytes: u64) -> StateSize {
        StateSize {
            bytes,
            compaction_needs_snapshot: true,
        }
    }

    /// A state of 5 bytes is below the floor, so the log keeps 100 bytes, or 10 entries, and is
    /// compacted when it exceeds 20. With a state of 500 bytes, these numbers are 50 and 100.
    #[test]
    fn log_is_halved_at_twice_the_larger_of_state_and_floor() {
        let entries = first_compaction(in_memory(5), NO_ENTRY_LIMIT, NO_FOLLOWER);
        assert_eq!(entries.before, 21);
        assert_eq!(entries.after, 10);

        let entries = first_compaction(in_memory(500), NO_ENTRY_LIMIT, NO_FOLLOWER);
        assert_eq!(entries.before, 101);
        assert_eq!(entries.after, 50);
    }

    /// A durable state needs no snapshot, so the floor alone limits the log. While a follower needs
    /// entry 3, the log may grow to eight times the state, which is 400 entries.
    #[test]
    fn durable_state_counts_only_for_a_follower() {
        let state = StateSize {
            bytes: 500,
            compaction_needs_snapshot: false,
        };

        let entries = first_compaction(state, NO_ENTRY_LIMIT, NO_FOLLOWER);
        assert_eq!(entries.before, 21);
        assert_eq!(entries.after, 10);

        let entries = first_compaction(state, NO_ENTRY_LIMIT, FOLLOWER_NEEDS_ENTRY_3);
        assert_eq!(entries.before, 401);
        assert_eq!(entries.after, 10);
    }

    /// With 4 kept entries, the ninth entry causes a compaction. A follower that needs entry 3 does
    /// not delay the compaction, but the entries 3 to 9 remain.
    #[test]
    fn limit_of_entries_is_on_time_but_spares_a_follower() {
        let kept_entries = Some(4);

        let entries = first_compaction(in_memory(5), kept_entries, NO_FOLLOWER);
        assert_eq!(entries.before, 9);
        assert_eq!(entries.after, 4);

        let entries = first_compaction(in_memory(5), kept_entries, FOLLOWER_NEEDS_ENTRY_3);
        assert_eq!(entries.before, 9);
        assert_eq!(entries.after, 7);
    }

    /// Three silent members have missed 900, 400 and 200 bytes, and 500 are affordable.
    #[test]
    fn compaction_spares_the_most_missed_entries_that_are_affordable() {
        let mut retention = LogRetention::new(FLOOR_BYTES, NO_ENTRY_LIMIT, FIRST_INDEX);
        for end in 2..=101 {
            retention.add(end, ENTRY_BYTES);
        }

        retention.spare(&[11, 61, 81], |bytes| bytes < 500);
        assert_eq!(retention.due_compaction(in_memory(0), || None), Some(61));

        retention.record_compaction(61);
        assert_eq!(retention.due_compaction(in_memory(0), || None), None);
    }

    /// The log has one entry of 150 bytes and then 98 entries of 1 byte. Deleting only the first
    /// entry brings it below the floor.
    #[test]
    fn half_of_a_mixed_log_is_counted_in_bytes() {
        let mut retention = LogRetention::new(FLOOR_BYTES, NO_ENTRY_LIMIT, FIRST_INDEX);
        retention.add(2, 150);
        for end in 3..=100 {
            retention.add(end, 1);
        }

        assert_eq!(retention.due_compaction(in_memory(0), || None), Some(2));
        retention.record_compaction(2);
        assert_eq!(retention.bytes(), 98);
    }
}
