//! The starts and connections of the guide's program.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::process::Command;

use raft_rocks_testkit::cluster::{Cluster, Program};
use raft_rocks_testkit::{DEADLINE, address_variables, until_blocking};

/// Starts or restarts a node with the addresses of the nodes from 1 on.
fn start<'a>(cluster: &'a Cluster, id: u64, addresses: &[String]) -> &'a Program {
    let mut command = Command::new(env!("CARGO_BIN_EXE_replicated-map"));
    command
        .arg(id.to_string())
        .envs(address_variables(addresses))
        .current_dir(cluster.root());

    let node = cluster.node(id);
    node.start_terminal(&mut command).unwrap();
    node
}

/// Returns the response to a request, and skips those to earlier lines.
fn ask(node: &Program, request: &str) -> String {
    node.send(request).unwrap();

    let prefix = format!("{request}: ");
    std::iter::from_fn(|| node.next_line(DEADLINE))
        .find_map(|line| Some(line.strip_prefix(&prefix)?.to_owned()))
        .unwrap()
}

/// Repeats a request on the nodes in turn until one succeeds, and returns that response.
fn ask_any(nodes: &[&Program], request: &str) -> String {
    until_blocking(request, || {
        nodes
            .iter()
            .map(|node| ask(node, request))
            .find(|response| response.starts_with("ok"))
    })
}

/// The same command line runs on a new store, after a kill before the operator's command, after a
/// kill of the running node, and after the loss of the store.
#[test]
fn fixed_command_line_restarts_a_node_and_never_bootstraps_one() {
    let cluster = Cluster::new(tempfile::tempdir().unwrap(), 3).unwrap();
    let restart = || start(&cluster, 1, cluster.addresses());
    assert!(ask(restart(), "status").starts_with("refused"));

    let node = restart();
    node.send("bootstrap").unwrap();
    assert!(ask(node, "status").starts_with("ok"));
    assert!(ask(restart(), "status").starts_with("ok"));

    node.kill();
    std::fs::remove_dir_all(cluster.root().join("data")).unwrap();
    assert!(ask(restart(), "status").starts_with("refused"));
}

/// Node 3 starts after the others have elected a leader, and has wrong addresses for both.
///
/// Regression: a node that had missed the join of its leader could never respond to it.
#[test]
fn node_responds_to_a_leader_whose_address_it_lacks() {
    let cluster = Cluster::new(tempfile::tempdir().unwrap(), 5).unwrap();
    let majority = [1, 2].map(|id| start(&cluster, id, cluster.addresses()));
    for node in majority {
        node.send("bootstrap").unwrap();
    }
    ask_any(&majority, "append fruit apple");
    for node in majority {
        let refusal = || ask(node, "append key").contains("KEY VALUE").then_some(());
        until_blocking("the refusal of the leader's check", refusal);
    }

    // Only the third of the five addresses keeps its place.
    let mut addresses = cluster.addresses().to_vec();
    addresses.reverse();
    let late = start(&cluster, 3, &addresses);
    late.send("bootstrap").unwrap();

    assert!(ask_any(&[late], "get fruit").contains("apple"));
}
