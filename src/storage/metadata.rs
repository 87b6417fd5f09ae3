//! Reads the metadata records and the creation id of a group.

use super::{RaftMachineStorage, RaftStore};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::format::record::CreationId;
use crate::log::metadata;

/// # Metadata
impl RaftStore {
    /// Returns the value of a group's [metadata record](RaftMachineStorage::metadata), or `None` if
    /// the record or the group does not exist. Unlike [`group`](Self::group), the call does not
    /// verify the group's log, so it is cheap and also works for a corrupt log.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`], [`ErrorKind::Failed`]: the record cannot be read.
    pub fn group_metadata(&self, group: u64, name: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        metadata::get(&self.inner.db, group, name.as_ref())
    }
}

/// # Metadata
impl RaftMachineStorage {
    /// Returns the 16 random bytes that the group got with its first write, or `None` before it.
    ///
    /// A group that is destroyed and written again gets another id. A backup keeps it, so identify
    /// a replica by this id and the [store id](super::RaftStore::store_id) together. The id of a
    /// group from `raft-rocks-ctl import` is zero.
    pub fn creation_id(&self) -> Option<[u8; 16]> {
        let id = self.group.log.state(|state| state.creation_id);
        id.map(CreationId::to_bytes)
    }

    /// Returns the value of a metadata record, from RocksDB.
    ///
    /// Metadata records belong to the application or driver, and are destroyed with their group.
    /// They suit data such as the identity of the node. Names and values can be any bytes, and
    /// snapshots and compactions do not change them. A [submitted](super::Batch::submit) change is
    /// readable at the latest when its callback runs.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = raft_rocks::RaftStore::open_or_create(dir.path(), Default::default())?;
    /// let group = store.group(7)?;
    /// group.batch().put_metadata("node", "3").write()?;
    /// assert_eq!(group.metadata("node")?, Some(b"3".to_vec()));
    /// store.destroy_group(7)?;
    /// assert_eq!(store.group(7)?.metadata("node")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`](crate::ErrorKind::Corruption),
    /// [`ErrorKind::Failed`](crate::ErrorKind::Failed): the record cannot be read.
    /// [`ErrorKind::GroupDestroyed`]: the group was destroyed.
    pub fn metadata(&self, name: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        let value = metadata::get(&self.store.inner.db, self.group_id(), name.as_ref())?;

        // Check after the read: if this group was destroyed meanwhile, the value may belong to a
        // new group with the same id.
        self.group.log.check_alive()?;
        Ok(value)
    }

    /// Returns the name and value of each metadata record whose name begins with `prefix`, sorted
    /// by name.
    ///
    /// # Errors
    /// As [`metadata`](Self::metadata).
    pub fn metadata_with_prefix(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut records = Vec::new();
        let add = |name: &[u8], value: &[u8]| records.push((name.to_vec(), value.to_vec()));
        metadata::scan(&self.store.inner.db, self.group_id(), prefix.as_ref(), add)?;

        // Check after the read: if this group was destroyed meanwhile, the records may belong to a
        // new group with the same id.
        self.group.log.check_alive()?;
        Ok(records)
    }
}
