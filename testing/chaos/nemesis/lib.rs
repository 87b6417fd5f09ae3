//! `make nemesis`: runs clusters under faults, and checks their clients' results.
//!
//! A *history* is the life of one cluster. Its seed gives a `plan`, whose `faults` strike the
//! `cluster` while the `clients` swap and read registers. Each `member` of the cluster is a process
//! of this program that runs a `node`: a `DurableNode`, eight plain `RawNode`s on one store, a
//! `Host` of 64 groups, or, with the feature `grpc`, the gRPC runtime. Only the last kind needs the
//! `network` and the `operator`. `run` puts these parts together, and the `campaign` repeats that
//! with further seeds.
#![cfg(all(target_os = "linux", feature = "tools"))]

mod campaign;
#[cfg(feature = "grpc")]
mod certificates;
mod clients;
mod cluster;
mod faults;
mod history;
mod member;
mod network;
mod node;
mod operator;
mod plan;
mod plot;
mod protocol;
mod run;
mod summary;
mod volume;

use std::process::ExitCode;

use clap::Parser;

/// Runs the campaign, or a node if the campaign has started this process.
pub fn main() -> ExitCode {
    if let Ok(settings) = std::env::var(protocol::SETTINGS_VARIABLE) {
        return node::main(&settings);
    }

    match campaign::run(&campaign::Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("FAILED: {error:#}");
            ExitCode::FAILURE
        }
    }
}
