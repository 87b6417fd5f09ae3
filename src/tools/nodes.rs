//! The calls of a [`View`] that read the records of the `DurableNode` of a group.

use super::View;
use crate::error::Result;
use crate::log::recovery;
use crate::node::machine::applier::RESTORED_RECORD;
use crate::node::membership::identity::{IDENTITY_RECORD, Identity};
use crate::storage::backup::check_restored;

#[doc(hidden)]
impl View {
    /// Checks that the `DurableNode` of each group would agree to restart on this store. Does not
    /// look for corruption.
    ///
    /// # Errors
    /// Returns the error that the restart would give: the store is a backup, its id is not the one
    /// that a node has recorded, a forced cluster is incomplete, or a node has recorded that it
    /// lost acknowledged entries or has diverged from its cluster.
    pub fn check_restart(&self) -> Result<()> {
        check_restored(&self.dir)?;

        for group in self.groups()? {
            if let Some(identity) = self.identity(group)? {
                let last = self.with_db(|db| recovery::last_index(db, group))?;
                let store_id = self.with_db(|db| db.records.store_id())?;
                identity.check_not_forced(last.commit)?;
                identity.check_store(&store_id)?;
                identity.check_history(last.last_index)?;
            }
        }
        Ok(())
    }

    /// Returns the name of the cluster of a group's `DurableNode`, or `None` if it has no such
    /// node.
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

    /// Returns whether the state machine of a group's `DurableNode` keeps its data only in memory.
    /// Returns `None` if the node's identity record is missing, is unreadable, or does not say.
    pub fn has_machine_in_memory(&self, group: u64) -> Option<bool> {
        self.identity(group).ok()??.has_data_in_memory
    }

    /// Returns whether the group's `DurableNode` has finished restoring its state machine's data
    /// from the snapshot at `index`. Returns false if the record of that is missing or unreadable.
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
