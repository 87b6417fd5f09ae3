//! Replicates a state machine with raft-rs and a `raft-rocks` store. The driver runs the
//! `RawNode`, and manages membership, reads, snapshots and restarts.
//!
//! 1. Implement the engine's [`StateMachine`](raft_rocks::node::StateMachine), or [`BatchMachine`]
//!    if the state is on disk.
//! 2. Open a store with [`store_options`], and create one [`Host`] for it.
//!    `raft_rocks_driver_grpc::listen` returns a host that uses gRPC; [`Host::new`] takes your own
//!    [`Transport`].
//! 3. Start a [`Node`] for each group with [`Builder::start`]. With [`Origin::Members`], the driver
//!    finds out whether the node creates a cluster, joins one or restarts.
//! 4. Write with [`Node::propose`], and read with [`Node::query`].
//!
//! This multi-group driver is an optional framework with its own threads and protocol; the engine's
//! `DurableNode` is the small alternative. It is tested in a simulator and in clusters under
//! faults, but has no record of use in production, and its API is less settled than that of the
//! engine.
//!
//! # Example
//!
//! This cluster of one node replicates a text, and still has it after a restart.
//!
//! ```
//! use std::io::{Read, Write};
//! use std::sync::Arc;
//!
//! use raft_rocks::node::{Context, MachineResult, StateMachine};
//! use raft_rocks::{RaftStore, StoreOptions};
//! use raft_rocks_driver::{
//!     Consistency, Host, HostOptions, NodeNumber, NodeOptions, Origin, Packet,
//!     SendError, Transport, store_options,
//! };
//!
//! #[derive(Default)]
//! struct Text(Vec<u8>);
//!
//! impl StateMachine for Text {
//!     type Output = Vec<u8>;
//!
//!     fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
//!         self.0.extend(command);
//!         Ok(Vec::new())
//!     }
//!
//!     fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
//!         Ok(out.write_all(&self.0)?)
//!     }
//!
//!     fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
//!         self.0.clear();
//!         snapshot.read_to_end(&mut self.0)?;
//!         Ok(())
//!     }
//! }
//!
//! /// A single node sends no packets.
//! struct NoNetwork;
//!
//! impl Transport for NoNetwork {
//!     fn send(&self, _address: &str, _packet: Packet) -> Result<(), SendError> {
//!         Err(SendError::Unreachable)
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let store = RaftStore::open_or_create(dir.path(), store_options(StoreOptions::default()))?;
//!     let host = Host::new(Arc::new(NoNetwork), HostOptions::new("first"))?;
//!
//!     // Every start has the same origin: the number of this host, and the list of all hosts.
//!     let origin = Origin::Members(NodeNumber(1), "1=first".parse()?);
//!     let builder = host.builder(store.group(1)?, Text::default(), NodeOptions::default())?;
//!     let node = builder.start(origin.clone()).await?;
//!     node.watch_leader().wait_for(|known| known.leader.is_some()).await?;
//!     node.propose("hello").await?;
//!     node.shutdown().await;
//!
//!     // The driver brings an empty machine back to the stored state.
//!     let builder = host.builder(store.group(1)?, Text::default(), NodeOptions::default())?;
//!     let node = builder.start(origin).await?;
//!     node.watch_leader().wait_for(|known| known.leader.is_some()).await?;
//!     let text = node.query(Consistency::Linearizable, |text| text.0.clone()).await?;
//!     assert_eq!(text, b"hello");
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! The chapter "The driver" in the book of [`raft_rocks`] continues with several nodes and many
//! groups.
//!
//! # Cargo features
//!
//! - `protobuf-codec` (default) or `prost-codec` selects the codec of `raft`.
//! - `recovery` adds `recovery::supervise`, which repairs or replaces a corrupt store.
//! - `metrics` reports the state of each host through the `metrics` facade.
//! - `unreleased-raft` needs a later revision of raft-rs (see the book of [`raft_rocks`]). It adds
//!   `PeerOptions::apply_unpersisted_max`, with which a slow disk of the leader does not delay
//!   writes.
//! - `core` exposes internals for this project's simulator, and is exempt from SemVer.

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
pub use model::ids::{GroupId, NodeId, NodeNumber};
pub use model::log_store::Writes;
pub use model::membership::{MemberChange, Membership, MembershipError, NodeInfo};
pub use model::request::{Applied, RequestError, Session};
pub use model::retention::LogLimits;
pub use model::state_machine::{BatchMachine, Command, Preprocessor, SnapshotSource};
pub use node::Node;
pub use node::lifecycle::{Builder, StartError};
pub use node::member_list::MemberList;
pub use node::origin::{JoinOptions, Origin};
pub use options::{HostOptions, JoinFilter, NodeOptions, store_options};
pub use protocol::transport::{Lane, Packet, ReceiveError, SendError, Transport};
pub use protocol::wire::PacketError;
pub use raft_rocks::node::DataLocation;
pub use replica::{Leadership, NodeStatus};

/// The driver without threads, clock and sockets, for simulators.
///
/// This module may change incompatibly in every release.
#[cfg(feature = "core")]
#[doc(hidden)]
pub mod core {
    pub use crate::apply::applier::snapshots::SnapshotJob;
    pub use crate::apply::applier::{AppliedEntry, Applier, Progress};
    pub use crate::consensus::peer::{Committed, Peer, SnapshotOutcome};
    pub use crate::model::budget::Budget;
    pub use crate::model::identity::{load as load_identity, save as save_identity};
    pub use crate::model::log_store::{LogStore, METADATA, OnFetched};
    pub use crate::model::request::{Proposal, Request, RequestKey, RequestResult, Response};
    pub use crate::protocol::transport::{Body, Envelope};
    pub use crate::replica::{
        Action, Input, MemoryLimits, PersistedHook, Refusal, Replica, ReplicaConfig,
    };
}
