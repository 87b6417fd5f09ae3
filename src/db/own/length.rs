//! Lengthens a new WAL with zeros ahead of its records, so that a sync takes one disk request.
//!
//! A sync that only overwrites blocks of a file takes one request. If the file has grown, ext4 and
//! xfs also commit their journal, which takes up to two more. `fallocate` does not avoid that,
//! because the first write to each allocated block still changes metadata. A recycled WAL has been
//! written before, but RocksDB can recycle one only after two flushes since the open.
//!
//! Until then, the store appends a *step* of zeros whenever a small sync finds the records at the
//! end of the file. That sync makes the zeros durable too, and the following syncs overwrite them.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use crate::config::StoreOptions;
use crate::files::free_space::free_bytes;
use crate::rocksdb_files::wals;

/// The size of a record's header in a recyclable WAL.
const HEADER_LEN: u64 = 11;

/// The size of a WAL's blocks. RocksDB splits a record at the end of each block.
const BLOCK_LEN: u64 = 32 << 10;

/// An upper bound of the bytes that an open writes to the first WAL.
const OPEN_BYTES_MAX: u64 = 1 << 10;

/// The size of the first step in a WAL. It is small because the first write after an open waits for
/// it.
const STEP_BYTES_MIN: u64 = 256 << 10;

/// The size of the later steps, each of which delays one sync by 8 ms at 125 MiB/s.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// A sync of this many bytes adds no zeros. Writing its blocks twice would take about as long as
/// the requests that the zeros save.
const LARGE_SYNC_BYTES: u64 = 128 << 10;

/// A WAL is lengthened only while the disk has free space for this many steps.
const FREE_STEPS_MIN: u64 = 64;

/// Keeps the file of the newest WAL longer than its records.
///
/// Invariants:
/// 1. Zeros never replace a record, because they are written with `O_APPEND`. The kernel finds the
///    end of the file and writes there in one step, even if RocksDB writes, shortens or recycles
///    the file at that moment. RocksDB writes at its own position, and so overwrites the zeros.
/// 2. A wrong estimate and a failed or partial step therefore cost only time.
/// 3. A step creates no file, and leaves an empty file empty. An open takes a WAL that has bytes
///    but no record for a torn one.
/// 4. WALs are lengthened only if recycling is on. Only then does recovery expect other bytes after
///    the last record.
#[derive(Default)]
pub(crate) struct WalLength {
    /// The most bytes that one step adds; 0 if WALs are not lengthened.
    step_max: u64,
    /// The number of switches at the last write. A different number means that a new WAL has begun.
    switches: u64,
    /// The bytes of the records in the newest WAL, with one header each.
    written_bytes: u64,
    /// The bytes that were written since the last sync began.
    unsynced_bytes: u64,
    /// The length that the last step has asked for or found. The next step is due there.
    file_len: u64,
}

