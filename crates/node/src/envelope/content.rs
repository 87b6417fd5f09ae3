//! The parts of an envelope. Those that derive `prost::Message` are in its header as they are here.

use std::ops::Range;

use prost::bytes::Bytes;
use raft::eraftpb::Message;
use raft::{Raft, Storage};
use raft_rocks::SnapshotReference;

use crate::machine::digests::Checkpoint;

/// The [origin](ClusterId::origin) of a node that does not know how its group began.
pub(crate) const UNKNOWN_ORIGIN: u32 = 0;

/// Identifies a group in its messages.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct ClusterId {
    #[prost(fixed64, tag = "1")]
    pub name_hash: u64,
    /// A fingerprint of the group's beginning, which distinguishes groups of the same name.
    #[prost(fixed32, tag = "2")]
    pub origin: u32,
    /// The id of the group in its store.
    #[prost(uint64, tag = "3")]
    pub group: u64,
    /// The id of the group's history, if the sender has external data and knows one.
    #[prost(fixed64, optional, tag = "4")]
    pub history_id: Option<u64>,
}

impl ClusterId {
    pub(crate) fn new(name: &str, origin: u32, group: u64) -> Self {
        ClusterId {
            name_hash: xxhash_rust::xxh3::xxh3_64(name.as_bytes()),
            origin,
            group,
            history_id: None,
        }
    }
}

/// The writes for which a node has disk space. Each variant includes the earlier ones, so a greater
/// value means more space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceFor {
    /// The node can store its votes, but no commands.
    Votes = 0,
    /// The node can also store the entries of a leader, and so can follow.
    Entries = 1,
    /// The node can also accept proposals, and so can lead.
    #[default]
    Proposals = 2,
}

/// The facts that a node reports about itself in each envelope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// Whether its machine has so much work that the commands should slow down.
    pub is_overloaded: bool,
    /// Whether it wants no further entries before its machine has applied some.
    pub is_backlog_full: bool,
    pub space: SpaceFor,
    /// An index that the node has applied. It may have applied further entries since.
    pub applied_index: u64,
}

/// The message in an envelope.
#[derive(Clone, PartialEq)]
#[expect(
    clippy::large_enum_variant,
    reason = "the largest is also the usual one"
)]
pub(crate) enum Content {
    Raft(Message, Attachment),
    ChunkRequest(ChunkRequest),
    Chunk(Chunk),
    Forward(Forward),
    Refusal(RefusedCommands),
    Turn(Turn),
}

impl Content {
    pub(crate) fn route(&self) -> Route {
        match self {
            Content::Raft(message, _) => Route::of(message),
            Content::ChunkRequest(request) => request.route,
            Content::Chunk(chunk) => chunk.route,
            Content::Forward(forward) => forward.route,
            Content::Refusal(refusal) => refusal.route,
            Content::Turn(turn) => turn.route,
        }
    }
}

/// The sender, the receiver and the term of a message.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Route {
    #[prost(uint64, tag = "1")]
    pub from: u64,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

impl Route {
    /// Returns the route from this node to the node `to`, in the current term.
    pub(crate) fn new<S: Storage>(raft: &Raft<S>, to: u64) -> Self {
        Route {
            from: raft.id,
            to,
            term: raft.term,
        }
    }

    pub(crate) fn of(message: &Message) -> Self {
        let Message { from, to, term, .. } = *message;
        Route { from, to, term }
    }
}

/// The facts that a node adds to a Raft message. Most messages have none.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Attachment {
    /// With a heartbeat, unless its sender has given up the lead since.
    #[prost(message, optional, tag = "1")]
    pub leader: Option<LeaderFacts>,
    /// With a heartbeat: the index from which the leader wants to
    /// [compare](crate::machine::comparison) digests.
    #[prost(uint64, optional, tag = "2")]
    pub digests_from: Option<u64>,
    /// With the response to such a heartbeat.
    #[prost(message, repeated, tag = "3")]
    pub checkpoints: Vec<Checkpoint>,
    /// With a snapshot, if the leader has a value.
    #[prost(message, optional, tag = "4")]
    pub membership_data: Option<MembershipValue>,
    /// With a snapshot that has no data, because that [travels in chunks](crate::snapshot).
    #[prost(message, optional, tag = "5")]
    pub offer: Option<Offer>,
}

