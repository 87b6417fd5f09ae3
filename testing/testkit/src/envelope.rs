//! A second implementation of the envelopes of `DurableNode`, without their checks.
//!
//! Tests use it to look into an envelope, and to make one that no node would send. It also pins the
//! numbers of the fields, because it shares no code with the node.
#![allow(missing_docs, reason = "the node documents these fields")]

use prost::Message as _;
use raft::eraftpb::Message;
use raft_rocks::RaftMessage;

/// The value of [`Header::space_for`] of a node that has plenty of disk space.
const SPACE_FOR_PROPOSALS: u32 = 2;

/// The parts of an encoded envelope.
#[derive(Clone, Debug, PartialEq)]
pub struct Wire {
    pub version: u8,
    pub header: Header,
    /// The default message encodes as no bytes, as after the header of another kind.
    pub message: Message,
}

impl Wire {
    /// Returns an envelope of group 0 with a Raft message. It names no origin, which any node of
    /// the cluster accepts.
    pub fn raft(cluster: &str, message: Message) -> Self {
        let cluster = ClusterId {
            name_hash: xxhash_rust::xxh3::xxh3_64(cluster.as_bytes()),
            ..ClusterId::default()
        };
        let header = Header {
            cluster,
            space_for: SPACE_FOR_PROPOSALS,
            raft: Some(Attachment::default()),
            ..Header::default()
        };
        Wire {
            version: 3,
            header,
            message,
        }
    }

    /// Decodes an envelope without verifying it. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, _checksum) = bytes.split_last_chunk::<4>()?;
        let (&version, mut rest) = body.split_first()?;
        let header = Header::decode_length_delimited(&mut rest).ok()?;
        let message = Message::from_bytes(rest).ok()?;
        Some(Wire {
            version,
            header,
            message,
        })
    }

    /// Returns the route of an envelope without a Raft message.
    pub fn route_mut(&mut self) -> Option<&mut Route> {
        let header = &mut self.header;
        let routes = [
            header.chunk_request.as_mut().map(|kind| &mut kind.route),
            header.chunk.as_mut().map(|kind| &mut kind.route),
            header.forward.as_mut().map(|kind| &mut kind.route),
            header.refusal.as_mut().map(|kind| &mut kind.route),
            header.turn.as_mut().map(|kind| &mut kind.route),
        ];
        routes.into_iter().flatten().next()
    }

    /// Encodes the envelope with a valid checksum.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.version];
        bytes.extend(self.header.encode_length_delimited_to_vec());
        bytes.extend(self.message.to_bytes().unwrap_or_default());
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        bytes
    }
}

/// The last six fields are a `oneof` in the node.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Header {
    #[prost(message, required, tag = "1")]
    pub cluster: ClusterId,
    #[prost(uint64, tag = "2")]
    pub applied_index: u64,
    #[prost(uint32, tag = "3")]
    pub space_for: u32,
    #[prost(bool, tag = "4")]
    pub is_overloaded: bool,
    #[prost(bool, tag = "11")]
    pub is_backlog_full: bool,
    #[prost(message, optional, tag = "5")]
    pub raft: Option<Attachment>,
    #[prost(message, optional, tag = "6")]
    pub chunk_request: Option<ChunkRequest>,
    #[prost(message, optional, tag = "7")]
    pub chunk: Option<Chunk>,
    #[prost(message, optional, tag = "8")]
    pub forward: Option<Forward>,
    #[prost(message, optional, tag = "9")]
    pub refusal: Option<Refusal>,
    #[prost(message, optional, tag = "10")]
    pub turn: Option<Turn>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ClusterId {
    #[prost(fixed64, tag = "1")]
    pub name_hash: u64,
    #[prost(fixed32, tag = "2")]
    pub origin: u32,
    #[prost(uint64, tag = "3")]
    pub group: u64,
    #[prost(fixed64, optional, tag = "4")]
    pub history_id: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Route {
    #[prost(uint64, tag = "1")]
    pub from: u64,
    #[prost(uint64, tag = "2")]
    pub to: u64,
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Attachment {
    #[prost(message, optional, tag = "1")]
    pub leader: Option<LeaderFacts>,
    #[prost(uint64, optional, tag = "2")]
    pub digests_from: Option<u64>,
    #[prost(message, repeated, tag = "3")]
    pub checkpoints: Vec<Checkpoint>,
    #[prost(message, optional, tag = "4")]
    pub membership_data: Option<MembershipValue>,
    #[prost(message, optional, tag = "5")]
    pub offer: Option<Offer>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaderFacts {
    #[prost(uint64, tag = "1")]
    pub voter_count: u64,
    #[prost(uint64, optional, tag = "2")]
    pub false_index: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Checkpoint {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(fixed64, tag = "2")]
    pub sum: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct MembershipValue {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(bytes = "vec", tag = "2")]
    pub bytes: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SnapshotId {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub data_bytes: u64,
    #[prost(fixed32, tag = "4")]
    pub data_crc: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Offer {
    #[prost(message, required, tag = "1")]
    pub snapshot: SnapshotId,
    #[prost(uint64, tag = "2")]
    pub chunk_bytes_max: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChunkRequest {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub snapshot: SnapshotId,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    #[prost(uint64, tag = "4")]
    pub len: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Chunk {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub snapshot: SnapshotId,
    #[prost(uint64, tag = "3")]
    pub offset: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub data: prost::bytes::Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Start {
    #[prost(fixed64, tag = "1")]
    pub high: u64,
    #[prost(fixed64, tag = "2")]
    pub low: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Forward {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub start: Start,
    #[prost(uint64, tag = "3")]
    pub first_number: u64,
    #[prost(bytes = "vec", repeated, tag = "4")]
    pub commands: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Refusal {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(message, required, tag = "2")]
    pub start: Start,
    #[prost(uint64, tag = "3")]
    pub first_number: u64,
    #[prost(uint64, tag = "4")]
    pub last_number: u64,
    #[prost(uint32, tag = "5")]
    pub kind_code: u32,
    #[prost(string, tag = "6")]
    pub text: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Turn {
    #[prost(message, required, tag = "1")]
    pub route: Route,
    #[prost(uint64, tag = "2")]
    pub lost_leader: u64,
    #[prost(bool, tag = "3")]
    pub is_for_longer_log: bool,
}
