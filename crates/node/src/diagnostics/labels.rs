//! The values and labels under which a node reports its metrics.

use raft::Raft;
use raft_rocks::RaftMachineStorage;

use super::status::Role;
use crate::calls::requests::Outcome;
use crate::error::ErrorKind;
use crate::guards;
use crate::metrics::handles::NodeMetrics;

/// Updates the gauges and the count of leader changes.
pub(crate) fn report_state(
    metrics: &mut NodeMetrics,
    raft: &Raft<RaftMachineStorage>,
    role: Role,
    applied_index: u64,
) {
    let commit_index = raft.raft_log.committed;
    metrics.set_state(role_number(role), raft.term, commit_index, applied_index);

    if role != Role::Stopped && guards::known_leader(raft).is_some() {
        metrics.saw_leader(raft.term);
    }
}

/// Returns the value that stands for a role in its gauge.
fn role_number(role: Role) -> u64 {
    match role {
        Role::Stopped => 0,
        Role::NonMember => 1,
        Role::Learner => 2,
        Role::Follower => 3,
        Role::Candidate => 4,
        Role::Leader => 5,
    }
}

pub(crate) fn outcome_label<T>(outcome: &Outcome<T>) -> &'static str {
    match outcome {
        Outcome::Applied(_) => "applied",
        Outcome::Readable => "readable",
        Outcome::MembersChanged => "members_changed",
        Outcome::HandedOver => "handed_over",
        Outcome::Dropped => "dropped",
        Outcome::Refused(_) => "refused",
        Outcome::Unknown => "unknown",
    }
}

pub(crate) fn refusal_label(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::NotLeader => "not_leader",
        ErrorKind::Busy => "busy",
        ErrorKind::StorageFull => "storage_full",
        ErrorKind::InvalidInput => "invalid_input",
        ErrorKind::Rejected => "rejected",
        _ => "failed",
    }
}
