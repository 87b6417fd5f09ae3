//! The events of a simulation.

use raft::SnapshotStatus;
use raft::eraftpb::Message;

use crate::network::Time;
use raft_rocks_driver::core::{DigestReport, Proposal, RequestKey};
use raft_rocks_driver::{Applied, RequestError};

pub(super) enum Event {
    Tick {
        node: u64,
        start: u64,
    },
    Deliver(Box<Message>),
    Forwarded(Box<Packet>),
    DeliverSnapshot {
        message: Box<Message>,
        data: Vec<u8>,
        broken: bool,
    },
    SnapshotReport {
        node: u64,
        to: u64,
        status: SnapshotStatus,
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
    Digest {
        from: u64,
        to: u64,
        report: DigestReport,
    },
    StoreSnapshot {
        node: u64,
        start: u64,
    },
    Client {
        client: usize,
    },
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
    Then(Then),
}

/// The next step after a fault.
#[derive(Debug)]
pub(super) enum Then {
    /// The leader makes a snapshot, which isolated nodes need when they return.
    Snapshot,
    Heal,
    /// A node that has left destroys its replica and joins again.
    Rejoin,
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
    Silence(u64),
}

/// A packet with a forwarded request or its result. It is lost if the receiver restarts.
pub(super) struct Packet {
    pub from: u64,
    pub to: u64,
    pub receiver_start: u64,
    pub key: RequestKey,
    pub body: Body,
}

#[derive(Clone)]
pub(super) enum Body {
    Request(Proposal),
    Response(Result<Applied, RequestError>),
}
