//! Short runs of the program.
#![cfg(target_os = "linux")]

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-loads");

/// Runs the program once per load, and returns the words of each row of its table.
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
    let words = |line: &str| line.split_whitespace().map(str::to_owned).collect();
    text.lines().skip(1).map(words).collect()
}

#[test]
fn kill_of_the_leader_fails_no_command_of_a_follower() {
    let rows = table(&["failover"]);

    assert_eq!(rows[0].last().unwrap(), "0", "{rows:?}");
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

    let builds = Vec::from_iter(rows.iter().map(|row| row[1].as_str()));
    assert_eq!(builds, ["this", "baseline", "ratio"].repeat(2));
    for figure in rows.iter().flat_map(|row| &row[2..8]) {
        assert!(figure.parse::<f64>().unwrap() > 0.0, "{rows:?}");
    }
}

#[test]
fn five_nodes_and_a_silent_leader_have_their_pauses_measured() {
    let rows = table(&["--millis", "200", "failover-5", "silent-leader"]);

    assert_eq!(rows.len(), 2);
    for row in &rows {
        assert!(row[5].parse::<f64>().unwrap() > 0.0, "{rows:?}");
    }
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

    let snapshots = Vec::from_iter(rows.iter().map(|row| row.last().unwrap()));
    assert_eq!(snapshots, ["1", "0"], "{rows:?}");
}

#[test]
fn both_kills_next_to_a_slow_member_have_a_row() {
    let sizes = ["--backlog-seconds=1", "--recovery-seconds=1"];
    let rows = table(&[&sizes[..], &["backlog-leader", "backlog-follower"]].concat());

    let lens = Vec::from_iter(rows.iter().map(Vec::len));
    assert_eq!(lens, [8, 8], "{rows:?}");
}

#[test]
fn each_node_with_writers_has_a_share_of_a_slow_group() {
    let rows = table(&["--backlog-seconds=3", "throttled", "spread"]);

    assert_eq!(rows.len(), 2);
    for row in &rows {
        assert!(row[3].parse::<f64>().unwrap() > 0.0, "{rows:?}");
    }
}
