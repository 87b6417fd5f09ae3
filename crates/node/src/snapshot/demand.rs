//! The reasons for a new snapshot, apart from a compaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_rocks::{RaftMachineStorage, SnapshotRequest};

/// The snapshots that followers need, and that the application has asked for.
pub(crate) struct SnapshotDemand {
    /// Set by the store when a follower needs a newer snapshot, as each new node does.
    is_needed_by_follower: Arc<AtomicBool>,
    /// The index that a snapshot has to reach to serve the pending requests of the application.
    requested_index: Option<u64>,
}

impl SnapshotDemand {
    /// Creates the demand, and registers it with the storage as the producer of snapshots.
    ///
    /// The store calls the producer from within raft-rs, without access to the machine. The
    /// producer therefore only notes the need, and the node creates the snapshot later.
    pub(crate) fn register(storage: &RaftMachineStorage) -> Self {
        let is_needed_by_follower = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_needed_by_follower);
        let producer = move |_: SnapshotRequest| flag.store(true, Ordering::Relaxed);
        storage.set_snapshot_producer(Some(Arc::new(producer)));

        SnapshotDemand {
            is_needed_by_follower,
            requested_index: None,
        }
    }

    pub(crate) fn set_needed_by_follower(&self, is_needed: bool) {
        self.is_needed_by_follower
            .store(is_needed, Ordering::Relaxed);
    }

    /// Notes the application's request for a snapshot at `index` or later.
    pub(crate) fn request(&mut self, index: u64) {
        self.requested_index = Some(index);
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requested_index.is_some()
    }

    /// Ends the application's request if the stored snapshot, at `snapshot_index`, serves it.
    pub(crate) fn end_served_request(&mut self, snapshot_index: u64) {
        self.requested_index
            .take_if(|index| *index <= snapshot_index);
    }

    /// Returns whether a follower needs a snapshot. Forgets that even if no snapshot follows,
    /// because raft-rs repeats its request for as long as the follower needs one.
    pub(crate) fn take_need_of_follower(&mut self) -> bool {
        // Each call of the node asks, and a load costs less than a swap.
        let flag = &self.is_needed_by_follower;
        flag.load(Ordering::Relaxed) && flag.swap(false, Ordering::Relaxed)
    }
}
