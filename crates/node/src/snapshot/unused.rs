//! The time after which a snapshot that only copies the rows of the store is deleted. This module
//! does no I/O.
//!
//! A compaction deletes such a snapshot too, but an idle group never compacts.

use crate::membership::identity::BOOTSTRAP_INDEX;

/// The election timeouts for which a snapshot stays after its last use. Members that join together
/// can thus get the same one.
const KEPT_ELECTIONS: usize = 2;

/// Counts the ticks in which nobody has used the stored snapshot.
#[derive(Default)]
pub(crate) struct UnusedSnapshot {
    index: u64,
    ticks: usize,
}

impl UnusedSnapshot {
    /// Counts a tick. `stored_index` is that of the stored snapshot, or 0.
    pub(crate) fn tick(&mut self, stored_index: u64, is_in_use: impl FnOnce() -> bool) {
        // No transfer has left the first snapshot, and its deletion would cost each group a sync.
        if stored_index == self.index && stored_index > BOOTSTRAP_INDEX && !is_in_use() {
            self.ticks += 1;
        } else {
            self.index = stored_index;
            self.ticks = 0;
        }
    }

    /// Returns the index of the snapshot if it has been unused for long enough.
    pub(crate) fn expired_index(&self, election_ticks: usize) -> Option<u64> {
        (self.ticks >= KEPT_ELECTIONS * election_ticks).then_some(self.index)
    }
}
