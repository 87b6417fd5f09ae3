//! Leaders with a corrupt store that no intact voter can relieve; `priority.rs` has the handover.
//!
//! A follower that needs a corrupt entry cannot catch up, and so cannot take over. If another node is down, the group
//! commits nothing meanwhile. The leader therefore sends its state in place of the entry.
//!
//! Invariants:
//! 1. The log is compacted for this only if a live follower's next entries are unreadable: other members may need the
//!    intact ones for their own repair.
//! 2. No snapshot can replace an entry that is not committed. The leader then stops with the error of the read.

use raft::{GetEntriesContext, StorageError};

use super::Peer;
use crate::model::LogStore;

impl<S: LogStore> Peer<S> {
    /// Takes the next step for followers that wait for corrupt data. Runs once in an election timeout.
    pub(super) fn lead_despite_corruption(&mut self, is_corrupt: bool) {
        if !is_corrupt || !self.is_leader() {
            self.compaction.has_renewed = false;
            return;
        }
        let mut streams = self.compaction.streams.values();
        if streams.any(|stream| stream.failures > 0) && !self.compaction.has_renewed {
            // The stored snapshot may be the corrupt part.
            (self.compaction.is_needed, self.compaction.has_renewed) = (true, true);
        }
        let followers = self.raw.raft.prs().iter();
        let live = followers.filter(|(id, _)| **id != self.id() && self.is_recent_active(**id));
        let unreadable = live.filter_map(|(_, follower)| {
            Some((follower.next_idx, self.read_error(follower.next_idx)?))
        });
        let Some((next, error)) = unreadable.min_by_key(|(next, _)| *next) else {
            return;
        };
        let (id, stored) = (self.id(), self.snapshot_index());
        if next <= stored {
            log::warn!(
                "node {id} sends a snapshot in place of the entries from {next} on: {error}"
            );
            self.out.compact = Some(stored + 1);
        } else if next <= self.commit() {
            self.compaction.is_needed = true;
        } else {
            self.failure.get_or_insert(error.into());
        }
    }

    /// Returns the error at the entries of a message that begins with `next`.
    fn read_error(&self, next: u64) -> Option<raft::Error> {
        let end = self.store().last_index().ok()? + 1;
        let (bytes_max, context) = (
            self.options.message_bytes_max,
            GetEntriesContext::empty(false),
        );
        let error = self
            .store()
            .entries(next.min(end), end, bytes_max, context)
            .err()?;
        matches!(error, raft::Error::Store(StorageError::Other(_))).then_some(error)
    }
}
