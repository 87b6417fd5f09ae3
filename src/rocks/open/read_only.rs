//! The part of an open that writes nothing, which tools and backups use too.

use std::path::Path;

use rocksdb::{DB, DBRecoveryMode};

use super::inspect::inspect;
use super::manifest::Manifest;
use super::plan::{Plan, plan};
use super::{rocksdb_version, wals};
use crate::config::StoreOptions;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::fs::DATABASE_DIR;
use crate::files::sync_marker::{self, slot};
use crate::rocks::db::Db;
use crate::rocks::format_record;
use crate::rocks::options::{database_options, open_read_only};

/// Inspects the store in `dir` and returns its plan. The arguments are those of [`inspect`].
pub(crate) fn plan_of(dir: &Path, logs: &Path, assumed: Option<&str>) -> Result<Plan> {
    let planned = inspect(dir, logs, assumed).and_then(|found| plan(&found));
    planned.map_err(|e| explain(&dir.join(DATABASE_DIR), logs, e))
}

/// Completes the error of an open: names a newer RocksDB, or the entries of lost SST files.
pub(super) fn explain(path: &Path, logs: &Path, error: Error) -> Error {
    let describe = || {
        // Both checks refuse files that would make RocksDB loop forever.
        let (manifest, _) = (Manifest::current(path)?, wals::scan(logs, 0)?);
        Db::read_only(open(path, logs, &manifest.state.family_names())?)?.describe_lost_ssts()
    };
    let mut error = rocksdb_version::explain(path, logs, error);
    if let Reason::Corruption { kind, found, .. } = &mut error.0
        && *kind == CorruptionKind::Database
    {
        *found += &describe().unwrap_or_default();
    }
    error
}

/// Opens a database for reading, up to the first invalid record of its WALs. This creates no file.
/// A missing or corrupt SST file fails only the reads that need it.
pub(crate) fn open(path: &Path, logs: &Path, families: &[String]) -> Result<DB> {
    open_read_only(path, &lenient(logs), &StoreOptions::default(), families)
}

pub(crate) fn lenient(logs: &Path) -> rocksdb::Options {
    let mut options = database_options(&StoreOptions::default(), logs);
    options.create_if_missing(false);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_paranoid_checks(false);
    options
}

/// Compares the recovered database of the store in `dir` with its plan. RocksDB may have read other
/// bytes than the inspection, and only RocksDB can read the format record.
pub(crate) fn compare(rocks: &DB, plan: &Plan, dir: &Path, logs: &Path) -> Result<()> {
    wals::check_end(logs, plan.sequence, rocks.latest_sequence_number())?;
    if let Some((slot::Record { store_id, .. }, _)) = plan.marker
        && store_id != format_record::read(rocks)?
    {
        let (kind, key) = (CorruptionKind::SyncMarkerForeign, sync_marker::path(dir));
        let (key, expected) = (key.display().to_string(), "the marker of this store");
        return Err(Error::corruption(
            kind,
            key,
            expected,
            "that of another store",
        ));
    }
    Ok(())
}
