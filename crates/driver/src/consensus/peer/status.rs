//! The status of a peer.

use super::Peer;
use super::output::{PeerProgress, RaftStatus};
use crate::model::{LogStore, NodeId, RaftId};

impl<S: LogStore> Peer<S> {
    /// Returns whether a member has responded to this leader within an election timeout. raft-rs's flag does not
    /// tell: it is false for a moment in every election timeout.
    pub(super) fn is_recent_active(&self, id: RaftId) -> bool {
        let responded = self
            .followers
            .get(&id)
            .map_or(0, |follower| follower.responded_at);
        // A new leader has no responses yet.
        let last = responded.max(self.followed_at);
        id == self.id() || self.ticks <= last + self.options.election_ticks as u64
    }

    /// Returns the status of this node, without the requests, which its replica has.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.raw.raft;
        let mut progress = Vec::new();
        if self.is_leader() {
            progress.extend(raft.prs().iter().map(|(id, progress)| PeerProgress {
                id: NodeId(*id),
                matched: progress.matched,
                recent_active: self.is_recent_active(*id),
                pending_snapshot: progress.pending_snapshot,
            }));
            progress.sort_unstable_by_key(|progress| progress.id);
        }
        RaftStatus {
            id: NodeId(self.id()),
            role: raft.state,
            term: raft.term,
            leader: self.leader().map(NodeId),
            commit: raft.raft_log.committed,
            applied: self.applied,
            first_index: raft.raft_log.first_index(),
            last_index: raft.raft_log.last_index(),
            snapshot_index: self.snapshot_index(),
            snapshot_failures: self.snapshot_failures(),
            proposals: 0,
            reads: 0,
            stalled_ticks: self.stalled_ticks(),
            has_pending_change: self.is_leader() && raft.has_pending_conf(),
            conf_state: self.conf_state.clone(),
            commit_zones: self.options.commit_zones.clone(),
            membership: self.membership.clone(),
            progress,
        }
    }
}

#[cfg(feature = "metrics")]
impl<S: LogStore> From<&Peer<S>> for crate::metrics::Sample {
    fn from(peer: &Peer<S>) -> Self {
        let (raft, leader) = (&peer.raw.raft, peer.leader());
        let has_campaigned = peer.is_leader() || raft.state == raft::StateRole::Candidate;
        Self {
            is_running: true,
            is_leader: peer.is_leader(),
            lacks_leader: leader.is_none(),
            campaign_term: if has_campaigned { raft.term } else { 0 },
            leader_term: leader.map_or(0, |_| raft.term),
            apply_lag: raft.raft_log.committed.saturating_sub(peer.applied),
            snapshot_failures: peer.snapshot_failures(),
            ..Self::default()
        }
    }
}
