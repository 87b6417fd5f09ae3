//! Replaces the SST files of corrupt families, as [`fifo`](crate::db::fifo) describes.

use std::path::Path;

use crate::config::{COLUMN_FAMILIES, StoreOptions};
use crate::db::Db;
use crate::db::fifo::OldSsts;
use crate::db::open::apply::PlannedOpen;
use crate::db::open::assemble::OpenMode;
use crate::db::open::read_only::plan_of_repair;
use crate::db::rocks::options::database_error;
use crate::error::{Result, RocksOp};
use crate::files::lock::Lock;
use crate::files::paths::DATABASE_DIR;
use crate::files::wal_dir;

/// Opens a locked store even if SST files of its entries are missing or unreadable.
pub(crate) fn open_despite_entry_files(dir: &Path, lock: Lock) -> Result<Db> {
    let store = PlannedOpen::with_plan(dir, wal_dir::find(dir)?, lock, plan_of_repair)?;
    store.create_missing_entry_files()?;
    store.apply(&StoreOptions::default(), OpenMode::Tool)
}

/// Returns the SST files that a family has now, for a later [`delete_ssts`].
pub(crate) fn current_ssts(db: &Db, family: &'static str) -> Result<OldSsts> {
    OldSsts::of(db.rocks(), family)
}

/// Flushes and closes the store, and deletes `old_ssts` while it still holds the store's lock. The
/// caller must have written all records of these files again, and synced these writes.
///
/// # Errors
/// As [`OldSsts::delete`].
pub(crate) fn delete_ssts(dir: &Path, db: Db, old_ssts: &[OldSsts]) -> Result<()> {
    flush(&db)?;
    let _lock = db.close();

    let db_dir = dir.join(DATABASE_DIR);
    let wal_dir = wal_dir::find(dir)?;
    for family_ssts in old_ssts {
        family_ssts.delete(&db_dir, &wal_dir)?;
    }
    Ok(())
}

/// Writes the memtables of the store's column families to SST files.
fn flush(db: &Db) -> Result<()> {
    let rocks = db.rocks();
    for &name in COLUMN_FAMILIES {
        if let Some(family) = rocks.cf_handle(name) {
            rocks
                .flush_cf(&family)
                .map_err(database_error(RocksOp::Write, rocks.path()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, IteratorMode};

    use super::*;
    use crate::config::RAFT_COLUMN_FAMILY;
    use crate::db::fifo::{delete_oldest, open_fifo};
    use crate::db::open::apply::open_or_create;
    use crate::db::open::offline;
    use crate::format::write_batch::BatchEncoder;
    use crate::rows::reader::Row;

    /// A crash can interrupt the deletion of the old SST files at any point. The files that are
    /// left must not bring back an overwritten or deleted record.
    #[test]
    fn each_deleted_sst_leaves_the_same_records() {
        let dir = tempfile::tempdir().unwrap();
        let rows = |rocks: &DB| -> Vec<Row> {
            let rows = rocks.iterator(IteratorMode::Start);
            rows.map(std::result::Result::unwrap).collect()
        };

        // Create a store, and reopen it as a tool does, so that RocksDB merges no SST files.
        let options = StoreOptions::default();
        drop(open_or_create(dir.path(), &options).unwrap());
        let db = offline::open(dir.path(), offline::lock(dir.path()).unwrap()).unwrap();
        let write = |change: &dyn Fn(&mut BatchEncoder)| {
            let mut changes = BatchEncoder::default();
            change(&mut changes);
            db.write(&[changes.finish()]).unwrap();
        };

        // Each SST file overwrites some records of the earlier ones and deletes others.
        let rounds: u8 = 6;
        for round in 0..rounds {
            write(&|changes| {
                for key in round..10 {
                    db.records()
                        .put_by_key(changes, &[key], &[round; 100])
                        .unwrap();
                }
                db.records().delete_by_key(changes, &[round]).unwrap();
                db.records()
                    .delete_key_range(changes, &[8 - round / 2], &[9])
                    .unwrap();
            });
            flush(&db).unwrap();
        }

        // Copy all records to a new SST file, as a repair does.
        let old_ssts = current_ssts(&db, RAFT_COLUMN_FAMILY).unwrap();
        let expected = rows(db.rocks());
        for (key, value) in &expected {
            write(&|changes| db.records().put_by_key(changes, key, value).unwrap());
        }
        flush(&db).unwrap();
        drop(db);

        let path = dir.path().join(DATABASE_DIR);
        let rocks = open_fifo(&path, &path, RAFT_COLUMN_FAMILY).unwrap();
        let old_sizes = || old_ssts.remaining_ssts(&rocks).unwrap();
        let sizes = || [old_sizes(), old_ssts.newer_ssts(&rocks).unwrap()].concat();

        // A size limit just below the total size makes RocksDB delete the oldest file.
        let mut steps = 0;
        while !old_sizes().is_empty() {
            let sizes_before = sizes();
            let bytes: usize = sizes_before.iter().map(|(_, size)| size).sum();
            delete_oldest(&rocks, RAFT_COLUMN_FAMILY, bytes - 1).unwrap();

            assert!(sizes().len() < sizes_before.len());
            assert_eq!(rows(&rocks), expected);
            steps += 1;
        }
        assert!(steps >= rounds, "{steps}");
    }
}
