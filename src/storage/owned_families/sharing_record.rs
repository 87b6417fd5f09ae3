//! The record by which a store knows its shared column families after an open.
//!
//! A group stores the names of these families in a metadata record, atomically with its first rows.
//! An open reads the records of all groups, and thus knows each family that has rows with a prefix.
//! The destruction of a group deletes its record together with its rows.
//!
//! ```text
//! metadata record: | name of a family | 0 | further names, each followed by 0 |
//! ```

use std::collections::BTreeSet;

use crate::db::Db;
use crate::error::Result;
use crate::log::metadata;
use crate::storage::Batch;

const RECORD: &str = "raft-rocks/shared-families";

/// The shared families in which a group may have rows.
pub(super) struct SharingRecord(pub BTreeSet<String>);

impl SharingRecord {
    /// Returns the record of a group, which is empty if the group has none.
    pub(super) fn load(db: &Db, group: u64) -> Result<Self> {
        let bytes = metadata::get(db, group, RECORD.as_bytes())?.unwrap_or_default();
        let names = String::from_utf8_lossy(&bytes);
        let names = names.split_terminator('\0').map(str::to_owned);
        Ok(SharingRecord(names.collect()))
    }

    pub(super) fn add_to<'a>(&self, batch: Batch<'a>) -> Batch<'a> {
        let names = String::from_iter(self.0.iter().flat_map(|name| [name, "\0"]));
        batch.put_metadata(RECORD, names)
    }
}

/// Tells a database that has just been opened which families these stored groups share.
pub(in crate::storage) fn load_shared_families(db: &Db, groups: &[u64]) -> Result<()> {
    let known = BTreeSet::from_iter(db.families().of_application());
    if known.is_empty() {
        return Ok(());
    }

    for &group in groups {
        let mut names = match SharingRecord::load(db, group) {
            Ok(record) => Vec::from_iter(record.0),
            // That group refuses to open, and must not stop the others.
            Err(error) if error.is_corruption() => continue,
            Err(error) => return Err(error),
        };
        names.retain(|name| known.contains(name));
        db.owners.share(names);
    }
    Ok(())
}
