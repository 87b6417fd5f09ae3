//! A group's readable state in memory, and its changes by a write.

use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

use super::events;
use super::pending::{NO_CHANGED_INDEX, PendingWrites};
use super::persisted::{PersistedTracker, UnsyncedWrite};
use crate::commit::Committed;
use crate::commit::demand::SyncNeed;
use crate::format::record::SnapshotFile;
use crate::format::write_batch::EncodedBatch;
use crate::log::batch::encoded::{AppendedRun, Effect, Replacement, Update};
use crate::log::entry_cache::EntryCache;
use crate::log::entry_cache::budget::{CacheBudget, CacheOwner};
use crate::log::fetch_result::FetchResults;
use crate::log::group_state::GroupState;
use crate::metrics;
use crate::snapshots::SnapshotDir;

/// The fields of a log that the acknowledgements of submitted writes use as well.
pub(super) struct SharedLog {
    pub memory: RwLock<LogMemory>,
    pub snapshots: Arc<SnapshotDir>,
}

impl SharedLog {
    pub(super) fn new(
        state: GroupState,
        cache_budget: &Arc<CacheBudget>,
        snapshots: Arc<SnapshotDir>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|owner: &Weak<SharedLog>| SharedLog {
            memory: RwLock::new(LogMemory {
                state,
                cache: EntryCache::new(Arc::clone(cache_budget), owner.clone()),
                fetch_results: FetchResults::default(),
                persisted: PersistedTracker::default(),
                pending: PendingWrites::default(),
            }),
            snapshots,
        })
    }

    /// Marks the oldest submitted write as acknowledged: unpins its entries, and deletes the
    /// snapshot file that it has replaced. Runs before the write's callback.
    pub(super) fn acknowledge(&self) {
        let mut memory = self.memory.write();
        let replaced_file = memory.pending.pop();
        let pinned_from = memory.pending.pinned_from();
        memory.cache.pin(pinned_from);
        drop(memory);

        if let Some(file) = replaced_file {
            self.snapshots.discard(&file);
        }
    }
}

impl CacheOwner for SharedLog {
    fn shrink_cache(&self) {
        self.memory.write().cache.shrink();
    }
}

/// The part of a group that readers find in memory. A write publishes all of it under one lock.
pub(super) struct LogMemory {
    pub state: GroupState,
    pub cache: EntryCache,
    pub fetch_results: FetchResults,
    pub persisted: PersistedTracker,
    pub pending: PendingWrites,
}

/// The write that a part belongs to, after the group commit has accepted it.
pub(super) struct AcceptedWrite<'a> {
    /// The group of the part.
    pub group: u64,
    pub changes: &'a Arc<EncodedBatch>,
    pub committed: Committed,
    /// The last ticket of the store that is durable.
    pub durable_ticket: u64,
}

impl LogMemory {
    /// Publishes a part of `write`, and returns the snapshot file that it replaces.
    #[inline(always)]
    pub(super) fn publish(
        &mut self,
        effect: Effect,
        write: &AcceptedWrite<'_>,
    ) -> Option<SnapshotFile> {
        let last = effect.last_index();
        self.track_durability(effect.unchanged_up_to, last, write);

        let replaced_file = match effect.update {
            Update::Extend { run, commit } => {
                self.state.extend(last, commit);
                self.cache_entries(run, write.changes);
                None
            }
            Update::Replace(replacement) => {
                events::state_replaced(write.group, &self.state, &replacement, write.committed);
                self.replace(*replacement, effect.unchanged_up_to, write.changes)
            }
        };

        debug_assert!(
            replaced_file.is_none() || effect.sync == SyncNeed::Force,
            "a snapshot file is replaced by a synced write only"
        );
        replaced_file
    }

    /// Publishes a part of a queued write, and records it as pending until
    /// [`SharedLog::acknowledge`]. Until then, its entries and its snapshot stay in memory, and a
    /// snapshot file that it replaces stays on the disk.
    #[inline]
    pub(super) fn publish_pending(&mut self, effect: Effect, write: &AcceptedWrite<'_>) {
        // Pin the new entries before they enter the cache: RocksDB may not have them yet.
        let write_number = self.pending.push(effect.unchanged_up_to.saturating_add(1));
        self.cache.pin(self.pending.pinned_from());

        if let Update::Replace(replacement) = &effect.update
            && let Some(record) = &replacement.new_snapshot
        {
            self.pending.keep_snapshot(write_number, Arc::clone(record));
        }
        if let Some(file) = self.publish(effect, write) {
            self.pending.keep_file(write_number, file);
        }
    }

    /// Records a part that changes nothing as pending until [`SharedLog::acknowledge`].
    pub(super) fn add_empty_pending(&mut self) {
        self.pending.push(NO_CHANGED_INDEX);
    }

    /// Updates the cache, replaces the state, and frees useless results of fetches. The write keeps
    /// the old entries up to `unchanged_up_to`. Returns the snapshot file that the new state no
    /// longer names.
    fn replace(
        &mut self,
        replacement: Replacement,
        unchanged_up_to: u64,
        changes: &Arc<EncodedBatch>,
    ) -> Option<SnapshotFile> {
        if replacement.installs_snapshot {
            self.cache.clear();
        }

        self.cache.truncate_from(unchanged_up_to.saturating_add(1));
        for run in replacement.appended {
            self.cache_entries(run, changes);
        }
        self.cache.compact(replacement.next.first_index());

        let old = std::mem::replace(&mut self.state, replacement.next);
        self.fetch_results.free_useless(&self.state);

        if old.snapshot_file() == self.state.snapshot_file() {
            return None;
        }
        old.snapshot_file().cloned()
    }

    /// Adds appended entries to the cache, and counts them in the metrics.
    #[inline(always)]
    fn cache_entries(&mut self, run: AppendedRun, changes: &Arc<EncodedBatch>) {
        let chunk = run.into_chunk(changes);
        metrics::appended(chunk.byte_ranges.iter().map(Range::len));
        self.cache.append(chunk);
    }

    /// Notes how much of the log is durable after a part that is about to be published, which keeps
    /// the old entries up to `unchanged_up_to` and ends the log at `last`.
    #[inline]
    fn track_durability(&mut self, unchanged_up_to: u64, last: u64, write: &AcceptedWrite<'_>) {
        // A durable write makes all earlier ones durable too, so nothing is left to track.
        if write.committed.durable {
            self.persisted = PersistedTracker::default();
            return;
        }

        let unsynced = UnsyncedWrite {
            ticket: write.committed.ticket,
            last,
        };
        self.persisted = self.persisted.after_write(
            self.state.last_index(),
            unchanged_up_to,
            unsynced,
            write.durable_ticket,
        );
    }
}
