//! `compare`: runs the scenarios.

mod append;
mod catch_up;
mod open;
mod read;
mod run;
mod skewed;
mod steady;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use raft_rocks_bench::results::Results;
use raft_rocks_bench::{machine, report};

use self::run::{Kind, Run, SCENARIOS, Scenario, progress_bar};
use crate::args::CompareArgs;
use crate::contenders::System;
use crate::entries::Noise;
use crate::logs::Logs;
use crate::settings::Settings;
use crate::summary;

/// Runs the selected scenarios, then writes the report.
pub fn compare(args: &CompareArgs) -> Result<()> {
    let settings = Settings::new(args);
    make_dir("--dir", &settings.dir)?;
    make_dir("--out", &args.out)?;
    ensure!(
        settings.ram_dir.is_dir(),
        "--ram-dir {} does not exist; name a directory in RAM, such as a tmpfs",
        settings.ram_dir.display()
    );

    let scenarios = select(&args.scenario)?;
    let systems = match args.system.as_slice() {
        [] => System::all().to_vec(),
        selected => selected.to_vec(),
    };

    let mut machine = machine::describe(&settings.dir, &settings.ram_dir);
    if let Some(dir) = &settings.volume_dir {
        make_dir("--volume-dir", dir)?;
        machine += &format!("; network volume: {}", machine::describe_volume(dir));
    }

    let by_name = !args.scenario.is_empty();
    let (scenarios, skipped) = skip_impossible(scenarios, &settings, by_name)?;
    let turns = |scenario: &Scenario| {
        let participants = scenario.participants(&systems).len() as u64;
        participants * u64::from(scenario.rounds(&settings))
    };
    let total = scenarios.iter().map(turns).sum();
    ensure!(
        total > 0,
        "the selected systems take part in none of the selected scenarios"
    );

    let mut results = Results {
        setting: format!("Scale: {}. Machine: {machine}.", settings.scale),
        notes: skipped,
        rows: Vec::new(),
    };
    results.notes.push(format!(
        "{} turns of {:?}, {:?} of work before an append, seed {}",
        settings.rounds, settings.burst, settings.work, settings.seed
    ));

    let noise = Noise::new(settings.seed);
    let mut run = Run {
        logs: Logs::new(&settings, &noise),
        progress: progress_bar(total)?,
        results,
        settings,
        systems,
        noise,
    };
    run_all(&mut run, &scenarios)?;
    run.progress.finish_and_clear();
    write_report(&run.results, &args.out).with_context(|| format!("--out {}", args.out.display()))
}

fn write_report(results: &Results, out: &Path) -> Result<()> {
    report::write(results, out, "compare")?;
    fs::write(out.join("summary.svg"), summary::plot(results)?)?;

    println!("\n{}", report::introduction(results));
    println!("{}: compare.md, compare.tsv, summary.svg", out.display());
    Ok(())
}

fn run_all(run: &mut Run, scenarios: &[Scenario]) -> Result<()> {
    // Contenders stay open across the append scenarios, because the warm-up of their reused files
    // takes longer than a scenario.
    append::on_disk(run, scenarios)?;
    append::in_ram(run, scenarios)?;

    for scenario in scenarios {
        match scenario.kind {
            Kind::Append(_) | Kind::AppendCpu(_) => {}
            Kind::Skewed => run.measure(scenario, skewed::skewed)?,
            Kind::ReadCold => run.measure(scenario, read::cold)?,
            Kind::CatchUp => run.measure(scenario, catch_up::catch_up)?,
            Kind::Open(end) => run.measure(scenario, |run, _| open::open(run, scenario, end))?,
            Kind::Steady(load, _) | Kind::Volume(load, _) => {
                run.measure(scenario, |run, _| steady::steady(run, scenario, load))?;
            }
        }
    }
    Ok(())
}

fn make_dir(flag: &str, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("{flag} {}", dir.display()))
}

/// Returns the scenarios whose names start with one of the prefixes, or all if there is no prefix.
fn select(prefixes: &[String]) -> Result<Vec<Scenario>> {
    let names = Vec::from_iter(SCENARIOS.iter().map(|scenario| scenario.name));
    for prefix in prefixes {
        if !names.iter().any(|name| name.starts_with(prefix)) {
            bail!(
                "--scenario {prefix} matches no name; the names are {}",
                names.join(", ")
            );
        }
    }

    let is_selected = |scenario: &Scenario| {
        let starts = |prefix: &String| scenario.name.starts_with(prefix);
        prefixes.is_empty() || prefixes.iter().any(starts)
    };
    Ok(SCENARIOS.iter().copied().filter(is_selected).collect())
}

/// Returns the scenarios that this machine can run, and a note on each of the others. A scenario
/// that was selected by name causes an error instead of a note.
fn skip_impossible(
    scenarios: Vec<Scenario>,
    settings: &Settings,
    by_name: bool,
) -> Result<(Vec<Scenario>, Vec<String>)> {
    let mut skipped = Vec::new();
    let mut possible = Vec::new();
    for scenario in scenarios {
        match scenario.dir(settings) {
            Ok(_) => possible.push(scenario),
            Err(obstacle) if by_name => return Err(obstacle.context(scenario.name)),
            Err(obstacle) => skipped.push(format!("skipped {}: {obstacle:#}", scenario.name)),
        }
    }
    Ok((possible, skipped))
}
