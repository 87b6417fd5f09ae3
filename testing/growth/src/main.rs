//! `make growth`: times calls of the store, the node and the openraft adapter at a usual size and
//! at ten times that.
//!
//! A new measurement is one [`Case`] in a table of [`cases`]. Each run of it gets a new directory,
//! and its set-up is not timed.
//!
//! The subcommand [`hosts`] is `make hosts`.

mod case;
mod cases;
mod clock;
mod hosts;
mod run;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand, value_parser};
use raft_rocks_testkit::results::{Results, Spread};
use raft_rocks_testkit::{memory_dir, report};

use crate::case::Case;
use crate::cases::TABLES;
use crate::run::Run;

const SETTING: &str = "CPU time of all threads in microseconds. The last column is the growth \
                       from N to 10 N: about 10 for a job that grows with N, and otherwise 1.";

/// Times calls at a usual size N and at ten times that; writes growth.tsv and growth.md
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    other: Option<OtherBenchmark>,

    /// Run only the cases whose name or table contains this text
    #[arg(default_value = "")]
    filter: String,

    /// Runs of each case at each size
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,

    /// Directory for the stores; all files are removed afterwards
    #[arg(long, value_name = "DIR", default_value_os_t = memory_dir())]
    dir: PathBuf,

    /// Directory for the report
    #[arg(long, value_name = "DIR", default_value = "target/bench")]
    out: PathBuf,
}

#[derive(Subcommand)]
enum OtherBenchmark {
    /// Compares a Host of many groups with a plain loop and with lone nodes; writes hosts.tsv and hosts.md
    Hosts(hosts::Arguments),
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(OtherBenchmark::Hosts(arguments)) = &arguments.other {
        return hosts::run(arguments);
    }

    let filter = arguments.filter.as_str();
    let mut results = Results {
        setting: SETTING.to_owned(),
        ..Results::default()
    };

    print!("{}", report::introduction(&results));
    for (table, cases) in TABLES {
        for case in cases {
            let is_selected = table.contains(filter) || case.name.contains(filter);
            if is_selected && let Err(error) = add_case(&mut results, table, case, &arguments) {
                results.notes.push(format!("failed: {error:#}"));
            }
        }
        print!("{}", report::table(&results, table));
    }

    fs::create_dir_all(&arguments.out)?;
    report::write(&results, &arguments.out, "growth")?;

    ensure!(results.notes.is_empty(), "{}", results.notes.join("\n"));
    ensure!(!results.rows.is_empty(), "no case matches {filter:?}");
    Ok(())
}

/// Runs a case at both sizes in turns, and adds its two rows.
fn add_case(results: &mut Results, table: &str, case: &Case, arguments: &Arguments) -> Result<()> {
    let mut usual = Vec::new();
    let mut tenfold = Vec::new();
    for _ in 0..arguments.rounds {
        usual.push(measure(case, case.n, &arguments.dir)?);
        tenfold.push(measure(case, 10 * case.n, &arguments.dir)?);
    }

    // The report divides the first system by the second.
    let figure = format!("{}; N = {}", case.name, case.n);
    results.add(table, "10 N", [(&*figure, Spread::of(tenfold))]);
    results.add(table, "N", [(&*figure, Spread::of(usual))]);
    Ok(())
}

/// Runs a case once in a new directory below `parent`, and returns its time in microseconds.
fn measure(case: &Case, n: u64, parent: &Path) -> Result<f64> {
    let run = Run::new(n, parent)?;
    let time = (case.measure)(&run).with_context(|| format!("{}; N = {n}", case.name))?;
    Ok(time.as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_case_runs_at_a_small_size() {
        for case in TABLES.iter().flat_map(|(_, cases)| *cases) {
            // A case fails if one of its calls does, or if a refusal is missing.
            let measured = measure(case, case.n.min(20), &memory_dir());

            assert!(measured.is_ok(), "{measured:?}");
        }
    }
}
