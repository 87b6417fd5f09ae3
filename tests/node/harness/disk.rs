//! The syncs of a node with a waker, which end when the test says so.

use std::task::Waker;

use raft_rocks::node::{DurableNode, StateMachine};
use raft_rocks::{ErrorKind, RaftMachineStorage};

/// Gives a node a waker. Its commands then stay unsynced until [`finish_sync`], or until the node
/// blocks.
pub fn hold_syncs(node: &mut DurableNode<impl StateMachine>) {
    node.storage().store().hold_syncs();
    node.set_waker(Waker::noop().clone());
}

pub fn has_pending_writes(storage: &RaftMachineStorage) -> bool {
    storage.store().stats().queued_writes > 0
}

/// Makes the pending writes durable, and returns whether there were any.
pub fn finish_sync(storage: &RaftMachineStorage) -> bool {
    let is_pending = has_pending_writes(storage);
    if is_pending {
        allow_injected_failure(storage.sync());
    }
    is_pending
}

/// Waits until the pending writes are in the WAL or have failed, so that a seed repeats its run.
pub fn wait_until_written(storage: &RaftMachineStorage) {
    if has_pending_writes(storage) {
        allow_injected_failure(storage.batch().write_unsynced());
    }
}

/// The node's next call reports the failure too, and is checked.
fn allow_injected_failure(result: raft_rocks::Result<()>) {
    result.unwrap_or_else(|e| assert_eq!(e.kind(), ErrorKind::Failed, "{e}"));
}
