//! Backups of closed stores, and restores that report their progress.

use std::path::Path;

use crate::db::open::contents::{check_destination, require_store};
use crate::db::open::offline;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::files::changes::{create_empty, make_dir};
use crate::files::copy::{bytes_to_copy, check_not_inside, copy_database};
use crate::files::lock::Lock;
use crate::files::paths::{CORRUPTION_FILE, DATABASE_DIR, LOCK_FILE, default_snapshot_dir};
use crate::files::wal_dir;
use crate::files::whole_dir::create_whole;
use crate::storage::backup::progress::{CopyProgress, Unobserved};
use crate::storage::backup::report::BackupReport;
use crate::storage::backup::{
    check_restored, complete_backup, copy_snapshots, name_originals, restore_backup,
};

/// Makes the same backup of a closed store as [`RaftStore::backup`](crate::RaftStore::backup). It
/// writes nothing to the store, which can thus be on a read-only mount. `snapshots` is the
/// directory of the snapshot files if it is not the default one.
///
/// # Errors
/// [`ErrorKind::Locked`]: the store is in use. Otherwise as
/// [`RaftStore::open`](crate::RaftStore::open) and `RaftStore::backup`.
pub fn backup(store: &Path, snapshots: Option<&Path>, dir: &Path) -> Result<BackupReport> {
    backup_with_progress(store, snapshots, dir, &Unobserved)
}

/// Makes a [`backup`], and reports its stages to `progress`.
///
/// # Errors
/// As [`backup`].
pub fn backup_with_progress(
    store: &Path,
    snapshots: Option<&Path>,
    dir: &Path,
    progress: &dyn CopyProgress,
) -> Result<BackupReport> {
    require_store(store)?;
    check_restored(store)?;
    check_destination("backup", dir)?;

    let _store_lock = Lock::shared(&store.join(LOCK_FILE))?;
    let wal_dir = wal_dir::find(store)?;
    let _wal_lock = wal_dir::lock(store, &wal_dir)?;

    let database = store.join(DATABASE_DIR);
    for copied_dir in [&database, &wal_dir] {
        // The checks below report a missing database as corruption.
        if copied_dir.exists() {
            check_not_inside(copied_dir, dir)?;
        }
    }

    let snapshots = snapshots.map_or_else(|| default_snapshot_dir(store), Path::to_owned);
    create_whole(dir, "backup", |partial| {
        make_dir(partial)?;
        offline::write_marker_of_copy(store, &wal_dir, partial)?;

        progress.begin_files(bytes_to_copy(store, &[&database, &snapshots]));
        let on_copied = |bytes| progress.advance(bytes);
        copy_database(store, partial, &on_copied)?;
        copy_snapshots(&snapshots, partial, &on_copied)?;

        // The copy has the same corrupt SST files, which its open must find before a compaction.
        if store.join(CORRUPTION_FILE).exists() {
            create_empty(&partial.join(CORRUPTION_FILE))?;
        }

        complete_backup(partial, progress)
            .map_err(|error| name_originals(error, partial, &database, &snapshots))
    })
}

/// Restores a backup like [`RaftStore::restore`](crate::RaftStore::restore), and reports its stages
/// to `progress`.
///
/// # Errors
/// As `RaftStore::restore`.
pub fn restore_with_progress(backup: &Path, dir: &Path, progress: &dyn CopyProgress) -> Result<()> {
    restore_backup(backup, dir, progress)
}
