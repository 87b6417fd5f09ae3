//! Packets between nodes, and the transport that carries them.
//!
//! A transport carries packets to the address of a host, and passes received ones to the
//! [`TransportHandle`](crate::TransportHandle) of that host. It may lose packets, and keeps their
//! order per address and lane, except for [urgent](Packet::is_urgent) ones. It also authenticates
//! the sender, by [`Packet::may_come_from`]: the driver trusts [`Packet::from`].

use raft::eraftpb::{Message, MessageType};
use raft_rocks::RaftMessage;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_bytes::{ByteBuf, Bytes};

use super::inquiry::{Answer, Question};
use crate::apply::DigestReport;
use crate::model::{
    GroupId, NodeId, NodeInfo, NodeNumber, NodeReport, Request, RequestKey, RequestResult, bounded,
    bytes_of_entries,
};

/// The limit of raft messages in a received packet.
const MESSAGES_MAX: usize = 4096;
/// The approximate size of a raft message in memory, without its entries and its context.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// The unit of communication between two nodes. Its content is for the driver alone.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Packet {
    /// The group of sender and receiver.
    pub group: GroupId,
    /// The sender's cluster, 16 bytes; empty in a request to join.
    pub(crate) cluster_id: Vec<u8>,
    /// The sender's id, 0 if it has none yet.
    pub from: NodeId,
    /// The id of the sender's store, 16 bytes.
    pub(crate) from_store: Vec<u8>,
    /// The sender's address: a node that was down does not know the members added meanwhile.
    pub from_address: String,
    /// The [level](crate::NodeOptions::level) that the sender supports.
    pub(crate) level: u32,
    /// The receiver's id, 0 if the sender only knows its address.
    pub to: NodeId,
    /// The id of the receiver's store, empty if the sender does not know it.
    pub(crate) to_store: Vec<u8>,
    pub(crate) report: NodeReport,
    pub(crate) body: Body,
}

/// The content of a packet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Body {
    /// Messages between the raft cores.
    Raft(#[serde(serialize_with = "write_raft", deserialize_with = "read_raft")] Vec<Message>),
    /// A forwarded request for the leader.
    Request(RequestKey, Request),
    /// The result of a forwarded request.
    Response(RequestKey, RequestResult),
    /// A part of the snapshot stream with this id, a random number of the sender.
    Snapshot(u64, SnapshotFrame),
    /// The receiver is no longer a member. The value is the node that has replaced it, if any.
    Removed(Option<NodeInfo>),
    /// A digest of the sender's state.
    Digest(DigestReport),
    /// The sender has moved, and looks for the members of its cluster.
    Moved,
    /// The response to [`Body::Moved`].
    Members(#[serde(deserialize_with = "bounded")] Vec<NodeInfo>),
    /// A message between the recoveries of two hosts, whose groups need not run.
    Recovery(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The sender asks for the receiver's cluster. It may have another one, or none.
    Question(Question),
    /// The response to [`Body::Question`].
    Answer(Question, Answer),
    /// A received request that the host had no memory for. It is never sent.
    #[serde(skip)]
    Shed(RequestKey),
}

/// A packet and the address of its receiver.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// The address of the receiver's host.
    pub address: String,
    /// The packet.
    pub packet: Packet,
}

impl Envelope {
    /// Returns an envelope with the same sender and receiver.
    pub(crate) fn with_body(&self, body: Body) -> Self {
        let mut envelope = self.clone();
        envelope.packet.body = body;
        envelope
    }
}

/// A part of a snapshot stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotFrame {
    /// Offers a snapshot: the encoded raft message, with the length and checksum of the data.
    Begin(Vec<u8>),
    /// Requests the data from this offset on.
    Resume(u64),
    Chunk(Chunk),
    /// Acknowledges the data before this offset.
    Ack(u64),
    /// Ends the stream: whether the receiver has the whole snapshot, or has refused it.
    Done(bool),
}

/// Data of a snapshot, with its CRC-32C.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    pub offset: u64,
    pub crc: u32,
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
}

/// A class of packets. Packets of different lanes may overtake each other.
///
/// The enum is exhaustive because a transport must give each lane a queue of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    /// Small and urgent packets.
    Messages,
    /// Snapshots, which must not delay the messages.
    Snapshots,
}

impl Packet {
    /// The largest encoded packet. A transport refuses a larger one before it allocates memory.
    pub const BYTES_MAX: usize = 8 << 20;

    /// Returns the packet with which a node of this level asks to join any cluster.
    #[cfg(feature = "core")]
    pub fn join_request(group: GroupId, level: u32, node: NodeInfo) -> Self {
        Packet {
            group,
            cluster_id: Vec::new(),
            from: NodeId(0),
            from_store: node.store_id.clone(),
            from_address: node.address.clone(),
            level,
            to: NodeId(0),
            to_store: Vec::new(),
            report: NodeReport::default(),
            body: Body::Request(RequestKey::default(), Request::Join(node)),
        }
    }

    /// Returns the content, to show or to forge it.
    #[cfg(feature = "core")]
    pub fn body_mut(&mut self) -> &mut Body {
        &mut self.body
    }

