//! The results of the last measurements, for callers that must make no system call.
//!
//! The store measures whenever its writes have used up the window, and in each round of the
//! reclaimer. All its groups share these results, so the cost does not depend on their number.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::rule::{BulkWrite, Purpose, needed_bytes};
use super::{PermanentReservations, Space};

/// The disk space of a store as it was last measured; see
/// [`RaftStore::recent_space`](crate::RaftStore::recent_space).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecentSpace {
    /// A [proposal](BulkWrite::Proposal) below this size did fit. It is 0 in a poisoned store.
    pub proposal_bytes: u64,
    /// The size of the current SST files of the application's column families.
    pub application_bytes: u64,
    /// [`DiskUsage::capacity_bytes`](crate::DiskUsage::capacity_bytes). The store updates it only
    /// every ten seconds, and it is `u64::MAX` for up to a second after the first call.
    pub capacity_bytes: u64,
}

/// The fields of [`RecentSpace`], each of which is updated by itself.
pub(super) struct Recent {
    pub proposal_bytes: AtomicU64,
    pub application_bytes: AtomicU64,
    pub capacity_bytes: AtomicU64,
    /// Whether anybody has asked for the results. Otherwise no files are listed for them.
    is_in_use: AtomicBool,
}

impl Default for Recent {
    fn default() -> Self {
        Recent {
            proposal_bytes: AtomicU64::new(0),
            application_bytes: AtomicU64::new(0),
            capacity_bytes: AtomicU64::new(u64::MAX),
            is_in_use: AtomicBool::new(false),
        }
    }
}

impl Space {
    /// Returns the results of the last measurements. Takes no lock.
    #[inline]
    pub(crate) fn recent(&self) -> RecentSpace {
        let recent = &self.recent;
        if !self.is_recent_in_use() {
            recent.is_in_use.store(true, Ordering::Relaxed);
        }

        RecentSpace {
            proposal_bytes: recent.proposal_bytes.load(Ordering::Relaxed),
            application_bytes: recent.application_bytes.load(Ordering::Relaxed),
            capacity_bytes: recent.capacity_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns whether [`recent`](Self::recent) has been called.
    #[inline]
    pub(crate) fn is_recent_in_use(&self) -> bool {
        self.recent.is_in_use.load(Ordering::Relaxed)
    }

    /// Measures the capacity for [`recent`](Self::recent). Keeps the former value after an error,
    /// because the next write reports a failed disk.
    pub(crate) fn update_capacity(&self) {
        if let Some((snapshot_disk, _)) = self.gate.snapshots.get()
            && let Ok(files) = self.list_files(&snapshot_disk.dir)
        {
            let recent = &self.recent.capacity_bytes;
            recent.store(files.capacity_bytes, Ordering::Relaxed);
        }
    }

    /// Measures the free space, and records the size from which proposals would be refused.
    pub(super) fn update_proposal_bytes(&self, permanent: &PermanentReservations) {
        let gate = &self.gate;
        let purpose = Purpose::Write(BulkWrite::Proposal);

        let mut proposal_bytes = u64::MAX;
        for (disk, copies) in self.disks_of_entries() {
            let unreserved_bytes = disk.unreserved_bytes();
            let sizes = gate.sizes(disk, self.segment_bytes());

            let fits = |bytes: u64| {
                // A large proposal raises the segment size, and with it the margin.
                let mut sizes = sizes;
                if disk.is_same(&gate.sst_disk) {
                    sizes.segment = self.segment_bytes_after(permanent, bytes);
                }
                let reserved = 0;
                needed_bytes(purpose, copies * bytes, reserved, sizes) <= unreserved_bytes
            };
            proposal_bytes = proposal_bytes.min(first_misfit(unreserved_bytes, fits));
        }

        let recent = &self.recent.proposal_bytes;
        recent.store(proposal_bytes, Ordering::Relaxed);
    }
}

/// Returns the lowest size that does not fit, but at most `limit`. If a size fits, all lower ones
/// must fit too.
fn first_misfit(limit: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut undecided = 0..limit;
    while !undecided.is_empty() {
        let middle = undecided.start.midpoint(undecided.end);
        if fits(middle) {
            undecided.start = middle + 1;
        } else {
            undecided.end = middle;
        }
    }
    undecided.start
}
