//! The settings of a node's process, and the lines of JSON on its standard input and output.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The variable with the [`Settings`] of a node.
pub const SETTINGS_VARIABLE: &str = "RAFT_ROCKS_NEMESIS_NODE";

/// The exit code of a node that has stopped for lack of disk space.
pub const EXIT_STORAGE_FULL: u8 = 3;

/// The exit code of a runtime whose store is corrupt.
pub const EXIT_CORRUPT: u8 = 4;

/// The exit code of a runtime that its cluster has removed.
pub const EXIT_REMOVED: u8 = 5;

/// The exit code of a runtime after [`Request::Shutdown`].
pub const EXIT_SHUT_DOWN: u8 = 6;

/// A runtime connects from an IP address whose last byte is its id plus this. The kernel would
/// choose 1.
pub const SENDER_OFFSET: u8 = 100;

/// The number of registers, whose keys begin at 0.
pub const KEYS: u64 = 64;

/// The number of plain `RawNode`s in a process. The ids of their groups begin at 0.
pub const GROUPS: u64 = 8;

#[derive(Clone, Serialize, Deserialize)]
pub struct Settings {
    pub id: u64,
    pub dir: PathBuf,
    pub start: Start,
    pub setup: Setup,
    /// The nodes that get no messages from this one.
    pub unreachable: Vec<u64>,
    /// The beginning of the history, from which the times in all logs count.
    pub epoch: SystemTime,
    /// The place in the network, for [`Kind::Grpc`].
    pub endpoint: Option<Endpoint>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address that the node announces, which is that of its relay.
    pub address: SocketAddr,
    pub listen: SocketAddr,
    pub seeds: Vec<SocketAddr>,
    /// Whether the node has the runtime's default tick, instead of the short one of the nemesis.
    pub has_default_tick: bool,
    /// The directory with the certificates of all nodes.
    pub certificates: PathBuf,
}

/// The runtime ignores this, because all its starts are alike.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Start {
    Bootstrap,
    Join,
    Restart,
}

/// The program that the members of a cluster run.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
pub enum Kind {
    /// One DurableNode.
    DurableNode,
    /// Eight plain RawNodes on one store, with fixed members and asynchronous writes.
    RawNodes,
    /// The gRPC runtime, with mutual TLS.
    #[cfg_attr(not(feature = "grpc"), value(skip))]
    Grpc,
    /// A Host with 64 groups, each of which has one register.
    Hosts,
}

/// The settings that all nodes of a cluster share.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    pub kind: Kind,
    pub voters: u64,
    pub has_data_in_store: bool,
    /// Whether the memtables are so small that the faults also meet flushes and recycled WALs.
    /// Otherwise the stores have the default options.
    pub has_small_memtables: bool,
    /// See `NodeConfig::kept_bytes`. A host has four times as much for all its groups. Plain `RawNode`s have a fixed limit for each group.
    pub kept_bytes: u64,
    /// The time that each `fdatasync` waits before it begins.
    pub sync_delay: Duration,
    pub control: Option<Control>,
}

/// A mistake of the application, which the checker has to find.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Control {
    /// The stores have FsyncPolicy::Never, and all nodes lose power.
    NoSync,
    /// A node that is cut off from the majority serves reads from its own state.
    LocalReads,
    /// Plain RawNodes acknowledge their writes before on_durable, and all nodes lose power.
    EarlyAck,
}

/// The state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Register {
    pub value: u64,
    /// The number of swaps so far. The value alone would hide a swap that is applied twice.
    pub version: u64,
}

/// A request, which travels in a pair after its number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    Swap {
        key: u64,
        value: u64,
    },
    Get {
        key: u64,
    },
    /// A linearizable read of the whole [`Replica`].
    GetReplica,
    /// Succeeds if the node takes itself for the leader of group 0.
    CheckLead,
    HandOver,
    AddLearner {
        id: u64,
    },
    /// Promotes a learner and removes a voter, through a joint configuration.
    Replace {
        old: u64,
        new: u64,
    },
    /// A request that only the runtime serves.
    Admin(Admin),
    /// Replaces [`Settings::unreachable`].
    SetUnreachable(Vec<u64>),
    /// Replaces [`Setup::sync_delay`] until the process ends.
    SetSyncDelay(Duration),
}

/// A call of the runtime's operator. Most have the names of the handle's methods.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Admin {
    Init,
    CheckReady,
    Add {
        id: u64,
        address: SocketAddr,
    },
    Remove {
        id: u64,
    },
    ConfirmMove,
    Shutdown,
    GetTerm,
    /// Reads the whole store, and succeeds if it is intact.
    Scrub,
    /// Makes all earlier writes of the store durable.
    Sync,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The register that a read has found, or that a swap has replaced.
    Register(Register),
    Replica(Replica),
    Term(u64),
    Done,
    /// The node refuses `init`, because there is a cluster.
    AlreadyExists,
    /// The scrub has found corruption.
    Corrupt,
    /// The request has had no effect, and will have none.
    Refused,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    /// The applied index of each group. The runtime adds the number of swaps, because it cannot
    /// read its index and its registers at the same moment.
    pub applied_indexes: Vec<u64>,
    /// The voters of both halves of a joint configuration, in ascending order. A host lists the
    /// members of all its groups.
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// The registers in the order of their keys.
    pub registers: Vec<Register>,
}

/// A line of a node's output.
#[derive(Serialize, Deserialize)]
pub enum Event {
    Response {
        number: u64,
        response: Response,
    },
    /// The node has restored a leader's snapshot, after this many messages with offers and chunks.
    Installed {
        messages: u64,
    },
    /// The node has found equal digests on another member for this many further intervals.
    Compared {
        intervals: u64,
    },
    /// A `StoreBatch` with entries of several groups has become durable.
    SharedBatch,
    /// A plain `RawNode` has sent entries at the end of an asynchronous fetch.
    Fetched,
    /// A plain `RawNode` has sent a snapshot.
    SnapshotSent,
    /// A plain `RawNode` has compacted its log.
    Compacted,
    /// A panic, or an error that no fault may cause. An exit code would not do, because a kill can
    /// overtake the exit.
    Failed(String),
}
