//! The starts and connections of the guide's program.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::path::Path;
use std::process::Command;

use raft_rocks_testkit::{OutputLines, Process, address_variables, free_addresses, until_blocking};

struct Node {
    process: Process,
    output: OutputLines,
}

impl Node {
    /// Starts a node with the addresses of the nodes from 1 on.
    fn start(dir: &Path, id: u64, addresses: &[String]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_replicated-map"));
        command
            .arg(id.to_string())
            .envs(address_variables(addresses))
            .current_dir(dir);

        let (process, output) = Process::with_lines(&mut command).unwrap();
        Node { process, output }
    }

    fn send(&mut self, line: &str) {
        self.process.send(line).unwrap();
    }

    fn ask(&mut self, request: &str) -> String {
        self.send(request);
        let prefix = format!("{request}: ");
        self.output
            .find_map(|line| Some(line.ok()?.strip_prefix(&prefix)?.to_owned()))
            .unwrap()
    }
}

/// Repeats a request on the nodes in turn until one succeeds, and returns that response.
fn ask_any(nodes: &mut [Node], request: &str) -> String {
    until_blocking(request, || {
        nodes
            .iter_mut()
            .map(|node| node.ask(request))
            .find(|response| response.starts_with("ok"))
    })
}

/// The same command line runs on a new store, after a kill before the operator's command, after a
/// kill of the running node, and after the loss of the store.
#[test]
fn fixed_command_line_restarts_a_node_and_never_bootstraps_one() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = free_addresses(3).unwrap();
    let start = || Node::start(dir.path(), 1, &addresses);
    assert!(start().ask("status").starts_with("refused"));

    let mut node = start();
    node.send("bootstrap");
    assert!(node.ask("status").starts_with("ok"));
    drop(node);
    assert!(start().ask("status").starts_with("ok"));

    std::fs::remove_dir_all(dir.path().join("data")).unwrap();
    assert!(start().ask("status").starts_with("refused"));
}

/// Node 3 starts after the others have elected a leader, and has wrong addresses for both.
///
/// Regression: a node that had missed the join of its leader could never respond to it.
#[test]
fn node_responds_to_a_leader_whose_address_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let mut addresses = free_addresses(5).unwrap();
    let mut majority = [1, 2].map(|id| Node::start(dir.path(), id, &addresses));
    majority.iter_mut().for_each(|node| node.send("bootstrap"));
    ask_any(&mut majority, "append fruit apple");
    for node in &mut majority {
        let refusal = || node.ask("append key").contains("KEY VALUE").then_some(());
        until_blocking("the refusal of the leader's check", refusal);
    }

    // Only the third of the five addresses keeps its place.
    addresses.reverse();
    let mut late = Node::start(dir.path(), 3, &addresses);
    late.send("bootstrap");

    assert!(ask_any(&mut [late], "get fruit").contains("apple"));
}
