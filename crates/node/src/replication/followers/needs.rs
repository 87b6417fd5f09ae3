//! The entries that the followers still need, and the compactions that overtake them.

use raft::{Raft, Storage};

use super::Followers;
use super::record::Follower;
use crate::replication::catch_up::NeededIndexes;

impl Followers {
    /// Returns the lowest index that a follower still needs from the log. A compaction beyond it
    /// would force the leader to send that follower a snapshot.
    pub(crate) fn first_needed_index<S: Storage>(&self, raft: &Raft<S>) -> Option<u64> {
        let followers = self.by_id.values();
        followers
            .filter_map(|follower| follower.catch_up.needed_index(raft))
            .min()
    }

    /// Returns the lowest index that any follower needs, and the lowest that an *essential* one
    /// needs: a follower that keeps up, or that a majority depends on.
    pub(crate) fn needed_indexes<S: Storage>(&self, raft: &Raft<S>) -> NeededIndexes {
        let is_essential = |id| self.overload.needs(id) || self.is_caught_up(raft, id);
        let essential = self.by_id.iter().filter(|(id, _)| is_essential(**id));

        let needed_index = |(_, follower): (_, &Follower)| follower.catch_up.needed_index(raft);
        let missed_index = |follower: &Follower| follower.catch_up.missed_index(raft);
        NeededIndexes {
            by_any: self.first_needed_index(raft),
            by_essential: essential.filter_map(needed_index).min(),
            by_silent: self.by_id.values().filter_map(missed_index).collect(),
        }
    }

    /// Tells each `CatchUp` which entries were compacted since the last call, so that it can give
    /// up a follower that still needed them.
    pub(crate) fn notice_compaction<S: Storage>(&mut self, raft: &mut Raft<S>) {
        if self.by_id.is_empty() {
            return;
        }

        let deleted = self.first_index..raft.raft_log.first_index();
        self.first_index = deleted.end;
        if !deleted.is_empty() {
            for follower in self.by_id.values_mut() {
                follower
                    .catch_up
                    .record_compaction(raft, &mut follower.snapshots, &deleted);
            }
        }
    }
}
