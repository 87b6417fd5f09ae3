//! The thread that writes a frozen state to a snapshot file.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::JoinHandle;

use raft::eraftpb::SnapshotMetadata;

use super::streams::{Attempt, write_snapshot};
use crate::error::Result;
use crate::log::batch::IncomingSnapshot;
use crate::node::machine::{self, FrozenState};
use crate::storage::RaftMachineStorage;
use crate::thread;

/// A snapshot that is being written.
///
/// Invariants:
/// 1. The snapshot has the index, the term and the members of its freeze.
/// 2. The thread only stages a file. The node stores it, so the log has a single writer.
/// 3. The thread does not outlive the job, and the file of a cancelled or dropped job is deleted.
pub(in crate::node) struct SnapshotJob {
    pub index: u64,
    pub attempt: Arc<Attempt>,
    /// `None` once the thread is joined.
    thread: Option<JoinHandle<Result<IncomingSnapshot>>>,
}

impl SnapshotJob {
    /// Spawns the thread that writes `state` as a snapshot with this metadata.
    pub(in crate::node) fn start(
        storage: RaftMachineStorage,
        metadata: SnapshotMetadata,
        state: FrozenState,
    ) -> Result<Self> {
        let index = metadata.index;
        let attempt = Arc::new(Attempt::default());

        let shared_attempt = Arc::clone(&attempt);
        let thread = thread::spawn("raft-snapshot", move || {
            write_snapshot(&storage, &metadata, &shared_attempt, |out| {
                machine::write_frozen(state, out, index)
            })
        })?;

        Ok(SnapshotJob {
            index,
            attempt,
            thread: Some(thread),
        })
    }

    pub(in crate::node) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits for the thread, and returns its result unless the job was cancelled.
    ///
    /// # Panics
    /// With the panic of the machine's function, unless the job was cancelled.
    pub(in crate::node) fn join(&mut self) -> Option<Result<IncomingSnapshot>> {
        let result = self.thread.take()?.join();
        if self.attempt.is_cancelled() {
            return None;
        }
        Some(result.unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

impl Drop for SnapshotJob {
    fn drop(&mut self) {
        self.attempt.cancel();
        self.join();
    }
}
