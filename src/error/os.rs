//! Examines and copies the errors of the operating system.

use std::io;

use nix::unistd::{SysconfVar, sysconf};

/// Returns an error with the same number, or else the same kind and text. `io::Error` is not
/// `Clone`.
pub(crate) fn copy_io_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(number) => io::Error::from_raw_os_error(number),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

/// Returns whether the disk, or the quota of a user or directory, is full. The store and the crates
/// on top of it treat both alike.
pub fn is_out_of_space(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Returns the number of descriptors that this process may have, if it is limited.
pub(crate) fn open_files_limit() -> Option<usize> {
    let Ok(Some(limit)) = sysconf(SysconfVar::OPEN_MAX) else {
        return None;
    };
    limit.try_into().ok()
}
