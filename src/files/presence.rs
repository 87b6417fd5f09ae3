//! Notices that the files of an open store were deleted, moved or replaced.
//!
//! Writes and syncs of a deleted file still succeed. Without this check, a store would keep
//! acknowledging votes and entries that can no longer survive a restart.
//!
//! Invariants:
//! 1. The store or RocksDB keeps each watched file open, so no other file can get its inode.
//! 2. A file counts as lost only if the file system says that it is missing or is another file. A
//!    lost file poisons the store, so other errors, which may be temporary, are ignored.

use std::io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// The identity of a file, which does not depend on its path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// A path, and the file to which it led when the watch began.
struct WatchedFile {
    path: PathBuf,
    id: FileId,
}

impl WatchedFile {
    /// Returns whether the path no longer leads to the same file (invariant 2).
    fn is_lost(&self) -> bool {
        match id_of(&self.path) {
            Ok(id) => id != self.id,
            Err(e) => matches!(e.kind(), NotFound | NotADirectory | StaleNetworkFileHandle),
        }
    }
}

/// The watched files of an open database.
#[derive(Default)]
pub(crate) struct Presence {
    files: Vec<WatchedFile>,
    /// The newest WAL at the last call of [`Presence::is_replaced`]. No other lock is taken while
    /// this one is held.
    wal: Mutex<Option<WatchedFile>>,
}

impl Presence {
    /// Watches a path. Skips a missing file, because a read-only database may have no lock file.
    pub(crate) fn watch(&mut self, path: PathBuf) {
        if let Ok(id) = id_of(&path) {
            self.files.push(WatchedFile { path, id });
        }
    }

    /// Returns whether another file has taken the place of `wal`, the newest WAL, since the last
    /// call. Remembers the present file for the next call. Returns false if `wal` is missing or
    /// cannot be examined.
    ///
    /// RocksDB never uses the name of a WAL twice. If the same path now leads to another file,
    /// something other than RocksDB has put it there.
    pub(crate) fn is_replaced(&self, wal: &Path) -> bool {
        let Ok(id) = id_of(wal) else { return false };
        let current = WatchedFile {
            path: wal.to_owned(),
            id,
        };

        let previous = self.wal.lock().replace(current);
        previous.is_some_and(|previous| previous.path == wal && previous.id != id)
    }

    /// Returns a path that no longer leads to its file.
    pub(crate) fn lost(&self) -> Option<&Path> {
        let file = self.files.iter().find(|file| file.is_lost())?;
        Some(&file.path)
    }
}

/// Returns the identity of a file without opening it. Closing any descriptor of RocksDB's `LOCK`
/// file would release RocksDB's lock on it (fcntl(2)).
fn id_of(path: &Path) -> std::io::Result<FileId> {
    let metadata = path.metadata()?;
    Ok(FileId {
        device: metadata.dev(),
        inode: metadata.ino(),
    })
}
