//! Notices that the files of an open store were deleted, moved or replaced.
//!
//! Writes and syncs of a deleted file succeed, so no write fails when its vote can no longer
//! survive a restart.
//!
//! Invariants:
//! 1. The store or RocksDB keeps each watched file open, so no other file can get its inode.
//! 2. Only a definite answer of the file system poisons the store. Other errors may pass.

use std::io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The device and the inode of a file.
type FileId = (u64, u64);

/// The files of an open database, with their ids at its open.
#[derive(Default)]
pub(crate) struct Presence {
    files: Vec<(PathBuf, FileId)>,
    /// The WAL at the last check. No other lock is taken while this one is held.
    wal: Mutex<Option<(PathBuf, FileId)>>,
}

impl Presence {
    /// Watches those of `paths` that exist: a database that is only read may have no lock file.
    pub(crate) fn of(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let mut presence = Presence::default();
        paths.into_iter().for_each(|path| presence.watch(path));
        presence
    }

    /// Watches one more path, if it exists.
    pub(crate) fn watch(&mut self, path: PathBuf) {
        self.files.extend(id_of(&path).ok().map(|id| (path, id)));
    }

    /// Returns whether the path of the newest WAL led to another file at the last call. RocksDB
    /// uses each name once.
    pub(crate) fn is_replaced(&self, wal: &Path) -> bool {
        let Ok(id) = id_of(wal) else { return false };
        let last = self.wal.lock().replace((wal.to_owned(), id));
        last.is_some_and(|last| last.0 == wal && last.1 != id)
    }

    /// Returns a path that no longer leads to its file.
    pub(crate) fn lost(&self) -> Option<&Path> {
        let is_lost = |(path, known): &&(PathBuf, FileId)| match id_of(path) {
            Ok(id) => id != *known,
            Err(e) => matches!(e.kind(), NotFound | NotADirectory | StaleNetworkFileHandle),
        };
        self.files.iter().find(is_lost).map(|(path, _)| &**path)
    }
}

/// Opens no file: a close of RocksDB's `LOCK` would release its lock (fcntl(2)).
fn id_of(path: &Path) -> std::io::Result<FileId> {
    path.metadata().map(|found| (found.dev(), found.ino()))
}
