//! The result of a backup, and the rule for the groups whose data it lacks.

use prost::Message as _;

use crate::db::Db;
use crate::error::Result;
use crate::log::{metadata, recovery};

/// The name of the metadata record in which a `DurableNode` keeps its identity.
const NODE_RECORD: &[u8] = b"durable-node";

/// The result of a [backup](crate::RaftStore::backup).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The [id](crate::RaftStore::store_id) of the store that was copied.
    pub store_id: [u8; 16],
    /// The groups that this backup alone cannot restore, in ascending order.
    ///
    /// Their nodes last started with data in [another database](crate::StateIndex::External), and
    /// their logs lack entries that no stored snapshot covers. Keep a copy of that database with
    /// the backup, or create a snapshot of the data and make the backup again.
    pub incomplete_groups: Vec<u64>,
}

impl BackupReport {
    /// Examines the copy of a store.
    pub(super) fn of(db: &Db) -> Result<Self> {
        Ok(BackupReport {
            store_id: db.store_id()?,
            incomplete_groups: incomplete_groups(db)?,
        })
    }

    /// Returns whether the backup has the data of all groups, as far as the store knows.
    pub fn is_complete(&self) -> bool {
        self.incomplete_groups.is_empty()
    }
}

/// The fields of a `DurableNode`'s identity that tell where its data is.
#[derive(prost::Message)]
struct NodeRecord {
    #[prost(bool, tag = "5")]
    has_data_in_store: bool,
    #[prost(bool, optional, tag = "10")]
    has_data_in_memory: Option<bool>,
}

/// Returns the groups whose data is in another database, and cannot be rebuilt from `db`.
pub(crate) fn incomplete_groups(db: &Db) -> Result<Vec<u64>> {
    let mut groups = Vec::new();
    for group in db.groups_with_any_record()? {
        if has_external_data(db, group)? && !can_rebuild(db, group)? {
            groups.push(group);
        }
    }
    Ok(groups)
}

/// Returns whether the last node of a group is known to have kept its data in another database.
fn has_external_data(db: &Db, group: u64) -> Result<bool> {
    let Some(applied) = recovery::applied_record(db, group)? else {
        return Ok(false);
    };
    if applied.has_external_data || applied.owner.is_some() {
        return Ok(applied.has_external_data);
    }

    // The group has no record of a start, so an earlier release has written it last. Only a
    // `DurableNode` has noted the location of its data then.
    let record = metadata::get(db, group, NODE_RECORD)?.unwrap_or_default();
    let node = NodeRecord::decode(record.as_slice()).unwrap_or_default();
    Ok(!node.has_data_in_store && node.has_data_in_memory == Some(false))
}

/// Returns whether the log of a group has all entries after its snapshot, or all entries if there
/// is no snapshot.
fn can_rebuild(db: &Db, group: u64) -> Result<bool> {
    let snapshot = recovery::snapshot_record(db, group)?;
    let snapshot_index = snapshot.map_or(0, |snapshot| snapshot.index);

    let log = recovery::stored_range(db, group);
    Ok(log.is_some_and(|log| log.start <= snapshot_index.saturating_add(1)))
}
