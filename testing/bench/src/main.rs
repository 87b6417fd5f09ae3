//! `raft-rocks-bench`: compares raft-rocks with its peers in one process.
//!
//! Absolute times describe the machine more than the engine, and the speed of a shared disk changes
//! within seconds. So all contenders are open at once and take turns in short bursts; the results
//! are medians over many turns, to be read as ratios.
//!
//! A new measurement takes a line in `scenarios::run::SCENARIOS`. All its figures then appear in
//! the report of `compare`, and a line in `summary::rows::TABLES` puts one into the documents.

mod args;
mod child;
mod clients;
mod contenders;
mod entries;
mod logs;
mod scenarios;
mod settings;
mod soak;
mod steady;
mod summary;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::args::{CompareArgs, SoakArgs};

/// The benchmark uses jemalloc, as TiKV does. Contenders with a writer thread free memory that
/// other threads have allocated, which causes lock contention in glibc's allocator.
#[cfg(not(feature = "system-allocator"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Measures raft-rocks and its peers on this machine.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Compares storage engines; writes compare.tsv, compare.md and summary.svg
    Compare(Box<CompareArgs>),
    /// Puts the results of `compare` into the plot and the tables of the documents; run it in the
    /// root of the repository
    Publish {
        /// The results of a run with all scenarios and systems
        #[arg(default_value = "target/bench/compare.tsv")]
        results: PathBuf,
    },
    /// Checks that disk use, memory, descriptors and tables do not grow with history; writes soak.svg
    Soak(SoakArgs),
    /// Compares storage engines, or builds of this one, under a steady load and at their start
    Steady(steady::SteadyArgs),
    /// Runs one contender of `steady` once
    #[command(hide = true)]
    SteadyRun(steady::RunArgs),
    /// Runs one load of scripts/instructions
    #[command(hide = true)]
    Child(child::Task),
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Compare(args) => scenarios::compare(&args),
        Command::Publish { results } => summary::publish(&results),
        Command::Soak(args) => soak::run(&args),
        Command::Steady(args) => steady::compare(&args),
        Command::SteadyRun(args) => steady::run(&args),
        Command::Child(task) => child::run(&task),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("raft-rocks-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}
