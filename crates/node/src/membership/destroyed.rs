//! The ids of the replicas that a host has destroyed, which must never vote on its store again.
//!
//! A destroyed group has no records, so these are metadata records of [`RECORDS_GROUP`]. Each has
//! an empty value, and this name:
//!
//! ```text
//! | "durable-node/destroyed/" | group: 8, big-endian | id: 8, big-endian |
//! ```

use raft_rocks::{Batch, RaftStore};

use crate::error::{Error, Result};

/// The group that has the records. A host runs no node in it.
pub(crate) const RECORDS_GROUP: u64 = u64::MAX;

const NAME_PREFIX: &[u8] = b"durable-node/destroyed/";

/// A node in one of its groups.
#[derive(Clone, Copy)]
pub(crate) struct Replica {
    pub group: u64,
    pub id: u64,
}

impl Replica {
    pub(crate) fn is_destroyed(self, store: &RaftStore) -> Result<bool> {
        let record = store.group_metadata(RECORDS_GROUP, self.record_name())?;
        Ok(record.is_some())
    }

    /// Refuses the first start of a replica that has been on this store before.
    pub(crate) fn check_is_new(self, store: &RaftStore) -> Result<()> {
        if !self.is_destroyed(store)? {
            return Ok(());
        }

        let Replica { group, id } = self;
        let reason = format!(
            "node {id} of group {group} was destroyed on this store, and has lost its votes; join \
             under an id that the group has never had"
        );
        Err(Error::invalid("id", reason))
    }

    /// Adds the record of the destruction to a batch of [`RECORDS_GROUP`].
    pub(crate) fn record_destruction(self, batch: Batch<'_>) -> Batch<'_> {
        batch.put_metadata(self.record_name(), [])
    }

    fn record_name(self) -> Vec<u8> {
        [
            NAME_PREFIX,
            &self.group.to_be_bytes(),
            &self.id.to_be_bytes(),
        ]
        .concat()
    }
}
