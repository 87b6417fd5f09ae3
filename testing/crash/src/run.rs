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

use crate::parts::Part;

/// Prefix of a test's progress lines, such as `progress: 3/20`.
const PROGRESS: &str = "progress: ";
/// Lines to print of a failed test.
const TAIL_LINES: usize = 15;

/// The result of a part.
pub struct PartResult {
    pub passed: bool,
    /// The counts from the part's report.
    pub counts: BTreeMap<String, u64>,
}

/// Builds `tests/faults` and returns its program.
pub fn build() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args([
        "test",
        "--no-run",
        "--message-format=json-render-diagnostics",
    ]);
    // The features of `make test`, so that cargo reuses its build.
    command.args(["--features", "tools,metrics"]);
    command.args(["--test", "faults"]);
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

/// Runs one part and writes its output to a file in `out`.
pub fn run(part: &Part, program: &Path, seed: u64, out: &Path) -> Result<PartResult> {
    let file_name = part.name.replace([' ', ',', ':', '/'], "-");
    let (log_path, counts_path) = (
        out.join(format!("{file_name}.log")),
        out.join(format!("{file_name}.json")),
    );
    if counts_path.exists() {
        std::fs::remove_file(&counts_path).context("deleting the counts of an earlier run")?;
    }
    let counts_path =
        std::path::absolute(&counts_path).context("resolving the path of the counts")?;
    let mut command = Command::new(program);
    command.args(["--nocapture", "--test-threads", "1", part.test]);
    if !part.test.ends_with("::") {
        command.arg("--exact");
    }
    command
        .envs(part.environment.iter().map(|(name, value)| (name, value)))
        .env("RAFT_ROCKS_SEED", seed.to_string())
        .env("RAFT_ROCKS_REPORT", &counts_path)
        // Makes tests fail where they would skip for a missing tool.
        .env("RAFT_ROCKS_FORBID_SKIPS", "true")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let bar = progress_bar(part)?;
    let mut child = command
        .spawn()
        .with_context(|| format!("running {}", program.display()))?;
    let stdout = child.stdout.take().context("no stdout")?;
    let stderr = child.stderr.take().context("no stderr")?;
    let mut log =
        File::create(&log_path).with_context(|| format!("creating {}", log_path.display()))?;
    // stdout has only the few lines of the test harness, which fit into the pipe until the exit.
    for line in BufReader::new(stderr).lines() {
        let line = line.context("reading stderr")?;
        match line.strip_prefix(PROGRESS).and_then(fraction) {
            Some((done, of)) => {
                bar.set_length(of);
                bar.set_position(done);
            }
            None => writeln!(log, "{line}").context("writing the log")?,
        }
    }
    for line in BufReader::new(stdout).lines() {
        writeln!(log, "{}", line.context("reading stdout")?).context("writing the log")?;
    }
    let status = child.wait().context("waiting for the test")?;
    bar.finish();
    if !status.success() {
        print_tail(part, &log_path)?;
    } else if bar.is_hidden() {
        eprintln!("  ok, {} s", bar.elapsed().as_secs());
    }
    Ok(PartResult {
        passed: status.success(),
        counts: counts(&counts_path)?,
    })
}

fn progress_bar(part: &Part) -> Result<ProgressBar> {
    let style = "{prefix:38} {wide_bar} {pos}/{len} {elapsed}";
    let bar = ProgressBar::new(1).with_style(ProgressStyle::with_template(style)?);
    bar.set_prefix(part.name);
    bar.enable_steady_tick(Duration::from_millis(200));
    if bar.is_hidden() {
        eprintln!("{}", part.name);
    }
    Ok(bar)
}

fn fraction(text: &str) -> Option<(u64, u64)> {
    let (done, of) = text.trim().split_once('/')?;
    Some((done.parse().ok()?, of.parse().ok()?))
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

/// Reads the counts of a test; none if it failed before it wrote them.
fn counts(path: &Path) -> Result<BTreeMap<String, u64>> {
    let Ok(text) = std::fs::read_to_string(path) else {
        return Ok(BTreeMap::new());
    };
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
