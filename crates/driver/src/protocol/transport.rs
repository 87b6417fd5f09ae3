//! Packets between nodes, and the transport that carries them.
//!
//! A transport carries packets to the address in a [`NodeInfo`], and passes received ones to the
//! [`TransportHandle`](crate::TransportHandle) of the node. It may lose packets, must not mix those
//! of two clusters, and keeps their order per receiver and lane. It also authenticates the sender,
//! by [`Packet::may_come_from`]: the driver trusts [`Packet::from`].

use raft::eraftpb::Message;

use crate::apply::comparison::DigestReport;
use crate::model::membership::{NodeInfo, node_number};
use crate::model::request::{Request, RequestKey, RequestResult};

/// The unit of communication between two nodes. Its content is for the driver alone.
#[derive(Clone, Debug, PartialEq)]
pub struct Packet {
    /// The sender's cluster, 16 bytes; empty in a request to join.
    pub cluster_id: Vec<u8>,
    /// The sender's id, 0 if it has none yet.
    pub from: u64,
    /// The id of the sender's store, 16 bytes.
    pub from_store: Vec<u8>,
    /// The sender's address: a node that was down does not know the members added meanwhile.
    pub from_address: String,
    /// The protocol level that the sender supports.
    pub level: u32,
    /// The receiver's id, 0 if the sender only knows its address.
    pub to: u64,
    /// The id of the receiver's store, empty if the sender does not know it.
    pub to_store: Vec<u8>,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Body {
    /// Messages between the raft cores.
    Raft(Vec<Message>),
    /// A forwarded request for the leader, which sends the response to `reply_to`.
    Request {
        key: RequestKey,
        reply_to: String,
        request: Request,
    },
    Response {
        key: RequestKey,
        result: RequestResult,
    },
    /// A part of the snapshot stream `transfer`, a random number of the sender.
    Snapshot { transfer: u64, frame: SnapshotFrame },
    /// The receiver is no longer a member.
    Removed,
    /// A digest of the sender's state.
    Digest(DigestReport),
}

/// A part of a snapshot stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotFrame {
    /// Offers a snapshot: the encoded raft message, with the length and checksum of the data.
    Begin(Vec<u8>),
    /// Requests the data from this offset on.
    Resume(u64),
    /// Carries data with its CRC-32C.
    Chunk {
        offset: u64,
        crc: u32,
        data: Vec<u8>,
    },
    /// Acknowledges the data before this offset.
    Ack(u64),
    /// Ends the stream: whether the receiver has the whole snapshot, or has refused it.
    Done(bool),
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

    /// Returns the lane of the packet.
    pub fn lane(&self) -> Lane {
        match self.body {
            Body::Snapshot { .. } => Lane::Snapshots,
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

    /// Returns whether the packet may come from the node with this [number](crate::node_number), as
    /// which the transport has authenticated the sender.
    pub fn may_come_from(&self, number: u64) -> bool {
        match &self.body {
            // A joining node has no id yet; it may request the one of its certificate, or replace the
            // member of its certificate.
            Body::Request { request, .. } if self.from == 0 || self.cluster_id.is_empty() => {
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

/// The reason why a node refused a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// This node is starting and does not know its cluster yet.
    #[error("this node is not in a cluster yet")]
    NotStarted,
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
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
}

/// Carries packets to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Accepts a packet for `to` without blocking. Each receiver and lane has its own bounded
    /// queue, so that a slow receiver delays no other. Lost, repeated or reordered packets cost
    /// time but do no harm, unless a packet is repeated after a restart of its receiver. Losses after this call are reported to
    /// [`TransportHandle::unreachable`](crate::TransportHandle::unreachable).
    ///
    /// # Errors
    /// The packet was not accepted.
    fn send(&self, to: &NodeInfo, packet: Packet) -> Result<(), SendError>;
}

/// Returns the approximate size of a message in memory.
pub(crate) fn bytes_of(message: &Message) -> usize {
    let entries = message.get_entries().iter();
    let data: usize = entries
        .map(|entry| entry.data.len() + entry.context.len() + 64)
        .sum();
    data + message.context.len() + 128
}
