//! The command line, the turns of the runs, and the table.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use raft_rocks_testkit::statistics::median;

use crate::Result;
use crate::cluster::measure;
use crate::load::{Load, Measurement};

/// Measures the gRPC runtime with commands of 128 B, and prints the medians of the runs.
///
/// The costs are those of all nodes and clients, per successful request.
#[derive(Parser)]
pub struct Arguments {
    /// The loads [default: all].
    loads: Vec<Load>,
    /// Another build of this program, which takes turns with this one.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// The runs of each load, each on a new cluster.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    /// The length of a run. The default exceeds the longest election timeout.
    #[arg(long, default_value_t = 4500, value_parser = value_parser!(u64).range(1..=600_000))]
    millis: u64,
}

/// The heading of a column, and its value in one run.
type Column = (&'static str, fn(&Measurement) -> f64);

const COLUMNS: [Column; 6] = [
    ("per second", |run| {
        run.successes as f64 / run.time.as_secs_f64()
    }),
    ("p50, ms", |run| millis(run.p50)),
    ("p99, ms", |run| millis(run.p99)),
    ("pause, ms", |run| millis(run.pause)),
    ("packets", |run| {
        run.costs.packets as f64 / run.successes as f64
    }),
    ("CPU, us", |run| {
        1e3 * millis(run.costs.cpu_time) / run.successes as f64
    }),
];

pub fn run(arguments: &Arguments) -> Result<()> {
    let mut loads = arguments.loads.as_slice();
    if loads.is_empty() {
        loads = Load::value_variants();
    }

    let headings = COLUMNS.map(|(heading, _)| heading.to_owned());
    print_row("load", "build", headings, "longest pause", "all failures");
    for load in loads {
        run_load(arguments, *load)?;
    }
    Ok(())
}

/// Runs one load with both builds in turns, and prints their rows.
fn run_load(arguments: &Arguments, load: Load) -> Result<()> {
    let program = std::env::current_exe()?;
    let time = Duration::from_millis(arguments.millis);
    let mut runs = Vec::new();
    let mut baseline_runs = Vec::new();

    for _ in 0..arguments.runs {
        runs.push(measure(&program, load, time)?);
        if let Some(baseline) = &arguments.baseline {
            baseline_runs.push(measure(baseline, load, time)?);
        }
    }

    let value = load.to_possible_value().ok_or("a load has no name")?;
    let name = value.get_name();
    let medians = print_runs(name, "this", &runs);
    if !baseline_runs.is_empty() {
        let baseline = print_runs(name, "baseline", &baseline_runs);
        let ratios = medians.iter().zip(baseline).map(|(own, other)| own / other);
        print_row(name, "ratio", ratios.map(rounded), "", "");
    }

    if runs.iter().any(|run| run.wrong_outputs > 0) {
        return Err("a client has got the output of another command".into());
    }
    Ok(())
}

/// Prints the row of one build, and returns its medians.
fn print_runs(load: &str, build: &str, runs: &[Measurement]) -> [f64; COLUMNS.len()] {
    let medians = COLUMNS.map(|(_, value)| median(runs.iter().map(value).collect()));
    let longest_pause = runs.iter().map(|run| run.pause).max().unwrap_or_default();
    let failures: u64 = runs.iter().map(|run| run.failures).sum();

    let longest_pause = rounded(millis(longest_pause));
    print_row(
        load,
        build,
        medians.map(rounded),
        &longest_pause,
        &failures.to_string(),
    );
    medians
}

fn print_row(
    load: &str,
    build: &str,
    cells: impl IntoIterator<Item = String>,
    longest_pause: &str,
    failures: &str,
) {
    let cells = String::from_iter(cells.into_iter().map(|cell| format!("{cell:>11}")));
    println!("{load:14}{build:9}{cells}{longest_pause:>15}{failures:>14}");
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Formats a number with at least three significant digits.
fn rounded(value: f64) -> String {
    let decimals = (2.0 - value.log10().floor()).clamp(0.0, 5.0) as usize;
    format!("{value:.decimals$}")
}
