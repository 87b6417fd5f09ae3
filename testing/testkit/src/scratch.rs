//! Directories for tests that write much and sync often.

use std::io;
use std::path::Path;

use raft_rocks::StoreOptions;
use tempfile::TempDir;

/// A new directory, in memory where the system offers that.
pub fn scratch() -> io::Result<TempDir> {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() {
        tempfile::tempdir_in(memory).or_else(|_| tempfile::tempdir())
    } else {
        tempfile::tempdir()
    }
}

/// Returns options for a store that is copied often, or whose directory is in memory, where
/// the allocation of the reserve is slow.
pub fn small_files() -> StoreOptions {
    let mut options = StoreOptions::default();
    options.reserve_bytes = 0;
    options.memtable_bytes = 4 << 20;
    options
}
