//! The column families that a node snapshots and restores as a whole.

use super::RaftStore;
use crate::error::{Error, Result};

/// The exclusive ownership of some column families of the application.
///
/// Invariant: no family of a store has two owners, because a restore deletes all its rows.
pub(crate) struct OwnedFamilies {
    store: RaftStore,
    names: Vec<String>,
}

impl OwnedFamilies {
    /// # Errors
    /// There is no name, or a family is not one of the application, or has an owner.
    pub(crate) fn claim(store: &RaftStore, names: &[&str]) -> Result<Self> {
        if names.is_empty() {
            return Err(Error::invalid(
                "machine",
                "it has no column family; name at least one",
            ));
        }

        let mut owned = store.inner.owned_families.lock();
        for name in names {
            let fault = if !store
                .inner
                .db
                .families
                .of_application()
                .any(|known| known == name)
            {
                "is none of the application; pass it in StoreOptions::column_families, and do not \
                 use open_with_db"
            } else if owned.contains(*name) {
                "belongs to another running node; give each group its own families"
            } else {
                continue;
            };
            return Err(Error::invalid(
                "machine",
                format!("its column family {name:?} {fault}"),
            ));
        }

        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        owned.extend(names.clone());
        Ok(OwnedFamilies {
            store: store.clone(),
            names,
        })
    }

    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Refuses to give up one of the `former` families while it has rows. The snapshots of this
    /// node would lack them, and so would each member that restores one.
    pub(crate) fn check_covers(&self, former: &[String]) -> Result<()> {
        let database = self.store.database();
        for name in former {
            if !self.names.contains(name) && database.scan(name, ..)?.next().is_some() {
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
        let families = &self.store.inner.db.families;
        self.names
            .iter()
            .map(|name| families.family_bytes(name))
            .sum()
    }

    /// Estimates the number of rows.
    pub(crate) fn row_count(&self) -> u64 {
        let families = &self.store.inner.db.families;
        self.names.iter().map(|name| families.row_count(name)).sum()
    }

    /// Returns the disk space that the deletion of all rows would free.
    pub(crate) fn reclaimable_bytes(&self) -> Result<u64> {
        self.store.inner.db.families.unlinked_sst_bytes(&self.names)
    }
}

impl Drop for OwnedFamilies {
    fn drop(&mut self) {
        self.store
            .inner
            .owned_families
            .lock()
            .retain(|name| !self.names.contains(name));
    }
}
