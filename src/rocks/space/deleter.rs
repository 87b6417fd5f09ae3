//! Returns the space of deleted snapshots, SST files and WALs part by part. A file system that
//! discards freed blocks would otherwise delay the syncs of the WAL for the whole file.

use std::collections::VecDeque;
use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::incremental::WAL_ACTIVITY;
use crate::thread::spawn;

/// The bytes that are freed at once.
const PART_LEN: u64 = 1 << 20;

/// The most files that wait, each with a descriptor.
const FILES_MAX: usize = 16;

/// The pause after a look at a file that still has a name or a reader.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A descriptor that keeps the space of a large file after its deletion.
pub(crate) struct Deletion {
    path: PathBuf,
    file: File,
}

impl Deletion {
    /// Opens a file that the store or RocksDB is about to delete.
    pub(crate) fn prepare(path: &Path) -> Option<Self> {
        path.metadata().ok().filter(|file| file.len() > PART_LEN)?;
        let (file, path) = (
            File::options().write(true).open(path).ok()?,
            path.to_owned(),
        );
        Some(Deletion { path, file })
    }

    /// Frees a part if that is safe. Returns the pause after that, or `None` to close the file.
    fn shorten(&self) -> Option<Duration> {
        // RocksDB deletes a dropped SST file only after its iterators and a running flush.
        if self.path.exists() {
            return Some(BUSY_PAUSE);
        }
        let len = self
            .file
            .metadata()
            .ok()
            .filter(|file| file.nlink() == 0)?
            .len();
        match self.file.try_lock() {
            Err(TryLockError::WouldBlock) => return Some(BUSY_PAUSE),
            locked => locked.ok()?,
        }
        let start = Instant::now();
        self.file.set_len(len.checked_sub(PART_LEN)?).ok()?;
        Some(start.elapsed())
    }
}

/// Shortens deleted files in a thread, which exists only while files wait.
///
/// Invariants:
/// 1. A file is shortened only if it has no name, not even in a backup, and only under its
///    exclusive lock. Readers of snapshots hold the shared lock, also in other processes.
/// 2. A file is closed after any error, when space is scarce, and when the deleter is dropped. The
///    system then frees the rest at once, as it does after a crash.
#[derive(Default)]
pub(super) struct Deleter(Arc<Mutex<Queue>>);

#[derive(Default)]
struct Queue {
    files: VecDeque<Deletion>,
    has_thread: bool,
}

impl Deleter {
    pub(super) fn add(&self, deletions: impl IntoIterator<Item = Deletion>) {
        for deletion in deletions {
            let mut queue = self.0.lock();
            if !queue.has_thread {
                let shared = Arc::clone(&self.0);
                let run = move || {
                    std::iter::from_fn(|| shared.lock().step()).for_each(give_way);
                };
                queue.has_thread = spawn("raft-rocks-delete", run).is_ok();
            }
            if queue.has_thread && queue.files.len() < FILES_MAX {
                queue.files.push_back(deletion);
            }
        }
    }

    /// Returns whether so many SST files wait that further drops should. Unlike snapshot files,
    /// they have no readers that stay for long.
    pub(super) fn has_backlog(&self) -> bool {
        let is_sst = |file: &&Deletion| file.path.extension().is_some_and(|end| end == "sst");
        self.0.lock().files.iter().filter(is_sst).count() >= FILES_MAX / 2
    }

    /// Frees the rest of all files at once.
    pub(super) fn release(&self) {
        self.0.lock().files.clear();
    }
}

/// Pauses, and then waits at most as long again for busy WALs.
fn give_way(pause: Duration) {
    std::thread::park_timeout(pause);
    WAL_ACTIVITY.wait_until_idle(Instant::now() + pause);
}

impl Drop for Deleter {
    fn drop(&mut self) {
        self.release();
    }
}

impl Queue {
    /// Works on the next file, and returns the pause after that. `None` ends the thread.
    fn step(&mut self) -> Option<Duration> {
        self.has_thread = !self.files.is_empty();
        let file = self.files.pop_front()?;
        let pause = file.shorten();
        self.files.extend(pause.map(|_| file));
        Some(pause.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 6 << 20;

    fn large_file(dir: &Path) -> Deletion {
        let path = dir.join("large");
        File::create(&path).unwrap().set_len(LEN).unwrap();
        Deletion::prepare(&path).unwrap()
    }

    #[test]
    fn file_is_shortened_only_without_names_and_readers() {
        let dir = tempfile::tempdir().unwrap();
        let (deletion, backup) = (large_file(dir.path()), dir.path().join("backup"));
        let step = || {
            (
                deletion.shorten().is_some(),
                deletion.file.metadata().unwrap().len(),
            )
        };
        assert_eq!(step(), (true, LEN));
        std::fs::rename(&deletion.path, &backup).unwrap();
        assert_eq!(step(), (false, LEN));
        let reader = File::open(&backup).unwrap();
        reader.lock_shared().unwrap();
        std::fs::remove_file(backup).unwrap();
        assert_eq!(step(), (true, LEN));
        reader.unlock().unwrap();
        assert_eq!(step(), (true, LEN - PART_LEN));
    }

    #[test]
    fn few_files_wait_and_none_after_the_close() {
        let (dir, deleter) = (tempfile::tempdir().unwrap(), Deleter::default());
        let queue = Arc::clone(&deleter.0);
        deleter.add((0..=FILES_MAX).map(|_| large_file(dir.path())));
        assert_eq!(queue.lock().files.len(), FILES_MAX);
        drop(deleter);
        assert!(queue.lock().files.is_empty());
    }
}
