//! Runs simulations of many seeds, or one with its trace.
//!
//! ```text
//! cargo run --release -p raft-rocks-sim -- --seeds 1000
//! cargo run --release -p raft-rocks-sim -- --seed 17
//! ```
#![allow(clippy::print_stdout, reason = "it reports to a terminal")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use raft_rocks_sim::{COUNTED, Options, Report, Violation};

/// Runs clusters of the driver's replicas under simulated time, faults and clients, and checks Raft's
/// rules after every event.
#[derive(Parser)]
struct Arguments {
    /// Replay this seed, and print its trace
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// How many seeds to run
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed. Default: a random one
    #[arg(long)]
    from: Option<u64>,
    /// Events per seed and group before the faults end
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(500..))]
    events: u64,
    /// Use durable stores in new directories here, preferably on a RAM disk
    #[arg(long)]
    durable: Option<PathBuf>,
    /// The number of threads. Default: one per processor
    #[arg(long)]
    jobs: Option<usize>,
    /// Continue after a violation
    #[arg(long)]
    keep_going: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let violations = match arguments.seed {
        Some(seed) => replay(seed, &arguments),
        None => run_many(&arguments),
    };
    match violations {
        0 => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn run_one(seed: u64, arguments: &Arguments) -> Result<Report, Box<Violation>> {
    let mut options = Options::new(seed);
    options.events = arguments.events;
    // Only the replay of a single seed prints its trace.
    options.trace = arguments.seed.is_some();

    let scratch = arguments.durable.as_ref().map(|dir| {
        let made = tempfile::Builder::new().prefix("sim-").tempdir_in(dir);
        made.unwrap_or_else(|e| panic!("cannot make a directory in {}: {e}", dir.display()))
    });
    options.durable_dir = scratch.as_ref().map(|dir| dir.path().to_owned());
    raft_rocks_sim::run(&options)
}

/// Runs one seed, prints its trace, and returns the number of violations.
fn replay(seed: u64, arguments: &Arguments) -> u64 {
    let (trace, end, violations) = match run_one(seed, arguments) {
        Ok(report) => {
            let end = format!("seed {seed}: {} events, no violation", report.events);
            (report.trace, end, 0)
        }
        Err(violation) => (violation.trace.clone(), violation.to_string(), 1),
    };
    for line in trace {
        println!("{line}");
    }
    println!("{end}");
    violations
}

#[derive(Default)]
struct Totals {
    /// The seeds that have run. A violation may end the run early.
    seeds: u64,
    events: u64,
    answered: u64,
    committed: u64,
    counts: BTreeMap<&'static str, u64>,
    violations: u64,
}

/// Runs a range of seeds on several threads, and returns the number of violations.
fn run_many(arguments: &Arguments) -> u64 {
    let from = arguments.from.unwrap_or_else(|| fastrand::u64(..1 << 48));
    println!("seeds {from} to {}", from + arguments.seeds - 1);
    let bar = ProgressBar::new(arguments.seeds);
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {eta} left {msg}")
    {
        bar.set_style(style);
    }

    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let begun = Instant::now();
    let processors = std::thread::available_parallelism().map_or(1, Into::into);
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs.unwrap_or(processors) {
            scope.spawn(|| work(arguments, from, &next, &totals, &bar));
        }
    });
    bar.finish_and_clear();

    let totals = totals.into_inner().unwrap_or_else(|e| e.into_inner());
    print_totals(&totals, begun);
    totals.violations
}

/// Runs seeds on this thread until none is left. `next` is the next seed's offset from `from`.
fn work(
    arguments: &Arguments,
    from: u64,
    next: &AtomicU64,
    totals: &Mutex<Totals>,
    bar: &ProgressBar,
) {
    loop {
        let offset = next.fetch_add(1, Ordering::Relaxed);
        if offset >= arguments.seeds {
            return;
        }

        let outcome = run_one(from + offset, arguments);
        let mut totals = totals.lock().unwrap_or_else(|e| e.into_inner());
        totals.seeds += 1;
        match outcome {
            Ok(report) => totals.add(&report),
            Err(violation) => {
                totals.violations += 1;
                bar.suspend(|| println!("VIOLATION: {violation}"));
                if !arguments.keep_going {
                    next.store(arguments.seeds, Ordering::Relaxed);
                }
            }
        }
        bar.inc(1);
    }
}

impl Totals {
    fn add(&mut self, report: &Report) {
        self.events += report.events;
        self.answered += report.answered;
        self.committed += report.committed;
        for (what, count) in &report.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

fn print_totals(totals: &Totals, begun: Instant) {
    for &what in COUNTED {
        let count = totals.counts.get(what).copied().unwrap_or(0);
        println!("{what:32} {count:>10}");
    }
    println!(
        "{} seeds in {:.0?}: {} events, {} entries committed, {} operations answered, {} violations",
        totals.seeds,
        begun.elapsed(),
        totals.events,
        totals.committed,
        totals.answered,
        totals.violations
    );
}
