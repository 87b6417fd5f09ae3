//! The responses of the services, made from the node's own types.

use std::time::{SystemTime, UNIX_EPOCH};

use raft_rocks_node::{self as node, Role};

use crate::generated::admin as proto;
use crate::status::{Member, Phase, Status};

pub(super) fn status_response(status: Status) -> proto::StatusResponse {
    let phase = match status.phase {
        Phase::Empty => proto::Phase::Empty,
        Phase::Moved => proto::Phase::Moved,
        Phase::Joining => proto::Phase::Joining,
        Phase::Running => proto::Phase::Running,
        Phase::Stopped => proto::Phase::Stopped,
    };
    let raft = status.raft.as_ref();

    proto::StatusResponse {
        phase: phase.into(),
        cluster: status.cluster,
        number: status.number,
        address: status.address,
        leader: status.leader.map(|leader| leader.number),
        members: status
            .members
            .into_iter()
            .map(|member| member_status(member, raft))
            .collect(),
        raft: raft.map(raft_status),
        disk_wait_ms: status.disk_wait.as_millis() as u64,
        is_corrupt: status.is_corrupt,
        removed_numbers: status.removed_numbers,
        clock_ms: unix_millis(SystemTime::now()),
        certificate_expiry_ms: status.certificate_expiry.map(unix_millis),
    }
}

fn unix_millis(time: SystemTime) -> u64 {
    let since_1970 = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since_1970.as_millis() as u64
}

/// Converts a member. `raft` is this node's own status, whose `differences` name the members on
/// which the same commands have made different changes.
fn member_status(member: Member, raft: Option<&node::Status>) -> proto::Member {
    let mut differences = raft.iter().flat_map(|raft| &raft.differences);
    let progress = member.progress.map(|progress| proto::Progress {
        matched_index: progress.matched_index,
        is_live: progress.is_live,
        is_caught_up: progress.is_caught_up,
        awaits_snapshot: progress.awaits_snapshot,
        is_disk_full: progress.is_disk_full,
    });

    proto::Member {
        number: member.number,
        raft_id: member.raft_id,
        address: member.address,
        is_voter: member.is_voter,
        metadata: member.metadata,
        progress,
        differs: differences.any(|difference| difference.member == member.raft_id),
    }
}

fn raft_status(status: &node::Status) -> proto::RaftStatus {
    let role = match status.role {
        Role::Leader => proto::Role::Leader,
        Role::Candidate => proto::Role::Candidate,
        Role::Follower => proto::Role::Follower,
        Role::Learner => proto::Role::Learner,
        _ => proto::Role::NonMember,
    };

    proto::RaftStatus {
        id: status.id,
        role: role.into(),
        term: status.term,
        first_index: status.first_index,
        last_index: status.last_index,
        commit_index: status.commit_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        is_disk_full: status.is_disk_full,
    }
}
