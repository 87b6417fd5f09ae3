//! The settings of a node's process, and the lines of JSON on its standard input and output.

use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// The variable with the [`Settings`] of a node.
pub const SETTINGS_VARIABLE: &str = "RAFT_ROCKS_NEMESIS_NODE";

/// The exit code of a node that has stopped for lack of disk space.
pub const EXIT_STORAGE_FULL: u8 = 3;

/// The number of registers, whose keys begin at 0.
pub const KEYS: u64 = 64;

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
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Start {
    Bootstrap,
    Join,
    Restart,
}

/// The settings that all nodes of a cluster share.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    pub voters: u64,
    pub has_data_in_store: bool,
    /// Whether the memtables are so small that the faults also meet flushes and recycled WALs.
    /// Otherwise the stores have the default options.
    pub has_small_memtables: bool,
    /// See `NodeConfig::kept_bytes`.
    pub kept_bytes: u64,
    pub control: Option<Control>,
}

/// A mistake of the application, which the checker has to find.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Control {
    /// The stores have FsyncPolicy::Never, and all nodes lose power.
    NoSync,
    /// A node that is cut off from the majority serves reads without DurableNode::read.
    LocalReads,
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
    /// Succeeds if the node takes itself for the leader.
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
    /// Replaces [`Settings::unreachable`].
    SetUnreachable(Vec<u64>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The register that a read has found, or that a swap has replaced.
    Register(Register),
    Replica(Replica),
    Done,
    /// The request has had no effect, and will have none.
    Refused,
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    pub applied_index: u64,
    /// The voters of both halves of a joint configuration, in ascending order.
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
    /// A panic, or an error that no fault may cause. An exit code would not do, because a kill can
    /// overtake the exit.
    Failed(String),
}
