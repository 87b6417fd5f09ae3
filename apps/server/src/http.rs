//! HTTP API, status page and metrics of a node.
//!
//! - [`Server`]: accepts connections, bounded in number and time.
//! - `routes`: paths and access control. `openapi`: their description.
//! - `node`: status page, probes and metrics. `cluster`: state and history of the cluster.
//! - `admin`: membership, leadership, snapshots and backups.
//! - `kv`, `conditions`: keys and values. `eosc`: an API that is compatible with eosc's raft.
//!
//! The server responds before the node has started, with the reason why it is not ready.

mod admin;
mod backup;
mod cluster;
mod conditions;
mod eosc;
mod error;
mod extract;
mod history;
mod kv;
mod node;
mod openapi;
mod routes;
mod server;
mod state;
mod txn;

pub use server::Server;
pub use state::{NodeSlot, ServedNode};
