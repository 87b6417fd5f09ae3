//! Backups of a store that is in use.
//!
//! A backup is a copy of the database, the sync marker and the snapshot files, with an empty file
//! that marks it as a backup. An open refuses a directory with that mark. A restore copies the
//! backup, gives the copy a new store id, and removes the mark.
//!
//! Both work in a temporary directory, so that a failure leaves no partial store behind. Both
//! [`verify`] their copy: the backup while the other members still have intact data, and the
//! restore because the files may have changed since.

pub(crate) mod progress;
pub(crate) mod report;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use self::progress::{CopyProgress, Unobserved};
use self::report::BackupReport;
use super::RaftStore;
use crate::commit::demand::SyncNeed;
use crate::db::Db;
use crate::db::open::apply::open_checkpoint;
use crate::db::open::contents::{check_destination, classify};
use crate::db::open::offline;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::changes::{create_empty, make_dir, make_private, remove_file, sync_dir};
use crate::files::copy::{OnCopied, bytes_to_copy, check_not_inside, copy_store, file_len};
use crate::files::incremental;
use crate::files::listing::{list, list_if_present};
use crate::files::lock::Lock;
use crate::files::paths::{BACKUP_FILE, DATABASE_DIR, LOCK_FILE, default_snapshot_dir};
use crate::files::whole_dir::create_whole;
use crate::fork;
use crate::log::recovery::{self, Depth};
use crate::rocksdb_files::wals;
use crate::snapshots::{SnapshotDir, is_final};

/// # Backups
impl RaftStore {
    /// Returns the store's identity: 16 random bytes, made at its creation. A restored backup gets
    /// a new one, because it lacks later votes. A node that stores the identity elsewhere, with its
    /// node id, can refuse to start on a restored store.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`]: the format record is corrupt. [`ErrorKind::Failed`]: reading
    /// failed.
    pub fn store_id(&self) -> Result<[u8; 16]> {
        self.inner.db.records().store_id()
    }

    /// Copies the open store to `dir`, which must be missing or empty: the database with the
    /// application's column families, the sync marker and the snapshot files. The copy has every
    /// write acknowledged before the call, and the state of all groups at one moment. On the same
    /// file system, SST files and snapshot files are hard links: move the copy to another disk to
    /// protect it from a failure of this one. The call first waits for a running rewrite of SST
    /// files. It reads the whole copy to verify it, so its time grows with the size of the store.
    ///
    /// Data in [another database](crate::StateIndex::External) is not copied. The result names the
    /// groups that [cannot be restored](BackupReport::incomplete_groups) without such data.
    ///
    /// [`open`](Self::open) refuses the backup, because its node could vote twice. If the whole
    /// cluster is lost, call [`restore`](Self::restore) or `raft-rocks-ctl restore`, and create a
    /// new cluster with its data.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the database is not the store's own
    ///   ([`open_with_db`](RaftStore::open_with_db)), or `dir` is not empty.
    /// - [`ErrorKind::Locked`]: another copy to `dir` is running.
    /// - [`ErrorKind::StorageFull`]: the backup does not fit, or would take the space for votes and
    ///   a restart. On the store's own disk, it counts as used space until you move it away.
    /// - [`ErrorKind::Corruption`]: the store is corrupt, so no backup was made. Back up another
    ///   member. A corrupt version number in an SST file gives [`ErrorKind::Unsupported`] instead.
    /// - [`ErrorKind::Failed`], [`ErrorKind::Io`]: no backup was made, and its parts are deleted.
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<BackupReport> {
        let dir = dir.as_ref();
        let report = self
            .create_backup(dir)
            .inspect_err(|error| log::debug!("made no backup in {}: {error}", dir.display()))?;

        if !report.is_complete() {
            log::warn!(
                "the backup in {} lacks the data of the groups {:?}, which is in another database",
                dir.display(),
                report.incomplete_groups
            );
        }
        if log::log_enabled!(log::Level::Debug) {
            log::debug!(
                "made a backup in {} ({} bytes)",
                dir.display(),
                directory_bytes(dir)
            );
        }
        Ok(report)
    }

    /// Copies the store to a temporary directory and verifies the copy, which then becomes `dir`.
    fn create_backup(&self, dir: &Path) -> Result<BackupReport> {
        fork::check()?;

        // Only a store with its own database can be backed up. `synced` reads the sync marker, and
        // so fails for a database that the application has opened.
        self.inner.db.synced()?;
        check_destination("backup", dir)?;

        create_whole(dir, "backup", |partial| {
            let database = self.inner.db.families().path();
            let snapshots = self.inner.snapshots.path();
            self.copy_to(partial)
                .and_then(|()| complete_backup(partial, &Unobserved))
                .map_err(|error| name_originals(error, partial, database, snapshots))
        })
    }

