//! The reserve file has no content. Its space lets a store open, vote and compact after
//! another program has filled its disk, or after it has reached a quota.
//!
//! Invariants:
//! 1. Only an open or the drop of an SST file deletes the file to use its space.
//! 2. The file is created only if the [admission rule](super::rule) accepts twice its size, so that
//!    it does not take back the space that it has just released.
//! 3. The file needs no sync: if a crash loses it, the next open creates it again. Its deletion is
//!    followed by a sync of the directory, which releases the space.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::disk::Disk;
use super::gate::Gate;
use super::rule::{METADATA_BYTES, Purpose, Sizes, needed_bytes};
use crate::error::{Error, Reason, Result};
use crate::files::changes::{remove_file, sync_dir};
use crate::files::free_space::free_bytes;
use crate::files::paths::RESERVE_FILE;
use crate::files::probe::{Probe, allocate, probe, probe_file};

/// The unit of `st_blocks` on every file system (`stat(2)`).
const STAT_BLOCK_LEN: u64 = 512;

/// The reserve file grows in steps of this size. The free space is checked before each step,
/// because other processes may be creating their reserve files at the same time.
const STEP_BYTES: u64 = 4 << 20;

/// The reserve file of a store that owns its directory.
#[derive(Clone)]
pub(crate) struct ReserveFile {
    disk: Disk,
    /// The configured size of the file; 0 disables the reserve file.
    bytes: u64,
    /// The free space that the open of the store needs on this disk.
    bytes_for_open: u64,
}

/// The bytes that an open is expected to write to a disk, and to delete from it.
#[derive(Clone, Copy)]
pub(crate) struct SpaceChange {
    pub taken: u64,
    pub freed: u64,
}

impl ReserveFile {
    /// Returns the reserve file of size `bytes` in `dir`, before an open that writes `sst_bytes`.
    /// Deletes the file if the open needs its space, if the file has holes, or if `bytes` is 0.
    ///
    /// # Errors
    /// [`Reason::Io`]: the file cannot be deleted.
    pub(crate) fn prepare_for_open(dir: &Path, sst_bytes: u64, bytes: u64) -> Result<ReserveFile> {
        let reserve_file = ReserveFile {
            disk: Disk::of(dir),
            bytes,
            bytes_for_open: sst_bytes.saturating_add(METADATA_BYTES),
        };

        // A sparse file reserves too little, so it is deleted and later created again. Only an open
        // checks this, because on a file system that compresses, the file always looks sparse.
        let has_holes = !reserve_file.has_wrong_size() && reserve_file.present_bytes() < bytes;
        if bytes == 0 || has_holes {
            reserve_file.release()?;
        } else {
            reserve_file.release_for(reserve_file.bytes_for_open)?;
        }
        Ok(reserve_file)
    }

    fn path(&self) -> PathBuf {
        self.disk.dir.join(RESERVE_FILE)
    }

    /// Deletes the file whatever the free space, by asking for more bytes than any disk has.
    fn release(&self) -> Result<()> {
        self.release_for(u64::MAX)
    }

    /// Deletes the file to make space for a write of `bytes`, unless more than that is free anyway.
    pub(crate) fn release_for(&self, bytes: u64) -> Result<()> {
        let path = self.path();
        if path.exists() && free_bytes(&self.disk.dir) <= bytes {
            remove_file(&path)?;
            sync_dir(&self.disk.dir)?;
            log::warn!(
                "deleted the reserve file {} to free its space",
                path.display()
            );
        }
        Ok(())
    }

    /// Predicts [`Space::is_scarce`](super::Space::is_scarce) before an open that takes and frees
    /// the bytes in `change`. Returns true if the admission rule would then refuse the missing part
    /// of the reserve file together with one more segment of `segment_bytes`.
    pub(crate) fn will_be_scarce(&self, segment_bytes: u64, change: SpaceChange) -> bool {
        let sizes = Sizes {
            // The limit keeps the sums below from overflowing.
            segment: segment_bytes.min(u32::MAX.into()),
            ..Sizes::default()
        };
        let missing_reserve = self.bytes.saturating_sub(self.present_bytes());

        // As in `is_scarce`, one more segment takes its size both in the WAL and in an SST file.
        let reserved_bytes = change.taken + 2 * sizes.segment;

        free_bytes(&self.disk.dir).saturating_add(change.freed)
            < needed_bytes(Purpose::Optional, missing_reserve, reserved_bytes, sizes)
    }

    /// Returns [`Reason::NoSpace`] if a lack of space on this disk explains the `error` of an open.
    /// The original error is then logged, since the result replaces it.
    fn no_space_error(&self, error: &Error) -> Option<Error> {
        if !error.may_be_full_disk() {
            return None;
        }

        let path = self.disk.dir.clone();
        let needed = self.bytes_for_open;
        let Probe::TooFull { free } = probe(&path, needed) else {
            return None;
        };
        log::error!("{error}");
        Some(Error(Reason::NoSpace { path, needed, free }))
    }

    /// Returns the allocated part of the file's length. `st_blocks` can be larger, because it also
    /// counts the extent tree of a fragmented file.
    pub(crate) fn present_bytes(&self) -> u64 {
        let Ok(file) = fs::metadata(self.path()) else {
            return 0;
        };
        file.blocks().saturating_mul(STAT_BLOCK_LEN).min(file.len())
    }

