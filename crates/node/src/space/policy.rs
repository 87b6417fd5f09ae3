//! The decision when to compact the log, and how far. This module does no I/O.
//!
//! A node compacts when the log exceeds the limits of its [`LogRetention`], when a later snapshot
//! might not fit on the disk, and when a write lacks space.

use super::reclaim::Step;
use super::retention::{LogRetention, StateSize};
use crate::replication::catch_up::NeededIndexes;

/// The bytes of applied entries between two checks of the free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 1 << 20;

/// The size of the entries that only nonessential members need is divided by this number. The log
/// is compacted unless a proposal of the resulting size would fit.
const LOOKAHEAD_DIVISOR: u64 = 8;

/// The facts about a node that decide on its next compaction.
#[derive(Clone, Copy)]
pub(crate) struct Facts {
    /// The first index of the log.
    pub first_index: u64,
    pub state: StateSize,
    /// The estimated size of a snapshot of the present state.
    pub snapshot_bytes: u64,
    pub is_job_running: bool,
    /// Whether a job has ended, for whose snapshot a compaction may have waited.
    pub has_job_ended: bool,
    /// Whether a backup needs the log after the stored snapshot.
    pub has_backups: bool,
}

/// A compaction that is due, after which the log should begin at `first_index`.
#[derive(Debug, PartialEq)]
pub(crate) enum Compaction {
    /// The node first raises the stored applied index, which may take a snapshot.
    Begin { first_index: u64 },
    /// A job has ended, so the node only deletes entries. Another snapshot would add no more than
    /// the commands that were applied while the job ran.
    Complete { first_index: u64 },
}

/// The bytes of the entries that were applied since the start of the node or the last attempt at a
/// compaction. They serve as an estimate of the state's growth.
#[derive(Default)]
struct Growth {
    bytes: u64,
    /// The value of `bytes` at the last check of the free disk space.
    checked_bytes: u64,
}

impl Growth {
    /// Returns the growth once per [`SPACE_CHECK_INTERVAL_BYTES`].
    fn take_due_check(&mut self) -> Option<u64> {
        if self.bytes < self.checked_bytes + SPACE_CHECK_INTERVAL_BYTES {
            return None;
        }

        self.checked_bytes = self.bytes;
        Some(self.bytes)
    }
}

/// The sizes of the applied entries, and the needs of the followers.
pub(crate) struct CompactionPolicy {
    pub retention: LogRetention,
    /// The entries that the followers needed at the last tick.
    needed: NeededIndexes,
    growth: Growth,
}

impl CompactionPolicy {
    pub(crate) fn new(retention: LogRetention) -> Self {
        CompactionPolicy {
            retention,
            needed: NeededIndexes::default(),
            growth: Growth::default(),
        }
    }

    /// Records that the entry at `index`, which has `bytes`, is applied.
    pub(crate) fn record_applied(&mut self, index: u64, bytes: u64) {
        self.retention.add(index + 1, bytes);
        self.growth.bytes += bytes;
    }

    /// Records an attempt at a compaction, whether it deletes entries or not.
    pub(crate) fn record_attempt(&mut self) {
        self.growth = Growth::default();
    }

    /// Records that the log begins at `first_index` after a compaction or a received snapshot.
    pub(crate) fn record_compaction(&mut self, first_index: u64) {
        self.retention.record_compaction(first_index);
    }

    /// Records the entries that the followers need. `has_spare_bytes` returns whether the disk has
    /// that much free space.
    ///
    /// Spares the entries that a silent member has missed, while they are smaller than the state.
    /// Their space takes a while to return, so they also have to leave as much again for proposals,
    /// and half of the state's size for its dead rows.
    pub(crate) fn record_needed(
        &mut self,
        needed: NeededIndexes,
        state_bytes: u64,
        has_spare_bytes: impl Fn(u64) -> bool,
    ) {
        self.retention.spare(&needed.by_silent, |bytes| {
            bytes < state_bytes && has_spare_bytes(bytes.max(state_bytes / 2))
        });
        self.needed = needed;
    }

