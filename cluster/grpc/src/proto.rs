//! The services and messages of `proto/raft_rocks.proto`.
#![allow(
    missing_docs,
    clippy::all,
    clippy::indexing_slicing,
    clippy::unwrap_used,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]

tonic::include_proto!("raft_rocks.v1");
