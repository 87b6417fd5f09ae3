//! How the followers learn of commits.
//!
//! raft-rs would send each commit in a message of its own. The next entries carry it as well, and
//! then every node handles both in one turn. The caller soon sends the remaining commits.

use raft::ProgressState;

use super::Peer;
use crate::model::LogStore;

impl<S: LogStore> Peer<S> {
    /// Sets whether the followers get each commit at once, in a message of its own. Default: no.
    pub(crate) fn share_commits_at_once(&mut self, at_once: bool) {
        self.raw.skip_bcast_commit(!at_once);
    }

    /// Returns the highest committed index.
    pub fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// Returns the commit that messages have carried to all followers, as far as they can receive
    /// one now; `u64::MAX` without such a follower.
    pub(crate) fn shared_commit(&self) -> u64 {
        if !self.is_leader() {
            return u64::MAX;
        }
        let last = self.raw.raft.raft_log.last_index();
        let progress = self.raw.raft.prs().iter();
        let receivers = progress.filter(|(id, follower)| {
            let is_next = follower.state == ProgressState::Replicate && !follower.is_paused();
            // The entries that the others lack will carry it.
            **id != self.id() && is_next && follower.next_idx > last
        });
        let shared = receivers.map(|(id, _)| self.shared_commits.get(id).copied());
        shared
            .map(Option::unwrap_or_default)
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Sends the commit to the followers, if one of them lacks it.
    pub(crate) fn share_commit(&mut self) {
        if self.commit() > self.shared_commit() {
            self.raw.raft.bcast_append();
        }
    }
}
