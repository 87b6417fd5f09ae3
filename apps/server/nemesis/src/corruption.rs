//! Corruption of the files of one node of three, in many cases.
//!
//! The other two nodes are always healthy, so in each case the node must return as a voter with all
//! data, if need be from an empty directory.
//! Each cluster serves `CASES_PER_CLUSTER` cases. The seed determines
//! all random choices, but not the timing of the nodes, which decides what files exist.

mod case;
mod files;
mod keys;
mod table;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use fastrand::Rng;
use parking_lot::Mutex;
use raft_rocks_testkit::environment::{rng_of_case, seed_or_random};
use raft_rocks_testkit::{memory_dir, scratch};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

pub use files::{Strike, strike, strike_data};
pub use table::Table;

use case::{Case, End, Subject};

use crate::node::Flags;
use crate::process::Program;

const CASES_PER_CLUSTER: u64 = 50;
/// An election takes 10 to 20 ticks.
const TICK_MS: u64 = 40;
const KEEP_ENTRIES: u64 = 50;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Arguments of `corruption`.
#[derive(Args, Clone, Debug)]
pub struct Arguments {
    /// Number of cases
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub cases: u64,
    /// Seed of all random choices [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Run each node in its own process, and kill it as the kernel does
    #[arg(long)]
    pub processes: bool,
    /// Clusters at a time
    #[arg(long, value_name = "N", default_value_t = 12)]
    pub clusters: u64,
    /// Run only the cluster of this case, up to the case
    #[arg(long, value_name = "N")]
    pub only: Option<u64>,
    /// Directory for the nodes [default: in memory]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// The program of the nodes [default: this one]
    #[arg(long, value_name = "FILE", hide = true)]
    pub program: Option<PathBuf>,
}

/// Runs the cases and returns whether every node returned with all data.
///
/// # Errors
/// The arguments are invalid, or a cluster cannot be started.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let table = runtime.block_on(cases(arguments))?;
    Ok(table.is_clean())
}

/// Runs the cases in the current runtime, and prints the results.
///
/// # Errors
/// As [`run`].
pub async fn cases(arguments: &Arguments) -> Result<Table> {
    ensure!(arguments.cases > 0, "--cases must be at least 1");
    ensure!(arguments.clusters > 0, "--clusters must be at least 1");
    let run = Arc::new(Run::new(arguments)?);

    let mut workers = JoinSet::new();
    for _ in 0..arguments.clusters {
        let run = Arc::clone(&run);
        let runtime = Handle::current();
        workers.spawn_blocking(move || runtime.block_on(run.work()));
    }
    while let Some(worked) = workers.join_next().await {
        worked.context("a worker has panicked")??;
    }

    let state = run.state.lock();
    println!("{}", state.table);
    for (reason, count) in &state.reasons {
        println!("{count:>6} x {reason}");
    }
    println!("{} s", run.begun.elapsed().as_secs());
    Ok(state.table.clone())
}

/// Checks that a loss is found: replaces the data of all nodes by older copies.
///
/// # Errors
/// The cluster does not start.
pub async fn finds_rollback(seed: u64) -> Result<bool> {
    let home = scratch()?;
    let mut subject = Subject::start(&Program::Here, home.path(), &flags(0)).await?;
    let found = subject.finds_rollback(&mut Rng::with_seed(seed)).await;
    subject.end().await;
    found
}

/// Returns the flags of a cluster. In every second one, the state is in memory and in snapshot
/// files.
fn flags(cluster: u64) -> Flags {
    let mut flags = Flags::new(TICK_MS, KEEP_ENTRIES);
    flags.has_small_files = true;
    if cluster % 2 == 1 {
        flags.backend = "memory";
    }
    flags
}

struct Run {
    arguments: Arguments,
    seed: u64,
    program: Program,
    dir: PathBuf,
    begun: Instant,
    state: Mutex<State>,
}