    /// Creates a [backup](Self::backup) in `dir` from the files of one on another machine.
    ///
    /// `receive` gets an empty temporary directory, and writes all files there under their relative
    /// paths. This call then syncs and verifies them. Only a complete backup becomes `dir`, which
    /// must be missing or empty.
    ///
    /// # Errors
    /// No backup was made, and the received files are deleted:
    /// - The error of `receive`.
    /// - [`ErrorKind::InvalidInput`]: `dir` is not empty. [`ErrorKind::Locked`]: another copy to it
    ///   is running. `receive` was not called after these two.
    /// - [`ErrorKind::Corruption`]: a file is missing, incomplete or corrupt.
    /// - [`ErrorKind::Io`], [`ErrorKind::Failed`]: a file cannot be read or written.
    pub fn receive_backup<E: From<Error>>(
        dir: impl AsRef<Path>,
        receive: impl FnOnce(&Path) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let dir = dir.as_ref();
        check_destination("backup", dir)?;

        create_whole(dir, "backup", |partial| {
            // The mark comes first, so that the remains of a crash never open as a store.
            make_dir(partial)?;
            create_empty(&partial.join(BACKUP_FILE))?;
            make_dir(&partial.join(DATABASE_DIR))?;
            make_dir(&default_snapshot_dir(partial))?;

            receive(partial)?;
            sync_tree(partial)?;
            complete_backup(partial, &Unobserved)
                .map(drop)
                .map_err(|error| lost_writes_to_corruption(error, partial).into())
        })
    }

    /// Restores a [backup](Self::backup) to `dir`, which must be missing or empty. The store gets a
    /// **new store id**, because it lacks the writes since the backup. Use it to create a new
    /// cluster after the loss of the old one. In the old cluster, its node might vote twice.
    ///
    /// # Errors
    /// `dir` was not created after these errors:
    /// - [`ErrorKind::Corruption`]: a log, a snapshot or the application's data in the backup is
    ///   corrupt.
    /// - [`ErrorKind::InvalidInput`]: `backup` holds neither a backup nor a store, or `dir` is not
    ///   empty or lies inside it.
    /// - [`ErrorKind::Unsupported`]: a file claims a format that this version does not know.
    /// - [`ErrorKind::Locked`]: `backup` is an open store, or another copy to `dir` is running.
    /// - [`ErrorKind::StorageFull`]: the store does not fit on the disk of `dir`.
    /// - [`ErrorKind::Io`], [`ErrorKind::Failed`]: a file cannot be read or written.
    pub fn restore(backup: impl AsRef<Path>, dir: impl AsRef<Path>) -> Result<()> {
        let dir = dir.as_ref();
        restore_backup(backup.as_ref(), dir, &Unobserved)
            .inspect_err(|error| log::debug!("restored no backup to {}: {error}", dir.display()))?;

        if log::log_enabled!(log::Level::Debug) {
            log::debug!(
                "restored the backup {} to {} ({} bytes)",
                backup.as_ref().display(),
                dir.display(),
                directory_bytes(dir)
            );
        }
        Ok(())
    }

    /// Waits until the disk of the empty directory `dir` has space for the SST files and snapshot
    /// files of a backup, and sets that space aside until the result is dropped.
    fn reserve_space(&self, dir: &Path) -> Result<impl Sized> {
        let usage = self.disk_usage()?;

        // Files that can be hard-linked take no space. Try that with a file that each of the two
        // directories always has.
        let mut copied_bytes = 0;
        if !can_link(&self.inner.db.families().path().join("CURRENT"), dir)? {
            copied_bytes += usage.log_bytes + usage.application_bytes;
        }
        if !can_link(&self.inner.snapshots.path().join(LOCK_FILE), dir)? {
            copied_bytes += usage.snapshot_bytes;
        }

        // The WALs are copied first, each with its own reservation. Their present size says little:
        // they may still grow, and the files that RocksDB keeps for recycling are not copied.
        self.inner.db.space().reserve_for_backup(dir, copied_bytes)
    }

