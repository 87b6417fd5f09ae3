//! The part of an open that writes nothing, which tools and backups use too.

use std::path::Path;

use rocksdb::{DB, DBRecoveryMode};

use super::assemble::describe_lost_entries;
use super::inspect::inspect;
use super::plan::{Plan, plan};
use super::rocksdb_version;
use crate::config::StoreOptions;
use crate::db::rocks::format_record;
use crate::db::rocks::options::{open_read_only, reading_options};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::paths::DATABASE_DIR;
use crate::files::sync_marker::{self, slot};
use crate::rocksdb_files::manifest::Manifest;
use crate::rocksdb_files::wals;

/// Inspects the store in `dir` and returns its plan. Its WALs are in `wal_dir`.
pub(crate) fn plan_of(dir: &Path, wal_dir: &Path) -> Result<Plan> {
    let assumed_manifest = None;
    plan_assuming(dir, wal_dir, assumed_manifest)
}

/// Inspects the store in `dir` and returns its plan. If `assumed_manifest` is given, reads that
/// MANIFEST instead of the one that `CURRENT` names.
pub(crate) fn plan_assuming(
    dir: &Path,
    wal_dir: &Path,
    assumed_manifest: Option<&str>,
) -> Result<Plan> {
    inspect(dir, wal_dir, assumed_manifest)
        .and_then(|inspection| plan(&inspection))
        .map_err(|e| explain(&dir.join(DATABASE_DIR), wal_dir, e))
}

/// Returns the plan for a new backup, whose WALs were copied while the store wrote to them.
///
/// The writer can overtake the copy within a WAL. The copy then has a hole, followed by notes that
/// are true only of the original. The backup's sync marker alone says which writes it must have.
pub(super) fn plan_of_checkpoint(dir: &Path, wal_dir: &Path) -> Result<Plan> {
    let assumed_manifest = None;
    let result = inspect(dir, wal_dir, assumed_manifest).and_then(|mut inspection| {
        inspection.ignore_notes();
        plan(&inspection)
    });
    result.map_err(|e| explain(&dir.join(DATABASE_DIR), wal_dir, e))
}

/// Returns the plan for a repair that replaces the SST files of the entries. It makes all checks of
/// [`plan_of`], but tolerates such files that are missing or unreadable.
pub(crate) fn plan_of_repair(dir: &Path, wal_dir: &Path) -> Result<Plan> {
    let assumed_manifest = None;
    let mut inspection = inspect(dir, wal_dir, assumed_manifest)?;
    let has_corrupt_entry_files = inspection.ignore_corrupt_entry_files();

    Ok(Plan {
        has_corrupt_entry_files,
        ..plan(&inspection)?
    })
}

/// Returns the error of a failed open with more evidence. If a newer RocksDB has written to the
/// database, the error reports that version instead of corruption. Otherwise an error about a
/// corrupt database also names the entries in its unreadable SST files.
pub(super) fn explain(db_dir: &Path, wal_dir: &Path, error: Error) -> Error {
    let mut error = rocksdb_version::explain(db_dir, wal_dir, error);
    if let Reason::Corruption { kind, found, .. } = &mut error.0
        && *kind == CorruptionKind::Database
    {
        *found += &describe_lost_ssts(db_dir, wal_dir).unwrap_or_default();
    }
    error
}

/// Names the groups and indexes in the unreadable SST files of a closed database.
fn describe_lost_ssts(db_dir: &Path, wal_dir: &Path) -> Result<String> {
    // RocksDB loops forever on some corrupt MANIFESTs and WALs. These two calls refuse such files.
    let manifest = Manifest::current(db_dir)?;
    wals::scan_all(wal_dir)?;

    let rocks = open(db_dir, wal_dir, &manifest.state.family_names())?;
    describe_lost_entries(rocks)
}

/// Opens a database for reading, up to the first invalid record of its WALs. This creates no file.
/// A missing or corrupt SST file fails only the reads that need it.
pub(crate) fn open(db_dir: &Path, wal_dir: &Path, families: &[String]) -> Result<DB> {
    open_read_only(
        db_dir,
        &lenient(reading_options(&StoreOptions::default(), wal_dir)),
        &StoreOptions::default(),
        families,
    )
}

/// Changes `options` so that RocksDB opens an existing database despite corrupt files.
pub(crate) fn lenient(mut options: rocksdb::Options) -> rocksdb::Options {
    options.create_if_missing(false);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_paranoid_checks(false);
    options
}

/// Checks that the recovered database of the store in `dir` is the one that its plan expects.
///
/// The sequence number can differ if RocksDB has read other bytes than the inspection. The store id
/// is compared only now because it is in the format record, which only RocksDB can read.
pub(crate) fn check_recovery(rocks: &DB, plan: &Plan, dir: &Path, wal_dir: &Path) -> Result<()> {
    wals::check_end(wal_dir, plan.sequence, rocks.latest_sequence_number())?;

    if let Some((slot::MarkerRecord { store_id, .. }, _)) = plan.marker
        && store_id != format_record::read(rocks)?
    {
        return Err(Error::corruption(
            CorruptionKind::SyncMarkerForeign,
            sync_marker::path(dir).display().to_string(),
            "the marker of this store",
            "that of another store",
        ));
    }
    Ok(())
}
