//! The arguments of the commands.

use std::path::PathBuf;

use clap::Args;

use crate::contenders::System;

/// Arguments of `compare`.
#[derive(Args)]
pub struct CompareArgs {
    /// Directory on the disk to measure; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    pub dir: PathBuf,

    /// Directory in RAM, for the measurements of CPU time
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    pub ram_dir: PathBuf,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    pub out: PathBuf,

    /// Finish in about a quarter of an hour, with fewer rounds and shorter bursts
    #[arg(long)]
    pub quick: bool,

    /// Run only scenarios whose names start with NAME; may be repeated
    #[arg(long, value_name = "NAME")]
    pub scenario: Vec<String>,

    /// Run only this contender; may be repeated
    #[arg(long, value_name = "NAME", value_enum)]
    pub system: Vec<System>,

    /// Turns per contender and scenario
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: Option<u32>,

    /// Seed of payloads, order of turns and read positions
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,

    /// Run a minimal load, only to test that everything works
    #[arg(long, hide = true, conflicts_with = "quick")]
    pub smoke: bool,
}

/// Arguments of `cluster`.
#[derive(Args)]
pub struct ClusterArgs {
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

    /// Number of runs; results are their medians
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,

    /// Turns per system and run
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: u32,

    /// Duration of a turn; shared disks sustain syncs only for a few seconds
    #[arg(long, value_name = "MS", default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=600_000))]
    pub burst_ms: u64,

    /// Seed of the order of turns
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Arguments of `groups`.
#[derive(Args)]
pub struct GroupsArgs {
    /// Directory for the stores; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    pub dir: PathBuf,

    /// Numbers of groups
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1000,4000"
    )]
    pub groups: Vec<u64>,
}

/// Arguments of `hosts`.
#[derive(Args)]
pub struct HostsArgs {
    /// Directory for the stores; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    pub dir: PathBuf,

    /// Number of hosts, each with a replica of every group
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub hosts: u64,

    /// Number of groups
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub groups: u64,

    /// Time between two ticks of Raft
    #[arg(long, value_name = "MS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=5000))]
    pub tick_ms: u64,

    /// Duration of the measurement without writes
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    pub idle_ms: u64,

    /// Writes of 256 bytes in flight, in all groups together [default: one per group]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub in_flight: Option<u64>,

    /// Number of bursts of writes; the rate is their median
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub bursts: u32,

    /// Duration of a burst; shared disks sustain syncs only for a few seconds
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    pub burst_ms: u64,
}

/// Arguments of `soak`.
#[derive(Args)]
pub struct SoakArgs {
    /// Directory for the store, which needs 3 GiB; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value = "target/bench/data")]
    pub dir: PathBuf,

    /// Directory for the plot
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    pub out: PathBuf,

    /// Number of rounds; the store restarts in the first third of them, and in the last
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    pub rounds: u64,

    /// Size of the entries that a round appends
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub round_mib: u64,

    /// Number of groups that exist at a time
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub groups: u64,

    /// Use no column family of the application, so that the store has its smaller default sizes
    #[arg(long)]
    pub only_logs: bool,

    /// Seed of the operations
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}
