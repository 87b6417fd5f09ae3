//! The lock service: its machine alone, in a test cluster, and in real processes.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test stops at what it did not expect"
)]

mod cluster;
mod machine;
mod processes;
