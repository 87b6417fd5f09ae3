//! The choice of a store's snapshot directory, and the record of the store that owns it.

use std::path::{Path, PathBuf};

use crate::config::StoreOptions;
use crate::db::Db;
use crate::db::open::adoption::Adoption;
use crate::error::{Error, Result};
use crate::files::changes::write_whole;
use crate::files::listing::{canonical, list_if_present};
use crate::files::mounts::is_mount_root;
use crate::files::paths::snapshot_dir_of_family;
use crate::log::recovery;
use crate::snapshots::{SnapshotDir, is_final};

/// The file in a [`StoreOptions::snapshot_dir`] with the id of its store.
const OWNER_FILE: &str = "store-id";
/// Takes the place of the database's name in the name of a snapshot directory inside it.
const INSIDE_STEM: &str = "volume";

/// Returns the snapshot directory of a store in a borrowed database, if its options name none.
///
/// The directory is next to the database, unless that is the root of a volume: its neighbours would
/// not move or survive with it. The directory is then inside the database. In both places, a
/// directory that the store already uses takes precedence, because mounts can change.
pub(super) fn default_of_borrowed(adoption: &Adoption) -> Result<PathBuf> {
    let db = adoption.db();

    // Every path to this database must lead to the same snapshots.
    let path = db.families().path();
    let database = canonical(path).unwrap_or_else(|_| path.to_owned());
    let family = db.families().raft_family();
    let outside = snapshot_dir_of_family(&database, family);
    let inside = snapshot_dir_of_family(&database.join(INSIDE_STEM), family);

    let has_inside = inside.is_dir();
    if !has_inside && !is_mount_root(&database) {
        return Ok(outside);
    }

    // The marker counts too, because the records of the files may be lost with the WAL.
    let is_outside_in_use = refers_to_any(db, &snapshot_files(&outside)?)?
        || (!has_inside && adoption.marked_writes(&outside)?.is_some());
    Ok(if is_outside_in_use { outside } else { inside })
}

/// Creates and locks the configured snapshot directory, or else `default`. In a configured
/// directory, also writes the store's id to `OWNER_FILE`.
///
/// A store deletes the snapshot files that none of its records refers to. It must therefore refuse
/// a configured directory whose files belong to another store.
pub(super) fn open(db: &Db, options: &StoreOptions, default: PathBuf) -> Result<SnapshotDir> {
    let Some(dir) = &options.snapshot_dir else {
        return SnapshotDir::open(&default);
    };

    let owner = owner_text(db)?;
    if std::fs::read(dir.join(OWNER_FILE)).is_ok_and(|found| found == owner.as_bytes()) {
        return SnapshotDir::open(dir);
    }

    // The owner file is missing or has another id. The directory may still belong to this store,
    // because a repair or a restore changes the id. Accept it if it has no snapshot files, or if a
    // record refers to one of them.
    let files = snapshot_files(dir)?;
    if !files.is_empty() && !refers_to_any(db, &files)? {
        let reason = format!(
            "{} holds snapshot files of another store; name a directory for this store alone, or delete \
             the files if their store no longer exists",
            dir.display()
        );
        return Err(Error::invalid("snapshot_dir", reason));
    }

    let snapshots = SnapshotDir::open(dir)?;
    record_owner(db, options)?;
    Ok(snapshots)
}

/// Writes the store's id to a configured snapshot directory, which the caller has locked.
pub(super) fn record_owner(db: &Db, options: &StoreOptions) -> Result<()> {
    let Some(dir) = &options.snapshot_dir else {
        return Ok(());
    };

    // A failure to record the owner is only logged, so that a full disk cannot prevent the open.
    if let Err(e) = write_whole(&dir.join(OWNER_FILE), ".tmp", owner_text(db)?.as_bytes()) {
        log::warn!("the snapshot directory does not name its store: {e}");
    }
    Ok(())
}

/// Returns the content of this store's `OWNER_FILE`.
fn owner_text(db: &Db) -> Result<String> {
    let id = u128::from_be_bytes(db.records().store_id()?);
    Ok(format!("{id:032x}\n"))
}

/// Returns whether a group's snapshot record names one of these files.
fn refers_to_any(db: &Db, files: &[String]) -> Result<bool> {
    if files.is_empty() {
        return Ok(false);
    }

    let has_file_here = |group: &u64| match recovery::snapshot_file(db, *group) {
        Ok(file) => file.is_some_and(|file| files.contains(&file.name)),
        // An unreadable record must not fail the whole store. The open of its group reports it.
        Err(_) => true,
    };
    Ok(db.records().groups()?.iter().any(has_file_here))
}

/// Returns the names of the complete snapshot files in a directory.
fn snapshot_files(dir: &Path) -> Result<Vec<String>> {
    let paths = list_if_present(dir)?.into_iter();
    let names = paths.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()));
    Ok(names.filter(|name| is_final(name)).collect())
}
