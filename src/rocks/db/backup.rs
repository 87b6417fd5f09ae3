//! Checkpoints of a database in use, and the store's id.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::Db;
use super::suspensions::Suspensions;
use crate::config::{RAFT_COLUMN_FAMILY, StoreOptions};
use crate::error::{Error, Result};
use crate::files::fs::{DATABASE_DIR, sync_dir};
use crate::files::sync_marker::{self, slot};
use crate::rocks::check::Check;
use crate::rocks::{compatibility, format_record, live_logs};

impl Db {
    /// Returns the store's id.
    ///
    /// # Errors
    /// [`Error::Corruption`]: the format record is missing or damaged.
    pub(crate) fn store_id(&self) -> Result<[u8; 16]> {
        let none = || format_record::corrupt("a format record", "none");
        format_record::store_id(&self.format()?.ok_or_else(none)?)
    }

    /// Returns the last record of the sync marker.
    ///
    /// # Errors
    /// [`Error::InvalidOptions`]: the caller opened the database, so there is no sync marker.
    pub(crate) fn synced(&self) -> Result<slot::Record> {
        let marker = self.marker.as_ref().ok_or_else(|| Error::InvalidOptions {
            field: "backup",
            reason: "the database is not the store's own; back it up with the tools of its owner, \
                     together with the snapshot directory"
                .to_owned(),
        })?;
        Ok(marker.last())
    }

    /// Copies the database to the existing directory `dir`, with a sync marker for `synced`. The
    /// caller has read `synced` before, so that the marker is not ahead of the copy.
    pub(crate) fn checkpoint(&self, dir: &Path, synced: &slot::Record) -> Result<()> {
        let _no_rewrite = self.compactions.checkpoint.lock();
        self.poison.check()?;
        let path = dir.join(DATABASE_DIR);
        let copy = || compatibility::checkpoint(&self.rocks, &path);
        if compatibility::CHECKPOINT_FLUSHES {
            self.with_flushes(copy)?;
        } else {
            copy()?;
        }
        unlink_logs(&path)?;
        if !self.damage().is_empty() {
            Suspensions::new(Some(dir)).create_file();
        }
        // RocksDB copies the logs into the same directory as the tables.
        let marker = slot::Record::new(synced.store_id, synced.sequence);
        sync_marker::write_new(dir, &marker)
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
        Db::start(Arc::new(rocks), RAFT_COLUMN_FAMILY, None)
    }
}

/// Replaces hard links to the store's logs with copies: an open cuts off torn writes, and RocksDB
/// overwrites recycled logs.
fn unlink_logs(path: &Path) -> Result<()> {
    for (_, log) in live_logs::list(path)? {
        let copy = log.with_extension("copy");
        let copied = fs::copy(&log, &copy).and_then(|_| {
            fs::File::open(&copy)?.sync_all()?;
            fs::rename(&copy, &log)
        });
        copied.map_err(|e| Error::io("copy", &log, e))?;
    }
    sync_dir(path)
}
