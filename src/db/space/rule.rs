//! The *admission rule*, which accepts or refuses each use of disk space. This module does no I/O.
//!
//! A bulk write is accepted only if the free space covers everything that is reserved, the write
//! itself, and a margin. The margin is the space that the store needs to free space on a full disk:
//! first for a snapshot, so that the log can be compacted, and then to move the remaining entries
//! out of an SST file.
//!
//! The application's families shrink only by a compaction, which copies them. The margin covers
//! that copy or the snapshot, whichever is larger.

/// The space for the MANIFEST, RocksDB's text log, and the other small files of an open.
pub(crate) const METADATA_BYTES: u64 = 1 << 20;

/// The most that a compaction writes before it deletes its inputs. RocksDB splits compactions after
/// 1.6 GiB.
pub(crate) const COMPACTION_BYTES_MAX: u64 = 2 << 30;

/// The writes that a store refuses before they could fill its disk; see
/// [`RaftStore::check_space`](crate::RaftStore::check_space).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BulkWrite {
    /// A snapshot of this node or from its leader. The store keeps disk space free for snapshots,
    /// so it may accept one while it refuses entries.
    Snapshot,
    /// Entries, as a follower receives them or a `Ready` contains them.
    Entries,
    /// Entries that a leader is about to propose. They need one more segment of free space than
    /// [`Entries`](Self::Entries). An accepted proposal thus still fits when the leader writes it,
    /// and on followers with disks of the same size.
    Proposal,
}

/// The reason for a use of disk space, which determines the margin that has to stay free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A copy after which the store deletes more than it has written, or a backup.
    Reclaim,
    Write(BulkWrite),
    /// Work that the log does not need now: the reserve file, or a copy that frees nothing.
    Optional,
}

/// The sizes on one disk from which its margins follow, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sizes {
    /// See [`segment_bytes`].
    pub segment: u64,
    /// The largest of the current snapshot files of all groups.
    pub largest_snapshot: u64,
    /// The snapshot files that are being written or wait for their installation.
    pub new_snapshots: u64,
    /// The output of a compaction of the application's families, unless it is reserved already.
    pub application_copy: u64,
}

/// Returns the segment size on which the margins of an empty store are based.
pub(crate) fn segment_bytes_min(memtable_bytes: u64) -> u64 {
    memtable_bytes.clamp(1 << 20, 4 << 20)
}

/// Returns the size of the largest segment that the store has or can flush now. An almost empty
/// store therefore needs little free space, whatever its `memtable_bytes`.
pub(crate) fn segment_bytes(memtable_bytes: u64, unflushed: u64, largest_sst_file: u64) -> u64 {
    let lower_limit = segment_bytes_min(memtable_bytes);

    // Unflushed data that exceeds a memtable may become two segments, or a single large one. Count
    // two thirds of it. The real segment is then at most half as large again, so the margin of
    // entries (1.75 segments) still covers the later margin of a snapshot (one real segment).
    let next_segment = unflushed.min(memtable_bytes).max(unflushed / 3 * 2);
    lower_limit.max(next_segment).max(largest_sst_file)
}

/// Returns the free space that a disk needs to accept `bytes` for this purpose. The result includes
/// the margin, and the `reserved` bytes, which were accepted earlier but are not written yet.
pub(crate) fn needed_bytes(purpose: Purpose, bytes: u64, reserved: u64, sizes: Sizes) -> u64 {
    let segment = sizes.segment;

    // Entries leave space for the next snapshot or compaction of the application's families, and
    // for the one segment that this work needs as its own margin. The part of a new snapshot that
    // is already written needs no further space.
    let copy = sizes.largest_snapshot.max(sizes.application_copy);
    let for_copy = (copy + segment).saturating_sub(sizes.new_snapshots);

    // Entries always leave three quarters of a segment, and snapshots a whole one. A snapshot that
    // outgrows its space is thus refused while entries still fit.
    let entries_margin = segment / 4 * 3 + for_copy;

    let margin = match purpose {
        Purpose::Reclaim => 0,
        Purpose::Write(BulkWrite::Snapshot) => segment,
        Purpose::Write(BulkWrite::Entries) => entries_margin,
        Purpose::Write(BulkWrite::Proposal) | Purpose::Optional => entries_margin + segment,
    };
    (reserved + margin + METADATA_BYTES).saturating_add(bytes)
}

/// Returns the space that entries lose when a compaction of the application's families begins. Its
/// output moves from the margin to a reservation, but a snapshot still needs the same margin.
pub(crate) fn uncovered_copy_bytes(sizes: Sizes) -> u64 {
    let needed = |reserved, sizes| {
        let entry_bytes = 0;
        needed_bytes(
            Purpose::Write(BulkWrite::Entries),
            entry_bytes,
            reserved,
            sizes,
        )
    };
    let without_copy = Sizes {
        application_copy: 0,
        ..sizes
    };
    needed(sizes.application_copy, without_copy) - needed(0, sizes)
}

