//! The admission of writes to the disk, and the sizes of the files.
//! [`Space`](crate::db::space::Space) has the details of each call.

use std::path::Path;

use super::Db;
use crate::db::space::disk::Reservation;
use crate::db::space::files::ListedFiles;
use crate::db::space::recent::RecentSpace;
use crate::db::space::rule::BulkWrite;
use crate::error::Result;

/// # Admission
impl Db {
    /// Admits a write, and waits a few seconds for the reclaimer if it does not fit. The caller
    /// calls [`release`](Self::release) once RocksDB has the write.
    #[inline]
    pub(crate) fn admit(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.parts().space.admit(write, bytes)
    }

    /// Admits a write whose caller has [checked](Self::check_space) the space before.
    pub(crate) fn admit_unchecked(&self, write: BulkWrite, bytes: u64) {
        self.parts().space.admit_unchecked(write, bytes)
    }

    /// Admits rows and metadata of the application without ever refusing them.
    pub(crate) fn admit_data(&self, bytes: u64) {
        self.parts().space.admit_data(bytes)
    }

    /// Checks that all admitted writes fit on the disks.
    pub(crate) fn check_admitted(&self) -> Result<()> {
        self.parts().space.check_admitted()
    }

    /// Waits a few seconds at most until all admitted writes fit.
    pub(crate) fn wait_until_admitted_fit(&self) -> Result<()> {
        self.parts().space.wait_until_admitted_fit()
    }

    /// Stops counting an admitted write as queued.
    #[inline]
    pub(crate) fn release(&self, bytes: u64) {
        self.parts().space.release(bytes)
    }

    /// Checks that a write would be accepted, and wakes the reclaimer if not.
    pub(crate) fn check_space(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.parts().space.check(write, bytes)
    }

    /// Waits a few seconds at most until a write would be accepted.
    pub(crate) fn wait_until_fits(&self, write: BulkWrite, bytes: u64) -> Result<()> {
        self.parts().space.wait_until_fits(write, bytes)
    }

    /// Returns whether a write would be accepted, without any other effect.
    pub(crate) fn would_accept(&self, write: BulkWrite, bytes: u64) -> bool {
        self.parts().space.would_accept(write, bytes)
    }

    /// Checks that the last refused write would fit now, or else that entries are accepted at all.
    pub(crate) fn check_last_refusal(&self) -> Result<()> {
        self.parts().space.check_health()
    }

    /// Reserves the space of a backup in an existing directory.
    pub(crate) fn reserve_for_backup(&self, dir: &Path, bytes: u64) -> Result<Reservation> {
        self.parts().space.reserve_for_backup(dir, bytes)
    }
}

/// # Reclaiming
impl Db {
    /// Begins to free the space of all earlier deletions, and returns the round that completes
    /// this.
    pub(crate) fn begin_reclaim(&self) -> u64 {
        self.parts().space.begin_reclaim()
    }

    /// Returns whether the reclaimer has finished `round`, and otherwise asks for the next one.
    pub(crate) fn poll_reclaim(&self, round: u64) -> bool {
        self.parts().space.poll_reclaim(round)
    }

    /// Waits until the reclaimer has done what it can for the refused writes.
    pub(crate) fn wait_for_reclaiming(&self) {
        self.parts().space.wait_for_reclaiming()
    }

    /// Waits for the running drop, move, rewrite or backup, and blocks others until the result is
    /// dropped.
    pub(crate) fn pause_reclaiming(&self) -> impl Sized {
        self.parts().checkpoint_lock.lock()
    }
}

/// # Sizes
impl Db {
    /// Returns the results of the last measurements, without a system call or a lock.
    #[inline]
    pub(crate) fn recent_space(&self) -> RecentSpace {
        self.parts().space.recent()
    }

    /// Lists and measures the files of the store.
    pub(crate) fn list_files(&self, snapshot_dir: &Path) -> Result<ListedFiles> {
        self.parts().space.list_files(snapshot_dir)
    }

    /// Returns the size of the files in the store's families, also of those that only a reader
    /// keeps.
    pub(crate) fn log_bytes(&self) -> u64 {
        let families = &self.parts().families;
        families.store_sst_bytes() + families.store_blob_bytes()
    }

    /// Like [`log_bytes`](Self::log_bytes), for the application's families.
    pub(crate) fn application_bytes(&self) -> u64 {
        self.parts().families.application_sst_bytes()
    }

    /// Returns the disk space that the reserve files take now.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.parts().space.reserve_bytes()
    }

    /// Returns the size of a family's current files and memtables.
    pub(crate) fn family_bytes(&self, family: &str) -> u64 {
        self.parts().families.family_bytes(family)
    }

    /// Estimates the bytes that the keys from `start` to `end` take in a family's SST files.
    pub(crate) fn range_bytes(&self, family: &str, start: &[u8], end: &[u8]) -> u64 {
        self.parts().families.range_bytes(family, start, end)
    }

    /// Returns RocksDB's estimate of the number of rows in a family.
    pub(crate) fn row_count(&self, family: &str) -> u64 {
        self.parts().families.row_count(family)
    }

    /// Returns the size of these families' SST files that no backup keeps by a hard link.
    pub(crate) fn unlinked_sst_bytes(&self, families: &[String]) -> Result<u64> {
        self.parts().families.unlinked_sst_bytes(families)
    }
}
