//! The choice of the voter to which a leader hands over.

use std::cmp::Reverse;

use raft::{Raft, Storage};

use super::Followers;
use super::record::matched_index;
use crate::envelope::content::SpaceFor;

impl Followers {
    /// Returns the voter that can serve soonest as the next leader, among those with enough space.
    pub(crate) fn successor<S: Storage>(
        &self,
        raft: &Raft<S>,
        voters: &[u64],
        required_space: SpaceFor,
    ) -> Option<u64> {
        let candidates = self.by_id.iter().filter(|(id, follower)| {
            voters.contains(id)
                && follower.report.space >= required_space
                && self.is_caught_up(raft, **id)
        });

        // Prefer more disk space, then a longer log, then no missed heartbeat, and then the voter
        // that has acknowledged that log first.
        let best = candidates.max_by_key(|(id, follower)| {
            (
                follower.report.space,
                matched_index(raft, **id),
                Reverse(follower.overdue_ticks(raft)),
                Reverse(follower.acknowledgement_order),
            )
        });
        best.map(|(id, _)| *id)
    }
}
