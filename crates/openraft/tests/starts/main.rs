//! The starts that the store refuses and those that it accepts, with each of its drivers.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

mod cases;
mod cluster;
mod drivers;
#[path = "../../examples/three_nodes/machine.rs"]
mod machine;
#[path = "../v0_10/machine.rs"]
#[expect(dead_code, reason = "these tests read no history")]
mod machine_0_10;
#[path = "../../examples/three_nodes/network.rs"]
mod network;
mod site;
mod versions;

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();

/// Runs a future in its own runtime. openraft's tasks hold the stores open, and end with it.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().build().unwrap().block_on(future)
}
