//! Frees the space of deleted snapshots, SST files and WALs part by part.
//!
//! On a file system that discards freed blocks, the deletion of a large file delays the syncs of
//! the WAL until all its blocks are discarded. The store therefore opens such a file before it is
//! deleted, which keeps its blocks allocated. A thread then truncates the file in small steps,
//! between which syncs can pass.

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

/// The most files in the queue, each of which takes a file descriptor.
const FILES_MAX: usize = 16;

/// The pause after finding that a file is not deleted yet, or still has a reader.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A descriptor that keeps the space of a large file after its deletion.
pub(crate) struct Deletion {
    path: PathBuf,
    file: File,
}

impl Deletion {
    /// Opens a file that the store or RocksDB is about to delete. Returns `None` if the file is
    /// small or cannot be opened; its deletion then frees all its space at once.
    pub(crate) fn prepare(path: &Path) -> Option<Self> {
        if path.metadata().ok()?.len() <= PART_LEN {
            return None;
        }

        let file = File::options().write(true).open(path).ok()?;
        let path = path.to_owned();
        Some(Deletion { path, file })
    }

    /// Frees the last part of the file if that is safe. Returns how long to pause before the next
    /// step. Returns `None` if the file should be closed: it is empty, it has another hard link, or
    /// a system call has failed.
    fn shorten(&self) -> Option<Duration> {
        // The deletion may still be pending: RocksDB keeps a dropped SST file until its iterators
        // and a running flush have ended.
        if self.path.exists() {
            return Some(BUSY_PAUSE);
        }

        // Another hard link, such as that of a backup, still needs the contents.
        let metadata = self.file.metadata().ok()?;
        if metadata.nlink() != 0 {
            return None;
        }

        // A reader of a snapshot holds the shared lock for as long as it needs the contents.
        match self.file.try_lock() {
            Err(TryLockError::WouldBlock) => return Some(BUSY_PAUSE),
            locked => locked.ok()?,
        }

        // Cut at a multiple of the part's length. A cut within a block makes the file system read
        // that block from the disk, to fill its rest with zeros.
        let remaining_parts = metadata.len().div_ceil(PART_LEN).checked_sub(1)?;

        // Pause for as long as the truncation took, which leaves half of the time to other I/O.
        let start = Instant::now();
        self.file.set_len(remaining_parts * PART_LEN).ok()?;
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
pub(crate) struct Deleter(Arc<Mutex<DeletionQueue>>);

#[derive(Default)]
struct DeletionQueue {
    files: VecDeque<Deletion>,
    has_thread: bool,
}

impl Deleter {
    /// Queues files, and starts the thread if needed. If the queue is full or the thread cannot
    /// start, a file is closed at once.
    pub(crate) fn add(&self, deletions: impl IntoIterator<Item = Deletion>) {
        for deletion in deletions {
            let mut queue = self.0.lock();
            if !queue.has_thread {
                let shared = Arc::clone(&self.0);
                let run = move || shorten_queued_files(&shared);
                queue.has_thread = spawn("raft-rocks-delete", run).is_ok();
            }

            if queue.has_thread && queue.files.len() < FILES_MAX {
                queue.files.push_back(deletion);
            }
        }
    }

    /// Returns whether so many SST files are queued that the reclaimer should delay further drops.
    /// Snapshot files do not count, because a reader can keep them in the queue for a long time.
    pub(crate) fn has_backlog(&self) -> bool {
        let is_sst = |file: &&Deletion| file.path.extension().is_some_and(|end| end == "sst");
        self.0.lock().files.iter().filter(is_sst).count() >= FILES_MAX / 2
    }

    /// Closes all queued files, which frees their remaining space at once.
    pub(crate) fn release(&self) {
        self.0.lock().files.clear();
    }
}

/// Runs the deleter's thread until the queue is empty.
fn shorten_queued_files(queue: &Mutex<DeletionQueue>) {
    loop {
        let Some(pause) = queue.lock().step() else {
            return;
        };

        // After the pause, give running syncs of WALs at most the same time again to finish.
        std::thread::park_timeout(pause);
        WAL_ACTIVITY.wait_until_idle(Instant::now() + pause);
    }
}

impl Drop for Deleter {
    fn drop(&mut self) {
        self.release();
    }
}

impl DeletionQueue {
    /// Shortens the first file, and queues it again unless it is finished. Returns the pause before
    /// the next step, or `None` if the queue is empty and the thread has to end.
    fn step(&mut self) -> Option<Duration> {
        // Clear the flag under the queue's lock, so that the next `add` starts a new thread.
        self.has_thread = !self.files.is_empty();
        let file = self.files.pop_front()?;

        let Some(pause) = file.shorten() else {
            return Some(Duration::ZERO);
        };
        self.files.push_back(file);
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last of the six parts is incomplete.
    const LEN: u64 = 6 * PART_LEN - 100;

    fn large_file(dir: &Path) -> Deletion {
        let path = dir.join("large");
        File::create(&path).unwrap().set_len(LEN).unwrap();
        Deletion::prepare(&path).unwrap()
    }

    #[test]
    fn file_is_shortened_only_without_names_and_readers() {
        let dir = tempfile::tempdir().unwrap();
        let deletion = large_file(dir.path());
        let backup = dir.path().join("backup");
        let stays_queued_after_step = || deletion.shorten().is_some();
        let len = || deletion.file.metadata().unwrap().len();

        // The file is not deleted yet.
        assert!(stays_queued_after_step());
        assert_eq!(len(), LEN);

        // Only a backup has the file, so the deleter gives it up.
        std::fs::rename(&deletion.path, &backup).unwrap();
        assert!(!stays_queued_after_step());
        assert_eq!(len(), LEN);

        // The file is deleted, but has a reader.
        let reader = File::open(&backup).unwrap();
        reader.lock_shared().unwrap();
        std::fs::remove_file(backup).unwrap();
        assert!(stays_queued_after_step());
        assert_eq!(len(), LEN);

        // The reader has finished.
        reader.unlock().unwrap();
        assert!(stays_queued_after_step());
        assert_eq!(len(), 5 * PART_LEN);
    }

    #[test]
    fn few_files_wait_and_none_after_the_close() {
        let dir = tempfile::tempdir().unwrap();
        let deleter = Deleter::default();
        let queue = Arc::clone(&deleter.0);

        // Offer one file too many. The path is never deleted, so the thread finishes no file.
        deleter.add((0..=FILES_MAX).map(|_| large_file(dir.path())));
        assert_eq!(queue.lock().files.len(), FILES_MAX);

        drop(deleter);
        assert!(queue.lock().files.is_empty());
    }
}
