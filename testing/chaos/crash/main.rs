//! `make crash`: runs all fault tests of the storage engine and reports their results.
//!
//! Most of the tests are in `tests/faults` of raft-rocks. Each can run alone, takes a seed, and
//! writes its counts to the file in `RAFT_ROCKS_REPORT`. This program builds them, runs them at the
//! given scale with a progress bar, and adds the counts up. The report names the tests that this
//! machine cannot run, such as power cuts without root.

mod parts;
mod report;
mod run;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::Parser;

use self::report::Report;

/// Tests a store with kills, power cuts, I/O errors, full disks and corrupt files.
#[derive(Parser)]
// The Makefile passes the flags of the user after its own.
#[command(args_override_self = true)]
struct Arguments {
    /// Number of power cuts; scales the other parts too. From 1,000 on, every I/O point is tested
    #[arg(long, value_name = "N", default_value_t = 160, value_parser = clap::value_parser!(u64).range(20..))]
    rounds: u64,

    /// Seed of all random choices [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,

    /// Run only parts whose names start with NAME; may be repeated
    #[arg(long, value_name = "NAME")]
    part: Vec<String>,

    /// Directory for report.json and the output of each part
    #[arg(long, value_name = "DIR", default_value = "target/crash")]
    out: PathBuf,
}

fn main() -> Result<ExitCode> {
    if run(&Arguments::parse())? {
        Ok(ExitCode::SUCCESS)
    } else {
        Ok(ExitCode::FAILURE)
    }
}

/// Runs the selected parts and returns whether there are no violations.
///
/// # Errors
/// The tests cannot be built or started, or the report cannot be written.
fn run(arguments: &Arguments) -> Result<bool> {
    std::fs::create_dir_all(&arguments.out)
        .with_context(|| format!("creating {}", arguments.out.display()))?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 32));

    let is_selected = |name: &str| {
        arguments.part.is_empty() || arguments.part.iter().any(|prefix| name.starts_with(prefix))
    };
    let parts: Vec<_> = parts::all(arguments.rounds)
        .into_iter()
        .filter(|part| is_selected(part.name))
        .collect();
    anyhow::ensure!(
        !parts.is_empty(),
        "no part has that name; omit --part to run all"
    );

    eprintln!("seed {seed}");
    let mut report = Report::default();
    let programs: BTreeSet<_> = parts.iter().map(|part| part.program).collect();
    for program in programs {
        let path = run::build(program)?;
        for part in parts.iter().filter(|part| part.program == program) {
            let result = run::run(part, &path, seed, &arguments.out)?;
            report.add(part, seed, result);
        }
    }

    let path = arguments.out.join("report.json");
    std::fs::write(&path, report.to_json()?)
        .with_context(|| format!("writing {}", path.display()))?;
    print!("\n{}", report.table());
    println!("{}", path.display());
    Ok(report.is_clean())
}
