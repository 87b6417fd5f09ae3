//! Updates and returns the [recent](super::recent) results of the measurements.

use std::sync::atomic::Ordering;

use super::recent::RecentSpace;
use super::rule::{BulkWrite, Purpose, needed_bytes, uncovered_copy_bytes};
use super::{PermanentReservations, Space};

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
            proposal_drop_bytes: recent.proposal_drop_bytes.load(Ordering::Relaxed),
            application_bytes: recent.application_bytes.load(Ordering::Relaxed),
            capacity_bytes: recent.capacity_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns whether [`recent`](Self::recent) has been called.
    #[inline]
    pub(in crate::db) fn is_recent_in_use(&self) -> bool {
        self.recent.is_in_use.load(Ordering::Relaxed)
    }

    /// Measures the capacity for [`recent`](Self::recent). Keeps the former value after an error,
    /// because the next write reports a failed disk.
    pub(in crate::db) fn update_capacity(&self) {
        if let Some((snapshot_disk, _)) = self.gate.snapshots.get()
            && let Ok(files) = self.list_files(&snapshot_disk.dir)
        {
            let recent = &self.recent.capacity_bytes;
            recent.store(files.capacity_bytes, Ordering::Relaxed);
        }
    }

    /// Measures the free space, and records the size from which proposals would be refused, and
    /// its possible drop.
    pub(super) fn update_proposal_bytes(&self, permanent: &PermanentReservations) {
        let gate = &self.gate;
        let purpose = Purpose::Write(BulkWrite::Proposal);

        let has_rows = self.recent.application_bytes.load(Ordering::Relaxed) > 0;

        let mut proposal_bytes = u64::MAX;
        let mut drop_bytes = 0;
        for (disk, copies) in self.disks_of_entries() {
            let unreserved_bytes = disk.unreserved_bytes();
            let sizes = gate.sizes(disk, self.segment_bytes());
            if has_rows && disk.is_same(&gate.sst_disk) {
                // The compaction also copies the rows of the flush, which no margin covers.
                drop_bytes = (uncovered_copy_bytes(sizes) + permanent.unflushed_bytes) / copies;
            }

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
        let recent = &self.recent.proposal_drop_bytes;
        recent.store(drop_bytes, Ordering::Relaxed);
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
