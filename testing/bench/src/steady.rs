//! The costs that warmed-up bursts hide: those of a steady load, and those of a start.
//!
//! Each run has a process of its own, which may be another build of this program. The contenders take turns.

mod figures;
mod sliding;
mod starts;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, Parser};
use serde::{Deserialize, Serialize};

use self::figures::Figures;
use crate::contenders::System;
use crate::harness::{idle, percentile, take_turns};
use crate::settings::Settings;

/// Arguments of `steady`.
#[derive(Args)]
pub struct SteadyArgs {
    #[command(subcommand)]
    load: Load,

    /// Directory for the stores; all files are removed afterwards
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "target/bench/data"
    )]
    dir: PathBuf,

    /// The contenders
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        value_delimiter = ',',
        default_value = "raft-rocks,raft-engine"
    )]
    system: Vec<System>,

    /// Another build of this program, which runs the first contender too; may be repeated
    #[arg(long, global = true, value_name = "PROGRAM")]
    other_build: Vec<PathBuf>,

    /// Runs per contender; the table has their median, minimum and maximum
    #[arg(long, global = true, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,

    /// Pause before each run, in which the disk finishes the deletions of the previous one
    #[arg(long, global = true, value_name = "MS", default_value_t = 3000)]
    pause_ms: u64,
}

#[derive(Parser, Serialize, Deserialize)]
enum Load {
    /// Latency of synced appends at a fixed rate, through flushes and deletions
    Paced(sliding::Paced),
    /// Disk use, bytes and CPU time of logs that are appended to and compacted
    Sliding(sliding::Sliding),
    /// Latency of the first synced appends after an open
    FirstWrites(starts::FirstWrites),
    /// Time from the open after a kill to the first durable append
    Killed(starts::Killed),
}

/// Arguments of one run.
#[derive(Args)]
pub struct RunArgs {
    /// The load as JSON.
    load: String,
    system: System,
    dir: PathBuf,
    /// Write the log for a kill, print a line, and wait
    #[arg(long)]
    prepare: bool,
}

/// A system in one build, and the results of its runs.
struct Entrant {
    name: String,
    program: PathBuf,
    system: System,
    runs: Vec<Figures>,
}

impl Entrant {
    fn run(&self, load: &Load, dir: &Path) -> Result<Figures> {
        let json = serde_json::to_string(load)?;
        let command = || {
            let mut command = Command::new(&self.program);
            command
                .args(["steady-run", &json, self.system.name()])
                .arg(dir)
                .stderr(Stdio::inherit());
            command
        };
        if let Load::Killed(_) = load {
            starts::kill_when_prepared(command().arg("--prepare"))?;
        }
        let output = command().output()?;
        ensure!(output.status.success(), "{}", output.status);
        Ok(serde_json::from_slice(&output.stdout)?)
    }
}

/// Runs all contenders in turns, and prints a table.
pub fn compare(args: &SteadyArgs) -> Result<()> {
    print!("{}", figures::table(&measure(args)?));
    Ok(())
}

/// Returns the median of one figure for each system, under the load of this name.
pub fn medians(
    settings: &Settings,
    systems: &[System],
    load: &str,
    figure: &str,
) -> Result<Vec<f64>> {
    if systems.is_empty() {
        return Ok(Vec::new());
    }
    let minimal = if load == "first-writes" {
        "--appends=3"
    } else {
        "--live-mib=1"
    };
    let size = (settings.scale == "smoke").then_some(minimal);
    let columns = measure(&SteadyArgs {
        load: Load::try_parse_from(["steady", load].into_iter().chain(size))?,
        dir: settings.dir.clone(),
        system: systems.to_vec(),
        other_build: Vec::new(),
        runs: settings.steady_rounds,
        pause_ms: settings.settle.as_millis().try_into()?,
    })?;
    Ok(columns
        .iter()
        .map(|(_, runs)| percentile(&figures::sorted(figure, runs), 50))
        .collect())
}

/// Returns the name and the runs of each contender.
fn measure(args: &SteadyArgs) -> Result<Vec<(String, Vec<Figures>)>> {
    let this = std::env::current_exe().context("finding this program")?;
    let first = *args.system.first().context("--system names no contender")?;
    let own = args
        .system
        .iter()
        .map(|system| (system.name().to_owned(), &this, *system));
    let others = args
        .other_build
        .iter()
        .map(|program| (program.display().to_string(), program, first));
    let entrants = own.chain(others).map(|(name, program, system)| Entrant {
        name,
        program: program.clone(),
        system,
        runs: Vec::new(),
    });
    let mut entrants: Vec<_> = entrants.collect();
    fs::create_dir_all(&args.dir).context("creating --dir")?;
    take_turns(&mut entrants, args.runs, 1, |entrant| {
        let dir = tempfile::tempdir_in(&args.dir)?;
        idle(Duration::from_millis(args.pause_ms));
        let figures = entrant.run(&args.load, dir.path());
        entrant
            .runs
            .push(figures.with_context(|| format!("running {}", entrant.name))?);
        Ok(())
    })?;
    Ok(entrants
        .into_iter()
        .map(|entrant| (entrant.name, entrant.runs))
        .collect())
}

/// Runs one contender once, and prints its figures as JSON.
pub fn run(args: &RunArgs) -> Result<()> {
    let (store, dir) = (
        args.system.store().context("the system has no files")?,
        &args.dir,
    );
    let figures = match serde_json::from_str(&args.load)? {
        Load::Paced(load) => load.run(store, dir)?,
        Load::Sliding(load) => load.run(store, dir)?,
        Load::FirstWrites(load) => load.run(store, dir)?,
        Load::Killed(load) if args.prepare => return load.prepare(store, dir),
        Load::Killed(load) => load.run(store, dir)?,
    };
    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}
