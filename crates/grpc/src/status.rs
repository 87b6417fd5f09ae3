//! The status of a node, as its application sees it.

use std::time::{Duration, SystemTime};

use raft_rocks_node::FollowerStatus;

/// The state of a node at one moment; see [`Node::status`](crate::Node::status).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// How far the node has come since its start.
    pub phase: Phase,
    /// The random id of the cluster, once the node runs as a member.
    pub cluster: Option<String>,
    /// The number of this node, unless the leader has yet to choose one.
    pub number: Option<u64>,
    /// The address under which the other nodes reach this one.
    pub address: String,
    /// The leader, if this node knows one.
    pub leader: Option<Member>,
    /// The term in which this node leads, once it has applied all commands of earlier terms. Start
    /// the leader's own work, such as timers, whenever this value changes. It is also `None` while
    /// the node's thread has hung for more than an election timeout.
    pub leading_term: Option<u64>,
    /// The members that this node knows, in the order of their joins.
    pub members: Vec<Member>,
    /// The numbers whose removal this node knows of, and that were not invited again.
    pub removed_numbers: Vec<u64>,
    /// The role and the indexes, once the node runs as a member. Its ids are
    /// [Raft ids](Member::raft_id), not numbers.
    pub raft: Option<raft_rocks_node::Status>,
    /// How long the node's oldest write has waited for the disk, or its thread has been in one
    /// step. The role and the indexes do not change during a step, which can also be a restore or a
    /// query.
    pub disk_wait: Duration,
    /// Whether the store knows of corruption, which its [health](raft_rocks::RaftStore::health)
    /// describes. The node runs until it needs the corrupt data.
    pub is_corrupt: bool,
    /// The end of the validity of this node's certificate, or `None` without TLS. Open connections
    /// outlast it, but new ones fail. The node logs warnings in the last tenth of the validity.
    pub certificate_expiry: Option<SystemTime>,
}

impl Status {
    /// Returns the numbers of the voters, in ascending order. A number is missing while a new store
    /// replaces its member, because the old store is usually lost, and the new one does not vote.
    ///
    /// A voter may be down all the same. Ask
    /// [`check_ok_to_stop`](crate::Node::check_ok_to_stop) before you stop a node.
    pub fn voters(&self) -> Vec<u64> {
        let members = self.members.iter();
        settled_voters(members.map(|member| (member.number, member.is_voter)))
    }
}

/// Returns the numbers that exactly one member has, if that member votes. Each pair is the number
/// of a member, and whether it votes.
pub(crate) fn settled_voters(members: impl Iterator<Item = (u64, bool)>) -> Vec<u64> {
    let mut members = Vec::from_iter(members);
    members.sort_unstable();

    let mut voters = Vec::new();
    for stores in members.chunk_by(|a, b| a.0 == b.0) {
        if let [(number, true)] = stores {
            voters.push(*number);
        }
    }
    voters
}

/// The phases of a node's life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// The node has no cluster. It waits for a seed that has one, for an invitation, or for
    /// [`init`](crate::Node::init).
    #[default]
    Empty,
    /// The node has a new address, or its store is a copy in a new directory. It waits for
    /// [`confirm_move`](crate::Node::confirm_move).
    Moved,
    /// The node is a member, and waits for its first snapshot.
    Joining,
    /// The node is a member, and has a copy of the state.
    Running,
    /// The node has stopped; see [`Node::stopped`](crate::Node::stopped).
    Stopped,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The number by which people and certificates know the member. Two members have the same one
    /// while an empty store replaces a lost one.
    pub number: u64,
    /// The id in the log lines and metrics of the `DurableNode`. Each store gets a new one.
    pub raft_id: u64,
    /// The address under which the other nodes reach the member.
    pub address: String,
    /// Whether the member votes. Otherwise it is a learner.
    pub is_voter: bool,
    /// The bytes that the member has [published](crate::Options::metadata).
    pub metadata: Vec<u8>,
    /// The member's liveness and lag. Only a leader knows them, and only of the other members.
    pub progress: Option<FollowerStatus>,
}
