//! The one atomic write of a Ready, and the choice whether the node waits for it.

use raft::{Raft, Ready};
use raft_rocks::{Batch, RaftMachineStorage};

use super::outgoing::Outgoing;
use super::writes::{Kind, PendingWrites};
use crate::error::Result;
use crate::machine::applier::is_conf_change;
use crate::membership::Membership;
use crate::mode::Mode;
use crate::snapshot::receiver::SnapshotReceiver;

/// The parts of a node that contribute to the write of a Ready.
///
/// Its batches are `unchecked`, because the node has checked the disk space before raft-rs accepted
/// their contents.
pub(super) struct ReadyWriter<'a, 'o> {
    pub raft: &'a Raft<RaftMachineStorage>,
    pub mode: Mode,
    pub outgoing: &'a mut Outgoing<'o>,
    pub writes: &'a mut PendingWrites,
    pub receiver: &'a mut SnapshotReceiver,
    pub membership: &'a mut Membership,
}

impl<'a> ReadyWriter<'a, '_> {
    /// Writes a Ready, in the background if it may. That requires a waker and capacity in the write
    /// queue. A snapshot never may, because its restore follows at once.
    ///
    /// In the background, a Ready that only raises the commit index is left to [`store_commit`].
    pub(super) fn write(&mut self, ready: &'a Ready) -> Result<()> {
        let storage = self.raft.store();
        let has_snapshot = !ready.snapshot().is_empty() || self.receiver.has_staged();
        if has_snapshot || !self.writes.accepts(storage, ready) {
            return Ok(self.batch(ready).write()?);
        }

        if self.is_binding(ready) {
            self.submit(ready, Kind::Binding)?;
            self.outgoing.hold_messages();
        } else if !ready.entries().is_empty() {
            self.submit(ready, Kind::Commands)?;
        }
        Ok(())
    }

    fn submit(&mut self, ready: &'a Ready, kind: Kind) -> Result<()> {
        let batch = self.batch(ready);
        self.mode.prepare(batch).submit(self.writes.completion())?;
        self.writes.add(ready, kind);
        Ok(())
    }

    /// Returns the batch of a Ready, with the records of the node that depend on it.
    fn batch(&mut self, ready: &'a Ready) -> Batch<'a> {
        let mut batch = self.raft.store().batch().ready(ready).unchecked();

        // A snapshot that has arrived in chunks holds only a reference to its staged file.
        if let Some(file) = self.receiver.take_staged(ready.snapshot()) {
            batch = batch.staged_snapshot(file);
        }

        // A new commit index normally needs no sync. But a node must not forget the commit of a
        // configuration change: it could restart with the former members, whose majority may be
        // gone. And a removed leader leaves once its followers report the commit of its removal.
        if commits_change(self.raft, ready) {
            batch = batch.must_sync();
        }

        self.membership.add_records(batch, ready.snapshot())
    }

    /// Returns whether a Ready stores more than commands and their commit index.
    fn is_binding(&self, ready: &Ready) -> bool {
        let raft = self.raft;
        let stored = raft.store().hard_state();

        let changes_vote = stored.term != raft.term || stored.vote != raft.vote;
        let changes_members =
            ready.entries().iter().any(is_conf_change) || commits_change(raft, ready);
        changes_vote || changes_members || self.membership.has_unwritten_identity()
    }
}

/// Stores the commit index of a Ready, unless another write has done so. The write of a machine's
/// changes usually has, because the applied index raises the commit index too. Nothing depends on
/// the durability of this write.
pub(super) fn store_commit(storage: &RaftMachineStorage, commit: u64, mode: Mode) -> Result<()> {
    if storage.hard_state().commit < commit {
        let batch = storage.batch().set_commit(commit);
        mode.prepare(batch).write_unsynced()?;
    }
    Ok(())
}

/// Returns whether a Ready raises the commit index past a configuration change that is already in
/// the store. The write of a change that is among the Ready's entries is synced in any case.
fn commits_change(raft: &Raft<RaftMachineStorage>, ready: &Ready) -> bool {
    let Some(hard_state) = ready.hs() else {
        return false;
    };

    let storage = raft.store();
    let next_change = storage.next_conf_change(storage.hard_state().commit);
    next_change.is_some_and(|index| index <= hard_state.commit)
}
