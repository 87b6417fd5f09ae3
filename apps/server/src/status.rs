//! The status of a node as its clients see it. Their id of a member is the runtime's number.

use std::time::Duration;

use raft_rocks::node::Role;
use raft_rocks_grpc::Status;

/// The state of a member at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStatus {
    pub cluster: String,
    pub id: u64,
    pub raft_id: u64,
    pub is_candidate: bool,
    pub term: u64,
    pub leader: Option<NodeInfo>,
    /// The members, by ascending id.
    pub members: Vec<NodeInfo>,
    pub commit: u64,
    pub applied: u64,
    pub first_index: u64,
    pub last_index: u64,
    pub snapshot_index: u64,
    pub disk_stall: Duration,
    pub is_disk_full: bool,
    pub is_state_too_large: bool,
}

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    /// The id of `--id`. Two members share it while an empty store replaces a lost one.
    pub id: u64,
    /// The internal id, which differs for each store.
    pub raft_id: u64,
    /// The address for other nodes.
    pub address: String,
    /// The encoded [`PublishedAddresses`](crate::service::address::PublishedAddresses).
    pub metadata: Vec<u8>,
    /// Whether the member votes.
    pub is_voter: bool,
    /// Whether the member's changes have differed from those of this node while it led.
    pub differs: bool,
    /// The member's progress. Only a leader knows it, and only of the other members.
    pub progress: Option<raft_rocks::node::FollowerStatus>,
}

impl NodeStatus {
    /// Returns this node's entry in the members, unless it was removed.
    pub fn own(&self) -> Option<&NodeInfo> {
        self.members.iter().find(|member| self.is_own(member))
    }

    pub fn is_own(&self, member: &NodeInfo) -> bool {
        member.raft_id == self.raft_id
    }

    pub fn leader_id(&self) -> Option<u64> {
        self.leader.as_ref().map(|leader| leader.id)
    }

    pub fn is_led_by(&self, member: &NodeInfo) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.raft_id == member.raft_id)
    }

    pub fn is_leader(&self) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| self.is_own(leader))
    }

    pub fn is_voter(&self) -> bool {
        self.own().is_some_and(|own| own.is_voter)
    }

    pub fn voter_count(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter).count()
    }

    /// Returns the number of live members that this leader's log alone cannot bring up to date.
    pub fn count_awaiting_snapshot(&self) -> usize {
        let followers = self
            .members
            .iter()
            .filter_map(|member| member.progress.as_ref());
        followers
            .filter(|follower| follower.is_live)
            .filter(|follower| {
                follower.awaits_snapshot || follower.matched_index + 1 < self.first_index
            })
            .count()
    }

    pub fn differing_members(&self) -> Vec<u64> {
        let differing = self.members.iter().filter(|member| member.differs);
        differing.map(|member| member.id).collect()
    }
}

impl From<Status> for NodeStatus {
    fn from(status: Status) -> Self {
        let Some(raft) = status.raft else {
            return NodeStatus::default();
        };

        let mut members = Vec::from_iter(status.members.into_iter().map(NodeInfo::from));
        members.sort_by_key(|member| member.id);
        for member in &mut members {
            let mut differences = raft.differences.iter();
            member.differs = differences.any(|difference| difference.member == member.raft_id);
        }

        NodeStatus {
            cluster: status.cluster.unwrap_or_default(),
            id: status.number.unwrap_or_default(),
            raft_id: raft.id,
            is_candidate: raft.role == Role::Candidate,
            term: raft.term,
            leader: status.leader.map(NodeInfo::from),
            members,
            commit: raft.commit_index,
            applied: raft.applied_index,
            first_index: raft.first_index,
            last_index: raft.last_index,
            snapshot_index: raft.snapshot_index,
            disk_stall: status.disk_wait,
            is_disk_full: raft.is_disk_full,
            is_state_too_large: raft.is_state_too_large,
        }
    }
}

impl From<raft_rocks_grpc::Member> for NodeInfo {
    fn from(member: raft_rocks_grpc::Member) -> Self {
        NodeInfo {
            id: member.number,
            raft_id: member.raft_id,
            address: member.address,
            metadata: member.metadata,
            is_voter: member.is_voter,
            differs: false,
            progress: member.progress,
        }
    }
}
