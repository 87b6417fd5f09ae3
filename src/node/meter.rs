//! The values and labels under which a node reports its metrics.

use super::requests::Outcome;
use super::status::Role;
use crate::error::ErrorKind;

pub(super) fn role_number(role: Role) -> u64 {
    match role {
        Role::Stopped => 0,
        Role::NonMember => 1,
        Role::Learner => 2,
        Role::Follower => 3,
        Role::Candidate => 4,
        Role::Leader => 5,
    }
}

pub(super) fn outcome_label<T>(outcome: &Outcome<T>) -> &'static str {
    match outcome {
        Outcome::Applied(_) => "applied",
        Outcome::Readable => "readable",
        Outcome::MembersChanged => "members_changed",
        Outcome::HandedOver => "handed_over",
        Outcome::Dropped => "dropped",
        Outcome::Unknown => "unknown",
    }
}

pub(super) fn refusal_label(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::NotLeader => "not_leader",
        ErrorKind::Busy => "busy",
        ErrorKind::StorageFull => "storage_full",
        ErrorKind::InvalidInput => "invalid_input",
        _ => "failed",
    }
}
