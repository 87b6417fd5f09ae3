//! Asks the application's [`SnapshotProducer`] for the snapshots that followers need.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Group, RaftMachineStorage, SnapshotProducer, SnapshotRequest};

/// # Snapshots on demand
impl RaftMachineStorage {
    /// Registers the producer of snapshots for followers that need a newer one than is stored;
    /// `None` removes it. With a producer, [`compact`](Self::compact) may go past the stored
    /// snapshot, unless the state is in [memory](crate::StateIndex::Memory).
    #[doc(alias = "trigger_snap_unavailable")]
    pub fn set_snapshot_producer(&self, producer: Option<Arc<dyn SnapshotProducer>>) {
        let mut current = self.group.producer.write();
        self.group
            .has_producer
            .store(producer.is_some(), Ordering::Release);
        let old = std::mem::replace(&mut *current, producer);
        drop(current);

        // Drop the old producer outside the lock, because its destructor may call this group.
        drop(old);
    }

    /// Asks the producer for a snapshot at `index` or later for the node `to`, unless an earlier
    /// request still exists. Logs a warning if there is no producer.
    pub(super) fn request_snapshot(&self, index: u64, to: u64) {
        let Some(producer) = self.group.producer.read().clone() else {
            self.group.warn_of_missing_snapshot(index, to);
            return;
        };

        let was_requested = self.group.has_snapshot_request.swap(true, Ordering::AcqRel);
        if !was_requested {
            producer.request(SnapshotRequest {
                storage: self.clone(),
                index,
                to,
                has_snapshot_request: Arc::clone(&self.group.has_snapshot_request),
            });
        }
    }
}

impl Group {
    /// Warns that the node `to` waits for a snapshot at `index` or later.
    fn warn_of_missing_snapshot(&self, index: u64, to: u64) {
        let stored = self.log.state(|state| state.snapshot_index());

        // Warn only once per node and stored snapshot: raft-rs asks again with each heartbeat.
        let last_warning = self.snapshot_warnings.lock().insert(to, stored);
        if last_warning == Some(stored) {
            return;
        }

        let group = self.log.group();
        if stored == 0 {
            log::warn!(
                "group {group}: node {to} waits for a snapshot at index {index} or later, but the \
                 group has neither a snapshot nor a producer; call set_snapshot_producer or \
                 create_snapshot"
            );
        } else {
            log::warn!(
                "group {group}: node {to} waits for a snapshot at index {index} or later whose \
                 configuration names it; the stored one is at {stored}; create a snapshot, unless \
                 a driver is making one"
            );
        }
    }
}

impl<F: Fn(SnapshotRequest) + Send + Sync> SnapshotProducer for F {
    fn request(&self, request: SnapshotRequest) {
        self(request);
    }
}

impl SnapshotRequest {
    /// Returns the storage that needs the snapshot. Use it instead of keeping a storage in the
    /// producer, which would prevent the store from closing.
    pub fn storage(&self) -> &RaftMachineStorage {
        &self.storage
    }

    /// Returns the index that the snapshot has to reach.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the id of the node that needs the snapshot.
    pub fn to(&self) -> u64 {
        self.to
    }
}

impl Drop for SnapshotRequest {
    fn drop(&mut self) {
        // A group has at most one request at a time. This one is over, whether or not the producer
        // has stored a snapshot, so allow the group to make the next one.
        self.has_snapshot_request.store(false, Ordering::Release);
    }
}