    /// Creates the directory `dir`, and copies the database, the sync marker and the snapshot files
    /// to it. Syncs all submitted writes first, so that the copy includes them.
    fn copy_to(&self, dir: &Path) -> Result<()> {
        make_dir(dir)?;
        let _reservation = self.reserve_space(dir)?;

        // Read the sync marker before the copy, so that it covers no write that the copy lacks.
        self.inner.commits.barrier(SyncNeed::Force)?;
        let marker_record = self.inner.db.synced()?;

        // Keep the store from deleting snapshot files that the copied records refer to.
        let _hold = self.inner.snapshots.hold();
        self.inner.db.checkpoint(dir, &marker_record)?;
        // Restrict access to the database. RocksDB may have created its directory, and the backup
        // may end up in a directory that other users can read.
        make_private(&dir.join(DATABASE_DIR))?;

        copy_snapshots(self.inner.snapshots.path(), dir, &drop)
    }
}

/// Turns the new copy of a store into a backup: cuts off its torn writes, deletes the snapshot
/// files that it does not refer to, verifies it, and creates the file that marks a backup.
pub(crate) fn complete_backup(dir: &Path, progress: &dyn CopyProgress) -> Result<BackupReport> {
    progress.begin_checks();
    let db = open_checkpoint(dir)?;
    let snapshots = SnapshotDir::unlocked(default_snapshot_dir(dir));
    prune_snapshots(&db, &snapshots)?;
    verify(&db, &snapshots, progress)?;
    let report = BackupReport::of(&db)?;
    drop(db);

    // `create_empty` also syncs the directory.
    create_empty(&dir.join(BACKUP_FILE))?;
    Ok(report)
}

/// Syncs all files and directories below `dir`, and then `dir`.
fn sync_tree(dir: &Path) -> Result<()> {
    for path in list(dir)? {
        if path.is_dir() {
            sync_tree(&path)?;
        } else {
            let synced = fs::File::open(&path).and_then(|file| file.sync_all());
            synced.map_err(|error| Error::io("sync", &path, error))?;
        }
    }
    sync_dir(dir)
}

/// Verifies the logs and snapshots of all groups, and the application's data.
fn verify(db: &Db, snapshots: &SnapshotDir, progress: &dyn CopyProgress) -> Result<()> {
    let groups = db.records().groups_with_any_record()?;
    let logs = groups
        .iter()
        .filter_map(|group| recovery::stored_range(db, *group));
    let lengths = logs.map(|log| log.end.saturating_sub(log.start));
    progress.begin_logs(lengths.fold(0, u64::saturating_add));

    for group in groups {
        // A full load decodes every entry and reads the whole snapshot. Only its errors matter.
        recovery::load_with_progress(db, snapshots, group, Depth::Full, || progress.advance(1))?;
    }

    progress.begin_checks();
    db.health().scrub_application()
}

/// Makes an error about corruption in the backup `copy` name the files that it was copied from.
pub(crate) fn name_originals(
    mut error: Error,
    copy: &Path,
    database: &Path,
    snapshots: &Path,
) -> Error {
    replace_path_in_error(&mut error, &copy.join(DATABASE_DIR), database);
    replace_path_in_error(&mut error, &default_snapshot_dir(copy), snapshots);
    error
}

/// Replaces the path `copy` by `original` in the text of an error. The copy is about to be deleted,
/// so the operator has to look at the original file.
fn replace_path_in_error(error: &mut Error, copy: &Path, original: &Path) {
    let texts = match &mut error.0 {
        Reason::Corruption { key, found, .. } => vec![key, found],
        Reason::UnsupportedRocksDb { reason, .. } => vec![reason],
        _ => return,
    };

    for text in texts {
        *text = text.replace(&*copy.to_string_lossy(), &original.to_string_lossy());
    }
}

/// Returns the total length of the files below `dir`, for a message. Skips what cannot be read.
fn directory_bytes(dir: &Path) -> u64 {
    let mut bytes = 0;
    for path in list(dir).unwrap_or_default() {
        match path.symlink_metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += directory_bytes(&path),
            Ok(metadata) => bytes += metadata.len(),
            Err(_) => {}
        }
    }
    bytes
}

/// Returns whether `file` can be hard-linked into `dir`, by trying it. Comparing devices would not
/// be enough, because two mounts of the same disk allow no links between them.
fn can_link(file: &Path, dir: &Path) -> Result<bool> {
    let link = dir.join("link");
    if fs::hard_link(file, &link).is_err() {
        return Ok(false);
    }

    remove_file(&link)?;
    Ok(true)
}

