//! The values and labels under which a node reports its metrics.

use super::status::Role;
use crate::error::ErrorKind;
use crate::node::calls::requests::Outcome;

pub(in crate::node) fn role_number(role: Role) -> u64 {
    match role {
        Role::Stopped => 0,
        Role::NonMember => 1,
        Role::Learner => 2,
        Role::Follower => 3,
        Role::Candidate => 4,
        Role::Leader => 5,
    }
}

pub(in crate::node) fn outcome_label<T>(outcome: &Outcome<T>) -> &'static str {
    match outcome {
        Outcome::Applied(_) => "applied",
        Outcome::Readable => "readable",
        Outcome::MembersChanged => "members_changed",
        Outcome::HandedOver => "handed_over",
        Outcome::Dropped => "dropped",
        Outcome::Unknown => "unknown",
    }
}

pub(in crate::node) fn refusal_label(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::NotLeader => "not_leader",
        ErrorKind::Busy => "busy",
        ErrorKind::StorageFull => "storage_full",
        ErrorKind::InvalidInput => "invalid_input",
        _ => "failed",
    }
}
