//! Conversions between messages of the protocol and types of the driver.

use std::time::{SystemTime, UNIX_EPOCH};

use raft::StateRole;
use raft_rocks::internal::SuppliedEntries;
use raft_rocks_driver::{Consistency, MemberChange, NodeId, NodeInfo, NodeStatus};

use crate::proto::member_change::Change;
use crate::proto::{self, EntriesResponse, Member, Progress, Role, StatusResponse};

/// Converts an optional node id, for which the protocol uses 0 as "none".
pub(crate) fn id_from_proto(id: u64) -> Option<NodeId> {
    match id {
        0 => None,
        id => Some(NodeId(id)),
    }
}

fn member_to_proto(node: NodeInfo) -> Member {
    Member {
        id: node.id.0,
        address: node.address,
        store_id: node.store_id.into(),
        context: node.context.into(),
        promote: node.promote,
        replaces: node.replaces.map_or(0, u64::from),
    }
}

pub(crate) fn member_from_proto(member: Member) -> NodeInfo {
    let mut info = NodeInfo::new(member.id, member.address);
    info.store_id = member.store_id.to_vec();
    info.context = member.context.to_vec();
    info.promote = member.promote;
    info.replaces = id_from_proto(member.replaces);
    info
}

pub(crate) fn change_to_proto(change: MemberChange) -> proto::MemberChange {
    let change = match change {
        MemberChange::Learner(node) => Change::Learner(member_to_proto(node)),
        MemberChange::Voter(node) => Change::Voter(member_to_proto(node)),
        MemberChange::Promote(id) => Change::Promote(id.0),
        MemberChange::Remove(id) => Change::Remove(id.0),
        // The server refuses a message without a change.
        _ => return proto::MemberChange::default(),
    };
    proto::MemberChange {
        change: Some(change),
    }
}

/// Returns `None` for a message without a change.
pub(crate) fn change_from_proto(change: proto::MemberChange) -> Option<MemberChange> {
    Some(match change.change? {
        Change::Learner(node) => MemberChange::Learner(member_from_proto(node)),
        Change::Voter(node) => MemberChange::Voter(member_from_proto(node)),
        Change::Promote(id) => MemberChange::Promote(NodeId(id)),
        Change::Remove(id) => MemberChange::Remove(NodeId(id)),
    })
}

pub(crate) fn consistency_to_proto(consistency: Consistency) -> proto::Consistency {
    match consistency {
        Consistency::Lease => proto::Consistency::Lease,
        Consistency::Leader => proto::Consistency::Leader,
        Consistency::Stale => proto::Consistency::Stale,
        // The strongest level also satisfies any that the protocol lacks.
        _ => proto::Consistency::Linearizable,
    }
}

pub(crate) fn consistency_from_proto(consistency: proto::Consistency) -> Consistency {
    match consistency {
        proto::Consistency::Linearizable => Consistency::Linearizable,
        proto::Consistency::Lease => Consistency::Lease,
        proto::Consistency::Leader => Consistency::Leader,
        proto::Consistency::Stale => Consistency::Stale,
    }
}

pub(crate) fn status_response(
    status: NodeStatus,
    cluster_id: Vec<u8>,
    corrupt: bool,
) -> StatusResponse {
    let raft = status.raft;
    let role = match raft.role {
        StateRole::Follower => Role::Follower,
        StateRole::Candidate => Role::Candidate,
        StateRole::Leader => Role::LeaderRole,
        StateRole::PreCandidate => Role::PreCandidate,
    };
    let members = raft.membership.nodes.into_iter().map(member_to_proto);
    let progress = raft.progress.into_iter().map(|progress| Progress {
        id: progress.id.0,
        matched: progress.matched,
        active: progress.recent_active,
        pending_snapshot: progress.pending_snapshot,
    });
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let clock_ms = since_epoch.unwrap_or_default().as_millis();

    StatusResponse {
        clock_ms: u64::try_from(clock_ms).unwrap_or(0),
        id: raft.id.0,
        cluster_id: cluster_id.into(),
        role: role.into(),
        term: raft.term,
        leader: raft.leader.map_or(0, u64::from),
        commit: raft.commit,
        applied: raft.applied,
        first_index: raft.first_index,
        last_index: raft.last_index,
        snapshot_index: raft.snapshot_index,
        disk_stall_ms: u64::try_from(status.disk_stall.as_millis()).unwrap_or(u64::MAX),
        voters: raft.conf_state.get_voters().to_vec(),
        learners: raft.conf_state.get_learners().to_vec(),
        voters_outgoing: raft.conf_state.get_voters_outgoing().to_vec(),
        members: members.collect(),
        progress: progress.collect(),
        corrupt,
        removed: status.removed,
        differing_members: status.differing_members.iter().map(|id| id.0).collect(),
    }
}

pub(crate) fn entries_response(entries: SuppliedEntries, cluster_id: Vec<u8>) -> EntriesResponse {
    EntriesResponse {
        cluster_id: cluster_id.into(),
        first: entries.first,
        records: entries.records.into_iter().map(Into::into).collect(),
        anchor: entries.anchor.index,
        anchor_term: entries.anchor.term,
        commit: entries.commit,
    }
}
