//! Directories for tests that write much and sync often.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raft_rocks::StoreOptions;
use tempfile::TempDir;

/// Returns a new directory, in memory where the system offers that. The thread of a test does not
/// end before the stores in it have closed.
pub fn scratch() -> io::Result<TempDir> {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;

    // Only the thread of a test waits, because other threads may pass their stores on. The runner
    // names that thread after the test, so its name has no hyphen.
    let thread = std::thread::current();
    let is_test_thread = thread.name().is_some_and(|name| !name.contains('-'));
    if is_test_thread {
        CLOSE_GUARD.with_borrow_mut(|guard| guard.dirs.push(dir.path().to_owned()));
    }
    Ok(dir)
}

thread_local!(static CLOSE_GUARD: RefCell<CloseGuard> = RefCell::default());

/// Waits for the stores in these directories when it is dropped. The threads of a dropped node may
/// still be closing its store, and RocksDB aborts a process that exits meanwhile.
#[derive(Default)]
struct CloseGuard {
    dirs: Vec<PathBuf>,
}

impl CloseGuard {
    /// A store that is open after this time was leaked on purpose.
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Returns whether this process holds the lock file of a store in one of the deleted
    /// directories. A store closes that file after RocksDB.
    fn is_any_open(&self) -> bool {
        let Ok(descriptors) = fs::read_dir("/proc/self/fd") else {
            return false;
        };

        let mut files = descriptors
            .flatten()
            .filter_map(|descriptor| descriptor.path().read_link().ok());
        files.any(|file| {
            file.ends_with("lock (deleted)") && self.dirs.iter().any(|dir| file.starts_with(dir))
        })
    }
}

impl Drop for CloseGuard {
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

/// Returns a parent for temporary directories, which is in memory if possible.
pub fn memory_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() {
        memory
    } else {
        std::env::temp_dir()
    }
}

/// Copies a directory. Files that disappear meanwhile are left out.
///
/// # Errors
/// A file cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    copy_except(from, to, &[])
}

/// Copies a closed store without its reserve, which is large and has no data.
///
/// # Errors
/// A file cannot be read or written.
pub fn copy_without_reserve(from: &Path, to: &Path) -> io::Result<()> {
    copy_except(from, to, &["reserve"])
}

/// Replaces the files below `dir` by those of its copy `image`. The directories stay, as they do
/// when a disk returns to an earlier state, so a store in `dir` does not count as a copy.
///
/// # Errors
/// A file cannot be deleted, read or written.
pub fn roll_back(dir: &Path, image: &Path) -> io::Result<()> {
    remove_files(dir)?;
    copy_dir(image, dir)
}

fn remove_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_files(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn copy_except(from: &Path, to: &Path, skipped_names: &[&str]) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if skipped_names.iter().any(|name| entry.file_name() == *name) {
            continue;
        }

        let from = entry.path();
        let to = to.join(entry.file_name());

        let copied = if entry.file_type()?.is_dir() {
            copy_except(&from, &to, skipped_names)
        } else {
            fs::copy(from, to).map(drop)
        };
        if let Err(error) = copied
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}
