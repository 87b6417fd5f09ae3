//! Stages, stores and discards the snapshots of a group.

use std::sync::atomic::Ordering;

use raft::eraftpb::{ConfState, SnapshotMetadata};

#[cfg(doc)]
use super::{Batch, SnapshotProducer};
use super::{RaftMachineStorage, SnapshotPayload};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::log::batch::request::Write;
use crate::log::safeguards::DataPlace;
use crate::snapshots::writer::{SnapshotWriter, StagedSnapshot};

/// # Snapshots
impl RaftMachineStorage {
    /// Returns index, term and configuration of the stored snapshot.
    pub fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        Some(self.group.log.stored_snapshot()?.metadata())
    }

    /// Returns the size of the stored snapshot's data, or 0 without a snapshot. Reads no file.
    pub fn snapshot_bytes(&self) -> u64 {
        match self.group.log.stored_snapshot() {
            Some(snapshot) => snapshot.data_bytes,
            None => 0,
        }
    }

    /// Starts a snapshot file whose data is written piece by piece.
    ///
    /// For a snapshot of this node's own state, `term` is the log's term at `index`; pass the
    /// finished file to [`create_snapshot_from`](Self::create_snapshot_from). For a received
    /// snapshot, take the arguments from its metadata, and pass the file to
    /// [`Batch::staged_snapshot`].
    ///
    /// # Errors
    /// [`ErrorKind::Io`]: the file could not be created. [`ErrorKind::Failed`]: the store is
    /// poisoned.
    pub fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<SnapshotWriter> {
        self.group
            .log
            .stage_snapshot(index, term, conf_state.into())
    }

    /// Makes a finished file from `stage_snapshot` the group's snapshot. The call has the same
    /// effects as [`create_snapshot`](Self::create_snapshot).
    ///
    /// # Errors
    /// As [`create_snapshot`](Self::create_snapshot), and [`ErrorKind::InvalidInput`] if the file
    /// was staged for another store or group, or with another term than the log's. A refused file
    /// is deleted.
    pub fn create_snapshot_from(&self, staged: StagedSnapshot) -> Result<()> {
        self.batch().create_snapshot_from(staged).write()
    }

    /// Deletes the stored snapshot if it has this index, which frees its disk space. Does nothing
    /// for another index, so a newer snapshot that has arrived meanwhile stays.
    ///
    /// This is for a machine that keeps its data durable by itself, and needs snapshots only for
    /// followers. The [`SnapshotProducer`] is asked for the next one.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: no producer is registered. Or the snapshot may be the only
    ///   copy of the state: the state is in memory, its rows are not
    ///   [imported](crate::OwnedFamilies::import), or no later index is recorded as applied and the
    ///   group's snapshots are not [redundant](Self::set_snapshots_redundant). Nothing was written.
    /// - [`ErrorKind::GroupDestroyed`], [`ErrorKind::Failed`]: as for [`Batch::write`].
    pub fn discard_snapshot(&self, index: u64) -> Result<()> {
        let stored = self.snapshot_metadata();
        if stored.is_none_or(|snapshot| snapshot.index != index) {
            return Ok(());
        }

        // Storing a snapshot raises the applied index to the snapshot's own. Only a later index
        // shows that the machine has made its data durable elsewhere.
        let is_redundant = self.store.inner.snapshots.is_redundant(self.group_id());
        if self.applied_index() <= index && !is_redundant {
            let reason = "the snapshot may be the only copy of the state; keep it, or make the \
                          data durable and record a later applied index first";
            return Err(Error::invalid("discard_snapshot", reason));
        }

        let safeguards = self.group.log.state(|state| state.safeguards);
        if let Some(import) = safeguards.import
            && !safeguards.data.is_some_and(DataPlace::is_external)
        {
            return Err(import.refusal(index));
        }

        if !self.group.has_producer.load(Ordering::Acquire) {
            let reason = "a lagging follower could get no other snapshot; call \
                          set_snapshot_producer first";
            return Err(Error::invalid("discard_snapshot", reason));
        }

        let mut write = Write::default();
        write.rare_parts().discard = Some(index);
        self.group.log.submit_and_wait(write)
    }

    /// Declares that the loop may reject configuration changes, and always records the members that
    /// raft-rs has. The setting lasts until the store is closed.
    ///
    /// Without it, the store refuses to record unchanged members past a change that would alter
    /// them, unless [`apply_conf_change`](crate::apply_conf_change) has skipped that change.
    pub fn trust_conf_states(&self) {
        self.group
            .log
            .trusts_conf_states
            .store(true, Ordering::Relaxed);
    }

    /// Returns a handle that gives raft-rs a small [reference](crate::SnapshotReference) instead of
    /// a snapshot's data. Pass it to the `RawNode` if snapshots can be too large for a message or
    /// for the memory. Its clones use references too, and other handles do not.
    ///
    /// The transport then carries the data: the sender reads it with
    /// [`open_snapshot`](Self::open_snapshot), and the receiver writes it with
    /// [`stage_snapshot`](Self::stage_snapshot). Any handle accepts both forms of a received
    /// snapshot, and refuses a reference without its [file](Batch::staged_snapshot). Received data
    /// counts as a reference only if it encodes one with the index and term of that snapshot.
    #[must_use]
    pub fn with_snapshot_references(mut self) -> Self {
        self.payload = SnapshotPayload::Reference;
        self
    }

    /// Declares whether the group's snapshots only copy a state that is in the store's column
    /// families. The default is `false`. The setting lasts until the store is closed or the group
    /// is destroyed.
    ///
    /// [`discard_snapshot`](Self::discard_snapshot) then also deletes a snapshot at the applied
    /// index, so restore a received snapshot before that call. The store keeps no disk space free
    /// for a second snapshot of the group, so discard the old one before you create the next.
    pub fn set_snapshots_redundant(&self, are_redundant: bool) {
        // The id of a destroyed group may have a successor.
        if self.group.log.check_alive().is_ok() {
            let snapshots = &self.store.inner.snapshots;
            snapshots.set_redundant(self.group_id(), are_redundant);
        }
    }
}
