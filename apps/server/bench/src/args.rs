//! The arguments of the program.

use std::path::PathBuf;

use clap::Parser;

/// Compares three nodes of raft-rocks-server with three of etcd; writes cluster.tsv and cluster.md
#[derive(Parser)]
#[command(version)]
pub struct Args {
    /// Directories on the disks to measure, one after the other; all files are removed afterwards
    #[arg(
        long = "dir",
        value_name = "DIR",
        value_delimiter = ',',
        default_value = "target/bench/data,/dev/shm"
    )]
    pub dirs: Vec<PathBuf>,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    pub out: PathBuf,

    /// Path of raft-rocks-server [default: in the directory of this program]
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<PathBuf>,

    /// Path of another build of raft-rocks-server to compare with
    #[arg(long, value_name = "PROGRAM")]
    pub baseline: Option<PathBuf>,

    /// Path of etcd; skipped if it does not run
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    pub etcd: PathBuf,

    /// Numbers of concurrent clients, each with one connection and one put in flight
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1,16,64,256"
    )]
    pub clients: Vec<usize>,

    /// Number of clients that put while a further one makes linearizable reads
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub writers: usize,

    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,

    /// Turns per system and run
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: u32,

    /// Duration of a turn; shared disks sustain syncs only for a few seconds
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    pub burst_ms: u64,

    /// Duration of the writes after each loss of a leader; the default exceeds all election timeouts
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub failover_ms: u64,

    /// Seed of the order of turns
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