    /// Returns whether the file's length differs from the configured size. An absent file has
    /// length 0.
    pub(crate) fn has_wrong_size(&self) -> bool {
        fs::metadata(self.path()).map_or(0, |file| file.len()) != self.bytes
    }

    /// Returns whether the file has the wrong size, and can be given the configured size now.
    pub(crate) fn should_restore(&self, gate: &Gate) -> bool {
        let present_bytes = self.present_bytes();
        if !self.has_wrong_size() {
            return false;
        }
        // The configured size was lowered. Shrinking the file needs no free space.
        if present_bytes > self.bytes {
            return true;
        }

        // Ask for the missing part of the file, and for its whole size once more. Without that
        // surplus, the file would take back the space that its deletion has just given to the store
        // (invariant 2).
        let wanted_bytes = self.bytes.saturating_mul(2).saturating_sub(present_bytes);
        gate.check(&self.disk, Purpose::Optional, wanted_bytes)
            .is_ok()
    }

    /// Gives the file its configured size, and returns whether that has succeeded. A failure is
    /// only logged, because a store works without its reserve file.
    pub(crate) fn restore(&self, gate: &Gate) -> bool {
        let path = self.path();
        match self.resize_file(&path, gate) {
            Ok(()) => log::debug!(
                "created the reserve file {} ({} bytes)",
                path.display(),
                self.bytes
            ),
            Err(e) => log::warn!("cannot create the reserve file {}: {e}", path.display()),
        }
        !self.has_wrong_size()
    }

    /// Creates the file if necessary, and shrinks or grows it to the configured size.
    fn resize_file(&self, path: &Path, gate: &Gate) -> io::Result<()> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let initial_len = file.metadata()?.len().min(self.bytes);
        file.set_len(initial_len)?;

        // After a failure, free the added space again, but keep a smaller reserve file that existed
        // before.
        self.grow(&file, gate).inspect_err(|_| match initial_len {
            0 => drop(fs::remove_file(path)),
            _ => drop(file.set_len(initial_len)),
        })
    }

    /// Allocates the whole file step by step, and then tests with a temporary file that a quota
    /// would allow the same size once more. Fails if that test does, or if a step would leave less
    /// free space than the configured size of the file (invariant 2).
    fn grow(&self, file: &File, gate: &Gate) -> io::Result<()> {
        let steps = (0..self.bytes).step_by(STEP_BYTES as usize);
        let steps = steps.map(|from| (from, STEP_BYTES.min(self.bytes - from)));

        // Each step asks for its own length plus the size of the file, but holds only its length.
        let reserve_step =
            |len| gate.reserve_part(&self.disk, Purpose::Optional, len + self.bytes, len);

        for (from, len) in steps.clone() {
            let _reservation = reserve_step(len).map_err(io::Error::other)?;
            allocate(file, from, len)?;
        }

        // The test for a quota needs a separate file, because btrfs charges a whole allocation
        // while a file keeps any part of it.
        let probe = probe_file(&self.disk.dir)?;
        for (from, len) in steps {
            // The file is complete. End the probe early rather than take space that writes need.
            let Ok(_reservation) = reserve_step(len) else {
                break;
            };
            allocate(&probe, from, len)?;
        }
        Ok(())
    }
}

/// Deletes the reserve file on the full disk that has caused `error`, so that the open can retry.
///
/// # Errors
/// [`Reason::NoSpace`]: that disk has no reserve file left. `error` if it has another cause.
pub(crate) fn free_space_after(error: Error, reserve_files: &[ReserveFile]) -> Result<()> {
    for reserve_file in reserve_files {
        let Some(no_space_error) = reserve_file.no_space_error(&error) else {
            continue;
        };
        if !reserve_file.path().exists() {
            return Err(no_space_error);
        }
        return reserve_file.release();
    }

    Err(classify_transient_full_disk(error, reserve_files))
}

/// Converts RocksDB's "no space" error of an open to the kind `StorageFull`, and returns other
/// errors unchanged. The caller has found no full disk, so the space has returned since the
/// failure. The new error names the directory of the first reserve file, which is on the disk of
/// the SST files.
fn classify_transient_full_disk(error: Error, reserve_files: &[ReserveFile]) -> Error {
    if error.has_no_space_code()
        && let Some(cause) = error.rocksdb_error()
        && let Some(reserve_file) = reserve_files.first()
    {
        let cause = io::Error::new(io::ErrorKind::StorageFull, cause.clone());
        return Error::io("open", &reserve_file.disk.dir, cause);
    }
    error
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::error::{ErrorKind, RocksOp};

    /// RocksDB gets ENOSPC from `/dev/full`, while the disk of the store has space.
    ///
    /// Regression: the open failed as if the disk were broken.
    #[test]
    fn open_reports_a_full_disk_whose_space_has_just_returned() {
        let dir = tempfile::tempdir().unwrap();
        let reserve_files = [ReserveFile::prepare_for_open(dir.path(), 0, 0).unwrap()];
        let link = dir.path().join("full.sst");
        std::os::unix::fs::symlink("/dev/full", &link).unwrap();

        let options = rocksdb::Options::default();
        let mut writer = rocksdb::SstFileWriter::create(&options);
        writer.open(&link).unwrap();
        writer.put("key", "value").unwrap();
        let no_space = writer.finish().unwrap_err();

        let failed_open = Error::rocks(RocksOp::Open)(no_space);
        let error = free_space_after(failed_open, &reserve_files).unwrap_err();

        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    }
}
