//! The application's state machine, and the rules that keep it consistent with the store.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfState, Entry, EntryType};

use crate::error::{Error, Reason, Result};
use crate::rocks::db::reader::DatabaseReader;
use crate::storage::{Batch, RaftMachineStorage};

/// The result of a [`StateMachine`]. An error stops the node, so use it only for local failures
/// such as those of a disk. The refusal of an invalid command belongs in the machine's output.
pub type MachineResult<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The replicated state of an application on a [`DurableNode`](crate::DurableNode).
///
/// The three required methods are enough for a machine in memory. If its data is durable, also
/// implement [`location`](Self::location), which avoids most snapshots and restores.
pub trait StateMachine {
    /// The result of a command, for its proposer.
    type Output;

    /// Applies a committed command. Every node must reach the same state with it.
    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Self::Output>;

    /// Encodes the whole state.
    fn snapshot(&self, context: &Context<'_>) -> MachineResult<Vec<u8>>;

    /// Replaces the whole state by a [`snapshot`](Self::snapshot) of this or another node.
    fn restore(&mut self, snapshot: &[u8], context: &mut Context<'_>) -> MachineResult<()>;

    /// Returns the location of the data. The node asks only at its start.
    fn location(&self) -> DataLocation {
        DataLocation::Memory
    }

    /// Makes [external](DataLocation::External) data durable with `index` as its applied index, and
    /// returns `true`. The node calls this before a compaction. After `false`, which is the
    /// default, it stores a snapshot instead.
    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        let _ = index;
        Ok(false)
    }
}

/// The location of a [`StateMachine`]'s data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLocation {
    /// The data is in memory. Each start restores the last snapshot, and applies the later commands
    /// again.
    Memory,
    /// All data is in column families of the store, and the machine changes it through its
    /// [`Context`]. A start continues after the last command whose changes have survived.
    Store,
    /// The data is in a database of the application. Each `apply` and `restore` changes the data
    /// and records [`Context::index`] in one atomic write, which needs no sync.
    External {
        /// The recorded index, or 0 in a new database. The node skips the commands up to it.
        applied_index: u64,
    },
}

/// The context of one call to a [`StateMachine`]. It provides the log index, and access to the
/// [column families](crate::StoreOptions::column_families) of the application. The node writes the
/// changes of the call atomically, after the call has returned `Ok`.
///
/// Only a machine with [`DataLocation::Store`] may make changes. The first change of another
/// machine is not written, and stops the node with
/// [`ErrorKind::Failed`](crate::ErrorKind::Failed).
#[derive(Debug)]
pub struct Context<'a> {
    storage: &'a RaftMachineStorage,
    index: u64,
    /// The new values by family and key; `None` is a deletion.
    changes: BTreeMap<(String, Vec<u8>), Option<Vec<u8>>>,
}

impl<'a> Context<'a> {
    fn new(storage: &'a RaftMachineStorage, index: u64) -> Self {
        Context {
            storage,
            index,
            changes: BTreeMap::new(),
        }
    }

    /// Returns the log index of the command or snapshot.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the value of a key, including the changes of this call.
    ///
    /// # Errors
    /// As [`DatabaseReader::get`].
    pub fn get(&self, family: &str, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        match self.changes.get(&(family.into(), key.as_ref().into())) {
            Some(changed) => Ok(changed.clone()),
            None => self.stored().get(family, key),
        }
    }

    /// Returns a reader of the data from before this call, for scans.
    pub fn stored(&self) -> DatabaseReader<'a> {
        self.storage.store().database()
    }

    /// Sets the value of a key.
    pub fn put(&mut self, family: &str, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        let value = Some(value.into());
        self.changes.insert((family.into(), key.into()), value);
    }

    /// Deletes a key.
    pub fn delete(&mut self, family: &str, key: impl Into<Vec<u8>>) {
        self.changes.insert((family.into(), key.into()), None);
    }

    /// Writes the changes without a sync: a node that loses them repeats the call of the machine.
    fn write_with(self, mut batch: Batch<'_>) -> Result<()> {
        for ((family, key), value) in self.changes {
            batch = match value {
                Some(value) => batch.put(family, key, value),
                None => batch.delete(family, key),
            };
        }
        batch.write_unsynced()
    }
}

/// A machine with the index of its data.
///
/// Invariant: after any crash, the data or the stored snapshot reaches the stored applied index.
pub(super) struct Applier<M> {
    pub machine: M,
    pub location: DataLocation,
    /// The last entry that the data contains. After a start, external data can be ahead of raft-rs.
    pub index: u64,
}

