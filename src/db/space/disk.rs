//! The space that is reserved on a file system, and the probe for quotas.
//!
//! A [`Reservation`] is a number in memory that sets free space aside for bytes that are not
//! written yet. The [admission rule](super::rule) decides whether a new one is granted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::rule::{Purpose, Sizes, needed_bytes};
use crate::error::{Error, Reason, Result, is_out_of_space};
use crate::files::free_space::free_bytes;

/// The temporary file of a [`probe`]. It is unlinked before any space is allocated for it.
const PROBE_FILE: &str = "reserve.probe";

/// The precision of a [`probe`].
const PAGE_LEN: u64 = 4096;

/// The reserved bytes by device number. All stores of the process share these counters, so that two
/// stores on the same disk do not count on the same free space.
static RESERVED: Mutex<BTreeMap<u64, Arc<Mutex<u64>>>> = Mutex::new(BTreeMap::new());

/// The file system of a directory.
pub(super) struct Disk {
    pub dir: PathBuf,
    /// The sum of all reservations on this file system.
    reserved: Arc<Mutex<u64>>,
}

/// Free space that no other bulk write can get. Drop it when the bytes are written.
#[must_use]
pub(crate) struct Reservation {
    reserved: Arc<Mutex<u64>>,
    bytes: u64,
}

impl Reservation {
    /// Changes the size without a check, for data that the store has already accepted.
    pub(super) fn resize(&mut self, bytes: u64) {
        let mut reserved = self.reserved.lock();
        *reserved = *reserved - self.bytes + bytes;
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Disk {
    /// Returns the file system of `dir`. All directories whose device cannot be found count as one
    /// file system.
    pub(super) fn of(dir: &Path) -> Disk {
        let device = dir.metadata().map_or(0, |dir| dir.dev());
        Disk {
            dir: dir.to_owned(),
            reserved: Arc::clone(RESERVED.lock().entry(device).or_default()),
        }
    }

    /// Returns whether both directories are on the same file system.
    pub(super) fn is_same(&self, other: &Disk) -> bool {
        Arc::ptr_eq(&self.reserved, &other.reserved)
    }

    /// Returns a reservation of 0 bytes, which its holder can [resize](Reservation::resize) later.
    pub(super) fn empty_reservation(&self) -> Reservation {
        let reserved = Arc::clone(&self.reserved);
        Reservation { reserved, bytes: 0 }
    }

    /// Checks that the admission rule accepts `bytes` more, and returns a reservation of
    /// `bytes_to_hold`. A caller that only wants the check holds 0 bytes.
    ///
    /// # Errors
    /// [`Reason::NoSpaceForWrite`].
    pub(super) fn reserve(
        &self,
        purpose: Purpose,
        bytes: u64,
        bytes_to_hold: u64,
        sizes: Sizes,
    ) -> Result<Reservation> {
        let mut reserved = self.reserved.lock();
        let needed = needed_bytes(purpose, bytes, *reserved, sizes);
        let free = free_bytes(&self.dir);
        if free < needed {
            let path = self.dir.clone();
            return Err(Error(Reason::NoSpaceForWrite { path, needed, free }));
        }

        *reserved += bytes_to_hold;
        let reserved = Arc::clone(&self.reserved);
        Ok(Reservation {
            reserved,
            bytes: bytes_to_hold,
        })
    }
}

/// Creates a file in `dir` and unlinks it at once, so that its space returns when it is closed or
/// the process crashes.
pub(super) fn probe_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(PROBE_FILE);
    let file = File::create(&path)?;
    fs::remove_file(&path).map(|()| file)
}

/// The result of a [`probe`].
pub(crate) enum Probe {
    Fits,
    /// Only `free` bytes are available, which is less than the wanted number.
    TooFull {
        free: u64,
    },
    /// The probe has failed for another reason than a lack of space.
    Inconclusive,
}

impl Probe {
    pub(crate) fn is_too_full(&self) -> bool {
        matches!(self, Probe::TooFull { .. })
    }
}

/// Tests whether `wanted` bytes can be allocated in `dir`.
///
/// Unlike `statvfs(2)`, this reveals a quota or a lack of inodes, but it takes the space meanwhile.
pub(crate) fn probe(dir: &Path, wanted: u64) -> Probe {
    let free = free_bytes(dir);
    if free < wanted {
        return Probe::TooFull { free };
    }

    let file = match probe_file(dir) {
        Ok(file) => file,
        Err(e) if is_out_of_space(&e) => return Probe::TooFull { free: 0 },
        Err(_) => return Probe::Inconclusive,
    };

    // Halve the request after each failure, until not even a page fits.
    let mut len = 0;
    let mut piece = wanted.max(PAGE_LEN);
    while piece >= PAGE_LEN && len < wanted {
        match allocate(&file, len, piece.min(wanted - len)) {
            Ok(()) => len += piece,
            Err(e) if is_out_of_space(&e) => piece /= 2,
            Err(_) => return Probe::Inconclusive,
        }
    }

    if len < wanted {
        Probe::TooFull { free: len }
    } else {
        Probe::Fits
    }
}

/// Allocates disk space for a range of a file.
pub(super) fn allocate(file: &File, from: u64, len: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use nix::fcntl::{FallocateFlags, fallocate};
        let offset = |number| i64::try_from(number).map_err(io::Error::other);
        match fallocate(file, FallocateFlags::empty(), offset(from)?, offset(len)?) {
            Err(nix::errno::Errno::EOPNOTSUPP) => {}
            result => return result.map_err(io::Error::from),
        }
    }

    fill(file, from, len)
}

/// Writes zeros, for file systems without `fallocate`.
fn fill(mut file: &File, from: u64, len: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(from))?;
    io::copy(&mut io::repeat(0).take(len), &mut file).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fill_allocates_full_size() {
        let file = tempfile::tempfile().unwrap();

        fill(&file, 0, 100_000).unwrap();
        fill(&file, 100_000, 100_000).unwrap();
        file.sync_all().unwrap();

        // `blocks` counts the allocated space in units of 512 bytes.
        assert!(file.metadata().unwrap().blocks() * 512 >= 200_000);
    }

    #[test]
    fn probe_reports_only_a_lack_of_space_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let more_than_any_disk = 1 << 60;
        for wanted in [0, 1, 200_000, more_than_any_disk] {
            assert_eq!(
                probe(dir.path(), wanted).is_too_full(),
                wanted == more_than_any_disk
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
