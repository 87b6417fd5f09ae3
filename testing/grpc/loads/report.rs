//! The command line, the turns of the runs, and the figures of each scenario.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use raft_rocks_testkit::report;
use raft_rocks_testkit::results::Results;

use crate::Result;
use crate::cluster::Cluster;
use crate::load::{Load, Scenario, Sizes};
use crate::{overloads, scenarios};

/// Measures the gRPC runtime, and prints the medians and ranges of the runs.
///
/// Writers have commands of 128 B. Their costs are those of all nodes and clients, per successful
/// request.
#[derive(Parser)]
pub struct Arguments {
    /// The loads [default: all but full-disks].
    loads: Vec<Load>,
    /// Another build of this program, which takes turns with this one. It must know the loads.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// The runs of each load, each on a new cluster [default: 3, but 1 for a join, a return and the
    /// loads with slow machines].
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    runs: Option<u32>,
    #[command(flatten)]
    sizes: Sizes,
}

/// The named results of one run.
type Figures = Vec<(&'static str, f64)>;

pub fn run(arguments: &Arguments) -> Result<()> {
    let mut loads = arguments.loads.clone();
    if loads.is_empty() {
        loads = Load::value_variants().to_vec();
        loads.retain(|load| *load != Load::FullDisks);
    }

    for load in loads {
        run_load(arguments, load)?;
    }
    Ok(())
}

/// Runs one load with both builds in turns, and prints its table.
fn run_load(arguments: &Arguments, load: Load) -> Result<()> {
    let program = std::env::current_exe()?;
    let default_runs = match load.scenario() {
        Scenario::Requests => 3,
        _ => 1,
    };

    let mut runs = Vec::new();
    let mut baseline_runs = Vec::new();
    for _ in 0..arguments.runs.unwrap_or(default_runs) {
        runs.push(measure(&program, load, arguments.sizes)?);
        if let Some(baseline) = &arguments.baseline {
            baseline_runs.push(measure(baseline, load, arguments.sizes)?);
        }
    }

    let value = load.to_possible_value().ok_or("a load has no name")?;
    let name = value.get_name();
    let mut results = Results::default();
    results.add_runs(name, "this build", &runs);
    results.add_runs(name, "baseline", &baseline_runs);
    print!("{}", report::table(&results, name));
    Ok(())
}

/// Runs a load once, on a new cluster of this program.
fn measure(program: &Path, load: Load, sizes: Sizes) -> Result<Figures> {
    let cluster = &Cluster::new(program, load, sizes)?;
    match load.scenario() {
        Scenario::Requests => requests(cluster),
        Scenario::CatchUp => catch_up(cluster),
        Scenario::Backlog => backlog(cluster),
        Scenario::Shares => shares(cluster),
        Scenario::FullDisks => full_disks(cluster),
    }
}

fn requests(cluster: &Cluster) -> Result<Figures> {
    let run = scenarios::requests(cluster)?;
    let successes = run.successes as f64;
    Ok(vec![
        ("per second", run.per_second()),
        ("p50, ms", millis(run.p50)),
        ("p99, ms", millis(run.p99)),
        ("pause, ms", millis(run.pause)),
        ("packets", run.costs.packets as f64 / successes),
        ("CPU, us", 1e3 * millis(run.costs.cpu_time) / successes),
        ("failures", run.failures as f64),
    ])
}

fn catch_up(cluster: &Cluster) -> Result<Figures> {
    let run = scenarios::catch_up(cluster)?;
    let leader_cpu_time = run.leader.cpu_time - run.leader_before.cpu_time;
    let added_mib = mib(run.leader.peak_memory_bytes) - mib(run.leader_before.memory_bytes);
    Ok(vec![
        ("ready, s", run.time.as_secs_f64()),
        ("leader's CPU, s", leader_cpu_time.as_secs_f64()),
        ("leader's added memory, MiB", added_mib),
        ("member's CPU, s", run.member.cpu_time.as_secs_f64()),
        ("member's writes, MiB", mib(run.member.written_bytes)),
        ("snapshots", run.needs_snapshot.into()),
    ])
}

fn backlog(cluster: &Cluster) -> Result<Figures> {
    let run = scenarios::backlog(cluster)?;
    Ok(vec![
        ("pause, ms", millis(run.writers.pause)),
        ("relative rate", run.relative_rate()),
        ("backlog at the kill", run.at_kill.backlog() as f64),
        ("backlog halfway", run.halfway.backlog() as f64),
        ("backlog at the end", run.at_end.backlog() as f64),
        ("failures", run.writers.failures as f64),
    ])
}

fn shares(cluster: &Cluster) -> Result<Figures> {
    let run = overloads::shares(cluster)?;
    let highest_p99 = run.nodes().map(|node| node.p99).max().unwrap_or_default();
    let failures: u64 = run.nodes().map(|node| node.failures).sum();
    Ok(vec![
        ("per second", run.per_second()),
        ("least share", run.least_share()),
        ("highest p99, ms", millis(highest_p99)),
        ("failures", failures as f64),
    ])
}

fn full_disks(cluster: &Cluster) -> Result<Figures> {
    let run = overloads::full_disks(cluster)?;
    let failures = run.load.failures + run.after_kill.failures;
    Ok(vec![
        ("per second", run.load.per_second()),
        ("backlog, MiB", mib(run.backlog_bytes)),
        ("pause, ms", millis(run.after_kill.pause)),
        ("failures", failures as f64),
    ])
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
