//! The events of a simulation.

use raft::eraftpb::Message;

use crate::network::Time;
use raft_rocks_driver::core::{Envelope, Input};

/// An event of one group. A field `start` has the number of the node's start for which the event
/// was scheduled, so that a restart cancels the event.
pub(super) enum Event {
    Tick {
        node: u64,
        start: u64,
    },
    /// A packet arrives. With `start` it is lost if its receiver has restarted.
    Deliver {
        envelope: Box<Envelope>,
        start: Option<u64>,
    },
    DeliverSnapshot(Box<Stream>),
    /// The transport reports a loss, or the end of a snapshot stream.
    Report {
        node: u64,
        start: u64,
        input: Box<Input<u64>>,
    },
    Sync {
        node: u64,
        start: u64,
        took: Time,
    },
    /// A node continues with the work that its last output has left.
    Drain {
        node: u64,
        start: u64,
    },
    /// Deferred reads end.
    Fetch {
        node: u64,
        start: u64,
    },
    Apply {
        node: u64,
        start: u64,
        took: Time,
    },
    StoreSnapshot {
        node: u64,
        start: u64,
    },
    /// A client begins its next operation.
    Client {
        client: usize,
    },
    /// A request times out.
    GiveUp {
        client: usize,
        request: u64,
    },
    Retry {
        client: usize,
        request: u64,
    },
    /// A request that arrived at a paused node.
    Late {
        client: usize,
        request: u64,
        to: u64,
    },
    Fault,
    Restart {
        node: u64,
    },
    /// The crash of a node, if it still runs since `start`.
    Crash {
        node: u64,
        start: u64,
    },
    /// A node that has lost its store asks for a new place.
    Replace {
        lost: u64,
    },
    /// A corrupt host has waited for its reports.
    Decide {
        host: u64,
    },
    FollowUp(FollowUp),
}

/// The next step after a fault.
#[derive(Debug)]
pub(super) enum FollowUp {
    /// The leader makes a snapshot, which isolated nodes need when they return.
    Snapshot,
    Heal,
    /// A node that has left destroys its replica and joins again.
    Rejoin,
    /// The host of this node is corrupt during a change of the members.
    Corruption(u64),
    CrashAll,
    /// This node, which transfers leadership, receives no more messages.
    Deafen(u64),
    /// The link between the leader and a follower is cut.
    LoseLeader,
    /// The leader is isolated, and the follower that missed it for a while campaigns.
    Succeed {
        leader: u64,
        follower: u64,
    },
    Campaign(u64),
    /// The next sync of this node hangs, and then it receives no more messages.
    Hang(u64),
    /// This node receives no more messages.
    Silence(u64),
}

/// A snapshot on its way.
pub(super) struct Stream {
    pub message: Message,
    /// The sender and the receiver in the packets of the stream.
    pub envelope: Envelope,
    pub sender_start: u64,
    pub data: Vec<u8>,
    pub is_broken: bool,
}
