//! Empties the WALs after a complete close.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::error::Result;
use crate::files::changes;
use crate::files::changes::cut_file;
use crate::rocksdb_files::wals::list;

/// A guard that deletes the old WALs and empties the newest one when it is dropped, after RocksDB
/// has closed. This speeds up the next open: a recycled WAL is full of old records, which the open
/// would have to read to tell them from new ones.
///
/// Invariant: the guard is armed only after the last write and flush, when the MANIFEST durably
/// says that recovery begins with the newest WAL. That WAL has no record then, and the MANIFEST has
/// no length for it. It is therefore harmless if a crash undoes any part of the cleanup.
#[derive(Default)]
pub(crate) struct StaleWals {
    /// The directory of the WALs, and the number of the newest one. Set once the guard is armed.
    newest: OnceLock<(PathBuf, u64)>,
}

impl StaleWals {
    /// Enables the cleanup of the WALs in `dir`, of which the newest has the number `newest`. Call
    /// this only after the last write and flush. Without this call, dropping the guard does
    /// nothing.
    pub(crate) fn arm(&self, dir: &Path, newest: u64) {
        self.newest.get_or_init(|| (dir.to_owned(), newest));
    }

    /// Deletes the old WALs and truncates the newest one, if the guard is armed.
    fn empty(&self) -> Result<()> {
        let Some((dir, newest)) = self.newest.get() else {
            return Ok(());
        };

        for (number, path) in list(dir)? {
            if number < *newest {
                changes::remove_file(&path)?;
            } else if number == *newest {
                cut_file(&path, 0)?;
            }
        }
        Ok(())
    }
}

impl Drop for StaleWals {
    fn drop(&mut self) {
        if let Err(e) = self.empty() {
            log::warn!("the next open will read old WALs: {e}");
        }
    }
}
