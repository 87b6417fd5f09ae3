//! The reserve: a file without content whose space lets a store open, vote and compact after
//! another program has filled its disk, or after it has reached a quota.
//!
//! Invariants:
//! 1. Only an open or the drop of an SST file deletes the file to use its space.
//! 2. The file is created only if the rule accepts twice its size, so that it does not take back
//!    the space that it has just released.
//! 3. The file needs no sync: if a crash loses it, the next open creates it again. Its deletion is
//!    followed by a sync of the directory, which releases the space.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::budget::Budget;
use super::disk::{Disk, allocate, probe, probe_file};
use super::rule::{METADATA_BYTES, Purpose, Sizes, needed_bytes};
use crate::error::{Error, Reason, Result};
use crate::files::fs::{RESERVE_FILE, free_bytes, remove_file, sync_dir};

/// The unit of `st_blocks` on every file system (`stat(2)`).
const STAT_BLOCK_LEN: u64 = 512;

/// The file grows in steps, each after a look at the free space, because other processes may be
/// creating theirs at the same time.
const STEP_BYTES: u64 = 4 << 20;

/// The reserve of a store that owns its directory.
pub(crate) struct Reserve {
    disk: Disk,
    bytes: u64,
    /// The bytes that this open may write.
    needed: u64,
}

impl Reserve {
    /// Deletes the file if an open that writes `sst_bytes` needs more than the free space.
    ///
    /// # Errors
    /// [`Reason::Io`]: the file cannot be deleted.
    pub(crate) fn make_room(dir: &Path, sst_bytes: u64, bytes: u64) -> Result<Reserve> {
        let (disk, needed) = (Disk::of(dir), sst_bytes.saturating_add(METADATA_BYTES));
        let reserve = Reserve {
            disk,
            bytes,
            needed,
        };
        // Only an open looks for holes, because a file system that compresses always reports some.
        let has_holes = !reserve.is_missing() && reserve.present_bytes() < bytes;
        reserve.release_for(if bytes == 0 || has_holes {
            u64::MAX
        } else {
            needed
        })?;
        Ok(reserve)
    }

    fn path(&self) -> PathBuf {
        self.disk.dir.join(RESERVE_FILE)
    }

    /// Deletes the file unless more than `bytes` are free.
    pub(super) fn release_for(&self, bytes: u64) -> Result<()> {
        let path = self.path();
        if path.exists() && free_bytes(&self.disk.dir) <= bytes {
            remove_file(&path)?;
            sync_dir(&self.disk.dir)?;
            log::warn!("deleted the reserve {} to free its space", path.display());
        }
        Ok(())
    }

    /// Predicts [`Space::is_scarce`](super::Space::is_scarce) for this disk with full segments,
    /// after `taken` bytes are written and `freed` bytes deleted.
    pub(crate) fn will_be_scarce(&self, segment: u64, taken: u64, freed: u64) -> bool {
        let sizes = Sizes {
            segment: segment.min(u32::MAX.into()),
            ..Sizes::default()
        };
        let lacking = self.bytes.saturating_sub(self.present_bytes());
        free_bytes(&self.disk.dir).saturating_add(freed)
            < needed_bytes(Purpose::Optional, lacking, taken + 2 * sizes.segment, sizes)
    }

    /// Replaces the error of an open if this disk has too little space for it.
    fn shortage(&self, error: &Error) -> Option<Error> {
        let (path, needed) = (self.disk.dir.clone(), self.needed);
        let free = error.may_be_full_disk().then(|| probe(&path, needed))??;
        log::error!("{error}");
        Some(Error(Reason::NoSpace { path, needed, free }))
    }

    /// Returns the space that the deletion of the file would free.
    pub(super) fn present_bytes(&self) -> u64 {
        fs::metadata(self.path()).map_or(0, |file| file.blocks().saturating_mul(STAT_BLOCK_LEN))
    }

    /// Returns whether the file is absent or has another size.
    pub(super) fn is_missing(&self) -> bool {
        fs::metadata(self.path()).map_or(0, |file| file.len()) != self.bytes
    }

    /// Returns whether the file is missing, and the disk has space for it.
    pub(super) fn is_due(&self, budget: &Budget) -> bool {
        let present = self.present_bytes();
        let wanted = self.bytes.saturating_mul(2).saturating_sub(present);
        self.is_missing()
            && (present > self.bytes
                || budget
                    .promise(&self.disk, Purpose::Optional, wanted, 0)
                    .is_ok())
    }

    /// Gives the file its size, and returns whether that has succeeded. A store works without it.
    pub(super) fn restore(&self, budget: &Budget) -> bool {
        let path = self.path();
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path);
        let restored = file.and_then(|file| {
            let before = file.metadata()?.len().min(self.bytes);
            file.set_len(before)?;
            // A smaller file stays, but the added part would only take space.
            self.grow(&file, budget).inspect_err(|_| match before {
                0 => drop(fs::remove_file(&path)),
                _ => drop(file.set_len(before)),
            })
        });
        if let Err(e) = restored {
            log::warn!("cannot create the reserve {}: {e}", path.display());
        }
        !self.is_missing()
    }

    fn grow(&self, file: &File, budget: &Budget) -> io::Result<()> {
        let steps = (0..self.bytes).step_by(STEP_BYTES as usize);
        let steps = steps.map(|from| (from, STEP_BYTES.min(self.bytes - from)));
        let promise = |len| budget.promise(&self.disk, Purpose::Optional, len + self.bytes, len);
        for (from, len) in steps.clone() {
            let _promise = promise(len).map_err(io::Error::other)?;
            allocate(file, from, len)?;
        }
        // Check that a quota allows the same size once more. The probe needs a separate file,
        // because btrfs charges a whole allocation while a file keeps any part of it.
        let probe = probe_file(&self.disk.dir)?;
        for (from, len) in steps {
            let Ok(_promise) = promise(len) else { break };
            allocate(&probe, from, len)?;
        }
        Ok(())
    }
}

/// Calls `open`, and after a lack of space on one of the disks deletes its reserve and tries again.
///
/// # Errors
/// [`Reason::NoSpace`]: there is too little space even without the reserve. Otherwise as `open`.
pub(crate) fn open_with_room<T>(reserves: &[Reserve], open: &dyn Fn() -> Result<T>) -> Result<T> {
    loop {
        let error = match open() {
            Err(error) => error,
            opened => return opened,
        };
        match reserves
            .iter()
            .find_map(|reserve| Some((reserve, reserve.shortage(&error)?)))
        {
            Some((reserve, _)) if reserve.path().exists() => reserve.release_for(u64::MAX)?,
            shortage => return Err(shortage.map_or(error, |(_, shortage)| shortage)),
        }
    }
}
