//! The inputs and outputs of a replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::Message;
use raft::{GetEntriesContext, SnapshotStatus};

use crate::consensus::peer::{Committed, Consistency, RaftStatus, SnapshotOutcome};
use crate::model::{
    Budget, GroupId, HostDisk, HostLoad, Identity, Membership, NodeId, NodeNumber, RaftId, Request,
    RequestResult,
};
use crate::options::{HostOptions, NodeOptions};
use crate::protocol::{Body, Envelope, Packet, SnapshotFrame, has_entries};

/// Called with the number of a Ready when it is durable or has failed. It has to cause an
/// [`Input::Persisted`], and then to send the packets, which acknowledge the entries. It must not
/// block: it runs on the thread that syncs the log store.
pub type PersistedHook = Arc<dyn Fn(u64, raft_rocks::Result<Vec<Envelope>>) + Send + Sync>;

/// The arguments of a replica.
pub struct ReplicaConfig {
    /// The replica's group.
    pub group: GroupId,
    /// The stored identity.
    pub identity: Identity,
    /// A random number per start, and the only source of randomness.
    pub incarnation: u64,
    /// The address of the replica's host.
    pub address: String,
    /// The options of the node.
    pub options: NodeOptions,
    /// The limits of the replica's host.
    pub memory: MemoryLimits,
    /// The hook that receives the results of the replica's writes.
    pub on_persisted: PersistedHook,
}

/// The limits that the replicas of a host share. A clone is another handle.
#[derive(Clone, Debug)]
pub struct MemoryLimits {
    /// Commands in progress.
    pub requests: Arc<Budget>,
    /// Received entries that wait for the disk.
    pub held: Arc<Budget>,
    /// Submitted entries that are not durable.
    pub unpersisted: Arc<Budget>,
    /// The part of `requests` that one group may use, so that a blocked machine leaves capacity for
    /// the other groups.
    pub(super) group_request_bytes: usize,
    pub(super) load: HostLoad,
    pub(super) disk: HostDisk,
}

impl MemoryLimits {
    /// Returns the limits of a host with these options.
    pub fn new(options: &HostOptions) -> Self {
        MemoryLimits {
            requests: Budget::new(options.request_bytes_max),
            held: Budget::new(options.received_bytes_max),
            unpersisted: Budget::new(options.unpersisted_bytes_max),
            group_request_bytes: options.request_bytes_max / options.apply_threads.max(1),
            load: HostLoad::default(),
            disk: HostDisk::new(options.tick),
        }
    }
}

/// An input of a replica. Those of the applier and received snapshots have separate methods.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "most inputs are packets, and a box would add an allocation to each"
)]
pub enum Input<R> {
    /// One tick has passed. Missed ticks must not be repeated: a burst of them would let the leases
    /// and elections of a paused node run ahead of its clock.
    Tick,
    /// A packet for this group has arrived.
    Packet(Packet),
    /// A request of this node.
    Request(Request, R),
    /// A read, whose response has an index that the machine has applied.
    Read(Consistency, R),
    /// The Ready with this number is durable, or lost.
    Persisted(u64, raft_rocks::Result<()>),
    /// Entries for a follower can be read
    /// ([`LogStore::set_async_fetch`](crate::model::LogStore::set_async_fetch)).
    Fetched(GetEntriesContext),
    /// The transport has not accepted a packet.
    Refused(Refusal),
    /// Packets to this address were lost, or may have been: for all nodes there, or for those with
    /// this number.
    Unreachable(String, Option<NodeNumber>),
    /// An [`Action::MakeSnapshot`] has ended.
    SnapshotMade(SnapshotOutcome),
    /// The [`Action::SendSnapshot`] to this node has ended.
    SnapshotSent(RaftId, SnapshotStatus),
    /// The application asks for a snapshot.
    MakeSnapshot,
    /// The application asks for an election.
    Campaign,
    /// The application replaces the [zones](crate::PeerOptions::commit_zones).
    CommitZones(BTreeMap<NodeId, u64>),
    /// The application stops the node in good order.
    Shutdown,
}

/// The description of a packet that has not left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The packet had raft's messages for this node.
    Messages(RaftId),
    /// The packet had the forwarded request with this number.
    Request(u64),
    /// The packet had entries and met a full queue, so the earlier packets are still on their way.
    Entries {
        /// The receiver.
        to: RaftId,
        /// The term of the sender.
        term: u64,
        /// The index before the first entry.
        index: u64,
    },
}

impl Refusal {
    /// Returns what to report if the transport's queue is too full for this packet. Raft repeats
    /// messages without entries.
    pub fn at_full_queue(packet: &Packet) -> Option<Self> {
        let Body::Raft(messages) = &packet.body else {
            return Refusal::of(packet);
        };
        let &Message {
            to, term, index, ..
        } = messages.iter().find(|message| has_entries(message))?;
        Some(Refusal::Entries { to, term, index })
    }

    /// Returns what to report if the transport cannot reach the receiver of this packet.
    pub fn of(packet: &Packet) -> Option<Self> {
        match packet.body {
            Body::Raft(_) => Some(Refusal::Messages(packet.to.0)),
            Body::Request(key, _) => Some(Refusal::Request(key.counter)),
            _ => None,
        }
    }
}

/// Work for the caller of a replica.
#[derive(Debug)]
pub enum Action<R> {
    /// Send a packet.
    Send(Envelope),
    /// Apply entries in as many batches as they need, and report the progress of each.
    Apply(Committed),
    /// Restore the machine from the stored snapshot after the earlier entries, and report the
    /// progress.
    Restore,
    /// Freeze the machine's state and store it as a snapshot.
    MakeSnapshot,
    /// Remove the entries before this index.
    Compact(u64),
    /// Delete the stored snapshot if it has this index.
    DiscardSnapshot(u64),
    /// Stream the snapshot of this message. The envelope is the template for its packets.
    SendSnapshot(Box<Message>, Envelope),
    /// Pass a frame to this node's side of the snapshot stream with this id. The envelope is the
    /// template for the reply.
    SnapshotFrame(u64, SnapshotFrame, Envelope),
    /// Write the identity, synced.
    SaveIdentity(Identity),
    /// Publish the leader.
    Leadership(Leadership),
    /// Publish the committed membership.
    Membership(Membership),
    /// Pass the result of a request to its caller.
    Respond(R, RequestResult),
}

/// The leader that a node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
}

/// The state of a node and the load of its queues.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The raft core.
    pub raft: RaftStatus,
    /// Whether the node was removed from its cluster.
    pub removed: bool,
    /// How long the oldest write that is not durable has been waiting for the disk, in whole ticks.
    pub disk_stall: Duration,
    /// Requests in progress.
    pub requests: usize,
    /// Messages of other nodes that were dropped at a memory limit, or for lack of disk space.
    pub messages_dropped: u64,
    /// Refused packets: of another cluster, store or node.
    pub packets_refused: u64,
    /// Members whose state has differed from that of this node since its start
    /// ([`NodeOptions::digest_entries`](crate::NodeOptions::digest_entries)).
    pub differing_members: Vec<NodeId>,
    /// On the leader, the voter to which it would hand over.
    pub(crate) successor: Option<NodeId>,
}
