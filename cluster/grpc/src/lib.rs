//! gRPC transport between the nodes of a raft-rocks cluster, and a gRPC service for operators and
//! for applications in other languages.
//!
//! Only the multi-group driver uses this crate. It is tested with that driver under kills and
//! partitions, but has no record of use in production. Its API and protocol may change until 1.0.
//!
//! - [`listen`] creates a host of the driver with its transport and its port.
//! - [`GrpcTransport`], a [`Transport`], sends the driver's packets. It has three streams per
//!   receiving host: for heartbeats and votes, for other messages, and for snapshots.
//! - [`Server`] receives the packets and serves the `Cluster` service of a node.
//! - [`ClusterClient`] is the client of this service. [`add_member`] adds a node that waits for an
//!   invitation with [`Invitations`].
//! - [`Tls`] authenticates both sides with certificates that name their cluster and node. The owner
//!   of a node's certificate can join and read every group, even after its removal, unless a
//!   [`JoinFilter`](raft_rocks_driver::JoinFilter) refuses it. The chapter "Server operations" in
//!   the book of [`raft_rocks`] lists its rights.
//!
//! `proto/raft_rocks.proto` describes the services.
//!
//! ```no_run
//! # use raft_rocks_driver::{HostOptions, NodeNumber, NodeOptions, Origin, BatchMachine, store_options};
//! # use raft_rocks::{RaftStore, StoreOptions};
//! # async fn start(machine: impl BatchMachine) -> Result<(), Box<dyn std::error::Error>> {
//! let (host, _port) = raft_rocks_driver_grpc::listen(HostOptions::new("10.0.0.1:7482"), None).await?;
//! let store = RaftStore::open_or_create("data", store_options(StoreOptions::default()))?;
//! let builder = host.builder(store.group(1)?, machine, NodeOptions::default())?;
//! // Every host has the same list, at every start.
//! let members = "1=10.0.0.1:7482,2=10.0.0.2:7482,3=10.0.0.3:7482".parse()?;
//! let node = builder.start(Origin::Members(NodeNumber(1), members)).await?;
//! eprintln!("{}", node.stopped().await);
//! # Ok(())
//! # }
//! ```
//!
//! # Cargo features
//!
//! - `protobuf-codec` (default) or `prost-codec`: the codec of `raft`, as in `raft-rocks`.
//! - `certs`: creates a private authority and certificates, for trials and tests.
//! - `internal`: hidden items for the other crates of this project. They can change in any release.
//!
//! [`Transport`]: raft_rocks_driver::Transport

mod add;
mod call;
#[cfg(feature = "certs")]
pub mod certs;
mod client;
mod cluster;
mod connector;
mod convert;
mod incoming;
mod invitation;
mod link;
mod listen;
#[cfg(feature = "internal")]
mod missing_entries;
mod peer;
pub mod proto;
mod rate_limited_log;
mod server;
mod tls;
mod transport;

pub use add::{AddError, Newcomer, add_member};
pub use call::{LEADER_KEY, PROTOCOL, PROTOCOL_KEY};
pub use client::{ClientError, ClusterClient};
pub use invitation::{Invitation, Invitations};
pub use link::TransportOptions;
pub use listen::{ListenError, Listening, listen, listen_on};
pub use server::Server;
pub use tls::{Party, Tls, TlsError};
pub use transport::GrpcTransport;

/// Plumbing for the server and the tool of the same version. It is not part of the API.
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod internal {
    pub use crate::missing_entries::{FetchedEntries, SupplyError, fetch_entries};
    pub use crate::rate_limited_log::RateLimitedLog;

    /// Returns the configuration of a client that expects node `to`, for tests with bare channels.
    pub fn client_config(tls: &crate::Tls, to: u64) -> tonic::transport::ClientTlsConfig {
        tls.client_config(to)
    }
}