impl WalLength {
    /// Creates the state for the WALs in `dir`. A step adds at most a sixteenth of a memtable, and
    /// nothing where zeros would make no sync faster.
    pub(crate) fn new(options: &StoreOptions, dir: &Path) -> Self {
        let is_useful = options.recycle_wal && overwrites_in_place(dir);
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

    /// Counts a record of `len` bytes that was written to the newest WAL.
    ///
    /// `switches` is the number of times that the store has started a new WAL since the open.
    #[inline]
    pub(crate) fn add(&mut self, switches: u64, len: u64) {
        let is_new_wal = switches != self.switches;
        if is_new_wal {
            self.switches = switches;
            self.written_bytes = 0;
            self.file_len = 0;
        }

        self.written_bytes += HEADER_LEN + len;
        self.unsynced_bytes += len;
    }

    /// Lengthens the newest WAL in `dir` if the coming sync is small, and the records have reached
    /// the end of the file. Call this once before each sync, because it resets `unsynced_bytes`. A
    /// failure is only logged.
    #[inline]
    pub(crate) fn prepare_sync(&mut self, dir: &Path) {
        let sync_bytes = std::mem::take(&mut self.unsynced_bytes);
        let is_small = (1..LARGE_SYNC_BYTES).contains(&sync_bytes);
        let is_enabled = self.step_max > 0;

        if is_enabled
            && is_small
            && self.is_step_due()
            && let Err(e) = self.lengthen(dir)
        {
            log::debug!("cannot lengthen the WAL in {}: {e}", dir.display());
        }
    }

    /// Returns whether the records may have reached the end of the file.
    fn is_step_due(&self) -> bool {
        // The end of each block costs a further header, or less than that in padding. Counting two
        // headers keeps the estimate above the real end of the records.
        let split_bytes = self.written_bytes / BLOCK_LEN * 2 * HEADER_LEN;
        OPEN_BYTES_MAX + self.written_bytes + split_bytes >= self.file_len
    }

    /// Appends one step of zeros to the newest WAL, and sets `file_len` to the position at which
    /// the next step is due. Appends nothing if the file is long enough already, if it is empty
    /// (invariant 3), or if the disk has little free space.
    #[cold]
    fn lengthen(&mut self, dir: &Path) -> io::Result<()> {
        // The steps grow with the WAL, so that a store with few writes gets few zeros.
        let step = (4 * self.written_bytes)
            .max(STEP_BYTES_MIN)
            .min(self.step_max);
        // If the file cannot be opened, try again only after that many bytes.
        self.file_len = self.written_bytes + step;

        let mut wals = wals::list(dir).map_err(io::Error::other)?;
        let (_, newest) = wals.pop().ok_or(io::ErrorKind::NotFound)?;
        let mut file = File::options().append(true).open(newest)?;

        // Correct the estimates with the real length. A recycled file may be long enough already.
        // If the file is shorter than `written_bytes`, RocksDB has begun this WAL by itself, and
        // the count includes records of the previous WAL.
        self.file_len = file.metadata()?.len();
        self.written_bytes = self.written_bytes.min(self.file_len);
        if self.file_len == 0 || !self.is_step_due() {
            return Ok(());
        }

        // Count the step even if it is skipped or fails, so that the next syncs do not retry it.
        self.file_len += step;
        if free_bytes(dir) < FREE_STEPS_MIN * self.step_max {
            return Ok(());
        }
        file.write_all(&vec![0; step as usize])
    }
}

/// Returns whether the file system of `dir` keeps a block in its place on a disk when the block is
/// overwritten. Zeros gain nothing in memory, or with copy on write.
#[cfg(target_os = "linux")]
fn overwrites_in_place(dir: &Path) -> bool {
    use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, TMPFS_MAGIC, statfs};
    const ZFS_MAGIC: FsType = FsType(0x2fc1_2fc1);

    let not_in_place = [TMPFS_MAGIC, BTRFS_SUPER_MAGIC, ZFS_MAGIC];
    statfs(dir).is_ok_and(|system| !not_in_place.contains(&system.filesystem_type()))
}

#[cfg(not(target_os = "linux"))]
fn overwrites_in_place(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after a record of `len` bytes, with steps of 4 KiB on any file system.
    fn after_record(len: u64) -> WalLength {
        let mut length = WalLength {
            step_max: 4096,
            ..WalLength::default()
        };
        length.add(0, len);
        length
    }

    /// A thread writes records as RocksDB does, while steps keep lengthening the same file. The
    /// records are larger than the steps, so the two compete for the end of the file.
    #[test]
    fn zeros_replace_no_concurrent_record() {
        static RECORD: [u8; 64 << 10] = [1; 64 << 10];
        const RECORDS: usize = 500;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000001.log");
        let mut wal = File::create(&path).unwrap();

        let writer = std::thread::spawn(move || {
            for _ in 0..RECORDS {
                wal.write_all(&RECORD).unwrap();
            }
        });
        while !writer.is_finished() {
            after_record(1 << 40).lengthen(dir.path()).unwrap();
        }
        writer.join().unwrap();

        let bytes = std::fs::read(path).unwrap();
        assert!(!bytes[..RECORDS * RECORD.len()].contains(&0));
    }

    #[test]
    fn step_lengthens_only_a_file_that_ends_with_its_records() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("000001.log");
        let len_after_sync = |len: usize| {
            std::fs::write(&path, vec![1; len]).unwrap();
            after_record(100).prepare_sync(dir.path());
            path.metadata().unwrap().len()
        };

        assert_eq!(len_after_sync(111), 111 + 4096);
        assert_eq!(len_after_sync(0), 0, "a WAL that RocksDB has just begun");
        assert_eq!(len_after_sync(9000), 9000, "a recycled WAL");
    }
}