/// The facts by which a follower [judges](crate::replication::disputes) its leader.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct LeaderFacts {
    /// The number of voters in the leader's configuration.
    #[prost(uint64, tag = "1")]
    pub voter_count: u64,
    /// An entry that the receiver has claimed, although the leader had not sent it.
    #[prost(uint64, optional, tag = "2")]
    pub false_index: Option<u64>,
}

/// The fields of [`MembershipData`](crate::MembershipData), which keeps prost out of the API.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MembershipValue {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub bytes: Vec<u8>,
}

/// Identifies the snapshot of a transfer. It has the fields of a [`SnapshotReference`].
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct SnapshotId {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub data_bytes: u64,
    #[prost(fixed32, tag = "4")]
    pub data_crc: u32,
}

impl SnapshotId {
    pub(crate) fn of(reference: &SnapshotReference) -> Self {
        SnapshotId {
            index: reference.index,
            term: reference.term,
            data_bytes: reference.data_bytes,
            data_crc: reference.data_crc,
        }
    }

    pub(crate) fn reference(self) -> SnapshotReference {
        SnapshotReference {
            index: self.index,
            term: self.term,
            data_bytes: self.data_bytes,
            data_crc: self.data_crc,
        }
    }
}

/// A leader's announcement of a snapshot, whose data the follower then requests.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Offer {
    #[prost(message, required, tag = "1")]
    pub snapshot: SnapshotId,
    /// The most data that the leader sends in one chunk.
    #[prost(uint64, tag = "2")]
    pub chunk_bytes_max: u64,
}

/// A follower's request for a part of an offered snapshot.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ChunkRequest {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub snapshot: SnapshotId,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    #[prost(uint64, tag = "4")]
    pub len: u64,
}

impl ChunkRequest {
    pub(crate) fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len)
    }
}

/// The response to a [`ChunkRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Chunk {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub snapshot: SnapshotId,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
}

impl Chunk {
    pub(crate) fn range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.data.len() as u64)
    }
}

/// The random id that distinguishes one start of a node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub(crate) struct Start {
    #[prost(fixed64, tag = "1")]
    high: u64,
    #[prost(fixed64, tag = "2")]
    low: u64,
}

impl Start {
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let id = u128::from_be_bytes(bytes);
        Start {
            high: (id >> 64) as u64,
            low: id as u64,
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.high) << 64 | u128::from(self.low)).to_be_bytes()
    }
}

/// Commands with consecutive numbers, which a member [forwards](crate::forwarding) to its leader.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Forward {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub start: Start,
    #[prost(uint64, tag = "3")]
    pub first_number: u64,
    /// An empty command is a fence.
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub commands: Vec<Bytes>,
}

/// Forwarded commands with consecutive numbers, which the leader has refused for the same reason.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RefusedCommands {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub start: Start,
    #[prost(uint64, tag = "3")]
    pub first_number: u64,
    #[prost(uint64, tag = "4")]
    pub last_number: u64,
    /// The kind of the leader's error, as [`Refusal`](crate::Refusal) numbers them.
    #[prost(uint32, tag = "5")]
    pub kind_code: u32,
    /// The text of that error.
    #[prost(string, tag = "6")]
    pub text: String,
}

/// Passes the right to campaign in a [failover](crate::membership::failover) to the receiver.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Turn {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    /// The leader that the sender has lost. A receiver that has just started may not know it.
    #[prost(uint64, tag = "2")]
    pub lost_leader: u64,
    /// Whether the receiver has a longer log than the sender. Otherwise it has the next id.
    #[prost(bool, tag = "3")]
    pub is_for_longer_log: bool,
}
