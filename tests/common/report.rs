//! Progress and figures for `make crash`. Tests report nothing unless `RAFT_ROCKS_REPORT` is set.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "helpers of tests: each test uses some of them, and a failure may stop it"
)]

use std::io::Write as _;

/// The environment variable with the path of the report file.
const REPORT: &str = "RAFT_ROCKS_REPORT";

/// Prints how many rounds or cases are `done`, out of the total `of`.
pub fn progress(done: u64, of: u64) {
    if std::env::var_os(REPORT).is_some() {
        eprintln!("progress: {}/{of}", done.min(of));
    }
}

/// Appends named counts to the report file, as a line of JSON.
pub fn figures(figures: &[(&str, u64)]) {
    let Some(path) = std::env::var_os(REPORT) else {
        return;
    };
    let fields: Vec<_> = figures
        .iter()
        .map(|(name, value)| format!("\"{name}\": {value}"))
        .collect();
    let mut options = std::fs::File::options();
    let mut file = options.create(true).append(true).open(path).unwrap();

    // A single write, so that the lines of concurrent tests do not mix.
    let line = format!("{{{}}}\n", fields.join(", "));
    file.write_all(line.as_bytes()).unwrap();
}
