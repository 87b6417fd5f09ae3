//! The storage for openraft 0.10. The tests for 0.9 cover the code that both versions share.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod cluster;
mod machine;
mod network;
mod storage;
mod suite;
mod throughput;
mod types;
mod upgrade;
