//! The results of the last measurements, for callers that must make no system call.
//!
//! The store measures whenever its writes have used up the window, and in each round of the
//! reclaimer. All its groups share these results, so the cost does not depend on their number.

use std::sync::atomic::{AtomicBool, AtomicU64};

/// The disk space of a store as it was last measured; see
/// [`RaftStore::recent_space`](crate::RaftStore::recent_space).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecentSpace {
    /// A [proposal](crate::BulkWrite::Proposal) below this size did fit. It is 0 in a poisoned store.
    pub proposal_bytes: u64,
    /// The most by which `proposal_bytes` drops at once when a flush begins a compaction of the
    /// application's column families. A leader that keeps entries for a slow follower should give
    /// them up while this much is still left.
    pub proposal_drop_bytes: u64,
    /// The size of the current SST files of the application's column families.
    pub application_bytes: u64,
    /// [`DiskUsage::capacity_bytes`](crate::DiskUsage::capacity_bytes). The store updates it only
    /// every ten seconds, and it is `u64::MAX` for up to a second after the first call.
    pub capacity_bytes: u64,
}

/// The fields of [`RecentSpace`], each of which is updated by itself.
pub(super) struct Recent {
    pub proposal_bytes: AtomicU64,
    pub proposal_drop_bytes: AtomicU64,
    pub application_bytes: AtomicU64,
    pub capacity_bytes: AtomicU64,
    /// Whether anybody has asked for the results. Otherwise no files are listed for them.
    pub is_in_use: AtomicBool,
}

impl Default for Recent {
    fn default() -> Self {
        Recent {
            proposal_bytes: AtomicU64::new(0),
            proposal_drop_bytes: AtomicU64::new(0),
            application_bytes: AtomicU64::new(0),
            capacity_bytes: AtomicU64::new(u64::MAX),
            is_in_use: AtomicBool::new(false),
        }
    }
}
