//! The status of a peer.

use super::Peer;
use super::output::{PeerProgress, RaftStatus};
use crate::model::{LogStore, NodeId};

impl<S: LogStore> Peer<S> {
    /// Returns the status of this node, without the requests, which its replica has.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.core.raw.raft;
        let mut progress = Vec::new();
        if self.core.is_leader() {
            progress.extend(raft.prs().iter().map(|(id, progress)| PeerProgress {
                id: NodeId(*id),
                matched: progress.matched,
                recent_active: self.followers.is_recent_active(&self.core, *id),
                pending_snapshot: progress.pending_snapshot,
            }));
            progress.sort_unstable_by_key(|progress| progress.id);
        }

        RaftStatus {
            id: NodeId(self.core.id()),
            role: raft.state,
            term: raft.term,
            leader: self.core.leader().map(NodeId),
            commit: raft.raft_log.committed,
            applied: self.core.applied,
            first_index: raft.raft_log.first_index(),
            last_index: raft.raft_log.last_index(),
            snapshot_index: self.core.snapshot_index(),
            snapshot_failures: self
                .compaction
                .snapshot_failures(&self.core, &self.followers),
            is_snapshot_suspect: self.compaction.is_snapshot_suspect(&self.core),
            proposals: 0,
            reads: 0,
            stalled_ticks: self.persistence.stalled_ticks(&self.core),
            storage_full: self.space.stays_full(&self.core),
            has_pending_change: self.core.is_leader() && raft.has_pending_conf(),
            conf_state: self.members.conf_state().clone(),
            commit_zones: self.core.options.commit_zones.clone(),
            membership: self.members.membership().clone(),
            progress,
        }
    }
}

#[cfg(feature = "metrics")]
impl<S: LogStore> From<&Peer<S>> for crate::metrics::Sample {
    fn from(peer: &Peer<S>) -> Self {
        let raft = &peer.core.raw.raft;
        let leader = peer.core.leader();
        let has_campaigned = peer.core.is_leader() || raft.state == raft::StateRole::Candidate;
        Self {
            is_running: true,
            is_leader: peer.core.is_leader(),
            lacks_leader: leader.is_none(),
            storage_full: peer.space.stays_full(&peer.core),
            campaign_term: if has_campaigned { raft.term } else { 0 },
            leader_term: if leader.is_some() { raft.term } else { 0 },
            apply_lag: raft.raft_log.committed.saturating_sub(peer.core.applied),
            snapshot_failures: peer
                .compaction
                .snapshot_failures(&peer.core, &peer.followers),
            ..Self::default()
        }
    }
}
