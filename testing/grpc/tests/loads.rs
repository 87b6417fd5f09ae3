//! Short runs of the program.
#![cfg(target_os = "linux")]

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-loads");

/// Runs the program once per load, and returns the cells of each row of its tables.
#[expect(clippy::unwrap_used, reason = "a test may stop")]
fn table(arguments: &[&str]) -> Vec<Vec<String>> {
    let mut command = Command::new(PROGRAM);
    let output = command
        .args(["--runs", "1"])
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let text = String::from_utf8(output.stdout).unwrap();
    let cells = |line: &str| line.split('|').map(|cell| cell.trim().to_owned()).collect();
    let rows = text.lines().filter_map(|line| line.strip_prefix("| "));
    rows.map(cells).collect()
}

const SYSTEM: usize = 1;
const VALUE: usize = 2;
const RATIO: usize = 5;

/// Returns one cell of each row of a figure.
fn column<'a>(rows: &'a [Vec<String>], figure: &str, cell: usize) -> Vec<&'a str> {
    let rows = rows
        .iter()
        .filter(|row| row.first().is_some_and(|name| name == figure));
    rows.filter_map(|row| row.get(cell))
        .map(String::as_str)
        .collect()
}

fn count_positive(cells: &[&str]) -> usize {
    let numbers = cells
        .iter()
        .flat_map(|cell| cell.replace(',', "").parse::<f64>());
    numbers.filter(|number| *number > 0.0).count()
}

#[test]
fn kill_of_the_leader_fails_no_command_of_a_follower() {
    let rows = table(&["failover"]);

    assert_eq!(column(&rows, "failures", VALUE), ["0"], "{rows:?}");
}

#[test]
fn table_compares_each_kind_of_client_with_a_baseline() {
    let rows = table(&[
        "--millis",
        "1000",
        "--baseline",
        PROGRAM,
        "arrivals",
        "reads",
    ]);

    for figure in [
        "per second",
        "p50, ms",
        "p99, ms",
        "pause, ms",
        "packets",
        "CPU, us",
    ] {
        let builds = column(&rows, figure, SYSTEM);
        assert_eq!(builds, ["this build", "baseline"].repeat(2));
        assert_eq!(count_positive(&column(&rows, figure, VALUE)), 4, "{rows:?}");
        assert_eq!(count_positive(&column(&rows, figure, RATIO)), 2, "{rows:?}");
    }
}

#[test]
fn five_nodes_and_a_silent_leader_have_their_pauses_measured() {
    let rows = table(&["--millis", "200", "failover-5", "silent-leader"]);

    let pauses = column(&rows, "pause, ms", VALUE);
    assert_eq!(count_positive(&pauses), 2, "{rows:?}");
}

/// The program fails if the rows differ.
#[test]
fn new_member_needs_a_snapshot_and_a_returning_one_does_not() {
    let sizes = [
        "--state-mib=1",
        "--absence-seconds=0",
        "--missed-writes=300",
    ];
    let rows = table(&[&sizes[..], &["join", "return"]].concat());

    let snapshots = column(&rows, "snapshots", VALUE);
    assert_eq!(snapshots, ["1", "0"], "{rows:?}");
}

#[test]
fn both_kills_next_to_a_slow_member_have_a_row() {
    let sizes = ["--backlog-seconds=1", "--recovery-seconds=1"];
    let rows = table(&[&sizes[..], &["backlog-leader", "backlog-follower"]].concat());

    // Each table has a header and six figures.
    assert_eq!(rows.len(), 2 * 7, "{rows:?}");
    assert_eq!(column(&rows, "relative rate", VALUE).len(), 2, "{rows:?}");
}

#[test]
fn each_node_with_writers_has_a_share_of_a_slow_group() {
    let rows = table(&["--backlog-seconds=3", "throttled", "spread"]);

    let shares = column(&rows, "least share", VALUE);
    assert_eq!(count_positive(&shares), 2, "{rows:?}");
}
