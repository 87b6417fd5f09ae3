//! The result of a backup, and the rule for the groups whose data it lacks.

use crate::db::Db;
use crate::error::Result;
use crate::log::recovery;
use crate::log::safeguards::DataPlace;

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
    /// the backup, or create a snapshot of the data and make the backup again. The group of
    /// [another library](crate::StartingNode::OtherLibrary) has no stored snapshot, so it is listed
    /// once its log is compacted.
    pub incomplete_groups: Vec<u64>,
}

impl BackupReport {
    /// Examines the copy of a store.
    pub(super) fn of(db: &Db) -> Result<Self> {
        Ok(BackupReport {
            store_id: db.records().store_id()?,
            incomplete_groups: incomplete_groups(db, |_| None)?,
        })
    }

    /// Returns whether the backup has the data of all groups, as far as the store knows.
    pub fn is_complete(&self) -> bool {
        self.incomplete_groups.is_empty()
    }
}

/// Returns the groups whose data is in another database, and cannot be rebuilt from `db`.
/// `unrecorded_place` is asked for each group that has not recorded the place of its data.
pub(crate) fn incomplete_groups(
    db: &Db,
    unrecorded_place: impl Fn(u64) -> Option<DataPlace>,
) -> Result<Vec<u64>> {
    let mut groups = Vec::new();
    for group in db.records().groups_with_any_record()? {
        let record = recovery::applied_record(db, group)?;
        let recorded_place = record.as_ref().and_then(DataPlace::decode);
        if let Some(place) = recorded_place.or_else(|| unrecorded_place(group))
            && lacks_data(db, group, place)?
        {
            groups.push(group);
        }
    }
    Ok(groups)
}

/// Returns whether the log of a group with its data in `place` lacks entries that it would need to
/// rebuild that data.
fn lacks_data(db: &Db, group: u64, place: DataPlace) -> Result<bool> {
    let covered_index = match place {
        DataPlace::Memory | DataPlace::Store => return Ok(false),
        DataPlace::External => {
            recovery::snapshot_record(db, group)?.map_or(0, |snapshot| snapshot.index)
        }
        DataPlace::OtherLibrary => 0,
    };

    let log = recovery::stored_range(db, group);
    Ok(log.is_none_or(|log| log.start > covered_index.saturating_add(1)))
}
