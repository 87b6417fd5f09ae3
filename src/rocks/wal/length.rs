//! Extends a new WAL ahead of its records, which makes its syncs cheaper.

use std::fs::File;
use std::path::Path;

use crate::config::StoreOptions;
use crate::files::fs::free_bytes;
use crate::rocks::wal::files as wal_files;

/// The size of a record's header in a recyclable WAL.
const HEADER_LEN: u64 = 11;

/// The size of a WAL's blocks. A record has one header in each block that it occupies.
const BLOCK_LEN: u64 = 32 << 10;

/// The most bytes by which a WAL is lengthened at once, however large the memtables are.
const STEP_BYTES_MAX: u64 = 4 << 20;

/// A WAL is lengthened only while the disk has free space for this many steps.
const FREE_STEPS_MIN: u64 = 64;

/// Keeps the file of the newest WAL longer than its records.
///
/// A sync is slower if the file has grown, because it has to write the inode too. A recycled WAL is
/// already long, but RocksDB can recycle one only after two flushes. The store therefore lengthens
/// the newest WAL in large steps, through a file descriptor of its own.
///
/// Invariants:
/// 1. A step writes no byte and never shortens a file, so it cannot race with RocksDB, and its
///    failure is harmless.
/// 2. WALs are lengthened only if recycling is on. Only then does recovery expect other bytes after
///    the last record.
#[derive(Default)]
pub(in crate::rocks) struct WalLength {
    /// The most bytes that one step adds; 0 if WALs are not lengthened.
    step_max: u64,
    /// The number of switches at the last write. A different number means that a new WAL has begun.
    switches: u64,
    /// An estimate of the bytes in the newest WAL.
    written_bytes: u64,
    /// The length that the last step has asked for or found. The next step is due beyond it.
    allocated_bytes: u64,
}

impl WalLength {
    pub(in crate::rocks) fn new(options: &StoreOptions, dir: &Path) -> Self {
        let is_useful = options.recycle_wal && system::is_on_disk(dir);
        let step_max = if is_useful {
            (options.memtable_capacity() as u64 / 16).min(STEP_BYTES_MAX)
        } else {
            0
        };

        WalLength {
            step_max,
            ..WalLength::default()
        }
    }

    /// Counts a record of `len` bytes that was written to the newest WAL in `dir`, and lengthens
    /// the file if the records have outgrown the last step.
    ///
    /// `switches` is the number of times that the store has started a new WAL since the open.
    #[inline]
    pub(in crate::rocks) fn add(&mut self, dir: &Path, switches: u64, len: u64) {
        let is_new_wal = switches != self.switches;
        if is_new_wal {
            self.switches = switches;
            self.written_bytes = 0;
            self.allocated_bytes = 0;
        }

        // RocksDB splits a record at the end of each block, and gives each part a header.
        let headers = 1 + len / BLOCK_LEN;
        self.written_bytes += len + HEADER_LEN * headers;

        // A WAL is not lengthened until its records exceed the first block.
        let is_step_due = self.written_bytes > self.allocated_bytes.max(BLOCK_LEN);
        let is_enabled = self.step_max > 0;
        if is_step_due && is_enabled {
            // A short WAL gets a short step, because an open after a crash has to read the unused
            // part of the file.
            let step = (4 * self.written_bytes).min(self.step_max);
            self.allocated_bytes = self.written_bytes + step;
            self.lengthen(dir);
        }
    }

    /// Extends the newest WAL to `allocated_bytes`. Returns `None` after a failure, which is
    /// harmless.
    #[cold]
    fn lengthen(&mut self, dir: &Path) -> Option<()> {
        let (_, newest) = wal_files::list(dir).ok()?.pop()?;
        let len = newest.metadata().ok()?.len();
        // A recycled file may be longer already.
        self.allocated_bytes = self.allocated_bytes.max(len);

        if len < self.allocated_bytes && free_bytes(dir) >= FREE_STEPS_MIN * self.step_max {
            let file = File::options().write(true).open(newest).ok()?;
            system::allocate(&file, self.allocated_bytes)?;
        }
        Some(())
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs::File;
    use std::path::Path;

    use nix::fcntl::{FallocateFlags, fallocate};
    use nix::sys::statfs::{TMPFS_MAGIC, statfs};

    pub(in crate::rocks) fn is_on_disk(dir: &Path) -> bool {
        statfs(dir).is_ok_and(|system| system.filesystem_type() != TMPFS_MAGIC)
    }

    /// Extends a file to `len` bytes. Unlike `posix_fallocate`, this never falls back to writing
    /// zeros, which could overwrite RocksDB's records.
    pub(in crate::rocks) fn allocate(file: &File, len: u64) -> Option<()> {
        fallocate(file, FallocateFlags::empty(), 0, len.try_into().ok()?).ok()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub(in crate::rocks) fn is_on_disk(_: &std::path::Path) -> bool {
        false
    }

    pub(in crate::rocks) fn allocate(_: &std::fs::File, _len: u64) -> Option<()> {
        None
    }
}
