//! The store under kills, power cuts, failing I/O, full disks and corrupt files. `make crash` runs
//! the same tests with more rounds.
#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../common/mod.rs"]
mod common;
mod io_shim;
#[path = "../common/process.rs"]
mod process;

mod copies;
mod corruption;
mod crash;
mod crash_groups;
mod deleted_files;
mod disk_full;
mod disk_snapshot;
mod disk_space;
mod forks;
mod io_faults;
mod power_cut;
mod requests;
mod resources;
mod slow_disk;
mod thread_limits;

raft_rocks_testkit::private_mounts!();
