//! What a write asks of the group commit: queue capacity, disk space and a sync.

use crate::db::BulkWrite;

/// Whether a write is synced before it is acknowledged. The variants are ordered by strength, so a
/// combination of writes needs the maximum of their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SyncNeed {
    /// The write needs no sync, because raft acknowledges nothing in it.
    No,
    /// The write is synced only under [`FsyncPolicy::Always`](crate::FsyncPolicy::Always).
    ByPolicy,
    /// The write is synced under every policy, for example because a snapshot file is deleted
    /// afterwards.
    Force,
}

/// The queue capacity and the disk space that a write needs.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    /// The estimated size of the encoded write.
    pub bytes: usize,
    /// The number of log entries, by which the committer decides how long a sync waits.
    pub entries: usize,
    /// The check of the disk space for these bytes, if they have entries or snapshot data.
    pub bulk: Option<BulkWrite>,
    /// The memtable bytes of the application's data: its rows and its metadata records.
    pub data_bytes: u64,
    /// Whether the caller has checked the queue capacity and the space for the bulk write itself.
    pub is_unchecked: bool,
}

impl Demand {
    /// Returns the demand of one write that has the contents of both.
    #[inline]
    pub(crate) fn plus(self, other: Demand) -> Demand {
        Demand {
            bytes: self.bytes + other.bytes,
            entries: self.entries + other.entries,
            // `BulkWrite` is ordered by the free disk space that a write needs, so the maximum
            // selects the strictest check.
            bulk: self.bulk.max(other.bulk),
            data_bytes: self.data_bytes + other.data_bytes,
            is_unchecked: self.is_unchecked && other.is_unchecked,
        }
    }
}
