//! Packets between nodes, and the transport that carries them.
//!
//! A transport carries packets to the address of a host, and passes received ones to the
//! [`TransportHandle`](crate::TransportHandle) of that host. It may lose packets, and keeps their order
//! per address and lane, except for [urgent](Packet::is_urgent) ones. It also authenticates the sender, by [`Packet::may_come_from`]: the driver trusts
//! [`Packet::from`].

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::apply::comparison::DigestReport;
use crate::consensus::peer::CanWait;
use crate::model::ids::{GroupId, NodeId, node_number};
use crate::model::membership::NodeInfo;
use crate::model::request::{Request, RequestKey, RequestResult, Response};
use crate::model::retention::bytes_of_entries;

/// The version of the protocol between nodes. Packets of earlier ones are refused.
pub(crate) const PROTOCOL: u32 = 6;

/// The unit of communication between two nodes. Its content is for the driver alone.
#[derive(Clone, Debug, PartialEq)]
pub struct Packet {
    /// The group of sender and receiver.
    pub group: GroupId,
    /// The sender's cluster, 16 bytes; empty in a request to join.
    pub cluster_id: Vec<u8>,
    /// The sender's id, 0 if it has none yet.
    pub from: NodeId,
    /// The id of the sender's store, 16 bytes.
    pub from_store: Vec<u8>,
    /// The sender's address: a node that was down does not know the members added meanwhile.
    pub from_address: String,
    /// The sender's version of the protocol.
    pub(crate) protocol: u32,
    /// The [level](crate::NodeOptions::level) that the sender supports.
    pub level: u32,
    /// The receiver's id, 0 if the sender only knows its address.
    pub to: NodeId,
    /// The id of the receiver's store, empty if the sender does not know it.
    pub to_store: Vec<u8>,
    pub(crate) body: Body,
}

/// The content of a packet.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// Messages between the raft cores.
    Raft(Vec<Message>),
    /// A forwarded request for the leader.
    Request(RequestKey, Request),
    /// A received request that the host had no memory for. It is never sent.
    Shed(RequestKey),
    /// The result of a forwarded request.
    Response(RequestKey, RequestResult),
    /// A part of the snapshot stream with this id, a random number of the sender.
    Snapshot(u64, SnapshotFrame),
    /// The receiver is no longer a member; this one has taken its place.
    Removed(Option<NodeInfo>),
    /// A digest of the sender's state.
    Digest(DigestReport),
    /// The sender has moved, and looks for the members of its cluster.
    Moved,
    /// The response to that.
    Members(Vec<NodeInfo>),
    /// A message between the recoveries of two hosts, whose groups need not run.
    Recovery(Vec<u8>),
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
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum SnapshotFrame {
    /// Offers a snapshot: the encoded raft message, with the length and checksum of the data.
    #[prost(bytes, tag = "2")]
    Begin(Vec<u8>),
    /// Requests the data from this offset on.
    #[prost(uint64, tag = "3")]
    Resume(u64),
    #[prost(message, tag = "4")]
    Chunk(Chunk),
    /// Acknowledges the data before this offset.
    #[prost(uint64, tag = "5")]
    Ack(u64),
    /// Ends the stream: whether the receiver has the whole snapshot, or has refused it.
    #[prost(bool, tag = "6")]
    Done(bool),
}

/// Data of a snapshot, with its CRC-32C.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Chunk {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(fixed32, tag = "2")]
    pub crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub data: Vec<u8>,
}

