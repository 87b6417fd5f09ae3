//! The space that is reserved on a file system.
//!
//! A [`Reservation`] is a number in memory that sets free space aside for bytes that are not
//! written yet. The [admission rule](super::rule) decides whether a new one is granted.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{FairMutex, Mutex};

use super::rule::{Purpose, Sizes, needed_bytes};
use crate::error::{Error, Reason, Result};
use crate::files::free_space::free_bytes;

/// The reserved bytes by device number. All stores of the process share these counters, so that two
/// stores on the same disk do not count on the same free space.
static RESERVED: Mutex<BTreeMap<u64, Arc<FairMutex<u64>>>> = Mutex::new(BTreeMap::new());

/// The file system of a directory.
#[derive(Clone)]
pub(crate) struct Disk {
    pub dir: PathBuf,
    /// The sum of all reservations on this file system.
    reserved: Arc<FairMutex<u64>>,
}

/// Free space that no other bulk write can get. Drop it when the bytes are written.
#[must_use]
pub(crate) struct Reservation {
    reserved: Arc<FairMutex<u64>>,
    bytes: u64,
}

impl Reservation {
    /// Changes the size without a check, for data that the store has already accepted.
    pub(crate) fn resize(&mut self, bytes: u64) {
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
    pub(crate) fn of(dir: &Path) -> Disk {
        let device = dir.metadata().map_or(0, |dir| dir.dev());
        Disk {
            dir: dir.to_owned(),
            reserved: Arc::clone(RESERVED.lock().entry(device).or_default()),
        }
    }

    /// Returns whether both directories are on the same file system.
    pub(crate) fn is_same(&self, other: &Disk) -> bool {
        Arc::ptr_eq(&self.reserved, &other.reserved)
    }

    /// Measures the free space, and returns the part of it that is not reserved.
    pub(crate) fn unreserved_bytes(&self) -> u64 {
        let reserved = self.reserved.lock();
        free_bytes(&self.dir).saturating_sub(*reserved)
    }

    /// Returns a reservation of 0 bytes, which its holder can [resize](Reservation::resize) later.
    pub(crate) fn empty_reservation(&self) -> Reservation {
        let reserved = Arc::clone(&self.reserved);
        Reservation { reserved, bytes: 0 }
    }

    /// Checks that the admission rule accepts `bytes` more, and returns a reservation of
    /// `bytes_to_hold`. A caller that only wants the check holds 0 bytes.
    ///
    /// # Errors
    /// [`Reason::NoSpaceForWrite`].
    pub(crate) fn reserve(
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
