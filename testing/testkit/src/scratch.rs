//! Directories for tests that write much and sync often.

use std::cell::RefCell;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_rocks::StoreOptions;
use tempfile::TempDir;

/// Returns a new directory, in memory where the system offers that. The thread of a test does not end before the
/// stores in it have closed.
pub fn scratch() -> io::Result<TempDir> {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    // The runner names the thread of a test, and other threads may pass their stores on.
    if std::thread::current()
        .name()
        .is_some_and(|name| !name.contains('-'))
    {
        CLOSES.with_borrow_mut(|closes| closes.0.push(dir.path().to_owned()));
    }
    Ok(dir)
}

thread_local!(static CLOSES: RefCell<Closes> = RefCell::default());

/// Waits for the stores in these directories when it is dropped. The threads of a dropped node may still be closing
/// its store, and RocksDB aborts a process that exits meanwhile.
#[derive(Default)]
struct Closes(Vec<PathBuf>);

impl Closes {
    /// A store that is open after this time was leaked on purpose.
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Returns whether this process has the lock file of such a store open, which is closed after RocksDB.
    fn is_any_open(&self) -> bool {
        let files = std::fs::read_dir("/proc/self/fd")
            .into_iter()
            .flatten()
            .flatten();
        let mut files = files.filter_map(|file| file.path().read_link().ok());
        files.any(|file| {
            file.ends_with("lock (deleted)") && self.0.iter().any(|dir| file.starts_with(dir))
        })
    }
}

impl Drop for Closes {
    fn drop(&mut self) {
        let start = Instant::now();
        while self.is_any_open() && start.elapsed() < Self::TIMEOUT {
            #[expect(clippy::disallowed_methods, reason = "polls a condition")]
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Returns options for a store that is copied often, or whose directory is in memory, where
/// the allocation of the reserve is slow.
pub fn small_files() -> StoreOptions {
    let mut options = StoreOptions::default();
    options.reserve_bytes = Some(0);
    options.memtable_bytes = Some(4 << 20);
    options
}
