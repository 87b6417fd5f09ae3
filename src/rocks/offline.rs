//! Opens a store without its threads, and gives a closed store a new identity.

use std::path::Path;

use crate::config::StoreOptions;
use crate::error::{Error, Result};
use crate::files::fs::{DATABASE_DIR, LOCK_FILE, Lock, remove_file};
use crate::files::{sync_marker, wal_dir};
use crate::rocks::db::Db;
use crate::rocks::db::assemble::OpenMode;
use crate::rocks::format_record;
use crate::rocks::open::apply::Planned;
use crate::rocks::open::manifest::Manifest;
use crate::rocks::options::{database_options, recover};

/// Locks an existing store.
pub(crate) fn lock(dir: &Path) -> Result<Lock> {
    if !dir.join(DATABASE_DIR).is_dir() {
        let none = std::io::Error::from(std::io::ErrorKind::NotFound);
        return Err(Error::io("find", &dir.join(DATABASE_DIR), none));
    }
    Lock::exclusive(&dir.join(LOCK_FILE))
}

/// Opens a store whose lock is held, with all checks.
pub(crate) fn open(dir: &Path, lock: Lock) -> Result<Db> {
    Planned::locked(dir, wal_dir::find(dir)?, lock)?.apply(&StoreOptions::default(), OpenMode::Tool)
}

/// Gives a closed store new ids and a sync marker for the present end of its WAL. After a crash in
/// between, their ids differ and an open refuses the store.
pub(crate) fn renew_identity(dir: &Path) -> Result<()> {
    let path = dir.join(DATABASE_DIR);
    let families = Manifest::current(&path)?.state.family_names();
    let options = StoreOptions::default();
    let mut rocks_options = database_options(&options, &wal_dir::find(dir)?);
    // The MANIFEST lists the former lengths of cut WALs. This option deletes those entries.
    rocks_options.set_track_and_verify_wals_in_manifest(false);
    rocks_options.create_if_missing(false);
    // RocksDB generates a new id for a database that has none.
    rocks_options.set_write_dbid_to_manifest(false);
    format_record::write_new(&recover(&path, &rocks_options, &options, &families)?)?;
    remove_file(&path.join("IDENTITY"))?;
    rocks_options.set_write_dbid_to_manifest(true);
    let marker = format_record::marker_of(&recover(&path, &rocks_options, &options, &families)?)?;
    sync_marker::write_new(dir, &marker)
}
