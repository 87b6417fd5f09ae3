//! Replicates a [`StateMachine`] with raft-rs and a `raft-rocks` store. The driver runs the
//! `RawNode`, and manages membership, reads, snapshots and restarts.
//!
//! Implement [`StateMachine`] and [`Transport`], and pass them to a [`Builder`], which starts a
//! [`Node`]. The crate `raft-rocks-grpc` contains a transport.
//!
//! # Later revisions of raft-rs
//!
//! The driver also compiles with later revisions from the repository of raft-rs. Its feature `unreleased-raft` then
//! adds `PeerOptions::apply_unpersisted_max`, with which a slow disk of the leader does not delay writes.
//! `docs/raft-revisions.md` names the tested revision and the rules that change.

mod applier;
mod apply_queue;
mod apply_thread;
mod comparison;
mod digest;
mod divergence;
mod error;
mod forwarding;
mod identity;
mod lifecycle;
mod log_store;
mod mailbox;
mod membership;
mod network;
mod node;
mod options;
mod peer;
mod pending;
mod proposals;
mod raft_task;
mod reads;
mod replica;
mod request;
mod retention;
mod routes;
mod runtime;
#[cfg(test)]
mod scratch;
mod sessions;
mod shared;
mod snapshot_data;
mod state_machine;
mod streams;
mod transfer;
mod transport;
mod transport_handle;
mod wire;

pub use error::Error;
pub use identity::Identity;
pub use lifecycle::{Builder, JoinOptions, StartError};
pub use log_store::{LogStore, METADATA, OnFetched, Writes};
pub use membership::{
    MemberChange, Membership, MembershipError, NodeInfo, TRANSACTIONS, node_number,
};
pub use node::{Node, NodeStatus};
pub use options::{NodeOptions, store_options};
pub use peer::{Consistency, PeerOptions, PeerProgress, RaftStatus};
pub use replica::destroy_replica;
pub use request::{Applied, RequestError, Session};
pub use shared::Leadership;
pub use state_machine::{Command, Durability, Preprocessor, SnapshotSource, StateMachine};
pub use transport::{Lane, Packet, ReceiveError, SendError, Transport};
pub use transport_handle::TransportHandle;
pub use wire::PacketError;

/// The driver without threads, clock and sockets, for simulators.
///
/// This module may change incompatibly in every release.
#[cfg(feature = "core")]
pub mod core {
    pub use crate::applier::Applier;
    pub use crate::applier::snapshots::SnapshotJob;
    pub use crate::comparison::{Compared, Comparison, DigestReport};
    pub use crate::digest::Digest;
    pub use crate::forwarding::{ForwardedRequests, ReceivedRequests};
    pub use crate::identity::{load as load_identity, save as save_identity};
    pub use crate::membership::TRACED_COMMANDS;
    pub use crate::peer::{CanWait, Committed, Output, Peer, SnapshotOutcome};
    pub use crate::request::{Proposal, RequestKey};
    pub use crate::retention::Checkpoint;
}
