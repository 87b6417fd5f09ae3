//! Checkpoints of a database in use.

use std::fs;
use std::path::Path;

use super::Db;
use super::suspensions::Suspensions;
use crate::config::StoreOptions;
use crate::error::{Error, Result};
use crate::files::fs::{DATABASE_DIR, sync_dir};
use crate::files::incremental;
use crate::files::sync_marker::{self, slot};
use crate::rocks::check::Check;
use crate::rocks::{compatibility, live_logs};

impl Db {
    /// Copies the database to the existing directory `dir`, with a sync marker for `synced`. The
    /// caller has read `synced` before, so that the marker is not ahead of the copy.
    pub(crate) fn checkpoint(&self, dir: &Path, synced: &slot::Record) -> Result<()> {
        let _no_rewrite = self.space.compactions.checkpoint.lock();
        self.wal.check_poison()?;
        let path = dir.join(DATABASE_DIR);
        let copy = || compatibility::checkpoint(&self.families.rocks, &path);
        if compatibility::CHECKPOINT_FLUSHES {
            self.with_flushes(copy)?;
        } else {
            copy()?;
        }
        unlink_logs(&path)?;
        if !self.health.corruption().is_empty() {
            Suspensions::new(Some(dir)).create_file();
        }
        // RocksDB copies the logs into the same directory as the tables.
        let marker = slot::Record::new(synced.store_id, synced.sequence);
        sync_marker::write_new(dir, &marker)
    }

    /// Runs a call of RocksDB that flushes.
    ///
    /// # Errors
    /// [`Reason::Io`]: the disk is nearly full, so a flush could poison the store or wait forever.
    pub(super) fn with_flushes(&self, call: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.space.is_nearly_full() {
            let full = std::io::ErrorKind::StorageFull.into();
            return Err(Error::io("flush", self.families.path(), full));
        }
        self.wal.with_flushes(call)
    }

    /// Checks a copy as an open would, and opens it for reading.
    pub(crate) fn open_checkpoint(dir: &Path) -> Result<Db> {
        let marker = sync_marker::read(dir)?;
        let marker = marker.as_ref().map(|(record, _)| record);
        Db::check_and_read(dir, &dir.join(DATABASE_DIR), marker)
    }

    /// Checks the closed database at `path`, cuts off torn writes, and opens it for reading.
    pub(in crate::rocks) fn check_and_read(
        dir: &Path,
        path: &Path,
        marker: Option<&slot::Record>,
    ) -> Result<Db> {
        let options = StoreOptions::default();
        let check = Check::new(dir, path, &options, marker)?;
        check.run()?;
        let rocks = check.open_read_only(&check.rocks_options())?;
        Db::read_only(rocks)
    }
}

/// Replaces hard links to the store's logs with copies: an open cuts off torn writes, and RocksDB
/// overwrites recycled logs.
fn unlink_logs(path: &Path) -> Result<()> {
    for (_, log) in live_logs::list(path)? {
        let copy = log.with_extension("copy");
        let copied = incremental::copy(&log, &copy).and_then(|()| fs::rename(&copy, &log));
        copied.map_err(|e| Error::io("copy", &log, e))?;
    }
    sync_dir(path)
}
