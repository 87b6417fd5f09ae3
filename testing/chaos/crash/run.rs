//! Builds and runs the fault tests.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use crate::parts::{Part, Program};

/// Prefix of a test's progress lines, such as `progress: 3/20`.
const PROGRESS: &str = "progress: ";
/// Lines to print of a failed test.
const TAIL_LINES: usize = 15;

/// The result of a part.
pub struct PartResult {
    pub passed: bool,
    /// The counts from the part's report.
    pub counts: BTreeMap<String, u64>,
    /// The tests that this machine cannot run, each with the reason.
    pub skipped: BTreeMap<String, String>,
}

/// Builds a program of tests, and returns its path.
pub fn build(program: Program) -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args([
        "test",
        "--no-run",
        "--message-format=json-render-diagnostics",
    ]);
    command.args(program.selection());

    let built = command.stderr(Stdio::inherit()).output();
    let built = built.context("running cargo to build the tests")?;
    ensure!(built.status.success(), "building the fault tests failed");

    let mut lines = built.stdout.lines().map_while(std::io::Result::ok);
    lines
        .find_map(|line| program_of(&line))
        .context("cargo has built no test program")
}

/// Returns the program from cargo's message about a built test.
fn program_of(message: &str) -> Option<PathBuf> {
    let message: Value = serde_json::from_str(message).ok()?;
    Some(message.get("executable")?.as_str()?.into())
}

/// Runs one part and writes its output to files in `out`.
pub fn run(part: &Part, program: &Path, seed: u64, out: &Path) -> Result<PartResult> {
    let log_path = empty_file(out, part, "log")?;
    let counts_path = empty_file(out, part, "json")?;
    let skipped_path = empty_file(out, part, "skipped")?;
    let mut log = File::options().append(true).open(&log_path)?;

    let bar = progress_bar(part)?;
    let mut child = Command::new(program)
        .arg("--nocapture")
        .args(&part.arguments)
        .envs(part.environment.iter().cloned())
        .env("RAFT_ROCKS_SEED", seed.to_string())
        .env("RAFT_ROCKS_REPORT", &counts_path)
        .env("SKIPPED_TESTS_FILE", &skipped_path)
        .stdout(log.try_clone()?)
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("running {}", program.display()))?;

    let stderr = child.stderr.take().context("no stderr")?;
    for line in BufReader::new(stderr).lines() {
        let line = line.context("reading stderr")?;
        match line.strip_prefix(PROGRESS).and_then(parse_progress) {
            Some((done, total)) => {
                bar.set_length(total);
                bar.set_position(done);
            }
            None => writeln!(log, "{line}").context("writing the log")?,
        }
    }
    let status = child.wait().context("waiting for the test")?;

    let skipped = std::fs::read_to_string(&skipped_path).context("reading the skipped tests")?;
    let result = PartResult {
        passed: status.success(),
        counts: read_counts(&counts_path)?,
        skipped: skipped_tests(&skipped),
    };

    let seconds = bar.elapsed().as_secs();
    bar.finish_and_clear();
    match result.skipped.len() {
        _ if !result.passed => print_tail(part, &log_path)?,
        0 => eprintln!("{:38} ok, {seconds} s", part.name),
        count => eprintln!("{:38} {count} skipped, {seconds} s", part.name),
    }
    Ok(result)
}

/// Creates or empties a file of a part, and returns its absolute path.
fn empty_file(out: &Path, part: &Part, extension: &str) -> Result<PathBuf> {
    let name = part.name.replace([' ', ',', ':', '/'], "-");
    let path = std::path::absolute(out.join(name).with_extension(extension))?;
    File::create(&path).with_context(|| format!("creating {}", path.display()))?;
    Ok(path)
}

/// Parses the lines that `environment::skip` of the test kit writes.
pub fn skipped_tests(lines: &str) -> BTreeMap<String, String> {
    lines
        .lines()
        .filter_map(|line| line.strip_prefix("SKIPPED ")?.split_once(' '))
        .map(|(test, reason)| (test.to_owned(), reason.to_owned()))
        .collect()
}

fn progress_bar(part: &Part) -> Result<ProgressBar> {
    let style = "{prefix:38} {wide_bar} {pos}/{len} {elapsed}";
    let bar = ProgressBar::new(1).with_style(ProgressStyle::with_template(style)?);
    bar.set_prefix(part.name);
    bar.enable_steady_tick(Duration::from_millis(200));
    Ok(bar)
}

/// Returns the two numbers of a text such as `3/20`.
fn parse_progress(text: &str) -> Option<(u64, u64)> {
    let (done, total) = text.trim().split_once('/')?;
    Some((done.parse().ok()?, total.parse().ok()?))
}

fn print_tail(part: &Part, log: &Path) -> Result<()> {
    let text = std::fs::read_to_string(log).context("reading the log")?;
    let lines: Vec<_> = text.lines().collect();
    eprintln!("{} FAILED; last lines of {}:", part.name, log.display());
    for line in lines.iter().skip(lines.len().saturating_sub(TAIL_LINES)) {
        eprintln!("    {line}");
    }
    Ok(())
}

/// Reads the counts of a part. There are none if it has failed before it wrote them.
fn read_counts(path: &Path) -> Result<BTreeMap<String, u64>> {
    let text = std::fs::read_to_string(path).context("reading the counts")?;
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();

    // Each line is an object of counts; a test may write several.
    for line in text.lines() {
        let more: BTreeMap<String, u64> =
            serde_json::from_str(line).with_context(|| format!("reading {}", path.display()))?;
        for (name, value) in more {
            *counts.entry(name).or_default() += value;
        }
    }
    Ok(counts)
}