/// Fails if `dir` holds a backup that was not restored. A backup has the id of its store and passes
/// all other checks, but it lacks the later votes, so a node on it could vote twice.
pub(crate) fn check_restored(dir: &Path) -> Result<()> {
    let mark = dir.join(BACKUP_FILE);
    if mark.try_exists().map_err(|e| Error::io("find", &mark, e))? {
        let path = dir.to_owned();
        return Err(Error(Reason::UnrestoredBackup { path }));
    }
    Ok(())
}

/// Checks both paths before it writes anything, and then restores `backup` to `dir`.
pub(crate) fn restore_backup(backup: &Path, dir: &Path, progress: &dyn CopyProgress) -> Result<()> {
    check_destination("dir", dir)?;
    if !classify(backup)?.has_store(backup)? {
        let reason = format!("{} holds no backup; correct the path", backup.display());
        return Err(Error::invalid("backup", reason));
    }
    check_not_inside(backup, dir)?;

    // The source may also be an ordinary store. The lock ensures that it is and stays closed.
    let _source_lock = Lock::shared(&backup.join(LOCK_FILE))?;
    create_whole(dir, "dir", |partial| restore_to(backup, partial, progress))
        .map_err(|error| name_full_destination(error, dir))
}

/// Turns RocksDB's lack of space during a restore to `dir` into an error about that directory, and
/// passes other errors on. The original error is fatal, and advises to reopen a store.
fn name_full_destination(error: Error, dir: &Path) -> Error {
    if error.has_no_space_code() || matches!(error.0, Reason::DiskFilled { .. }) {
        return Error::io("write", dir, std::io::ErrorKind::StorageFull.into());
    }
    error
}

/// Copies a backup to the temporary directory `partial`, verifies the copy, and makes it a store
/// with a new id.
fn restore_to(backup: &Path, partial: &Path, progress: &dyn CopyProgress) -> Result<()> {
    progress.begin_files(bytes_to_copy(backup, &[backup]));
    copy_store(backup, partial, &|bytes| progress.advance(bytes))?;
    check_copy(partial, progress).map_err(|mut error| {
        replace_path_in_error(&mut error, partial, backup);
        error
    })?;

    offline::renew_identity(partial)?;
    remove_file(&partial.join(BACKUP_FILE))?;
    sync_dir(partial)
}

/// Verifies the copy of a backup. Call this before `renew_identity`, which replaces the sync
/// marker: only the old marker can show that the WAL has lost its end.
fn check_copy(dir: &Path, progress: &dyn CopyProgress) -> Result<()> {
    progress.begin_checks();
    let db = offline::open(dir, offline::lock(dir)?)
        .map_err(|error| lost_writes_to_corruption(error, dir))?;
    verify(
        &db,
        &SnapshotDir::unlocked(default_snapshot_dir(dir)),
        progress,
    )
}

/// Turns an error about lost writes into the corruption of the newest WAL in `dir`, and passes
/// other errors on. The original error names no file, and its remedy is for a node, not for a
/// backup.
fn lost_writes_to_corruption(error: Error, dir: &Path) -> Error {
    let Reason::AcknowledgedWritesLost { synced, recovered } = error.0 else {
        return error;
    };

    // If no WAL can be listed, the error names the directory of the database.
    let mut place = dir.join(DATABASE_DIR);
    if let Some((_, newest)) = wals::list(&place).unwrap_or_default().pop() {
        place = newest;
    }
    Error::corruption(
        CorruptionKind::Wal,
        place.display().to_string(),
        format!("writes up to sequence number {synced}"),
        format!("an end at {recovered}"),
    )
}

/// Links or copies the complete snapshot files in `from` into the backup in `dir`.
pub(crate) fn copy_snapshots(from: &Path, dir: &Path, on_copied: OnCopied<'_>) -> Result<()> {
    let to = &default_snapshot_dir(dir);
    make_dir(to)?;

    for file in list_if_present(from)? {
        if let Some(name) = file.file_name().and_then(|name| name.to_str())
            && is_final(name)
        {
            incremental::link_into(&file, to)?;
            on_copied(file_len(&file));
        }
    }
    Ok(())
}

/// Deletes the snapshot files of a new backup that none of its records refers to, and syncs their
/// directory.
fn prune_snapshots(db: &Db, snapshots: &SnapshotDir) -> Result<()> {
    let mut referenced_files = BTreeSet::new();
    for group in db.records().groups_with_any_record()? {
        if let Some(file) = recovery::snapshot_file(db, group)? {
            referenced_files.insert(file.name);
        }
    }

    // Loading the directory deletes its orphans.
    let is_orphan = |_group, name: &str| !referenced_files.contains(name);
    snapshots.load(is_orphan)?;
    sync_dir(snapshots.path())
}
