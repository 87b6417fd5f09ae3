//! Frees the space of deleted snapshots, SST files and WALs in the background.
//!
//! On a file system that discards freed blocks, the deletion of a large file is slow, and delays
//! the syncs of the WAL. The store therefore opens such a file before it is deleted, which keeps
//! its blocks allocated. A thread then closes one file at a time, and lets syncs pass in between.

use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::incremental::WAL_ACTIVITY;
use crate::thread::spawn;

/// The length up to which a file is not worth queueing.
const SMALL_LEN: u64 = 1 << 20;

/// The most files in the queue, each of which takes a file descriptor.
const FILES_MAX: usize = 16;

/// The pause after finding that a file is not deleted yet.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A descriptor that keeps the space of a large file after its deletion.
pub(crate) struct Deletion {
    path: PathBuf,
    _file: File,
}

impl Deletion {
    /// Opens a file that the store or RocksDB is about to delete. Returns `None` if the file is
    /// small or cannot be opened; its deletion then frees its space at once.
    pub(crate) fn prepare(path: &Path) -> Option<Self> {
        if path.metadata().ok()?.len() <= SMALL_LEN {
            return None;
        }

        Some(Deletion {
            path: path.to_owned(),
            _file: File::open(path).ok()?,
        })
    }
}

/// Closes deleted files in a thread, which exists only while files wait.
///
/// Invariants:
/// 1. No file is shortened, although that would free its space in smaller parts. Another process,
///    such as the copy of a backup, may still read a file that has no name.
/// 2. All files are closed when space is scarce, and when the deleter is dropped.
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
                let run = move || close_queued_files(&shared);
                queue.has_thread = spawn("raft-rocks-delete", run).is_ok();
            }

            if queue.has_thread && queue.files.len() < FILES_MAX {
                queue.files.push_back(deletion);
            }
        }
    }

    /// Returns whether so many SST files are queued that the reclaimer should delay further drops.
    pub(crate) fn has_backlog(&self) -> bool {
        let is_sst = |file: &&Deletion| file.path.extension().is_some_and(|end| end == "sst");
        self.0.lock().files.iter().filter(is_sst).count() >= FILES_MAX / 2
    }

    /// Closes all queued files, which frees their space at once.
    pub(crate) fn release(&self) {
        self.0.lock().files.clear();
    }
}

/// Runs the deleter's thread until the queue is empty.
fn close_queued_files(queue: &Mutex<DeletionQueue>) {
    loop {
        // Release the queue first, because a close can be slow.
        let step = queue.lock().step();
        let pause = match step {
            Step::End => return,
            Step::Wait => BUSY_PAUSE,
            Step::Close(file) => {
                // Pause for as long as the close took, which leaves half of the time to other I/O.
                let start = Instant::now();
                drop(file);
                start.elapsed()
            }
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

/// What the deleter's thread does next.
enum Step {
    Close(Deletion),
    Wait,
    End,
}

impl DeletionQueue {
    /// Takes the first file, and queues it again unless it is deleted by now.
    fn step(&mut self) -> Step {
        // Clear the flag under the queue's lock, so that the next `add` starts a new thread.
        self.has_thread = !self.files.is_empty();
        let Some(file) = self.files.pop_front() else {
            return Step::End;
        };

        // The deletion may still be pending: RocksDB keeps a dropped SST file until its iterators
        // and a running flush have ended.
        if file.path.exists() {
            self.files.push_back(file);
            return Step::Wait;
        }
        Step::Close(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn large_file(dir: &Path) -> Deletion {
        let path = dir.join("large");
        File::create(&path).unwrap().set_len(2 * SMALL_LEN).unwrap();
        Deletion::prepare(&path).unwrap()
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
