//! Checkpoints of a database in use.

use std::fs;
use std::path::Path;

use super::Own;
use crate::db::health::suspensions::Suspensions;
use crate::error::{Error, Result, RocksOp};
use crate::files::changes::{make_dir, sync_dir};
use crate::files::incremental::{copy_into, link_into};
use crate::files::paths::DATABASE_DIR;
use crate::files::sync_marker::{self, slot};
use crate::rocksdb_files::manifest::Manifest;
use crate::rocksdb_files::options_file::newest_options;
use crate::rocksdb_files::wals;

/// Copies the database to the existing directory `dir`, and writes `synced` to the copy's sync
/// marker. The caller has read `synced` before this call, so the marker cannot claim writes
/// that the copy lacks.
pub(crate) fn checkpoint(db: &Own, dir: &Path, synced: &slot::MarkerRecord) -> Result<()> {
    let subsystems = &db.subsystems;
    // This lock keeps the store from dropping or rewriting SST files during the copy.
    let _no_rewrite = subsystems.checkpoint_lock.lock();
    subsystems.wal.check_poison()?;

    // RocksDB must neither delete nor recycle a file during the copy.
    let rocks = &subsystems.families.rocks;
    rocks
        .disable_file_deletions()
        .map_err(Error::rocks(RocksOp::Checkpoint))?;
    let copied = copy_files(db, &dir.join(DATABASE_DIR));
    let enabled = rocks.enable_file_deletions();
    copied.and(enabled.map_err(Error::rocks(RocksOp::Checkpoint)))?;

    // The backup has the same corrupt SST files, so its open must check them before RocksDB
    // compacts them.
    if !subsystems.health.corruption().is_empty() {
        Suspensions::new(dir).create_file();
    }
    sync_marker::write_new(dir, synced)
}

/// Copies the database files in a state that a killed process could have left. RocksDB must not
/// delete any file meanwhile.
///
/// The MANIFEST is copied first, so the WALs, which are copied later, have all writes that its
/// SST files lack. RocksDB's own checkpoint is unsuitable: it notes the length of each WAL in
/// advance, and fails if the WAL is shortened when it is closed.
fn copy_files(db: &Own, to: &Path) -> Result<()> {
    let subsystems = &db.subsystems;
    let from = subsystems.families.path();
    make_dir(to)?;

    // The file CURRENT contains the name of the MANIFEST.
    copy_into(&from.join("CURRENT"), to)?;
    let current = to.join("CURRENT");
    let name = fs::read_to_string(&current).map_err(|e| Error::io("read", &current, e))?;
    copy_into(&from.join(name.trim_end()), to)?;
    let state = Manifest::current(to)?.state;

    // List the WALs under the writer's lock, when all but the newest are complete.
    let writer = subsystems.wal.lock();
    let wals = wals::list(&db.wal_files.dir)?;
    drop(writer);

    if let Some(options) = newest_options(from)? {
        copy_into(&options, to)?;
    }

    for (_, wal) in wals.iter().filter(|(number, _)| *number >= state.min_wal) {
        let bytes = wal.metadata().map_or(0, |metadata| metadata.len());
        let _reservation = subsystems.space.reserve_for_backup(to, bytes)?;
        copy_into(wal, to)?;
    }

    for number in state.live_ssts.keys() {
        link_into(&from.join(format!("{number:06}.sst")), to)?;
    }
    sync_dir(to)
}
