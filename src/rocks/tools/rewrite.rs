//! Replaces the tables of the log, of which one is damaged.
//!
//! A damaged table must not just be dropped: overwritten and deleted records of older tables would
//! return. Therefore all records are written to new tables first. Then the old tables are deleted from
//! the oldest to the newest, so that a crash leaves no older record without its successor. RocksDB does
//! this without reading them when a column family with FIFO compaction exceeds its size.

use std::collections::BTreeSet;
use std::path::Path;

use rocksdb::{ColumnFamilyDescriptor, DB, DBCompactionStyle, WaitForCompactOptions};

use crate::config::{RAFT_COLUMN_FAMILY, StoreOptions};
use crate::error::{CorruptionKind, Error, Result, RocksOp};
use crate::files::fs::DATABASE_DIR;
use crate::files::wal_dir;
use crate::rocks::check::list_families;
use crate::rocks::db::Db;
use crate::rocks::options::{database_error, database_options, rocks_options};

/// The tables of the log by name.
pub(crate) struct Tables(BTreeSet<String>);

/// Returns the present tables of the log.
pub(crate) fn tables(db: &Db) -> Result<Tables> {
    let sizes = sizes(db.families.rocks(), |_| true)?;
    Ok(Tables(sizes.into_iter().map(|(name, _)| name).collect()))
}

/// Returns names and sizes of the log's tables.
fn sizes(rocks: &DB, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<(String, usize)>> {
    let files = rocks.live_files().map_err(Error::rocks(RocksOp::Read))?;
    let files = files
        .into_iter()
        .filter(|file| file.column_family_name == RAFT_COLUMN_FAMILY && is_wanted(&file.name));
    Ok(files.map(|file| (file.name, file.size)).collect())
}

/// Closes the store and deletes its `old` tables. All their records are in newer tables.
///
/// # Errors
/// [`Error::Corruption`], [`Error::Rocks`]: some of them may be left. The store is sound except for
/// the damaged one.
pub(crate) fn delete_tables(dir: &Path, db: Db, old: &Tables) -> Result<()> {
    flush(&db)?;
    let _lock = db.close();
    let path = dir.join(DATABASE_DIR);
    let rocks = open_fifo(&path, &wal_dir::find(dir)?)?;
    let is_old = |name: &str| old.0.contains(name);
    let new = sizes(&rocks, |name| !is_old(name))?;
    delete_oldest(&rocks, new.iter().map(|(_, size)| size).sum())?;
    let Some((name, _)) = sizes(&rocks, is_old)?.pop() else {
        return Ok(());
    };
    let (kind, key) = (CorruptionKind::Database, path.display().to_string());
    let found = format!("{name}, which may be damaged");
    Err(Error::corruption(kind, key, "new tables only", found))
}

/// Writes all records to tables.
fn flush(db: &Db) -> Result<()> {
    let rocks = db.families.rocks();
    let family = rocks.cf_handle(RAFT_COLUMN_FAMILY);
    let flushed = family.map_or(Ok(()), |family| rocks.flush_cf(&family));
    flushed.map_err(database_error(RocksOp::Write, rocks.path()))
}

/// Opens the database at `path`, with its logs in `logs`, so that [`delete_oldest`] can delete tables.
fn open_fifo(path: &Path, logs: &Path) -> Result<DB> {
    let options = StoreOptions::default().for_tools();
    let descriptors = list_families(path)?.into_iter().map(|name| {
        let mut rocks = rocks_options(&options);
        if name == RAFT_COLUMN_FAMILY {
            rocks.set_compaction_style(DBCompactionStyle::Fifo);
        }
        ColumnFamilyDescriptor::new(name, rocks)
    });
    DB::open_cf_descriptors(&database_options(&options, logs), path, descriptors)
        .map_err(database_error(RocksOp::Open, path))
}

/// Deletes the oldest tables of the log until the others have at most `bytes_max` bytes.
fn delete_oldest(rocks: &DB, bytes_max: usize) -> Result<()> {
    let Some(family) = rocks.cf_handle(RAFT_COLUMN_FAMILY) else {
        return Ok(());
    };
    let limit = format!("{{max_table_files_size={bytes_max}}}");
    let limit = [
        ("compaction_options_fifo", &*limit),
        // By default, FIFO compaction also deletes tables after 30 days.
        ("ttl", "0"),
        ("disable_auto_compactions", "false"),
    ];
    rocks
        .set_options_cf(&family, &limit)
        .and_then(|()| rocks.wait_for_compact(&WaitForCompactOptions::default()))
        .map_err(database_error(RocksOp::Write, rocks.path()))
}

#[cfg(test)]
mod tests {
    use rocksdb::IteratorMode;

    use super::*;
    use crate::format::write_batch::BatchEncoder;
    use crate::rocks::db::reader::Row;

    /// After a crash, some of the old tables are left.
    #[test]
    fn each_deleted_table_leaves_the_same_records() {
        let dir = tempfile::tempdir().unwrap();
        let rows = |rocks: &DB| -> Vec<Row> {
            let rows = rocks.iterator(IteratorMode::Start);
            rows.map(std::result::Result::unwrap).collect()
        };
        let options = StoreOptions::default().for_tools();
        let db = Db::open(dir.path(), &options).unwrap();
        let write = |change: &dyn Fn(&mut BatchEncoder)| {
            let mut changes = BatchEncoder::default();
            change(&mut changes);
            db.write(&[changes.finish()]).unwrap();
        };
        // Each table overwrites some records of the earlier ones and deletes others.
        for round in 0..6 {
            write(&|changes| {
                for key in round..10 {
                    db.tables.put(changes, &[key], &[round; 100]).unwrap();
                }
                db.tables.delete(changes, &[round]).unwrap();
                db.tables
                    .delete_range(changes, &[8 - round / 2], &[9])
                    .unwrap();
            });
            flush(&db).unwrap();
        }
        let (old, expected) = (tables(&db).unwrap(), rows(db.families.rocks()));
        for (key, value) in &expected {
            write(&|changes| db.tables.put(changes, key, value).unwrap());
        }
        flush(&db).unwrap();
        drop(db);
        let path = dir.path().join(DATABASE_DIR);
        let rocks = open_fifo(&path, &path).unwrap();
        let mut steps = 0;
        while !sizes(&rocks, |name| old.0.contains(name))
            .unwrap()
            .is_empty()
        {
            let all = sizes(&rocks, |_| true).unwrap();
            let bytes: usize = all.iter().map(|(_, size)| size).sum();
            delete_oldest(&rocks, bytes - 1).unwrap();
            assert!(sizes(&rocks, |_| true).unwrap().len() < all.len());
            assert_eq!(rows(&rocks), expected);
            steps += 1;
        }
        assert!(steps >= 6, "{steps}");
    }
}
