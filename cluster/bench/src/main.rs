//! `raft-rocks-cluster-bench`: compares clusters of raft-rocks-server with etcd, and measures hosts
//! of the multi-group driver.

mod args;
mod cluster;
mod hosts;

use anyhow::Result;
use clap::Parser;

use crate::args::{ClusterArgs, HostsArgs};

/// The allocator of the server.
#[cfg(not(feature = "system-allocator"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measures the cluster stack of raft-rocks on this machine.
#[derive(Parser)]
#[command(version)]
enum Command {
    /// Compares three nodes of raft-rocks-server with three of etcd, if installed; writes
    /// cluster.json and an SVG plot
    Cluster(ClusterArgs),
    /// Measures threads, memory, CPU time, writes and elections of hosts with many groups
    Hosts(HostsArgs),
    /// Runs one host of `hosts`
    #[command(hide = true)]
    Host(hosts::HostArgs),
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Cluster(args) => cluster::run(&args),
        Command::Hosts(args) => hosts::run(&args),
        Command::Host(args) => hosts::serve(&args),
    }
}
