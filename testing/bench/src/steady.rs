//! The costs that warmed-up bursts hide: those of a steady load, and those of a start.
//!
//! Each run has a process of its own, which may be another build of this program. The contenders
//! take turns.

mod arrivals;
mod figures;
mod policies;
mod sliding;
mod starts;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Parser};
use raft_rocks_bench::harness::{idle, take_turns};
use raft_rocks_bench::machine::file_system;
use raft_rocks_bench::report;
use raft_rocks_bench::results::Results;
use serde::{Deserialize, Serialize};

use self::figures::Figures;
use crate::contenders::System;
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
#[command(args_override_self = true)]
enum Load {
    /// Latency of synced appends at a fixed rate, through flushes and deletions
    Paced(sliding::Paced),
    /// Synced appends at random times, or of clients that return; needs --system raft-rocks,raft-engine-writer
    Arrivals(arrivals::Arrivals),
    /// Disk use, bytes and CPU time of logs that are appended to and compacted
    Sliding(sliding::Sliding),
    /// Latency of the first synced appends after an open
    FirstWrites(starts::FirstWrites),
    /// Time from the open after a kill to the first durable append, and then for a follower to catch up
    Killed(starts::Killed),
    /// Appends per second under each fsync policy; needs --system raft-rocks
    Policies(policies::Policies),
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
pub struct Entrant {
    pub name: String,
    program: PathBuf,
    system: System,
    pub runs: Vec<Vec<(String, f64)>>,
}

impl Entrant {
    fn new(name: String, program: &Path, system: System) -> Self {
        Entrant {
            name,
            program: program.to_owned(),
            system,
            runs: Vec::new(),
        }
    }

    /// Runs the load. The figures of a load with a kill are the means over the fill levels of the
    /// WAL.
    fn run(&self, args: &SteadyArgs) -> Result<Figures> {
        let Load::Killed(load) = args.load else {
            return self.run_once(&args.load, args);
        };

        let mut runs = Vec::new();
        for level in load.levels() {
            runs.push(self.run_once(&Load::Killed(level), args)?.0);
        }
        Ok(Figures::means(&runs))
    }

    /// Runs a load in a child process, on a new store.
    fn run_once(&self, load: &Load, args: &SteadyArgs) -> Result<Figures> {
        let dir = tempfile::tempdir_in(&args.dir)?;
        let json = serde_json::to_string(load)?;
        let command = || {
            let mut command = Command::new(&self.program);
            command
                .args(["steady-run", &json, self.system.name()])
                .arg(dir.path())
                .stderr(Stdio::inherit());
            command
        };

        let mut figures = Figures::default();
        if let Load::Killed(_) = load {
            let seconds = starts::kill_when_prepared(command().arg("--prepare"))?;
            figures.add("CPU time of the writes, s", seconds);
        }

        idle(Duration::from_millis(args.pause_ms));
        let output = command().output()?;
        ensure!(output.status.success(), "{}", output.status);
        let Figures(measured) = serde_json::from_slice(&output.stdout)?;
        figures.0.extend(measured);
        Ok(figures)
    }
}

/// Runs all contenders in turns, and prints a table.
pub fn compare(args: &SteadyArgs) -> Result<()> {
    const SCENARIO: &str = "steady";
    let mut results = Results::default();
    for entrant in measure(args)? {
        results.add_runs(SCENARIO, &entrant.name, &entrant.runs);
    }

    print!("{}", report::table(&results, SCENARIO));
    println!("\nFile system: {}", file_system(&args.dir));
    Ok(())
}

/// Runs the systems in turns. `load` has the arguments of `steady`.
pub fn run_load(
    settings: &Settings,
    dir: &Path,
    systems: &[System],
    load: &str,
    runs: u32,
) -> Result<Vec<Entrant>> {
    if systems.is_empty() {
        return Ok(Vec::new());
    }

    let parse = |more| Load::try_parse_from(format!("steady {load} {more}").split_whitespace());
    let smoke_args = match parse("")? {
        Load::Paced(_) => "--live-mib=3 --written-mib=9 --aged-mib=1 --mib-per-second=1000",
        Load::Arrivals(_) => "--duration-ms=40 --aged-mib=1",
        Load::Sliding(_) => "--live-mib=1 --written-mib=2",
        Load::FirstWrites(_) => "--appends=3 --aged-mib=1",
        Load::Killed(_) => "--written-mib=1 --levels=1",
        Load::Policies(_) => "--burst-ms=5",
    };
    let extra_args = if settings.scale == "smoke" {
        smoke_args
    } else {
        ""
    };

    measure(&SteadyArgs {
        load: parse(extra_args)?,
        dir: dir.to_owned(),
        system: systems.to_vec(),
        other_build: Vec::new(),
        runs,
        pause_ms: settings.steady_pause.as_millis().try_into()?,
    })
}

/// Returns each contender with its runs.
fn measure(args: &SteadyArgs) -> Result<Vec<Entrant>> {
    let this_program = std::env::current_exe().context("finding this program")?;
    let first = *args.system.first().context("--system names no contender")?;

    let mut entrants = Vec::new();
    for &system in &args.system {
        let name = system.name().to_owned();
        entrants.push(Entrant::new(name, &this_program, system));
    }
    for program in &args.other_build {
        let name = program.display().to_string();
        entrants.push(Entrant::new(name, program, first));
    }

    fs::create_dir_all(&args.dir).context("creating --dir")?;
    let seed = 1;
    take_turns(&mut entrants, args.runs, seed, |entrant| {
        let figures = entrant
            .run(args)
            .with_context(|| format!("running {}", entrant.name))?;
        entrant.runs.push(figures.0);
        Ok(())
    })?;
    Ok(entrants)
}

/// Runs one contender once, and prints its figures as JSON.
pub fn run(args: &RunArgs) -> Result<()> {
    let store = args.system.store();
    let dir = &args.dir;

    let figures = match serde_json::from_str(&args.load)? {
        Load::Paced(load) => load.run(store, dir)?,
        Load::Arrivals(load) => load.run(store, dir)?,
        Load::Sliding(load) => load.run(store, dir)?,
        Load::FirstWrites(load) => load.run(store, dir)?,
        Load::Killed(load) if args.prepare => return load.prepare(store, dir),
        Load::Killed(load) => load.run(store, dir)?,
        Load::Policies(_) if args.system != System::RaftRocks => {
            bail!("this load needs --system raft-rocks")
        }
        Load::Policies(load) => load.run(dir)?,
    };

    println!("{}", serde_json::to_string(&figures)?);
    Ok(())
}
