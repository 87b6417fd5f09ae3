//! Makes a store usable despite a loss that the operator accepts.

use std::path::Path;

use super::view::{DatabaseView, same_name_in};
use crate::db::open::offline::renew_identity;
use crate::error::{CorruptionKind, Error, Result};
use crate::files::changes::cut_file;
use crate::files::paths::DATABASE_DIR;
use crate::files::sync_marker::slot::MarkerRecord;
use crate::files::{sync_marker, wal_dir};

/// Checks that a store can be made of the data that `view` reads.
///
/// # Errors
/// `Reason::Corruption`: RocksDB cannot read the database, or some column families contain writes
/// that the others have lost.
pub(crate) fn check_acceptable(dir: &Path, view: &DatabaseView) -> Result<()> {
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

/// Makes a store of the data that `view` reads: cuts the WALs and the MANIFEST at their first
/// corruption, and gives the store a new identity. The caller holds the lock and has called
/// [`check_acceptable`].
pub(crate) fn accept_loss(dir: &Path, view: &DatabaseView) -> Result<()> {
    // First write a marker that matches no database. The cuts can remove the only evidence of the
    // loss, so if the repair is killed after them, the store must not open under its old id.
    sync_marker::write_new(dir, &MarkerRecord::of_repair())?;

    // The cuts name the view's copies of the files. Apply them to the originals.
    let wal_dir = wal_dir::find(dir)?;
    for cut in &view.cuts {
        cut_file(&same_name_in(&cut.path, &wal_dir), cut.new_len)?;
    }
    if let Some(cut) = &view.manifest_cut {
        let manifest = same_name_in(&cut.path, &dir.join(DATABASE_DIR));
        cut_file(&manifest, cut.new_len)?;
    }

    renew_identity(dir)
}
