//! Settings of a test run, and tests that cannot run.

use std::fmt::Display;
use std::fs::File;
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

/// Returns `RAFT_ROCKS_SEED`, or a fixed seed, and prints it for a replay. The long targets of the
/// Makefile set the variable to a new seed.
pub fn seed() -> u64 {
    let seed = var("RAFT_ROCKS_SEED").unwrap_or(1);
    eprintln!("RAFT_ROCKS_SEED={seed}");
    seed
}

/// Returns every fifth of many similar cases, or all of them if `RAFT_ROCKS_ALL_CASES` is `true`,
/// as it is in the long targets of the Makefile.
pub fn some_of<T>(cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    let wants_all = var("RAFT_ROCKS_ALL_CASES").unwrap_or(false);
    cases.into_iter().step_by(if wants_all { 1 } else { 5 })
}

/// Reports that this machine cannot run the current test, which then returns. `scripts/test`
/// collects these lines in the file `SKIPPED_TESTS_FILE`.
///
/// # Panics
/// Under `RAFT_ROCKS_FORBID_SKIPS=true`, which `.ci/run` sets.
pub fn skip(needs: &str, error: impl Display) {
    let is_forbidden = var("RAFT_ROCKS_FORBID_SKIPS").unwrap_or(false);
    assert!(
        !is_forbidden,
        "{needs}: {error} (RAFT_ROCKS_FORBID_SKIPS is set)"
    );

    let thread = std::thread::current();
    let name = thread.name().unwrap_or("a test");
    let line = format!("SKIPPED {name} ({needs}: {error})").replace('\n', " ") + "\n";
    let written = match std::env::var_os("SKIPPED_TESTS_FILE") {
        Some(path) => File::options()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(line.as_bytes())),
        // The test harness hides the output of `eprintln!` in tests that pass.
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    assert!(written.is_ok(), "cannot report {line}: {written:?}");
}
