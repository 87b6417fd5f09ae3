//! Extends a new WAL ahead of its records, which makes its syncs cheaper.

use std::fs::File;
use std::path::Path;

use crate::config::StoreOptions;
use crate::files::fs::free_bytes;
use crate::rocks::wal::files as wal_files;

/// The header of a record in a WAL, and the size of the blocks that each need another one.
const HEADER_LEN: u64 = 11;
const BLOCK_LEN: u64 = 32 << 10;

/// A sync that changes the length of a file has to write its inode too, and a WAL is recycled only
/// after two flushes. The newest WAL is therefore lengthened in steps, through a second descriptor.
///
/// Invariants:
/// 1. A step writes no byte and never shortens a file, so it cannot race with RocksDB, and its
///    failure is harmless.
/// 2. Only WALs that may be recycled are lengthened. Their readers expect other bytes after the
///    last record.
#[derive(Default)]
pub(in crate::rocks) struct WalLength {
    /// 0 if WALs are not lengthened.
    step_max: u64,
    /// The number of switches before the WAL that the other fields describe.
    switches: u64,
    written: u64,
    allocated: u64,
}

impl WalLength {
    pub(in crate::rocks) fn new(options: &StoreOptions, dir: &Path) -> Self {
        let is_useful = options.recycle_wal && system::is_on_disk(dir);
        let step_max = if is_useful {
            (options.memtable_capacity() as u64 / 16).min(4 << 20)
        } else {
            0
        };
        WalLength {
            step_max,
            ..WalLength::default()
        }
    }

    /// Counts a record of `len` bytes that was written to the newest WAL in `dir`.
    #[inline]
    pub(in crate::rocks) fn add(&mut self, dir: &Path, switches: u64, len: u64) {
        if switches != self.switches {
            (self.switches, self.written, self.allocated) = (switches, 0, 0);
        }
        self.written += len + HEADER_LEN * (1 + len / BLOCK_LEN);
        if self.written > self.allocated.max(BLOCK_LEN) && self.step_max > 0 {
            // The step grows with the WAL, because an open after a crash has to read the unused
            // part.
            self.allocated = self.written + (4 * self.written).min(self.step_max);
            self.lengthen(dir);
        }
    }

    #[cold]
    fn lengthen(&mut self, dir: &Path) -> Option<()> {
        let (_, newest) = wal_files::list(dir).ok()?.pop()?;
        let len = newest.metadata().ok()?.len();
        self.allocated = self.allocated.max(len);
        if len < self.allocated && free_bytes(dir) >= 64 * self.step_max {
            system::allocate(
                &File::options().write(true).open(newest).ok()?,
                self.allocated,
            )?;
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

    /// Unlike `posix_fallocate`, this never falls back to writes of zeros.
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