impl<M: StateMachine> Applier<M> {
    /// Refuses data that cannot stem from this log.
    pub(super) fn new(machine: M, storage: &RaftMachineStorage) -> Result<Self> {
        let (location, last) = (machine.location(), storage.log_range().end - 1);
        let index = match location {
            DataLocation::External { applied_index } => applied_index,
            DataLocation::Memory | DataLocation::Store => 0,
        };
        if index > last {
            let reason = format!(
                "its data has the applied index {index}, but the log ends at {last}; correct the \
                 paths, or give a new node empty data"
            );
            return Err(Error::invalid("machine", reason));
        }
        Ok(Applier {
            machine,
            location,
            index,
        })
    }

    /// Brings the data to the stored applied index, at a start and after a received snapshot.
    /// `is_in_store` says whether the store has recorded its applied indexes together with the
    /// data.
    pub(super) fn restore(
        &mut self,
        storage: &RaftMachineStorage,
        is_in_store: bool,
    ) -> Result<()> {
        let (index, applied) = (self.index, storage.applied_index());
        if index >= applied {
            return Ok(());
        }
        // A received snapshot moves the applied index first, so data in the store may lack it too.
        if storage
            .snapshot_metadata()
            .is_some_and(|stored| stored.index == applied)
            && let Some((_, snapshot)) = storage.log().read_snapshot()?
        {
            let mut context = Context::new(storage, applied);
            let restored = self.machine.restore(&snapshot, &mut context);
            checked(restored, "restore the snapshot", applied)?;
            self.check_changes(&context)?;
            context.write_with(storage.batch())?;
        } else if !is_in_store {
            let reason = format!(
                "its data has the applied index {index}, but the store has {applied} and no \
                 snapshot there; correct the location of the data, store the state with \
                 create_snapshot, or replace the node under a new id"
            );
            return Err(Error::invalid("machine", reason));
        }
        self.index = applied;
        Ok(())
    }

    /// Returns the output if the entry is a new command. `members` includes the entry's change.
    pub(super) fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entry: &Entry,
        members: &ConfState,
    ) -> Result<Option<M::Output>> {
        if entry.index <= self.index {
            return Ok(None);
        }
        let (mut context, mut output) = (Context::new(storage, entry.index), None);
        if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
            let applied = self.machine.apply(&entry.data, &mut context);
            output = Some(checked(applied, "apply the command", entry.index)?);
        }

        self.check_changes(&context)?;
        if self.location == DataLocation::Store {
            let batch = storage.batch();
            context.write_with(batch.set_applied_and_conf_state(entry.index, members))?;
        }
        self.index = entry.index;
        Ok(output)
    }

    /// Refuses changes of the store by a machine with another location. A start would apply its
    /// commands again, on top of these changes.
    fn check_changes(&self, context: &Context<'_>) -> Result<()> {
        if self.location == DataLocation::Store || context.changes.is_empty() {
            return Ok(());
        }
        Err(Error(Reason::Machine {
            op: "change the store",
            index: context.index,
            cause: "its method location does not return DataLocation::Store".to_owned(),
        }))
    }

    pub(super) fn encode(&self, storage: &RaftMachineStorage, index: u64) -> Result<Vec<u8>> {
        let snapshot = self.machine.snapshot(&Context::new(storage, index));
        checked(snapshot, "create a snapshot", index)
    }

    pub(super) fn create_snapshot(
        &self,
        storage: &RaftMachineStorage,
        members: &ConfState,
    ) -> Result<()> {
        storage.create_snapshot(self.index, members, &self.encode(storage, self.index)?)
    }

    /// Raises the stored applied index to that of the data, so that a restart needs no earlier
    /// entry.
    pub(super) fn record_applied(
        &mut self,
        storage: &RaftMachineStorage,
        members: &ConfState,
    ) -> Result<()> {
        let is_external = matches!(self.location, DataLocation::External { .. });
        if storage.applied_index() == self.index {
            Ok(())
        } else if is_external && checked(self.machine.sync(self.index), "sync", self.index)? {
            storage.set_applied_and_conf_state(self.index, members)
        } else {
            self.create_snapshot(storage, members)
        }
    }
}

/// Keeps the kind of the store's own errors, which a machine gets from its context.
fn checked<T>(result: MachineResult<T>, op: &'static str, index: u64) -> Result<T> {
    result.map_err(|error| match error.downcast::<Error>() {
        Ok(error) => *error,
        Err(error) => {
            let cause = error.to_string();
            Error(Reason::Machine { op, index, cause })
        }
    })
}
