//! Opens a store despite a loss that the operator accepts, and gives stores a new identity.

use std::path::Path;

use super::view::View;
use crate::config::StoreOptions;
use crate::error::{CorruptionKind, Error, Result};
use crate::files::fs::{DATABASE_DIR, LOCK_FILE, Lock};
use crate::files::sync_marker::{self, slot};
use crate::files::wal_dir;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::check::list_families;
use crate::rocks::db::Db;
use crate::rocks::format_record;
use crate::rocks::options::{self, database_options};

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
    Db::open_locked(dir, &StoreOptions::default().for_tools(), lock)
}

/// Checks that a store can be made of the data that `view` reads.
///
/// # Errors
/// [`Reason::Corruption`]: RocksDB cannot read the database, or its column families are of
/// different times.
pub(crate) fn check_acceptable(dir: &Path, view: &View) -> Result<()> {
    let found = if view.is_inconsistent {
        "column families that were flushed past the end of the WAL"
    } else if view.db.is_none() {
        "a database that RocksDB cannot read"
    } else {
        return Ok(());
    };
    let key = dir.join(DATABASE_DIR).display().to_string();
    let expected = "a common state of all column families";
    let kind = CorruptionKind::Database;
    Err(Error::corruption(kind, key, expected, found))
}

/// Makes a store of the data that `view` reads: cuts the logs at the first corruption and gives the
/// store a new identity. The caller holds the lock and has called [`check_acceptable`].
pub(crate) fn accept_loss(dir: &Path, view: &View) -> Result<()> {
    let logs = wal_dir::find(dir)?;
    view.cuts.iter().try_for_each(|cut| cut.apply(&logs))?;
    renew_identity(dir)
}

/// Gives a closed store a new id and a sync marker for the present end of its log. After a crash in
/// between, their ids differ and an open refuses the store.
pub(crate) fn renew_identity(dir: &Path) -> Result<()> {
    let path = dir.join(DATABASE_DIR);
    let families = list_families(&path)?;
    let options = StoreOptions::default().for_tools();
    let mut rocks_options = database_options(&options, &wal_dir::find(dir)?);
    // The MANIFEST lists the former lengths of cut logs. This option deletes those entries.
    rocks_options.set_track_and_verify_wals_in_manifest(false);
    rocks_options.create_if_missing(false);
    let (rocks, _resources) = options::open(&path, &rocks_options, &options, &families)?;
    let db = Db::read_only(rocks)?;
    let mut format = format_record::generate()?;
    format.has_sync_marker = true;
    db.tables.describe_layout(&mut format);
    db.tables
        .write_format(&db.wal, BatchEncoder::default(), &format)?;
    let sequence = db.families.rocks().latest_sequence_number();
    drop(db);
    let marker = slot::Record {
        has_wal_dir: wal_dir::outside(dir)?.is_some(),
        ..slot::Record::new(format_record::store_id(&format)?, sequence)
    };
    sync_marker::write_new(dir, &marker)
}
