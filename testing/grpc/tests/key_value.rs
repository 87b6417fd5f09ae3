//! The three terminals of the chapter "A cluster over gRPC".
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

use raft_rocks_testkit::cluster::{Cluster, Program};
use raft_rocks_testkit::until_blocking;

fn start(cluster: &Cluster, number: u64) -> &Program {
    let mut command = Command::new(env!("CARGO_BIN_EXE_key-value"));
    command.current_dir(cluster.root());
    command
        .arg(format!("data/{number}"))
        .arg(number.to_string());
    command
        .arg(cluster.address(number))
        .args(cluster.addresses());

    let terminal = cluster.node(number);
    terminal.start_terminal(&mut command).unwrap();
    terminal
}

fn ask(terminal: &Program, request: &str) -> String {
    let response = terminal.ask(request).unwrap();
    println!("{request}: {response}");
    response
}

/// Repeats a request, because an election can make it fail.
fn ask_until(terminal: &Program, request: &str, expected: &str) {
    let expected = format!("Ok({expected:?})");
    until_blocking(request, || {
        (ask(terminal, request) == expected).then_some(())
    });
}

#[test]
fn three_processes_form_a_cluster_that_survives_a_kill() {
    let cluster = Cluster::new(tempfile::tempdir().unwrap(), 3).unwrap();
    let [first, second, third] = [1, 2, 3].map(|number| start(&cluster, number));
    for terminal in [first, second, third] {
        ask_until(terminal, "voters", "[]");
    }
    assert_eq!(ask(second, "init"), r#"Ok("created")"#);
    for terminal in [first, second, third] {
        ask_until(terminal, "voters", "[1, 2, 3]");
    }

    ask_until(first, "put colour=blue", "stored");
    for terminal in [first, second] {
        let is_rejected = |text: &String| text.contains("Rejected") && text.contains("KEY=VALUE");
        until_blocking("a refusal", || {
            Some(ask(terminal, "put colour")).filter(is_rejected)
        });
    }

    second.kill();
    ask_until(third, "get colour", "blue");
    ask_until(third, "put colour=red", "stored");
    start(&cluster, 2);
    ask_until(second, "get colour", "red");

    for terminal in [first, second, third] {
        // As by Ctrl-D.
        assert!(terminal.close().unwrap().success());
    }
}
