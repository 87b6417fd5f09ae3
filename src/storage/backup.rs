//! Backups of a store that is in use.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::RaftStore;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::files::copy::copy_store;
use crate::files::fs::{
    BACKUP_FILE, DATABASE_DIR, LOCK_FILE, Lock, create_empty, create_whole, default_snapshot_dir,
    list, make_dir, make_private, remove_file, sync_dir,
};
use crate::files::incremental;
use crate::files::snapshot::{SnapshotDir, is_final};
use crate::log::batch::Sync;
use crate::log::recovery::{self, Depth};
use crate::rocks::db::Db;
use crate::rocks::offline;
use crate::rocks::open::contents::{check_destination, classify};

impl RaftStore {
    /// Returns the store's identity: 16 random bytes, made at its creation. A restored backup gets
    /// a new one, because it lacks later votes. A node that stores the identity elsewhere, with its
    /// node id, can refuse to start on a restored store.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`]: the format record is corrupt. [`ErrorKind::Failed`]: reading
    /// failed.
    pub fn store_id(&self) -> Result<[u8; 16]> {
        self.inner.db.records.store_id()
    }

    /// Copies the open store to `dir`, which must be missing or empty: the database with the
    /// application's column families, the sync marker and the snapshot files. The copy has every
    /// write acknowledged before the call, and the state of all groups at one moment. On the same
    /// file system, SST files and snapshot files are hard links: move the copy to another disk to
    /// protect it from a failure of this one. The call first waits for a running rewrite of SST
    /// files.
    ///
    /// [`open`](Self::open) refuses the backup, because its node could vote twice. If the whole
    /// cluster is lost, call [`restore`](Self::restore) or `raft-rocks-ctl restore`, and create a
    /// new cluster with its data.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the database is not the store's own
    ///   ([`open_with_db`](RaftStore::open_with_db)), or `dir` is not empty.
    /// - [`ErrorKind::StorageFull`]: the backup does not fit, or would take the space of the log.
    /// - [`ErrorKind::Failed`], [`ErrorKind::Io`]: no backup was made, and its parts are deleted.
    pub fn backup(&self, dir: impl AsRef<Path>) -> Result<()> {
        let dir = dir.as_ref();
        self.inner.db.wal.synced()?;
        check_destination("backup", dir)?;
        create_whole(dir, "backup", |partial| self.copy_to(partial))
    }

    /// Restores a [backup](Self::backup) to `dir`, which must be missing or empty. The store gets a
    /// **new store id**, because it lacks the writes since the backup. Use it to create a new
    /// cluster after the loss of the old one. In the old cluster, its node might vote twice.
    ///
    /// # Errors
    /// `dir` was not created after these errors:
    /// - [`ErrorKind::Corruption`]: the backup is corrupt.
    /// - [`ErrorKind::InvalidInput`]: `backup` holds neither a backup nor a store, or `dir` is not
    ///   empty or lies inside it.
    /// - [`ErrorKind::Locked`]: `backup` is an open store.
    /// - [`ErrorKind::Io`], [`ErrorKind::Failed`]: a file cannot be read or written.
    pub fn restore(backup: impl AsRef<Path>, dir: impl AsRef<Path>) -> Result<()> {
        let dir = dir.as_ref();
        check_destination("dir", dir)?;
        create_whole(dir, "dir", |partial| restore_to(backup.as_ref(), partial))
    }

    /// Waits for the space of a backup in the empty directory `dir`. The WALs may still grow, so
    /// each gets its promise when it is copied.
    fn promise_space(&self, dir: &Path) -> Result<impl Sized> {
        // Two mounts of the same disk allow no links between them either.
        let unless_linked = |file: PathBuf, bytes: u64| {
            let link = dir.join("link");
            fs::hard_link(file, &link).map_or(Ok(bytes), |()| remove_file(&link).map(|()| 0))
        };
        let (usage, database) = (self.disk_usage()?, self.inner.db.families.path());
        let sst_files = unless_linked(
            database.join("CURRENT"),
            usage.log_bytes + usage.application_bytes,
        )?;
        let snapshots = unless_linked(
            self.inner.snapshots.path().join(LOCK_FILE),
            usage.snapshot_bytes,
        )?;
        let (space, bytes) = (&self.inner.db.space, sst_files + snapshots);
        drop(space.promise_backup(dir, bytes + usage.wal_bytes)?);
        space.promise_backup(dir, bytes)
    }

