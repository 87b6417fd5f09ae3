//! Replaces the SST files of corrupt families, as [`fifo`](crate::rocks::fifo) describes.

use std::path::Path;

use crate::config::COLUMN_FAMILIES;
use crate::error::{Result, RocksOp};
use crate::files::fs::DATABASE_DIR;
use crate::files::wal_dir;
use crate::rocks::db::Db;
use crate::rocks::fifo::OldSsts;
use crate::rocks::options::database_error;

/// Returns the present SST files of a family.
pub(crate) fn tables(db: &Db, family: &'static str) -> Result<OldSsts> {
    OldSsts::of(db.families.rocks(), family)
}

/// Closes the store and deletes its `old` SST files. All their records were written again and
/// synced.
///
/// # Errors
/// As [`OldSsts::delete`].
pub(crate) fn delete_ssts(dir: &Path, db: Db, old: &[OldSsts]) -> Result<()> {
    flush(&db)?;
    let _lock = db.close();
    let (path, logs) = (dir.join(DATABASE_DIR), wal_dir::find(dir)?);
    old.iter().try_for_each(|old| old.delete(&path, &logs))
}

/// Writes all raft records to SST files.
fn flush(db: &Db) -> Result<()> {
    let rocks = db.families.rocks();
    let mut families = COLUMN_FAMILIES
        .iter()
        .filter_map(|family| rocks.cf_handle(family));
    families
        .try_for_each(|family| rocks.flush_cf(&family))
        .map_err(database_error(RocksOp::Write, rocks.path()))
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, IteratorMode};

    use super::*;
    use crate::config::{RAFT_COLUMN_FAMILY, StoreOptions};
    use crate::format::write_batch::BatchEncoder;
    use crate::rocks::db::reader::Row;
    use crate::rocks::fifo::{delete_oldest, open_fifo};
    use crate::rocks::offline;

    /// After a crash, some of the old SST files are left.
    #[test]
    fn each_deleted_table_leaves_the_same_records() {
        let dir = tempfile::tempdir().unwrap();
        let rows = |rocks: &DB| -> Vec<Row> {
            let rows = rocks.iterator(IteratorMode::Start);
            rows.map(std::result::Result::unwrap).collect()
        };
        let options = StoreOptions::default();
        drop(Db::open(dir.path(), &options).unwrap());
        let db = offline::open(dir.path(), offline::lock(dir.path()).unwrap()).unwrap();
        let write = |change: &dyn Fn(&mut BatchEncoder)| {
            let mut changes = BatchEncoder::default();
            change(&mut changes);
            db.write(&[changes.finish()]).unwrap();
        };
        // Each SST file overwrites some records of the earlier ones and deletes others.
        for round in 0..6 {
            write(&|changes| {
                for key in round..10 {
                    db.records.put(changes, &[key], &[round; 100]).unwrap();
                }
                db.records.delete(changes, &[round]).unwrap();
                db.records
                    .delete_range(changes, &[8 - round / 2], &[9])
                    .unwrap();
            });
            flush(&db).unwrap();
        }
        let (old, expected) = (
            tables(&db, RAFT_COLUMN_FAMILY).unwrap(),
            rows(db.families.rocks()),
        );
        for (key, value) in &expected {
            write(&|changes| db.records.put(changes, key, value).unwrap());
        }
        flush(&db).unwrap();
        drop(db);
        let path = dir.path().join(DATABASE_DIR);
        let rocks = open_fifo(&path, &path, RAFT_COLUMN_FAMILY).unwrap();
        let sizes = || {
            [true, false]
                .map(|are_old| old.sizes(&rocks, are_old).unwrap())
                .concat()
        };
        let mut steps = 0;
        while !old.sizes(&rocks, true).unwrap().is_empty() {
            let all = sizes();
            let bytes: usize = all.iter().map(|(_, size)| size).sum();
            delete_oldest(&rocks, RAFT_COLUMN_FAMILY, bytes - 1).unwrap();
            assert!(sizes().len() < all.len());
            assert_eq!(rows(&rocks), expected);
            steps += 1;
        }
        assert!(steps >= 6, "{steps}");
    }
}