    /// Returns whether entries are spared for a silent member.
    pub(crate) fn is_sparing(&self) -> bool {
        self.retention.is_sparing()
    }

    /// Returns a compaction if the log is too long or the disk is filling up, unless that has to
    /// wait for the snapshot of a running job. A long log also waits for the backups.
    ///
    /// `first_needed` returns the index of the first entry that a follower still needs.
    /// `snapshot_fits` is called at most once per [`SPACE_CHECK_INTERVAL_BYTES`] of entries.
    pub(crate) fn take_due(
        &mut self,
        facts: Facts,
        first_needed: impl Fn() -> Option<u64>,
        snapshot_fits: impl FnOnce(u64) -> bool,
    ) -> Option<Compaction> {
        // Complete the compaction that has waited for a job, even if the next job has already
        // begun.
        if facts.is_job_running && !facts.has_job_ended {
            return None;
        }

        if !facts.has_backups
            && let Some(first_index) = self.retention.due_compaction(facts.state, &first_needed)
        {
            if facts.has_job_ended {
                return Some(Compaction::Complete { first_index });
            }
            return Some(Compaction::Begin { first_index });
        }

        if let Some(future_bytes) = self.take_due_forecast(facts.snapshot_bytes)
            && !snapshot_fits(future_bytes)
        {
            // Halve the log early, but keep the entries that a follower needs. Without them, the
            // follower would need a snapshot, for which the disk has hardly enough space.
            let first_index = keep_needed(self.middle_index(), first_needed());
            return Some(Compaction::Begin { first_index });
        }

        if facts.first_index == 1 {
            // An imported log can begin at index 1. Delete that entry, or a joining node would get
            // the whole log instead of a snapshot, from which it has to learn the members.
            return Some(Compaction::Begin { first_index: 2 });
        }
        None
    }

    /// Returns the size that a snapshot may soon have, if the [`Growth`] is due for a check.
    fn take_due_forecast(&mut self, snapshot_bytes: u64) -> Option<u64> {
        let growth_bytes = self.growth.take_due_check()?;

        // Ignore small growth, or a large state on an almost full disk would be written again after
        // every few entries.
        if growth_bytes < snapshot_bytes / 8 {
            return None;
        }

        // The store keeps space only for a state of the present size. A snapshot should still fit
        // after the same growth again.
        Some(snapshot_bytes.saturating_add(growth_bytes.saturating_mul(2)))
    }

    /// Returns the index at which the log should begin after a step for a refused write.
    pub(crate) fn first_index_after(&self, step: Step, applied_index: u64) -> u64 {
        let applied_end = applied_index + 1;
        match step {
            Step::Half => keep_needed(self.middle_index(), self.needed.by_any),
            Step::Unneeded => keep_needed(applied_end, self.needed.by_any),
            Step::All => keep_needed(applied_end, self.needed.by_essential),
        }
    }

    /// Returns the first index of the newer half of the applied entries, measured in bytes.
    fn middle_index(&self) -> u64 {
        self.retention
            .first_index_within(self.retention.bytes() / 2)
    }

    /// Returns the size of a proposal that has to fit while entries are kept only for nonessential
    /// members, or `None` if there are no such entries. The size grows with these entries, so the
    /// more a member costs, the earlier it is given up.
    ///
    /// A flush can take the space for `drop_bytes` of proposals at once. That counts up to the
    /// space of these entries, so a member that has only begun to lag can finish its snapshot.
    pub(crate) fn lookahead_bytes(&self, drop_bytes: u64) -> Option<u64> {
        let dispensable_bytes = self.dispensable_bytes();
        if dispensable_bytes == 0 {
            return None;
        }

        // A proposal needs twice its size, for the WAL and for an SST file.
        let freed_proposal_bytes = dispensable_bytes / 2;
        Some(dispensable_bytes / LOOKAHEAD_DIVISOR + drop_bytes.min(freed_proposal_bytes))
    }