    fn copy_to(&self, dir: &Path) -> Result<()> {
        make_dir(dir)?;
        let _promise = self.promise_space(dir)?;
        self.inner.commits.barrier(Sync::Force)?;
        let synced = self.inner.db.wal.synced()?;
        // Keeps the files that the copied records refer to.
        let _hold = self.inner.snapshots.hold();
        self.inner.db.checkpoint(dir, &synced)?;
        // RocksDB may have created this directory, and it may move into one that others can read.
        make_private(&dir.join(DATABASE_DIR))?;
        let snapshots = default_snapshot_dir(dir);
        make_dir(&snapshots)?;
        copy_snapshots(self.inner.snapshots.path(), &snapshots)?;
        keep_named(dir, &snapshots)?;
        sync_dir(&snapshots)?;
        // This also syncs the directory.
        create_empty(&dir.join(BACKUP_FILE))
    }
}

/// Refuses a backup. It has the id of its store but lacks the later votes, so no other check would
/// stop its node.
pub(super) fn check_restored(dir: &Path) -> Result<()> {
    let mark = dir.join(BACKUP_FILE);
    if mark.try_exists().map_err(|e| Error::io("find", &mark, e))? {
        let path = dir.to_owned();
        return Err(Error(Reason::UnrestoredBackup { path }));
    }
    Ok(())
}

fn restore_to(backup: &Path, partial: &Path) -> Result<()> {
    if !classify(backup)?.has_store(backup)? {
        let reason = format!("{} holds no backup; correct the path", backup.display());
        return Err(Error::invalid("backup", reason));
    }

    // A closed store can be restored too.
    let _closed = Lock::shared(&backup.join(LOCK_FILE))?;
    copy_store(backup, partial)?;
    check_copy(partial).map_err(|mut error| {
        // The copy is deleted, so the error names the same file of the backup.
        if let Reason::Corruption { key, .. } = &mut error.0 {
            *key = key.replace(&*partial.to_string_lossy(), &backup.to_string_lossy());
        }
        error
    })?;

    offline::renew_identity(partial)?;
    remove_file(&partial.join(BACKUP_FILE))?;
    sync_dir(partial)
}

/// Checks the copy of a backup with its own sync marker, which the new identity replaces.
fn check_copy(dir: &Path) -> Result<()> {
    let db = offline::open(dir, offline::lock(dir)?)?;
    let snapshots = SnapshotDir::unlocked(default_snapshot_dir(dir));
    for group in db.records.groups_with_any_record()? {
        recovery::load(&db, &snapshots, group, Depth::Full)?;
    }
    Ok(())
}

fn copy_snapshots(from: &Path, to: &Path) -> Result<()> {
    for file in list(from)? {
        if let Some(name) = file.file_name().and_then(|name| name.to_str())
            && is_final(name)
        {
            incremental::link_into(&file, to)?;
        }
    }
    Ok(())
}

/// Checks that the copy opens and has the files of its records; deletes other files.
fn keep_named(dir: &Path, snapshots: &Path) -> Result<()> {
    let db = Db::open_checkpoint(dir)?;
    let mut named = BTreeSet::new();
    for group in db.records.groups_with_any_record()? {
        let Some(file) = recovery::snapshot_file(&db, group)? else {
            continue;
        };
        let path = snapshots.join(&file.name);
        fs::metadata(&path).map_err(|e| Error::io("find", &path, e))?;
        named.insert(file.name);
    }
    drop(db);
    SnapshotDir::unlocked(snapshots.to_path_buf()).load(|_, name| !named.contains(name))
}
