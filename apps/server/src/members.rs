//! The members of the cluster, as clients see them. Their id of a member is the runtime's number.

use raft_rocks_grpc::{Member, Status};
use serde::{Deserialize, Serialize};

/// The addresses for clients, which each node publishes as its metadata.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Addresses {
    /// `raft-rocks-ctl` shows the address under this name, and finds members by it.
    #[serde(rename = "client")]
    pub redis: Option<String>,
    pub http: Option<String>,
}

impl Addresses {
    /// Returns the addresses of a member. They are empty if it has published none.
    pub fn of(member: &Member) -> Self {
        serde_json::from_slice(&member.metadata).unwrap_or_default()
    }

    pub fn to_metadata(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// The role of a node. JSON has its name in lower case, and the Redis protocol its `Debug` form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
}

impl Role {
    /// Returns the role of a member as other nodes see it. Only a candidate knows that it is one.
    pub fn of(member: &Member, status: &Status) -> Role {
        match &status.leader {
            Some(leader) if leader.raft_id == member.raft_id => Role::Leader,
            _ if member.is_voter => Role::Follower,
            _ => Role::Learner,
        }
    }

    /// Returns the role of the node whose status this is.
    pub fn own(status: &Status) -> Role {
        use raft_rocks_grpc::node::Role as RaftRole;

        match status.raft.as_ref().map(|raft| raft.role) {
            Some(RaftRole::Leader) => Role::Leader,
            Some(RaftRole::Follower) => Role::Follower,
            Some(RaftRole::Candidate) => Role::Candidate,
            _ => Role::Learner,
        }
    }
}

/// Returns the numbers of the members that have `name` as their number, their peer address or their
/// Redis address. Nodes on different machines can share a Redis address on loopback.
pub fn numbers_with_name(status: &Status, name: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    for member in &status.members {
        let has_name = member.number.to_string() == name
            || member.address == name
            || Addresses::of(member).redis.as_deref() == Some(name);

        // A number is listed twice while a new store replaces its former one.
        if has_name && !numbers.contains(&member.number) {
            numbers.push(member.number);
        }
    }
    numbers
}
