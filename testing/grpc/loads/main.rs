//! `make loads`: measures the gRPC runtime through its public API.
//!
//! Each run of a `load` gets a new `cluster` of processes on loopback, with their stores in memory.
//! Each process is this program as a `node`, and the clients are tasks in one of them. The steps of
//! a run are in `scenarios` and `overloads`, and the `report` has the medians of the runs.
#![cfg_attr(
    target_os = "linux",
    expect(
        clippy::disallowed_methods,
        reason = "a measurement lasts a given time"
    )
)]

#[cfg(target_os = "linux")]
mod cluster;
#[cfg(target_os = "linux")]
mod load;
#[cfg(target_os = "linux")]
mod node;
#[cfg(target_os = "linux")]
mod overloads;
#[cfg(target_os = "linux")]
mod report;
#[cfg(target_os = "linux")]
mod scenarios;

use raft_rocks_grpc::node::MachineResult as Result;

#[cfg(target_os = "linux")]
fn main() -> Result<()> {
    match std::env::var(load::SETTINGS_VARIABLE) {
        Ok(settings) => node::serve(serde_json::from_str(&settings)?),
        Err(_) => report::run(&clap::Parser::parse()),
    }
}

#[cfg(not(target_os = "linux"))]
fn main() -> Result<()> {
    Err("the loads run only on Linux".into())
}
