//! `DurableNode` on small disks, and on the stores of the releases. `make crash` runs the same
//! tests with more rounds.
#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../../../../tests/common/mod.rs"]
mod common;
#[path = "../node/harness/mod.rs"]
mod harness;

mod disk_space;
mod released_fixtures;

raft_rocks_testkit::private_mounts!();