#[cfg(test)]
mod tests {
    use super::BulkWrite::{Entries, Proposal, Snapshot};
    use super::Purpose::{Optional, Reclaim, Write};
    use super::*;

    /// A disk that only the store writes to.
    #[derive(Clone, Copy, Debug)]
    struct Model {
        free: u64,
        reserved: u64,
        sizes: Sizes,
    }

    impl Model {
        /// Returns the disk with `bytes` more reserved, or `None` if the admission rule refuses
        /// them.
        fn accept(mut self, purpose: Purpose, bytes: u64) -> Option<Model> {
            let fits = self.free >= needed_bytes(purpose, bytes, self.reserved, self.sizes);
            self.reserved = self.reserved.saturating_add(bytes);
            if purpose == Write(Snapshot) {
                self.sizes.new_snapshots += bytes;
            }
            fits.then_some(self)
        }
    }

    /// Fills random disks with writes of random sizes, and calls `check` after each accepted write.
    fn fill(purposes: &[Purpose], check: impl Fn(Model, Purpose)) {
        let mut random = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());
        for _ in 0..500 {
            // Sizes are below 1 GiB. The random shift spreads them over many orders of magnitude.
            let mut size = || random.u64(..1 << 30) >> random.u32(..20);
            let sizes = Sizes {
                segment: segment_bytes(size(), size(), size()),
                largest_snapshot: size(),
                new_snapshots: 0,
                application_copy: size(),
            };
            let mut disk = Model {
                free: 8 * size(),
                reserved: 0,
                sizes,
            };

            for purpose in purposes.iter().cycle().take(300) {
                if let Some(next) = disk.accept(*purpose, size()) {
                    check(next, *purpose);

                    // Some of the reserved bytes reach the disk.
                    let written = size().min(next.reserved);
                    disk = next;
                    disk.free -= written;
                    disk.reserved -= written;
                }
            }

            // The largest size must be refused, and not overflow into a small one.
            assert!(disk.accept(Write(Entries), u64::MAX).is_none());
        }
    }

    #[test]
    fn accepted_writes_fit_and_leave_space_for_an_open() {
        let all = [Optional, Write(Entries), Write(Snapshot), Reclaim];
        fill(&all, |disk, _| {
            assert!(disk.free >= disk.reserved + METADATA_BYTES, "{disk:?}")
        });
    }

    /// After any accepted write of entries, the store can still free space: a snapshot fits even if
    /// it has grown by half a segment, and so does the move of a whole segment after that snapshot.
    #[test]
    fn entries_leave_space_for_a_grown_snapshot_and_then_a_move() {
        fill(&[Optional, Write(Entries)], |disk, _| {
            let Sizes {
                segment,
                largest_snapshot,
                ..
            } = disk.sizes;

            let after_snapshot = disk.accept(Write(Snapshot), largest_snapshot + segment / 2);
            let after_move = after_snapshot.and_then(|disk| disk.accept(Reclaim, segment));
            assert!(after_move.is_some(), "{disk:?}");
        });
    }

    /// After any accepted write of entries, a copy of the application's families still fits. The
    /// store requests the space of that copy with the purpose of a snapshot.
    #[test]
    fn entries_leave_space_for_a_compaction_of_the_application() {
        fill(&[Optional, Write(Entries)], |disk, _| {
            assert!(
                disk.accept(Write(Snapshot), disk.sizes.application_copy)
                    .is_some(),
                "{disk:?}"
            );
        });
    }

    /// Entries still fit after the last proposal or oversized snapshot that the admission rule
    /// accepts.
    #[test]
    fn proposals_and_snapshots_are_refused_before_entries() {
        fill(&[Write(Proposal), Write(Snapshot)], |disk, purpose| {
            let Sizes {
                segment,
                largest_snapshot,
                new_snapshots,
                application_copy,
            } = disk.sizes;

            if purpose == Write(Proposal) {
                // The margin of a proposal is one segment larger than that of entries.
                assert!(disk.accept(Write(Entries), segment).is_some(), "{disk:?}");
            } else if new_snapshots >= largest_snapshot.max(application_copy) + segment {
                // The snapshots have used up the space that entries leave for them. They still
                // leave one segment free, of which the margin of entries is only three quarters.
                assert!(
                    disk.accept(Write(Entries), segment / 4).is_some(),
                    "{disk:?}"
                );
            }
        });
    }
}
