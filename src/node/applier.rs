//! The rules that keep a machine consistent with its store.

use raft::eraftpb::{ConfState, Entry, EntryType, SnapshotMetadata};

use super::context::{Context, Writes};
use super::machine::{self, DataLocation, StateMachine};
use super::retention::StateSize;
use super::streams::{read_snapshot, write_snapshot};
use crate::error::{Error, Result};
use crate::log::batch::IncomingSnapshot;
use crate::storage::{Batch, RaftMachineStorage};

/// The metadata record with the index of the last snapshot that the data in the store contains.
const RESTORED_RECORD: &str = "durable-node/restored";

/// A machine with the index of its data.
///
/// Invariants:
/// 1. After any crash, the data or the stored snapshot reaches the stored applied index.
/// 2. Data in the store is incomplete only if the stored snapshot is at the applied index, and
///    [`RESTORED_RECORD`] does not name it.
pub(super) struct Applier<M> {
    pub machine: M,
    pub location: DataLocation,
    /// The last entry that the data contains. After a start, external data can be ahead of raft-rs.
    pub index: u64,
    pub size: StateSize,
    /// The bytes of the last attempt to encode the state, up to its end or its failure.
    pub encoded_bytes: u64,
}

impl<M: StateMachine> Applier<M> {
    /// Refuses data that cannot stem from this log.
    pub(super) fn new(machine: M, storage: &RaftMachineStorage) -> Result<Self> {
        let location = machine.location();
        let index = match location {
            DataLocation::External { applied_index } => applied_index,
            DataLocation::Memory | DataLocation::Store => 0,
        };

        let last = storage.log_range().end - 1;
        if index > last {
            let reason = format!(
                "its data has the applied index {index}, but the log ends at {last}; correct the \
                 paths, or give a new node empty data"
            );
            return Err(Error::invalid("machine", reason));
        }

        let size = StateSize {
            bytes: storage.snapshot_bytes(),
            is_rewritten: location == DataLocation::Memory,
        };
        Ok(Applier {
            machine,
            location,
            index,
            size,
            encoded_bytes: 0,
        })
    }

    pub(super) fn is_in_store(&self) -> bool {
        self.location == DataLocation::Store
    }

    /// Brings the data to the stored applied index at a start. `was_in_store` says whether the
    /// previous start kept its data in the store.
    pub(super) fn resume(
        &mut self,
        storage: &RaftMachineStorage,
        was_in_store: bool,
    ) -> Result<()> {
        if self.is_in_store() && was_in_store {
            let applied = storage.applied_index();
            let restored = storage.metadata(RESTORED_RECORD)?;
            if !has_snapshot_at(storage, applied) || restored == Some(applied.to_be_bytes().into())
            {
                self.index = applied;
            }
        }
        self.restore(storage)
    }

    /// Restores the stored snapshot, unless the data reaches the stored applied index.
    pub(super) fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        self.size.bytes = storage.snapshot_bytes();
        let applied = storage.applied_index();
        if self.index >= applied {
            return Ok(());
        }

        let snapshot = match storage.open_snapshot()? {
            Some(snapshot) if snapshot.reference().index == applied => snapshot,
            _ => {
                let reason = format!(
                    "its data has the applied index {}, but the store has {applied} and no \
                     snapshot there; correct the location of the data, store the state with \
                     create_snapshot, or replace the node under a new id",
                    self.index
                );
                return Err(Error::invalid("machine", reason));
            }
        };

        let before = storage.store().database().pinned();
        let mut context = Context::new(storage, &before, self.allow(Writes::InParts), applied);
        read_snapshot(snapshot, |input| {
            machine::restore(&mut self.machine, input, &mut context)
        })?;
        context.finish(mark_restored(storage, applied))?;
        self.index = applied;
        Ok(())
    }

    /// Applies the new commands among `entries`, and passes their outputs on. `members` is the
    /// configuration after the entries, of which only the last may change it.
    pub(super) fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entries: &[Entry],
        members: &ConfState,
        mut on_output: impl FnMut(&Entry, M::Output),
    ) -> Result<()> {
        let Some(last) = entries.last().filter(|last| last.index > self.index) else {
            return Ok(());
        };

        let reader = storage.store().database();
        let mut context = Context::new(storage, &reader, self.allow(Writes::ByCommand), self.index);
        for entry in entries {
            // The first entry of each leader is empty.
            if entry.index > self.index && !is_change(entry) && !entry.data.is_empty() {
                context.advance(entry.index)?;
                let output = machine::apply(&mut self.machine, &entry.data, &mut context)?;
                on_output(entry, output);
            }
        }

        if self.is_in_store() {
            context.finish(
                storage
                    .batch()
                    .set_applied_and_conf_state(last.index, members),
            )?;
        }
        self.index = last.index;
        Ok(())
    }

    fn allow(&self, writes: Writes) -> Writes {
        if self.is_in_store() {
            writes
        } else {
            Writes::Refused
        }
    }

    /// Encodes the state as a snapshot that is not stored yet.
    pub(super) fn stage_snapshot(
        &mut self,
        storage: &RaftMachineStorage,
        index: u64,
        term: u64,
        members: &ConfState,
    ) -> Result<IncomingSnapshot> {
        let mut metadata = SnapshotMetadata::default();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(members.clone());

        let reader = storage.store().database();
        let context = Context::new(storage, &reader, Writes::Refused, index);
        self.encoded_bytes = 0;
        write_snapshot(storage, &metadata, &mut self.encoded_bytes, |out| {
            machine::snapshot(&self.machine, out, &context)
        })
    }

    pub(super) fn create_snapshot(
        &mut self,
        storage: &RaftMachineStorage,
        members: &ConfState,
    ) -> Result<()> {
        let term = storage.term_at(self.index)?;
        let snapshot = self.stage_snapshot(storage, self.index, term, members)?;

        if self.is_in_store() {
            mark_restored(storage, self.index).write_unsynced()?;
        }
        storage.store_own(snapshot)?;
        self.size.bytes = storage.snapshot_bytes();
        Ok(())
    }

    /// Raises the stored applied index to that of the data, so that a restart needs no earlier
    /// entry.
    pub(super) fn record_applied(
        &mut self,
        storage: &RaftMachineStorage,
        members: &ConfState,
    ) -> Result<()> {
        if storage.applied_index() == self.index {
            return Ok(());
        }

        let is_external = matches!(self.location, DataLocation::External { .. });
        let is_synced = is_external && machine::sync(&mut self.machine, self.index)?;
        self.size.is_rewritten = !is_synced;
        if is_synced {
            storage.set_applied_and_conf_state(self.index, members)
        } else {
            self.create_snapshot(storage, members)
        }
    }
}

pub(super) fn is_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

fn mark_restored(storage: &RaftMachineStorage, index: u64) -> Batch<'_> {
    storage
        .batch()
        .put_metadata(RESTORED_RECORD, index.to_be_bytes())
}

fn has_snapshot_at(storage: &RaftMachineStorage, index: u64) -> bool {
    storage
        .snapshot_metadata()
        .is_some_and(|stored| stored.index == index)
}
