//! A machine's access to the store, and the batches in which its changes are written.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::rocks::db::reader::DatabaseReader;
use crate::storage::{Batch, RaftMachineStorage};

/// The size of the changes after which a write ends.
const WRITE_BYTES: usize = 4 << 20;

/// The approximate memory of a change in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// The new values of a column family by key; `None` is a deletion.
type FamilyChanges = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Changes that are not written yet.
#[derive(Default)]
struct Changes {
    families: BTreeMap<String, FamilyChanges>,
    /// Includes the changes that later ones have replaced.
    bytes: usize,
}

impl Changes {
    fn get(&self, family: &str, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.families.get(family)?.get(key).cloned()
    }

    fn insert(&mut self, family: &str, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.bytes += CHANGE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        if let Some(changes) = self.families.get_mut(family) {
            changes.insert(key, value);
        } else {
            self.families
                .insert(family.to_owned(), [(key, value)].into());
        }
    }

    fn move_to(&mut self, other: &mut Changes) {
        self.bytes = 0;
        for (family, changes) in &mut self.families {
            while let Some((key, value)) = changes.pop_first() {
                other.insert(family, key, value);
            }
        }
    }

    /// Writes the changes without a sync: a node that loses them repeats the calls of the machine.
    fn write(self, storage: &RaftMachineStorage, mut batch: Batch<'_>) -> Result<()> {
        for (family, changes) in self.families {
            for (key, value) in changes {
                batch = match value {
                    Some(value) => batch.put(&family, key, value),
                    None => batch.delete(&family, key),
                };
            }
        }
        storage
            .store()
            .with_space(self.bytes as u64, || batch.write_unsynced())
    }
}

/// The way in which the changes of a context reach the store.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Writes {
    /// The machine's data is elsewhere. A start would apply its commands on top of their changes.
    Refused,
    /// Whole commands are written together with the applied index.
    ByCommand,
    /// A restore is written in parts.
    InParts,
}

/// The context of a call to a [`StateMachine`](super::StateMachine). It provides the log index, and
/// access to the [column families](crate::StoreOptions::column_families) of the application.
///
/// The node writes the changes of a command atomically, often together with those of the next
/// commands. Within a call, read the data only through the context, which includes these changes.
///
/// Only a machine with [`DataLocation::Store`](super::DataLocation::Store) may make changes. The
/// first change of another machine is not written, and stops the node with [`ErrorKind::Failed`].
pub struct Context<'a> {
    store: Option<(&'a RaftMachineStorage, &'a DatabaseReader<'a>)>,
    writes: Writes,
    index: u64,
    /// The changes of this call.
    current: Changes,
    /// The changes of the commands before `index`.
    earlier: RefCell<Changes>,
    /// The first failed or refused write. It fails the call, even if the machine continues.
    failure: Cell<Option<Error>>,
}

impl<'a> Context<'a> {
    /// Returns the log index of the command or snapshot.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the value of a key, including the changes of this call.
    ///
    /// # Errors
    /// As [`DatabaseReader::get`] and [`stored`](Self::stored).
    pub fn get(&self, family: &str, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        let (storage, _) = self.store()?;
        let key = key.as_ref();

        let changed = self.current.get(family, key);
        match changed.or_else(|| self.earlier.borrow().get(family, key)) {
            Some(value) => Ok(value),
            None => storage.store().database().get(family, key),
        }
    }

    /// Returns a reader of the data from before this call, for scans. It first writes the changes
    /// of earlier commands, so prefer [`get`](Self::get) for single keys.
    ///
    /// # Errors
    /// - [`ErrorKind::Failed`]: a write has failed or was refused, and the node stops.
    /// - [`ErrorKind::InvalidInput`]: the caller is a test without a store, or the multi-group
    ///   driver.
    pub fn stored(&self) -> Result<&'a DatabaseReader<'a>> {
        let (storage, _) = self.store()?;

        let earlier = self.earlier.take();
        if earlier.bytes > 0 {
            let written = earlier.write(storage, storage.batch().set_applied(self.index - 1));
            self.failure.set(written.err());
        }
        self.store().map(|(_, reader)| reader)
    }

    /// Sets the value of a key.
    pub fn put(&mut self, family: &str, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.change(family, key.into(), Some(value.into()));
    }

    /// Deletes a key.
    pub fn delete(&mut self, family: &str, key: impl Into<Vec<u8>>) {
        self.change(family, key.into(), None);
    }

    pub(super) fn without_store(index: u64) -> Self {
        Context {
            store: None,
            writes: Writes::Refused,
            index,
            current: Changes::default(),
            earlier: RefCell::default(),
            failure: Cell::new(None),
        }
    }

    /// `reader` is the result of [`stored`](Self::stored). A restore needs a pinned one.
    pub(super) fn new(
        storage: &'a RaftMachineStorage,
        reader: &'a DatabaseReader<'a>,
        writes: Writes,
        index: u64,
    ) -> Self {
        Context {
            store: Some((storage, reader)),
            writes,
            ..Context::without_store(index)
        }
    }

    /// Begins the call for the next command, after that for the previous one has succeeded.
    pub(super) fn advance(&mut self, index: u64) -> Result<()> {
        self.index = index;
        self.current.move_to(self.earlier.get_mut());
        if self.earlier.get_mut().bytes >= WRITE_BYTES {
            let written = self.stored();
            self.check()?;
            written?;
        }
        Ok(())
    }

    /// Returns the failure of a write during the last call.
    pub(super) fn check(&self) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Writes the remaining changes atomically with `batch`.
    pub(super) fn finish(mut self, batch: Batch<'_>) -> Result<()> {
        if self.writes == Writes::Refused {
            return Ok(());
        }

        let (storage, _) = self.store()?;
        let mut earlier = self.earlier.take();
        if earlier.bytes == 0 {
            return self.current.write(storage, batch);
        }
        self.current.move_to(&mut earlier);
        earlier.write(storage, batch)
    }

    fn store(&self) -> Result<(&'a RaftMachineStorage, &'a DatabaseReader<'a>)> {
        if let Some(failure) = self.failure.take() {
            let cause = failure.to_string();
            self.failure.set(Some(failure));
            return Err(Error(Reason::NodeStopped { cause }));
        }

        let reason = "it has no store; use MachineTester::with_storage in a test, or implement \
                      BatchMachine for the multi-group driver";
        self.store.ok_or_else(|| Error::invalid("context", reason))
    }

    fn change(&mut self, family: &str, key: Vec<u8>, value: Option<Vec<u8>>) {
        if self.failure.get_mut().is_none() {
            let changed = self.try_change(family, key, value);
            self.failure.set(changed.err());
        }
    }

    fn try_change(&mut self, family: &str, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<()> {
        let (storage, _) = self.store()?;
        if self.writes == Writes::Refused {
            return Err(Error(Reason::Machine {
                op: "change the store",
                index: self.index,
                cause: "its method location does not return DataLocation::Store".to_owned(),
            }));
        }

        self.current.insert(family, key, value);
        if self.writes == Writes::InParts && self.current.bytes >= WRITE_BYTES {
            std::mem::take(&mut self.current).write(storage, storage.batch())?;
        }
        Ok(())
    }
}

impl fmt::Debug for Context<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("index", &self.index)
            .finish_non_exhaustive()
    }
}
