//! The calls of a [`View`] that read the records of the `DurableNode` of a group.

use super::View;
use crate::error::Result;
use crate::log::recovery;
use crate::node::machine::applier::RESTORED_RECORD;
use crate::node::membership::identity::{IDENTITY_RECORD, Identity};
use crate::storage::backup::check_restored;

#[doc(hidden)]
impl View {
    /// Checks whether the nodes of a store without corruption can restart on it.
    ///
    /// # Errors
    /// The error of that restart: the store is a backup, or a `DurableNode` knows that it may lack
    /// votes or entries.
    pub fn check_restart(&self) -> Result<()> {
        check_restored(&self.dir)?;

        for group in self.groups()? {
            if let Some(identity) = self.identity(group)? {
                let last_index = self.with_db(|db| recovery::last_index(db, group))?;
                identity.check_store(&self.with_db(|db| db.records.store_id())?)?;
                identity.check_complete(last_index)?;
            }
        }
        Ok(())
    }

    /// Returns the name of the cluster of a group's `DurableNode`, or `None` if it has no such node.
    ///
    /// # Errors
    /// As [`View::metadata`].
    pub fn cluster(&self, group: u64) -> Result<Option<String>> {
        Ok(self.identity(group)?.map(|identity| identity.cluster))
    }

    /// Returns whether a group is known to belong to a `DurableNode`.
    pub fn has_durable_node(&self, group: u64) -> bool {
        matches!(self.identity(group), Ok(Some(_)))
    }

    /// Returns whether a group is known to belong to a `DurableNode` whose machine keeps its data
    /// in the store.
    pub fn has_machine_in_store(&self, group: u64) -> bool {
        matches!(self.identity(group), Ok(Some(identity)) if identity.has_data_in_store)
    }

    /// Returns whether the machine of a group's `DurableNode` keeps its data only in memory, or
    /// `None` if the store does not record that.
    pub fn has_machine_in_memory(&self, group: u64) -> Option<bool> {
        self.identity(group).ok()??.has_data_in_memory
    }

    /// Returns whether the group's `DurableNode` has recorded that it has completely restored its
    /// rows from the snapshot at `index`.
    pub fn has_restored(&self, group: u64, index: u64) -> bool {
        let record = self.metadata(group, RESTORED_RECORD.as_bytes());
        matches!(record, Ok(Some(restored)) if restored == index.to_be_bytes())
    }

    /// Returns the identity record of a group's `DurableNode`, or `None` if it has no such node.
    fn identity(&self, group: u64) -> Result<Option<Identity>> {
        let record = self.metadata(group, IDENTITY_RECORD.as_bytes())?;
        Ok(record.as_deref().map(Identity::from_record))
    }
}
