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

    /// Directory on a network volume, for the scenarios `volume_*`; `make bench VOLUME=ext4` emulates one
    #[arg(long, value_name = "DIR")]
    pub volume_dir: Option<PathBuf>,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    pub out: PathBuf,

    /// Finish sooner, with fewer rounds and shorter bursts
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

    /// CPU time that a client of the scenarios `append_*` spends before each append, as on a Ready
    #[arg(long, value_name = "US", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=10_000))]
    pub work_us: u64,

    /// Seed of payloads, order of turns and read positions
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,

    /// Run a minimal load, only to test that everything works
    #[arg(long, hide = true, conflicts_with = "quick")]
    pub smoke: bool,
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
