//! Checkpoints of a database in use.

use std::fs;
use std::path::Path;

use super::Db;
use crate::error::{Error, Result};
use crate::files::fs::{DATABASE_DIR, make_dir, sync_dir};
use crate::files::incremental::{self, copy_into, link_into};
use crate::files::sync_marker::{self, slot};
use crate::rocks::health::suspensions::Suspensions;
use crate::rocks::open::manifest::Manifest;
use crate::rocks::wal::files as wal_files;
use crate::rocks::{compatibility, foreign};

impl Db {
    /// Copies the database to the existing directory `dir`, with a sync marker for `synced`. The
    /// caller has read `synced` before, so that the marker is not ahead of the copy.
    pub(crate) fn checkpoint(&self, dir: &Path, synced: &slot::Record) -> Result<()> {
        let _no_rewrite = self.space.compactions.checkpoint.lock();
        self.wal.check_poison()?;
        let path = dir.join(DATABASE_DIR);
        let copy =
            || compatibility::checkpoint(&self.families.rocks, &path, || self.copy_files(&path));
        if compatibility::CHECKPOINT_FLUSHES {
            self.with_flushes(copy)?;
            unlink_wals(&path)?;
        } else {
            copy()?;
        }
        if !self.health.corruption().is_empty() {
            Suspensions::new(Some(dir)).create_file();
        }
        sync_marker::write_new(dir, synced)
    }

    /// Copies the files as a kill could leave them. RocksDB must delete none meanwhile.
    ///
    /// The MANIFEST comes first, so the WALs have all writes that its SST files lack. RocksDB's own
    /// checkpoint notes the length of each WAL in advance, and fails when a close shortens the
    /// file.
    fn copy_files(&self, to: &Path) -> Result<()> {
        let from = self.families.path();
        make_dir(to)?;
        copy_into(&from.join("CURRENT"), to)?;
        let current = to.join("CURRENT");
        let name = fs::read_to_string(&current).map_err(|e| Error::io("read", &current, e))?;
        copy_into(&from.join(name.trim_end()), to)?;
        let state = Manifest::current(to)?.state;
        // Between two writes, all WALs but the newest are complete.
        let writer = self.wal.lock();
        let logs = wal_files::list(self.wal.wals_dir().unwrap_or(from))?;
        drop(writer);
        if let Some(options) = foreign::newest_options(from)? {
            copy_into(&options, to)?;
        }
        for (_, log) in logs.iter().filter(|(number, _)| *number >= state.min_wal) {
            let _promise = self
                .space
                .promise_backup(to, log.metadata().map_or(0, |log| log.len()))?;
            copy_into(log, to)?;
        }
        for number in state.live_ssts.keys() {
            link_into(&from.join(format!("{number:06}.sst")), to)?;
        }
        sync_dir(to)
    }

    /// Runs a call of RocksDB that flushes.
    ///
    /// # Errors
    /// [`Reason::Io`]: space is scarce, so a flush could poison the store or wait forever.
    pub(super) fn with_flushes(&self, call: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.space.is_scarce() {
            let full = std::io::ErrorKind::StorageFull.into();
            return Err(Error::io("flush", self.families.path(), full));
        }
        self.wal.with_flushes(call)
    }
}

/// Replaces hard links to the store's WALs with copies: an open cuts off torn writes, and RocksDB
/// overwrites recycled WALs.
fn unlink_wals(path: &Path) -> Result<()> {
    for (_, log) in wal_files::list(path)? {
        let copy = log.with_extension("copy");
        let copied = incremental::copy(&log, &copy).and_then(|()| fs::rename(&copy, &log));
        copied.map_err(|e| Error::io("copy", &log, e))?;
    }
    sync_dir(path)
}
