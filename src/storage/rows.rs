//! The application's column families that a node snapshots and restores as a whole.
//!
//! A *row* is a key and its value in such a family. The *machine* is the node's state machine.

use super::{RaftMachineStorage, RaftStore, StoreInner};
use crate::error::{Error, Result};
use crate::log::batch::SyncNeed;
use crate::log::metadata;

/// The exclusive ownership of some column families of the application.
///
/// Invariants:
/// 1. No family of a store has two owners, because a restore deletes all its rows.
/// 2. While this value exists, only writes through [`storage`](Self::storage) change the rows. Any
///    other write was in RocksDB before `claim` returned, or is refused when it is encoded.
pub(crate) struct OwnedFamilies {
    storage: RaftMachineStorage,
    names: Vec<String>,
}

impl OwnedFamilies {
    /// Makes the group of `storage` the only writer of the column families `names`.
    ///
    /// # Errors
    /// `names` is empty, or a family does not belong to the application, or already has an owner.
    pub(crate) fn claim(storage: &RaftMachineStorage, names: &[&str]) -> Result<Self> {
        if names.is_empty() {
            return Err(Error::invalid(
                "machine",
                "it has no column family; name at least one",
            ));
        }

        let db = &storage.store.inner.db;
        for name in names {
            if !db.families.of_application().any(|known| known == name) {
                let reason = format!(
                    "its column family {name:?} is none of the application; pass it in \
                     StoreOptions::column_families, and do not use open_with_db"
                );
                return Err(Error::invalid("machine", reason));
            }
        }

        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        db.owners.claim(storage.group_id(), &names)?;
        let families = OwnedFamilies {
            storage: RaftMachineStorage {
                is_family_owner: true,
                ..storage.clone()
            },
            names,
        };

        // Let the writes finish that were accepted before the claim (invariant 2). After an error,
        // the drop of `families` releases the claim.
        storage.store.inner.wait_for_encoded_writes()?;
        Ok(families)
    }

    /// Returns the only handle that can change the rows. It must not reach the application.
    pub(crate) fn storage(&self) -> &RaftMachineStorage {
        &self.storage
    }

    pub(crate) fn has_rows(&self, family: &str) -> Result<bool> {
        let database = self.storage.store.database();
        let first_row = database.scan(family, ..)?.next().transpose()?;
        Ok(first_row.is_some())
    }

    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Fails if the machine has given up a column family that still has rows. `former` lists the
    /// families that it owned at its last start.
    ///
    /// The snapshots of this node would lack those rows, and so would each member that restores
    /// such a snapshot.
    pub(crate) fn check_covers(&self, former: &[String]) -> Result<()> {
        for name in former {
            if !self.names.contains(name) && self.has_rows(name)? {
                let reason = format!(
                    "it no longer names the column family {name:?}, which has rows; run the version \
                     that names it, and delete the rows with a command if they are obsolete"
                );
                return Err(Error::invalid("machine", reason));
            }
        }
        Ok(())
    }

    /// Returns the size of the SST files and memtables, including replaced rows.
    pub(crate) fn bytes(&self) -> u64 {
        let families = &self.storage.store.inner.db.families;
        self.names
            .iter()
            .map(|name| families.family_bytes(name))
            .sum()
    }

    /// Estimates the number of rows.
    pub(crate) fn row_count(&self) -> u64 {
        let families = &self.storage.store.inner.db.families;
        self.names.iter().map(|name| families.row_count(name)).sum()
    }

    /// Returns the disk space that the deletion of all rows would free. SST files that a backup
    /// keeps through a hard link do not count.
    pub(crate) fn reclaimable_bytes(&self) -> Result<u64> {
        self.storage
            .store
            .inner
            .db
            .families
            .unlinked_sst_bytes(&self.names)
    }
}

impl Drop for OwnedFamilies {
    fn drop(&mut self) {
        self.storage.store.inner.db.owners.release(&self.names);
    }
}

impl RaftStore {
    /// Returns a metadata record of a group without opening it, which would verify its log.
    pub(crate) fn group_metadata(&self, group: u64, name: &str) -> Result<Option<Vec<u8>>> {
        metadata::get(&self.inner.db, group, name.as_bytes())
    }
}

impl StoreInner {
    /// Waits until RocksDB has each write that has passed its checks before this call.
    fn wait_for_encoded_writes(&self) -> Result<()> {
        // A write keeps its group locked from its checks until it is in the queue.
        for log in self.groups.logs() {
            log.wait_for_writer();
        }

        // All these writes are now queued. Wait for them, without asking for a sync.
        self.commits.barrier(SyncNeed::No)
    }
}
