//! A full disk under one open store, without privileges and without an effect on other stores of
//! the process.

use std::fs::{self, File};
use std::io;
use std::os::fd::{IntoRawFd, RawFd};

use raft_rocks::RaftStore;

/// Makes each further write to the current WAL of `store` fail with ENOSPC, by replacing its
/// descriptor with one of `/dev/full`. The store must not switch its WAL during the call. The next
/// open is not affected. Linux only.
///
/// # Errors
/// The process has no such descriptor, or cannot list or replace it.
pub fn fail_wal_writes(store: &RaftStore) -> io::Result<()> {
    let database = store.database().path().canonicalize()?;
    let wal_of = |link: fs::DirEntry| {
        let path = fs::read_link(link.path()).ok()?;
        let descriptor: RawFd = link.file_name().to_str()?.parse().ok()?;
        let is_wal = path.parent()? == database && path.extension()? == "log";
        is_wal.then_some((path, descriptor))
    };
    let newest = fs::read_dir("/proc/self/fd")?
        .flatten()
        .filter_map(wal_of)
        .max();
    let (_, descriptor) = newest.ok_or(io::ErrorKind::NotFound)?;

    let full = File::options().write(true).open("/dev/full")?;
    #[expect(unsafe_code, reason = "RocksDB does not expose its descriptors")]
    // SAFETY: the descriptor stays open, and RocksDB remains its only owner.
    let replaced = unsafe { nix::unistd::dup2_raw(&full, descriptor) }?;
    let _ = replaced.into_raw_fd();
    Ok(())
}