struct State {
    table: Table,
    /// The numbers of failed cases by their text, without its digits.
    reasons: std::collections::BTreeMap<String, u64>,
    /// The number of the next cluster that a worker runs.
    next: u64,
    printed: Instant,
}

impl Run {
    fn new(arguments: &Arguments) -> Result<Self> {
        let program = match (&arguments.program, arguments.processes) {
            (_, false) => Program::Here,
            (Some(program), true) => Program::File(program.clone()),
            (None, true) => Program::File(std::env::current_exe()?),
        };

        Ok(Run {
            seed: seed_or_random(arguments.seed),
            program,
            dir: arguments.dir.clone().unwrap_or_else(memory_dir),
            begun: Instant::now(),
            state: Mutex::new(State {
                table: Table::default(),
                reasons: Default::default(),
                next: arguments.only.map_or(0, |only| only / CASES_PER_CLUSTER),
                printed: Instant::now(),
            }),
            arguments: arguments.clone(),
        })
    }

    /// Runs one cluster after the other, until no case is left.
    async fn work(&self) -> Result<()> {
        loop {
            let cluster = {
                let mut state = self.state.lock();
                state.next += 1;
                state.next - 1
            };
            let first = cluster * CASES_PER_CLUSTER;
            let only = self.arguments.only;
            let end = only.map_or(self.arguments.cases, |only| only + 1);
            if first >= end {
                return Ok(());
            }
            self.run_cluster(cluster, first..end.min(first + CASES_PER_CLUSTER))
                .await?;
        }
    }

    /// Starts a cluster, with a second attempt: a timeout on a busy machine is not a failed case.
    async fn start(&self, cluster: u64) -> Result<Subject> {
        let flags = flags(cluster);
        let start = || Subject::start(&self.program, &self.dir, &flags);
        match start().await {
            Err(e) => {
                println!("starting a cluster again: {e:#}");
                start().await
            }
            started => started,
        }
    }

    async fn run_cluster(&self, cluster: u64, cases: std::ops::Range<u64>) -> Result<()> {
        let mut subject = None;
        for number in cases {
            let mut current = match subject.take() {
                Some(subject) => subject,
                None => self.start(cluster).await?,
            };

            let mut rng = rng_of_case(self.seed, number);
            let case = current.run(&mut rng).await;
            let has_failed = matches!(case.end, End::Refused(_) | End::Silent(_));
            self.report(number, &case);
            if has_failed {
                // A later case would fail for the same reason.
                let kept = current.end_and_keep_files().await;
                println!("kept: {}", kept.display());
            } else {
                subject = Some(current);
            }
        }
        if let Some(subject) = subject {
            subject.end().await;
        }
        Ok(())
    }

    fn report(&self, number: u64, case: &Case) {
        let mut state = self.state.lock();
        state.table.add(case);
        let strike = case.strike.as_ref().map(ToString::to_string);
        let strike = strike.unwrap_or_default();

        if let End::Refused(text) | End::Silent(text) = &case.end {
            let name = match case.end {
                End::Silent(_) => "VIOLATION",
                _ => "refused",
            };
            let processes = if self.arguments.processes {
                " --processes"
            } else {
                ""
            };
            println!(
                "{name} in case {number}: {:?}, {strike}: {text}\nrepeat: make server-corruption \
                 CORRUPTION=\"--seed {}{processes} --only {number}\"",
                case.moment, self.seed
            );

            let reason: String = text.chars().filter(|c| !c.is_ascii_digit()).collect();
            let reason = reason.chars().take(150).collect();
            *state.reasons.entry(reason).or_default() += 1;
        } else if self.arguments.only.is_some() {
            println!("case {number}: {:?}, {strike}: {:?}", case.moment, case.end);
        }

        if state.printed.elapsed() > PROGRESS_INTERVAL {
            state.printed = Instant::now();
            let cases = state.table.cases();
            let healed = state.table.healed();
            println!("{cases} cases, {healed} stores replaced");
        }
    }
}
