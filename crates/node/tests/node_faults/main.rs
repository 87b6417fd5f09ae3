//! `DurableNode` on small disks, on the stores of the releases, and with its system calls counted.
//! `make crash` runs the same tests with more rounds.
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
#[path = "../../../../tests/common/heap.rs"]
mod heap;

mod disk_space;
mod idle;
mod released_fixtures;

raft_rocks_testkit::private_mounts!();
