//! Returns the space of deleted snapshot files in the background.

use std::collections::VecDeque;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::files::fs::remove_file;
use crate::files::incremental::Deletion;
use crate::files::reserve;
use crate::thread::spawn;

/// The most files that wait, each with a descriptor.
const FILES_MAX: usize = 16;

/// With less free space, its return matters more than the latency of appends.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The pause after a look at a file that still has a reader.
const READER_PAUSE: Duration = Duration::from_millis(10);

/// Deletes snapshot files. The name goes at once, and a thread then shortens a large file part by part, as a
/// [`Deletion`]. The thread exists only while files wait.
///
/// Invariants:
/// 1. A file is shortened only if it has no name, and only under its exclusive lock. Readers hold the shared lock, which
///    also protects those in other processes and those of a restored backup with the same file.
/// 2. A file is closed before its group writes the next one, so a group needs no space for a third snapshot.
/// 3. A file is also closed after any error, if less than [`FREE_BYTES_MIN`] is free, and when the deleter is dropped.
///    The system then frees the rest at once, as it does after a crash.
#[derive(Debug, Default)]
pub(super) struct Deleter(Arc<Mutex<Queue>>);

#[derive(Debug, Default)]
struct Queue {
    files: VecDeque<Unlinked>,
    has_thread: bool,
}

#[derive(Debug)]
struct Unlinked {
    group: u64,
    dir: PathBuf,
    file: File,
}

impl Deleter {
    /// Deletes a file, and only logs a failure. A file without a group is freed at once.
    pub(super) fn remove(&self, path: &Path, group: Option<u64>) {
        let Some(file) = Unlinked::new(path, group).filter(Unlinked::may_wait) else {
            return;
        };
        let mut queue = self.0.lock();
        if !queue.has_thread {
            let shared = Arc::clone(&self.0);
            let run = move || {
                std::iter::from_fn(|| shared.lock().step()).for_each(std::thread::park_timeout);
            };
            queue.has_thread = spawn("raft-rocks-delete", run).is_ok();
        }
        if queue.has_thread && queue.files.len() < FILES_MAX {
            queue.files.push_back(file);
        }
    }

    /// Frees the rest of a group's files at once.
    pub(super) fn release(&self, group: u64) {
        self.0.lock().files.retain(|file| file.group != group);
    }
}

impl Drop for Deleter {
    fn drop(&mut self) {
        self.0.lock().files.clear();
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

impl Unlinked {
    /// Deletes the name of a file, and returns the file if it is large and has no other name.
    fn new(path: &Path, group: Option<u64>) -> Option<Self> {
        let deletion = Deletion::prepare(path);
        remove_or_warn(path);
        Some(Unlinked {
            group: group?,
            dir: path.parent()?.to_owned(),
            file: deletion.into_unlinked()?,
        })
    }

    fn may_wait(&self) -> bool {
        reserve::free(&self.dir).is_ok_and(|free| free >= FREE_BYTES_MIN)
    }

    /// Frees a part unless the file has a reader. Returns the pause after that, or `None` if the file is to be closed.
    fn shorten(&self) -> Option<Duration> {
        if !self.may_wait() {
            return None;
        }
        match self.file.try_lock() {
            Err(TryLockError::WouldBlock) => return Some(READER_PAUSE),
            locked => locked.ok()?,
        }
        let (start, len) = (Instant::now(), self.file.metadata().ok()?.len());
        let rest = len.checked_sub(Deletion::PART_LEN)?;
        self.file.set_len(rest).ok()?;
        Some(start.elapsed())
    }
}

pub(super) fn remove_or_warn(path: &Path) {
    if let Err(e) = remove_file(path) {
        log::warn!("{e}");
    }
}

/// Keeps the contents of a file until it is closed.
///
/// # Errors
/// `NotFound` if the file was deleted since it was opened, because it may be shortened already.
pub(super) fn pin(file: File) -> io::Result<File> {
    let locked = file.try_lock_shared();
    if file.metadata()?.nlink() == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    locked?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use raft_rocks_testkit::until_blocking;

    use super::super::reader::SnapshotReader;
    use super::super::writer::tests::{noise, staged, temp};
    use super::*;

    const LEN: usize = 6 << 20;

    /// Returns the path of a large snapshot, and a descriptor that does not pin it.
    fn large_file(dir: &Path) -> (PathBuf, File) {
        let path = dir.join(format!("{:016x}-1-1-1.snap", 3));
        let file = File::create(&path).unwrap();
        file.set_len(LEN as u64).unwrap();
        (path, file)
    }

    #[test]
    fn deleted_snapshots_are_freed_in_parts() {
        let (_temp, dir) = temp();
        // The second file needs a new thread.
        for _ in 0..2 {
            let snapshot = staged(&dir, &noise(LEN));
            let path = dir.file_path(&snapshot.record().file.unwrap());
            let file = File::open(&path).unwrap();
            drop(snapshot);
            assert!(!path.exists());
            until_blocking("the end of the thread", || {
                (!dir.retention.lock().deleter.0.lock().has_thread).then_some(())
            });
            assert!(file.metadata().unwrap().len() < Deletion::PART_LEN);
        }
    }

    #[test]
    fn reader_keeps_all_data_of_a_deleted_snapshot() {
        let (_temp, dir) = temp();
        let snapshot = staged(&dir, &noise(LEN));
        let mut reader = SnapshotReader::open(&dir, 3, &snapshot.record()).unwrap();
        drop(snapshot);
        let pause = dir.retention.lock().deleter.0.lock().step();
        assert_eq!(pause, Some(READER_PAUSE));
        let mut data = Vec::new();
        reader.read_to_end(&mut data).unwrap();
        assert!(data == noise(LEN));
    }

    #[test]
    fn file_cannot_be_pinned_after_its_deletion() {
        let (_temp, dir) = temp();
        let (path, file) = large_file(dir.path());
        Unlinked::new(&path, Some(3)).unwrap().shorten().unwrap();
        assert_eq!(pin(file).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn file_of_a_backup_is_not_shortened() {
        let (_temp, dir) = temp();
        let (path, _) = large_file(dir.path());
        std::fs::hard_link(&path, dir.path().join("backup")).unwrap();
        assert!(Unlinked::new(&path, Some(3)).is_none() && !path.exists());
    }

    #[test]
    fn files_wait_only_until_the_next_snapshot_of_their_group_or_the_close() {
        let (_temp, dir) = temp();
        let queue = Arc::clone(&dir.retention.lock().deleter.0);
        let delete_pinned = || {
            let (path, file) = large_file(dir.path());
            let pinned = pin(file).unwrap();
            dir.retention.lock().deleter.remove(&path, Some(3));
            pinned
        };
        let _pinned: Vec<_> = (0..=FILES_MAX).map(|_| delete_pinned()).collect();
        dir.retention.lock().deleter.release(4);
        assert_eq!(queue.lock().files.len(), FILES_MAX);
        drop(staged(&dir, b"next"));
        assert!(queue.lock().files.is_empty());
        let _pinned = delete_pinned();
        drop(dir);
        assert!(queue.lock().files.is_empty());
    }
}
