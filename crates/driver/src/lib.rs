//! Replicates a [`StateMachine`] with raft-rs and a `raft-rocks` store. The driver runs the
//! `RawNode`, and manages membership, reads, snapshots and restarts.
//!
//! Implement [`MemoryMachine`] or [`StateMachine`], and create one [`Host`] per store: with `raft_rocks_grpc::listen`,
//! or on your own [`Transport`]. Its [`Builder`] starts a [`Node`] for each group. With the feature `recovery`,
//! `recovery::supervise` opens the store, and repairs or replaces it after damage.
//!
//! # Later revisions of raft-rs
//!
//! The driver also compiles with later revisions from the repository of raft-rs. Its feature `unreleased-raft` then
//! adds `PeerOptions::apply_unpersisted_max`, with which a slow disk of the leader does not delay writes.
//! `docs/reference/raft-revisions.md` names the tested revision and the rules that change.

mod apply;
mod consensus;
mod host;
#[cfg(feature = "metrics")]
pub mod metrics;
mod model;
mod node;
mod options;
mod protocol;
#[cfg(any(feature = "core", feature = "recovery"))]
pub mod recovery;
mod replica;
#[cfg(test)]
mod scratch;

pub use consensus::peer::{Consistency, PeerOptions, PeerProgress, RaftStatus};
pub use host::state::{Host, HostStatus};
pub use host::transport_handle::TransportHandle;
pub use model::destruction::destroy_replica;
pub use model::error::{Error, ErrorKind};
pub use model::identity::Identity;
pub use model::ids::{GroupId, NodeId, node_number};
pub use model::log_store::{LogStore, METADATA, OnFetched, Writes};
pub use model::membership::{MemberChange, Membership, MembershipError, NodeInfo};
pub use model::request::{Applied, RequestError, Session};
pub use model::retention::LogLimits;
pub use model::state_machine::{
    Command, Durability, MemoryMachine, Preprocessor, SnapshotSource, StateMachine,
};
pub use node::Node;
pub use node::lifecycle::{Builder, JoinOptions, StartError};
pub use options::{HostOptions, JoinFilter, NodeOptions, store_options};
pub use protocol::transport::{Lane, Packet, ReceiveError, SendError, Transport};
pub use protocol::wire::PacketError;
pub use replica::{Leadership, NodeStatus};

/// The driver without threads, clock and sockets, for simulators.
///
/// This module may change incompatibly in every release.
#[cfg(feature = "core")]
pub mod core {
    pub use crate::apply::applier::snapshots::SnapshotJob;
    pub use crate::apply::applier::{AppliedEntry, Applier, Progress};
    pub use crate::consensus::peer::{Committed, Peer, SnapshotOutcome};
    pub use crate::model::budget::Budget;
    pub use crate::model::identity::{load as load_identity, save as save_identity};
    pub use crate::model::request::{Proposal, Request, RequestKey, RequestResult, Response};
    pub use crate::protocol::transport::{Body, Envelope};
    pub use crate::replica::{
        Action, Input, MemoryLimits, PersistedHook, Refusal, Replica, ReplicaConfig,
    };
}
