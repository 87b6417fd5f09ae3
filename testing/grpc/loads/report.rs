//! The command line, the turns of the runs, and the tables.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum, value_parser};
use raft_rocks_testkit::statistics::median;

use self::Summary::{Max, Median, Sum};
use crate::Result;
use crate::cluster::Cluster;
use crate::load::{Load, Measurement, Scenario, Sizes};
use crate::overloads::{self, FullDisks, Shares};
use crate::scenarios::{self, CatchUp, Recovery};

/// Measures the gRPC runtime, and prints the medians of the runs.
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

/// The way in which a column combines the values of the runs.
#[derive(Clone, Copy)]
enum Summary {
    Median,
    Max,
    Sum,
}

impl Summary {
    fn of(self, values: Vec<f64>) -> f64 {
        match self {
            Median => median(values),
            Max => values.into_iter().fold(0.0, f64::max),
            Sum => values.into_iter().sum(),
        }
    }
}

/// The heading of a column, its summary, and its value in one run.
type Column<Run> = (&'static str, Summary, fn(&Run) -> f64);

/// The table of one scenario.
struct Table<Run: 'static> {
    measure: fn(&Cluster) -> Result<Run>,
    default_runs: u32,
    columns: &'static [Column<Run>],
}

const REQUESTS: Table<Measurement> = Table {
    measure: scenarios::requests,
    default_runs: 3,
    columns: &[
        ("per second", Median, Measurement::per_second),
        ("p50, ms", Median, |run| millis(run.p50)),
        ("p99, ms", Median, |run| millis(run.p99)),
        ("pause, ms", Median, |run| millis(run.pause)),
        ("packets", Median, |run| {
            run.costs.packets as f64 / run.successes as f64
        }),
        ("CPU, us", Median, |run| {
            1e3 * millis(run.costs.cpu_time) / run.successes as f64
        }),
        ("longest pause", Max, |run| millis(run.pause)),
        ("all failures", Sum, |run| run.failures as f64),
    ],
};

const CATCH_UPS: Table<CatchUp> = Table {
    measure: scenarios::catch_up,
    default_runs: 1,
    columns: &[
        ("ready, s", Median, |run| run.time.as_secs_f64()),
        ("leader's CPU, s", Median, |run| {
            (run.leader.cpu_time - run.leader_before.cpu_time).as_secs_f64()
        }),
        ("its added memory, MiB", Median, |run| {
            mib(run.leader.peak_memory_bytes) - mib(run.leader_before.memory_bytes)
        }),
        ("member's CPU, s", Median, |run| {
            run.member.cpu_time.as_secs_f64()
        }),
        ("its writes, MiB", Median, |run| {
            mib(run.member.written_bytes)
        }),
        ("all snapshots", Sum, |run| run.needs_snapshot.into()),
    ],
};

const BACKLOGS: Table<Recovery> = Table {
    measure: scenarios::backlog,
    default_runs: 1,
    columns: &[
        ("pause, ms", Median, |run| millis(run.writers.pause)),
        ("relative rate", Median, Recovery::relative_rate),
        ("backlog at kill", Median, |run| {
            run.at_kill.backlog() as f64
        }),
        ("halfway", Median, |run| run.halfway.backlog() as f64),
        ("at end", Median, |run| run.at_end.backlog() as f64),
        ("all failures", Sum, |run| run.writers.failures as f64),
    ],
};

const SHARES: Table<Shares> = Table {
    measure: overloads::shares,
    default_runs: 1,
    columns: &[
        ("per second", Median, Shares::per_second),
        ("least share", Median, Shares::least_share),
        ("highest p99, ms", Median, |run| {
            millis(run.nodes().map(|node| node.p99).max().unwrap_or_default())
        }),
        ("all failures", Sum, |run| {
            run.nodes().map(|node| node.failures as f64).sum()
        }),
    ],
};

const FULL_DISKS: Table<FullDisks> = Table {
    measure: overloads::full_disks,
    default_runs: 1,
    columns: &[
        ("per second", Median, |run| run.load.per_second()),
        ("backlog, MiB", Median, |run| mib(run.backlog_bytes)),
        ("pause, ms", Median, |run| millis(run.after_kill.pause)),
        ("all failures", Sum, |run| {
            (run.load.failures + run.after_kill.failures) as f64
        }),
    ],
};

pub fn run(arguments: &Arguments) -> Result<()> {
    let mut loads = arguments.loads.clone();
    if loads.is_empty() {
        loads = Load::value_variants().to_vec();
        loads.retain(|load| *load != Load::FullDisks);
    }

    let of_scenario = |scenario| {
        let loads = loads.iter().copied();
        Vec::from_iter(loads.filter(|load| load.scenario() == scenario))
    };
    REQUESTS.print(arguments, &of_scenario(Scenario::Requests))?;
    CATCH_UPS.print(arguments, &of_scenario(Scenario::CatchUp))?;
    BACKLOGS.print(arguments, &of_scenario(Scenario::Backlog))?;
    SHARES.print(arguments, &of_scenario(Scenario::Shares))?;
    FULL_DISKS.print(arguments, &of_scenario(Scenario::FullDisks))
}

impl<Run> Table<Run> {
    /// Runs the loads, and prints their table.
    fn print(&self, arguments: &Arguments, loads: &[Load]) -> Result<()> {
        if loads.is_empty() {
            return Ok(());
        }

        let headings = self.columns.iter().map(|(heading, ..)| heading.to_string());
        self.print_row("load", "build", headings);
        for load in loads {
            self.run_load(arguments, *load)?;
        }
        Ok(())
    }

    /// Runs one load with both builds in turns, and prints their rows.
    fn run_load(&self, arguments: &Arguments, load: Load) -> Result<()> {
        let program = std::env::current_exe()?;
        let measure = |program| (self.measure)(&Cluster::new(program, load, arguments.sizes)?);
        let mut runs = Vec::new();
        let mut baseline_runs = Vec::new();

        for _ in 0..arguments.runs.unwrap_or(self.default_runs) {
            runs.push(measure(&program)?);
            if let Some(baseline) = &arguments.baseline {
                baseline_runs.push(measure(baseline)?);
            }
        }

        let value = load.to_possible_value().ok_or("a load has no name")?;
        let name = value.get_name();
        let figures = self.print_runs(name, "this", &runs);
        if !baseline_runs.is_empty() {
            let baseline = self.print_runs(name, "baseline", &baseline_runs);
            let ratios = figures.iter().zip(baseline).map(|(own, other)| own / other);
            self.print_row(name, "ratio", ratios.map(rounded));
        }
        Ok(())
    }

    /// Prints the row of one build, and returns its figures.
    fn print_runs(&self, load: &str, build: &str, runs: &[Run]) -> Vec<f64> {
        let mut figures = Vec::new();
        for (_, summary, value) in self.columns {
            figures.push(summary.of(runs.iter().map(value).collect()));
        }

        self.print_row(load, build, figures.iter().copied().map(rounded));
        figures
    }

    fn print_row(&self, load: &str, build: &str, cells: impl Iterator<Item = String>) {
        let mut row = format!("{load:20}{build:9}");
        for (cell, (heading, ..)) in cells.zip(self.columns) {
            let width = heading.len().max(9);
            row += &format!("  {cell:>width$}");
        }
        println!("{row}");
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Formats a count in full, and any other number with at least three significant digits.
fn rounded(value: f64) -> String {
    if !value.is_finite() {
        return "-".to_owned();
    }
    if value.fract() == 0.0 {
        return value.to_string();
    }

    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 5.0) as usize;
    format!("{value:.decimals$}")
}
