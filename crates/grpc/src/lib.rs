//! gRPC transport between the nodes of a raft-rocks cluster, and a gRPC service for operators and
//! for applications in other languages.
//!
//! - [`GrpcTransport`], a [`Transport`], sends the driver's packets. It has one stream per receiver
//!   for messages and one for snapshots.
//! - [`Server`] receives the packets and serves the `Cluster` service of a node.
//! - [`ClusterClient`] is the client of this service. [`add_member`] adds a node that waits for an
//!   invitation with [`Invitations`].
//! - [`fetch_entries`] gets entries from running nodes to repair a closed store.
//! - [`Tls`] authenticates both sides with certificates that name their cluster and node.
//!
//! `proto/raft_rocks.proto` describes the services.
//!
//! ```no_run
//! # use std::sync::{Arc, OnceLock};
//! # use raft_rocks_driver::{Builder, NodeOptions, StateMachine, store_options};
//! # use raft_rocks::{RaftMachineStorage, StoreOptions};
//! use raft_rocks_grpc::{GrpcTransport, Server, TransportOptions};
//!
//! # async fn start(machine: impl StateMachine) -> Result<(), Box<dyn std::error::Error>> {
//! let transport = Arc::new(GrpcTransport::new(TransportOptions::default(), None)?);
//! let store = RaftMachineStorage::open("data", store_options(StoreOptions::default()))?;
//! let options = NodeOptions::new("10.0.0.1:7482");
//! let builder = Builder::new(store, machine, transport.clone(), options)?;
//! transport.report_to(builder.transport_handle());
//! let listener = tokio::net::TcpListener::bind("10.0.0.1:7482").await?;
//! let node = Arc::new(OnceLock::new());
//! let server = Server::new(builder.transport_handle(), None).with_cluster(Arc::clone(&node));
//! let served = tokio::spawn(server.serve(listener, std::future::pending()));
//! // Only the first start founds the cluster. Other nodes call `join` instead, at every start.
//! let started = match builder.identity()? {
//!     Some(_) => builder.open()?,
//!     None => builder.bootstrap(1)?,
//! };
//! node.get_or_init(|| started);
//! served.await??;
//! # Ok(())
//! # }
//! ```
//!
//! # Cargo features
//!
//! - `protobuf-codec` (default) or `prost-codec`: the codec of `raft`, as in `raft-rocks`.
//! - `certs`: creates a private authority and certificates, for trials and tests.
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
pub use missing_entries::{FetchedEntries, SupplyError, fetch_entries};
pub use rate_limited_log::RateLimitedLog;
pub use server::Server;
pub use tls::{Party, Tls, TlsError};
pub use transport::GrpcTransport;
