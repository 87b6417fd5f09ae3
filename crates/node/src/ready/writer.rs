//! The one atomic write of a Ready, and the choice whether the node waits for it.

use raft::{Raft, Ready};
use raft_rocks::RaftMachineStorage;

use super::writes::PendingWrites;
use crate::error::Result;
use crate::machine::applier::is_conf_change;
use crate::membership::Membership;
use crate::snapshot::receiver::SnapshotReceiver;

/// The parts of a node that contribute to the write of a Ready.
///
/// Its batches are `unchecked`, because the node has checked the disk space before raft-rs accepted
/// their contents.
pub(super) struct ReadyWriter<'a> {
    pub raft: &'a Raft<RaftMachineStorage>,
    pub writes: &'a mut PendingWrites,
    pub receiver: &'a mut SnapshotReceiver,
    pub membership: &'a mut Membership,
}

impl ReadyWriter<'_> {
    /// Writes a Ready, in the background if it may.
    pub(super) fn write(&mut self, ready: &Ready) -> Result<()> {
        if !self.may_write_in_background(ready) {
            return self.write_and_wait(ready);
        }

        let batch = self.raft.store().batch();
        if !ready.entries().is_empty() {
            let on_durable = self.writes.completion();
            batch.ready(ready).unchecked().submit(on_durable)?;
            self.writes.add(ready);
        } else if let Some(hard_state) = ready.hs() {
            // A new term or vote is never written in the background, so only the commit index has
            // changed. Nothing depends on its durability.
            batch.set_commit(hard_state.commit).write_unsynced()?;
        }
        Ok(())
    }

    /// Writes a Ready, atomically with the records of the node that depend on it. Waits for this
    /// write and all earlier ones.
    fn write_and_wait(&mut self, ready: &Ready) -> Result<()> {
        let mut batch = self.raft.store().batch().ready(ready).unchecked();

        // A snapshot that has arrived in chunks holds only a reference to its staged file.
        if let Some(file) = self.receiver.take_staged(ready.snapshot()) {
            batch = batch.staged_snapshot(file);
        }

        // A new commit index normally needs no sync. But a removed leader leaves once its followers
        // report the commit of its removal, so they must not forget that commit in a crash.
        if commits_change(self.raft, ready) {
            batch = batch.must_sync();
        }

        self.membership.write_with(batch, ready.snapshot())
    }

    /// Returns whether the node may continue before this Ready is durable. That requires a waker,
    /// capacity in the write queue, and a Ready that stores only commands and their commit index.
    fn may_write_in_background(&self, ready: &Ready) -> bool {
        let raft = self.raft;
        if !self.writes.accepts(raft.store(), ready) {
            return false;
        }

        let stored = raft.store().hard_state();
        let changes_vote = stored.term != raft.term || stored.vote != raft.vote;
        let has_snapshot = !ready.snapshot().is_empty() || self.receiver.has_staged();
        let changes_members =
            ready.entries().iter().any(is_conf_change) || commits_change(raft, ready);
        let changes_identity = self.membership.has_unwritten_identity();
        !changes_vote && !has_snapshot && !changes_members && !changes_identity
    }
}

/// Returns whether a Ready stores a new hard state, whose commit index covers a configuration
/// change that is already in the store but not applied yet.
fn commits_change(raft: &Raft<RaftMachineStorage>, ready: &Ready) -> bool {
    let log = &raft.raft_log;
    let next_change = raft.store().next_conf_change(log.applied);
    ready.hs().is_some() && next_change.is_some_and(|index| index <= log.committed)
}
