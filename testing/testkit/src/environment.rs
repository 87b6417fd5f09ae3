//! Settings of a test run, and tests that cannot run.

use std::fmt::Display;
use std::io::Write as _;
use std::str::FromStr;

/// Reads a setting from the environment.
///
/// # Panics
/// The value does not parse.
pub fn var<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text}")))
}

/// Returns `RAFT_ROCKS_SEED`, or a random seed, and prints it for a replay.
pub fn seed() -> u64 {
    let seed = var("RAFT_ROCKS_SEED").unwrap_or_else(|| fastrand::u64(..));
    eprintln!("RAFT_ROCKS_SEED={seed}");
    seed
}

/// Reports that this machine cannot run the current test, which then returns. `scripts/test` counts
/// these lines.
///
/// # Panics
/// Under `CI=true`, where every test has to run.
pub fn skip(needs: &str, error: impl Display) {
    let is_ci = std::env::var("CI").is_ok_and(|ci| ci == "true");
    assert!(!is_ci, "{needs}: {error}");
    let thread = std::thread::current();
    let line = format!(
        "\nSKIPPED {} ({needs}: {error})\n",
        thread.name().unwrap_or("a test")
    );
    // The test harness hides the output of `eprintln!` in tests that pass.
    drop(std::io::stderr().write_all(line.as_bytes()));
}
