//! The code that build.rs generates from the .proto files.
#![allow(
    missing_docs,
    clippy::all,
    clippy::indexing_slicing,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]

/// The messages and the service of `proto/admin.proto`.
pub mod admin {
    tonic::include_proto!("raft_rocks.admin.v1");
}

pub mod peer {
    tonic::include_proto!("raft_rocks.peer.v1");
}
