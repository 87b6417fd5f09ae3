//! Locks on files and directories.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::ErrorKind;
use std::path::Path;

use crate::error::{Error, Reason, Result};

/// A lock on a file or directory, which excludes other users in this process and in others.
///
/// Dropping the lock unlocks the file explicitly. Closing the file would not be enough: a child
/// process has a copy of the descriptor from its fork until its exec, which would keep the lock.
#[derive(Debug)]
pub(crate) struct Lock(File);

impl Lock {
    /// Locks a file, and creates it if necessary. Fails with `Reason::Locked` instead of waiting.
    pub(crate) fn exclusive(path: &Path) -> Result<Lock> {
        let mut options = OpenOptions::new();
        let options = options.create(true).truncate(false).write(true);
        let file = options.open(path).map_err(|e| Error::io("open", path, e))?;

        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Locks an existing directory exclusively. Fails with `Reason::Locked` instead of waiting.
    pub(crate) fn directory(path: &Path) -> Result<Lock> {
        let file = File::open(path).map_err(|e| Error::io("open", path, e))?;
        Lock::check(path, file.try_lock())?;
        Ok(Lock(file))
    }

    /// Takes a lock that other readers can share. Returns `None` if the file does not exist.
    pub(crate) fn shared(path: &Path) -> Result<Option<Lock>> {
        let file = match File::open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(Error::io("open", path, e)),
        };

        Lock::check(path, file.try_lock_shared())?;
        Ok(Some(Lock(file)))
    }

    /// Converts the result of an attempt to lock `path` to the error type of this crate.
    fn check(path: &Path, attempt: std::result::Result<(), TryLockError>) -> Result<()> {
        attempt.map_err(|e| match e {
            TryLockError::WouldBlock => Error(Reason::Locked {
                path: path.to_path_buf(),
            }),
            TryLockError::Error(e) => Error::io("lock", path, e),
        })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Err(e) = self.0.unlock() {
            log::warn!("cannot unlock a directory: {e}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A forked child process has a copy of the lock's descriptor until its exec. If that copy kept
    /// the lock, a store could not be reopened while its process starts another program.
    #[test]
    fn copy_of_the_open_file_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = Lock::exclusive(&path).unwrap();
        let _child_descriptor = lock.0.try_clone().unwrap();
        assert!(Lock::exclusive(&path).is_err());

        drop(lock);
        Lock::exclusive(&path).unwrap();
    }
}