/// A class of packets. Packets of different lanes may overtake each other.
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
    pub fn raft_messages(&self) -> &[Message] {
        match &self.body {
            Body::Raft(messages) => messages,
            _ => &[],
        }
    }

    /// Returns the approximate size of the parts that can be large.
    pub(crate) fn bytes(&self) -> usize {
        let content = match &self.body {
            Body::Raft(messages) => messages.iter().map(bytes_of).sum(),
            Body::Request(_, request) => request.bytes(),
            Body::Response(_, Ok(Response::Applied(applied))) => {
                applied.output.as_ref().map_or(0, Vec::len)
            }
            Body::Response(_, Ok(Response::Joined { membership, .. })) => membership.encoded_len(),
            Body::Response(_, Err(error)) => error.to_string().len(),
            Body::Snapshot(_, frame) => frame.encoded_len(),
            Body::Removed(node) => node.as_ref().map_or(0, NodeInfo::encoded_len),
            Body::Members(nodes) => nodes.iter().map(NodeInfo::encoded_len).sum(),
            Body::Recovery(message) => message.len(),
            Body::Response(..) | Body::Shed(_) | Body::Digest(_) | Body::Moved => 0,
        };
        let header = [&self.cluster_id, &self.from_store, &self.to_store].map(Vec::len);
        content + header.iter().sum::<usize>() + self.from_address.len()
    }

    /// Returns whether it has only heartbeats, votes and their responses. A transport should not let these
    /// wait behind the entries of other groups.
    pub fn is_urgent(&self) -> bool {
        use MessageType::*;
        let messages = self.raft_messages();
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

    pub(crate) fn can_wait(&self, can_wait: CanWait) -> bool {
        let messages = self.raft_messages();
        !messages.is_empty() && messages.iter().all(|message| can_wait.includes(message))
    }

    /// Returns whether the packet may come from the node with this [number](crate::node_number), as
    /// which the transport has authenticated the sender.
    pub fn may_come_from(&self, number: u64) -> bool {
        match &self.body {
            // A joining node has no id yet; it may request the one of its certificate, or replace the
            // member of its certificate.
            Body::Request(_, request) if self.from == 0 || self.cluster_id.is_empty() => {
                let is_own = match request {
                    // Later ids are assigned by the leader alone.
                    Request::Join(joining) => joining.id == number,
                    Request::Replace(joining) => node_number(joining.replaces) == number,
                    _ => false,
                };
                is_own && (self.from == 0 || node_number(self.from) == number)
            }
            _ => node_number(self.from) == number,
        }
    }
}

/// The reason why a transport did not accept a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The receiver is slow.
    #[error("queue for the receiver is full")]
    Full,
    /// There is no connection.
    #[error("receiver is unreachable")]
    Unreachable,
}

/// The reason why a host or its node refused a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// No node of this group runs on the host.
    #[error("packet for a group that does not run here")]
    UnknownGroup,
    /// The sender's version of the protocol is no longer supported.
    #[error("sender runs an earlier version of the protocol; upgrade all nodes")]
    EarlierProtocol,
    /// The response belongs to no request of this start.
    #[error("response to an unknown request")]
    UnknownRequest,
    /// The address belonged to another node before.
    #[error("packet for another node")]
    WrongNode,
    /// The sender expects another store, with entries that this one may lack.
    #[error("packet for another store of this node")]
    WrongStore,
    /// The sender is in another cluster.
    #[error("packet from another cluster")]
    ForeignCluster,
    /// The sender was removed from the cluster.
    #[error("sender was removed from the cluster")]
    RemovedSender,
    /// The sender's id belongs to another store.
    #[error("sender has a new store; join with a new id after the loss of a disk")]
    ReplacedStore,
    /// The host no longer exists.
    #[error("this host has stopped")]
    Stopped,
}

/// Carries packets to other hosts.
pub trait Transport: Send + Sync + 'static {
    /// Accepts a packet for the host at `address` without blocking. Each address and lane has its own
    /// bounded queue, so that a slow host delays no other; the packets of all groups should share one
    /// connection. Lost, repeated or reordered packets cost time but do no harm, unless a packet is repeated
    /// after a restart of its receiver. Losses after this call are reported to
    /// [`TransportHandle::unreachable`](crate::TransportHandle::unreachable).
    ///
    /// # Errors
    /// The packet was not accepted.
    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError>;
}

/// Returns whether a message has entries for the log.
pub(crate) fn has_entries(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgAppend && !message.get_entries().is_empty()
}

/// Returns the approximate size of a message in memory.
pub(crate) fn bytes_of(message: &Message) -> usize {
    bytes_of_entries(message.get_entries()) + message.context.len() + 128
}
