//! Histories of the sharded counter, the example of `raft-rocks-driver-grpc`, under faults.
//!
//! Each history has new hosts. The seed determines all random choices, but not the timing.

mod client;
#[path = "../../grpc/examples/sharded_counter.rs"]
#[expect(dead_code, reason = "the example's `main`")]
mod counter;
mod history;
mod hosts;
mod placement;
mod scenario;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use fastrand::Rng;
use raft_rocks_driver::NodeOptions;
use raft_rocks_testkit::small_files;
use raft_storage_conformance::linearizability::Verdict;
use tokio::runtime::Runtime;

pub use self::counter::Flags;
use self::history::History;
use self::hosts::Hosts;
use self::scenario::{Counts, HOSTS, Scenario};
use crate::process::die_with_parent;

/// The rate of the scrub, which finds corruption within a second.
const SCRUB_BYTES_PER_SECOND: u64 = 2 << 20;

/// Arguments of `sharded`.
#[derive(Args, Clone, Debug)]
pub struct Arguments {
    /// Number of histories
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub histories: u64,
    /// Number of shards, each with its own group
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub shards: u64,
    /// Seed of the first history; each further one has the next number [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Directory for the hosts' files, which remain after a violation
    #[arg(long, value_name = "DIR", default_value = "target/nemesis")]
    pub out: PathBuf,
    /// The program of the hosts [default: this one]
    #[arg(long, value_name = "FILE", hide = true)]
    pub program: Option<PathBuf>,
}

/// Runs the histories, and prints a line for each.
///
/// # Errors
/// A history has a violation: it is not linearizable, a process exited, or a shard did not recover.
pub fn run(arguments: &Arguments) -> Result<()> {
    let runtime = Runtime::new().context("starting the runtime")?;
    let first = arguments.seed.unwrap_or_else(|| fastrand::u32(..).into());
    let mut total = Counts::new();
    std::fs::create_dir_all(&arguments.out)?;

    for seed in (0..arguments.histories).map(|number| first.wrapping_add(number)) {
        let dir = tempfile::Builder::new()
            .prefix("sharded-")
            .tempdir_in(&arguments.out)?;
        let result = runtime.block_on(run_history(arguments, seed, dir.path()));
        let counts = result.with_context(|| {
            format!(
                "violation; files in {}; repeat with `sharded --histories 1 --shards {} --seed {seed}`",
                dir.keep().display(),
                arguments.shards
            )
        })?;
        for (name, count) in counts {
            *total.entry(name).or_default() += count;
        }
    }

    println!("{} histories, 0 violations", arguments.histories);
    for (name, count) in total {
        println!("{count:>8} {name}");
    }
    Ok(())
}

async fn run_history(arguments: &Arguments, seed: u64, dir: &Path) -> Result<Counts> {
    let begun = Instant::now();
    let program = arguments.program.clone();
    let hosts = Hosts::new(&program.map_or_else(std::env::current_exe, Ok)?, dir, HOSTS).await?;
    let mut scenario = Scenario::new(hosts, arguments.shards, Rng::with_seed(seed));
    let result = scenario.run().await;
    scenario.stop_clients().await;

    // An exit explains a timeout, and a wrong value matters more than both.
    let result = scenario.hosts.ensure_none_exited().and(result);
    drop(scenario.hosts);
    let steps = scenario.steps.join("; ");
    let result = check(&scenario.history, dir).and(result);
    result.with_context(|| format!("after [{steps}]"))?;

    let (known, unknown) = scenario.history.counts();
    let time = begun.elapsed();
    println!("seed {seed}: {known} operations, {unknown} unknown, {time:.0?}; {steps}");
    Ok(scenario.counts)
}

fn check(history: &History, dir: &Path) -> Result<()> {
    match history.check() {
        Verdict::Linearizable => Ok(()),
        Verdict::Undecided(shard) => bail!("the check of shard {shard} is too expensive"),
        Verdict::Violated(shard, operations) => {
            let mut text = String::new();
            for operation in operations {
                writeln!(text, "{operation:?}")?;
            }
            std::fs::write(dir.join("history.txt"), text)?;
            bail!("shard {shard} is not linearizable; see history.txt")
        }
    }
}

/// Runs a host of the example in this process, with small files and short logs.
///
/// # Errors
/// The host failed.
pub fn serve(flags: Flags) -> Result<()> {
    die_with_parent()?;
    let mut options = NodeOptions::default();
    // A replica that returns after a fault then often needs a snapshot.
    options.log.snapshot_entries = Some(10);
    options.log.kept_entries = 3;

    let mut store = small_files();
    store.scrub_bytes_per_second = Some(SCRUB_BYTES_PER_SECOND);
    let served = counter::run(flags, store, options);
    Runtime::new()?.block_on(served).map_err(|e| anyhow!(e))
}