    /// Returns the first step after a refusal of the [lookahead](Self::lookahead_bytes).
    ///
    /// Entries that exceed the state and are most of the log go at once. The earlier steps would
    /// mostly wait for the store, which under a load frees just enough to end each series, until
    /// the disk is too full for the time that the last step takes.
    pub(crate) fn first_step_ahead(&self, state_bytes: u64) -> Step {
        if self.dispensable_bytes() >= state_bytes.max(self.retention.bytes() / 2) {
            Step::All
        } else {
            Step::Half
        }
    }

    /// Returns the size of the entries that only nonessential members need.
    fn dispensable_bytes(&self) -> u64 {
        let bytes_from =
            |index: Option<u64>| index.map_or(0, |index| self.retention.bytes_from(index));
        bytes_from(self.needed.by_any) - bytes_from(self.needed.by_essential)
    }
}

/// Lowers the new first index of a compaction to the entry that a follower needs, if there is one.
fn keep_needed(first_index: u64, needed_index: Option<u64>) -> u64 {
    match needed_index {
        Some(needed_index) => first_index.min(needed_index),
        None => first_index,
    }
}

#[cfg(test)]
mod tests {
    use super::Compaction::{Begin, Complete};
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A node with an empty state, and with neither jobs nor backups.
    const IDLE: Facts = Facts {
        first_index: 11,
        state: StateSize {
            bytes: 0,
            compaction_needs_snapshot: true,
        },
        snapshot_bytes: 0,
        is_job_running: false,
        has_job_ended: false,
        has_backups: false,
    };

    /// Returns a policy that has applied the entries 11 to 20, of 1 MiB each.
    fn after_ten_entries(kept_bytes: u64) -> CompactionPolicy {
        let mut policy = CompactionPolicy::new(LogRetention::new(kept_bytes, None, 11));
        for index in 11..=20 {
            policy.record_applied(index, MIB);
        }
        policy
    }

    #[test]
    fn long_log_waits_for_running_job_and_for_backups() {
        let due = |facts| after_ten_entries(2 * MIB).take_due(facts, || None, |_| true);
        let with_backup = Facts {
            has_backups: true,
            ..IDLE
        };
        let with_job = Facts {
            is_job_running: true,
            ..IDLE
        };
        let with_next_job = Facts {
            has_job_ended: true,
            ..with_job
        };

        assert_eq!(due(IDLE), Some(Begin { first_index: 19 }));
        assert_eq!(due(with_backup), None);
        assert_eq!(due(with_job), None);
        assert_eq!(due(with_next_job), Some(Complete { first_index: 19 }));
    }

    #[test]
    fn short_log_is_halved_if_snapshot_would_not_fit_after_same_growth_again() {
        let due = |free_bytes, needed_index| {
            let snapshot_fits = |bytes| bytes <= free_bytes;
            after_ten_entries(100 * MIB).take_due(IDLE, || needed_index, snapshot_fits)
        };

        assert_eq!(due(20 * MIB, None), None);
        assert_eq!(due(19 * MIB, None), Some(Begin { first_index: 16 }));
        assert_eq!(due(19 * MIB, Some(13)), Some(Begin { first_index: 13 }));
    }

    #[test]
    fn only_last_step_deletes_entries_of_nonessential_member() {
        let mut policy = after_ten_entries(100 * MIB);
        let needed = NeededIndexes {
            by_any: Some(18),
            by_essential: Some(20),
            by_silent: Vec::new(),
        };

        policy.record_needed(needed, 0, |_| true);

        assert_eq!(policy.first_index_after(Step::Half, 20), 16);
        assert_eq!(policy.first_index_after(Step::Unneeded, 20), 18);
        assert_eq!(policy.first_index_after(Step::All, 20), 20);
    }
}