    /// Returns the lane of the packet.
    pub fn lane(&self) -> Lane {
        match self.body {
            Body::Snapshot(..) | Body::Recovery(_) => Lane::Snapshots,
            _ => Lane::Messages,
        }
    }

    /// Returns the messages between the raft cores in the packet.
    #[cfg(feature = "core")]
    pub fn raft_messages(&self) -> &[Message] {
        match &self.body {
            Body::Raft(messages) => messages,
            _ => &[],
        }
    }

    /// Removes the appends, and returns whether any content remains.
    pub(crate) fn remove_appends(&mut self) -> bool {
        let Body::Raft(messages) = &mut self.body else {
            return true;
        };
        messages.retain(|message| message.get_msg_type() != MessageType::MsgAppend);
        !messages.is_empty()
    }

    /// Returns the approximate size in bytes, without encoding the packet. A transport can use it
    /// to refuse a packet cheaply when its queue is full.
    pub fn bytes(&self) -> usize {
        let content = match &self.body {
            Body::Raft(messages) => messages.iter().map(bytes_of).sum(),
            other => encoded_len(other),
        };
        let header = [&self.cluster_id, &self.from_store, &self.to_store].map(Vec::len);
        content + header.iter().sum::<usize>() + self.from_address.len()
    }

    /// Returns whether the packet has only heartbeats, votes and their responses. A transport
    /// should not let these wait behind the entries of other groups.
    pub fn is_urgent(&self) -> bool {
        use MessageType::*;
        let Body::Raft(messages) = &self.body else {
            return false;
        };
        !messages.is_empty()
            && messages.iter().map(Message::get_msg_type).all(|kind| {
                matches!(
                    kind,
                    MsgHeartbeat
                        | MsgHeartbeatResponse
                        | MsgRequestVote
                        | MsgRequestVoteResponse
                        | MsgRequestPreVote
                        | MsgRequestPreVoteResponse
                )
            })
    }

    /// Returns whether the node with this number may have sent the packet. A transport that
    /// authenticates senders must refuse the packet otherwise.
    pub fn may_come_from(&self, number: NodeNumber) -> bool {
        match &self.body {
            // A joining node has no id yet; it may request the one of its certificate, or replace
            // the member of its certificate.
            Body::Request(_, request) if self.from == 0 || self.cluster_id.is_empty() => {
                let is_own = match request {
                    Request::Join(node) => match node.replaces {
                        Some(lost) => lost.number() == number,
                        // Later ids are assigned by the leader alone.
                        None => node.id == number.first_id(),
                    },
                    _ => false,
                };
                is_own && (self.from == 0 || self.from.number() == number)
            }
            _ => self.from.number() == number,
        }
    }
}

/// The reason why a transport did not accept a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The receiver is slow. The packets that were accepted earlier are still on their way.
    #[error("queue for the receiver is full")]
    Full,
    /// There is no connection.
    #[error("receiver is unreachable")]
    Unreachable,
}

/// The reason why a host refused a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// No node of this group runs on the host.
    #[error("packet for a group that does not run here")]
    UnknownGroup,
    /// The host no longer exists.
    #[error("this host has stopped")]
    Stopped,
}

/// Carries packets to other hosts.
pub trait Transport: Send + Sync + 'static {
    /// Accepts a packet for the host at `address` without blocking. Each address and lane has its
    /// own bounded queue, so that a slow host delays no other; the packets of all groups should
    /// share one connection. Lost, repeated or reordered packets cost time but do no harm, unless a
    /// packet is repeated after a restart of its receiver. Losses after this call are reported to
    /// [`TransportHandle::unreachable`](crate::TransportHandle::unreachable).
    ///
    /// # Errors
    /// The packet was not accepted.
    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError>;

    /// Returns the number in this host's certificate, if the transport authenticates hosts.
    fn certified_number(&self) -> Option<NodeNumber> {
        None
    }
}

/// Returns whether a message has entries for the log.
pub(crate) fn has_entries(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppend && !message.get_entries().is_empty()
}

/// Returns the approximate size of a message in memory.
pub(crate) fn bytes_of(message: &Message) -> usize {
    bytes_of_entries(message.get_entries()) + message.context.len() + MESSAGE_OVERHEAD_BYTES
}

/// Returns the size of a part of a packet.
pub(crate) fn encoded_len(part: &impl Serialize) -> usize {
    postcard::serialize_with_flavor(part, postcard::ser_flavors::Size::default()).unwrap_or(0)
}

/// Writes raft's messages as protobuf, which has the same bytes with both codecs of raft-rs.
fn write_raft<S: Serializer>(messages: &[Message], to: S) -> Result<S::Ok, S::Error> {
    let encode = |message: &Message| message.to_bytes().map(ByteBuf::from);
    let encoded: Result<Vec<_>, _> = messages.iter().map(encode).collect();
    encoded.map_err(ser::Error::custom)?.serialize(to)
}

fn read_raft<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<Message>, D::Error> {
    let encoded = Vec::<&Bytes>::deserialize(from)?;
    if encoded.len() > MESSAGES_MAX {
        return Err(de::Error::custom("too many messages"));
    }
    let decode = |bytes| Message::from_bytes(bytes).map_err(de::Error::custom);
    encoded.iter().map(|bytes| decode(bytes)).collect()
}
