//! The syncs of a node with a waker, which end when the test says so.

use std::sync::mpsc::{Receiver, channel};
use std::task::Waker;

use raft_rocks::{ErrorKind, RaftMachineStorage};
use raft_rocks_node::{DurableNode, Role, StateMachine};

/// Gives a node a waker. Its Readies then stay unsynced until a [`RunningSync`] ends, or until the
/// node blocks.
pub fn hold_syncs(node: &mut DurableNode<impl StateMachine>) {
    node.storage().store().hold_syncs();
    node.set_waker(Waker::noop().clone());
}

/// A sync, which covers only the writes before its beginning.
pub struct RunningSync {
    writes: u64,
    /// Gets the result of an empty write that follows these writes.
    end: Receiver<raft_rocks::Result<()>>,
}

impl RunningSync {
    /// Begins a sync if the node waits for one.
    pub fn begin(node: &DurableNode<impl StateMachine>) -> Option<RunningSync> {
        // A vote has no entry. It stays in the queue, because the syncs are held.
        let storage = node.storage();
        let log = &node.raw().raft.raft_log;
        let is_waiting = log.persisted < log.last_index() || has_unsynced_writes(storage);
        if !is_waiting || node.status().role == Role::Stopped {
            return None;
        }

        let (sender, end) = channel();
        allow_injected_failure(
            storage
                .batch()
                .submit(move |result| drop(sender.send(result))),
        );
        wait_until_written(storage);

        let writes = storage.store().stats().writes;
        Some(RunningSync { writes, end })
    }

    pub fn finish(self, storage: &RaftMachineStorage) {
        storage.store().allow_syncs_through(self.writes);
        if let Ok(result) = self.end.recv() {
            allow_injected_failure(result);
        }
    }
}

/// Returns whether a write waits for a sync. Any other one leaves the queue once it is written.
fn has_unsynced_writes(storage: &RaftMachineStorage) -> bool {
    wait_until_written(storage);
    storage.store().stats().queued_writes > 0
}

/// Waits until the pending writes are in the WAL or have failed, so that a seed repeats its run.
pub fn wait_until_written(storage: &RaftMachineStorage) {
    if storage.store().stats().queued_writes > 0 {
        allow_injected_failure(storage.batch().write_unsynced());
    }
}

/// The node's next call reports the failure too, and is checked.
fn allow_injected_failure(result: raft_rocks::Result<()>) {
    result.unwrap_or_else(|e| assert_eq!(e.kind(), ErrorKind::Failed, "{e}"));
}
