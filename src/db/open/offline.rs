//! Opens a store without its threads, and writes the sync markers of copies of closed stores.

use std::path::Path;

use super::apply::PlannedOpen;
use super::assemble::OpenMode;
use crate::config::StoreOptions;
use crate::db::handle::Db;
use crate::db::rocks::format_record;
use crate::db::rocks::options::{open_briefly, writable_options};
use crate::error::{Error, Result};
use crate::files::changes::remove_file;
use crate::files::lock::Lock;
use crate::files::paths::{DATABASE_DIR, LOCK_FILE};
use crate::files::{sync_marker, wal_dir};
use crate::rocksdb_files::manifest::Manifest;

/// Locks an existing store.
pub(crate) fn lock(dir: &Path) -> Result<Lock> {
    let db_dir = dir.join(DATABASE_DIR);
    if !db_dir.is_dir() {
        let not_found = std::io::Error::from(std::io::ErrorKind::NotFound);
        return Err(Error::io("find", &db_dir, not_found));
    }

    Lock::exclusive(&dir.join(LOCK_FILE))
}

/// Opens a store for writing, but without compactions. The caller has taken its lock.
/// The files must pass the checks of a normal open, but the entries are not verified.
pub(crate) fn open(dir: &Path, lock: Lock) -> Result<Db> {
    let store = PlannedOpen::locked(dir, wal_dir::find(dir)?, lock)?;
    store.apply(&StoreOptions::default(), OpenMode::Tool)
}

/// Makes the checks of an open that write nothing on the locked store in `dir`. Then writes a sync
/// marker to `copy_dir` that covers all its writes, because the copy of a store syncs them all.
#[cfg(feature = "tools")]
pub(crate) fn write_marker_of_copy(dir: &Path, wal_dir: &Path, copy_dir: &Path) -> Result<()> {
    let plan = crate::db::open::read_only::plan_of(dir, wal_dir)?;
    let Some((mut record, _)) = plan.marker else {
        let reason = format!(
            "the creation of the store in {} was interrupted, so it has no data to copy",
            dir.display()
        );
        return Err(Error::invalid("store", reason));
    };

    record.sequence = plan.sequence;
    sync_marker::write_new(copy_dir, &record)
}

/// Gives a closed store a new store id and a new database id, and then a sync marker for the
/// present end of its WAL.
///
/// If a crash interrupts these steps, the old marker does not match the new ids, and an open
/// refuses the store.
pub(crate) fn renew_identity(dir: &Path) -> Result<()> {
    let db_dir = dir.join(DATABASE_DIR);
    let families = Manifest::current(&db_dir)?.state.family_names();

    let options = StoreOptions::default();
    let mut rocks_options = writable_options(&options, &wal_dir::find(dir)?)?;
    // If WALs were cut, the MANIFEST still lists their former lengths. Without tracking, RocksDB
    // deletes these lengths instead of checking them.
    rocks_options.set_track_and_verify_wals_in_manifest(false);
    rocks_options.create_if_missing(false);

    // The first open writes the new store id, and leaves the database id out of the new MANIFEST.
    // RocksDB's only other copy of the database id is the file `IDENTITY`.
    rocks_options.set_write_dbid_to_manifest(false);
    let rocks = open_briefly(&db_dir, &rocks_options, &options, &families)?;
    format_record::write_renewed(&rocks)?;
    drop(rocks);
    remove_file(&db_dir.join("IDENTITY"))?;

    // The second open finds no database id, so RocksDB generates a new one.
    rocks_options.set_write_dbid_to_manifest(true);
    let rocks = open_briefly(&db_dir, &rocks_options, &options, &families)?;
    let marker = format_record::marker_of(&rocks)?;
    drop(rocks);

    sync_marker::write_new(dir, &marker)
}
