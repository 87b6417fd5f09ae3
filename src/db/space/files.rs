//! The sizes for which the store has to list its directories.

use std::path::Path;

use super::Space;
use crate::error::Result;
use crate::files::free_space::free_bytes;
use crate::files::listing::files_len;

/// The fields of [`DiskUsage`](crate::DiskUsage) that have the same names.
pub(crate) struct ListedFiles {
    pub wal_bytes: u64,
    pub snapshot_bytes: u64,
    pub capacity_bytes: u64,
}

impl Space {
    /// Lists and measures the files of the store. The WALs of a borrowed database count as 0.
    pub(crate) fn list_files(&self, snapshot_dir: &Path) -> Result<ListedFiles> {
        let wal_bytes = match &self.wal_dir {
            Some(dir) => files_len(dir, "log")?,
            None => 0,
        };
        let snapshot_bytes = files_len(snapshot_dir, "snap")? + files_len(snapshot_dir, "tmp")?;

        // List the files, because RocksDB does not count the output of a running compaction.
        let path = self.families.path();
        let database_bytes = files_len(path, "sst")? + files_len(path, "blob")?;
        let used_bytes = database_bytes + wal_bytes + snapshot_bytes;

        Ok(ListedFiles {
            wal_bytes,
            snapshot_bytes,
            capacity_bytes: free_bytes(path).saturating_add(used_bytes),
        })
    }
}
