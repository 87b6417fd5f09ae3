//! Compares three nodes of raft-rocks-server with three of etcd, and with another build of itself.

mod args;
mod comparison;
mod etcd;
mod failover;
mod load;
mod server;

use clap::Parser as _;

fn main() -> anyhow::Result<()> {
    comparison::run(&args::Args::parse())
}
