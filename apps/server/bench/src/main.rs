//! `raft-rocks-cluster-bench`: compares clusters of raft-rocks-server with etcd.

mod args;
mod cluster;

use anyhow::Result;
use clap::Parser;

use crate::args::ClusterArgs;

/// Measures the cluster stack of raft-rocks on this machine.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Compares three nodes of raft-rocks-server with three of etcd, if installed; writes
    /// cluster.json and an SVG plot
    Cluster(ClusterArgs),
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Cluster(args) => cluster::run(&args),
    }
}
