//! The starts and connections of the guide's program.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use raft_rocks_testkit::until_blocking;

/// A node. The drop kills it.
struct Process {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Starts a node with the addresses of the nodes from 1 on.
    fn start(dir: &Path, id: u64, addresses: &[String]) -> Self {
        let variables = (1..).map(|id| format!("NODE_{id}"));
        let mut child = Command::new(env!("CARGO_BIN_EXE_replicated-map"))
            .arg(id.to_string())
            .envs(variables.zip(addresses))
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Process { child, output }
    }

    fn send(&mut self, line: &str) {
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    fn ask(&mut self, request: &str) -> String {
        self.send(request);
        let prefix = format!("{request}: ");
        self.output
            .find_map(|line| Some(line.unwrap().strip_prefix(&prefix)?.to_owned()))
            .unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

/// Returns free addresses below the ports of outgoing connections.
fn addresses(count: usize) -> Vec<String> {
    let ports = std::iter::repeat_with(|| fastrand::u16(2_000..10_000));
    let listeners = Vec::from_iter(
        ports
            .flat_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
            .take(count),
    );
    listeners
        .iter()
        .map(|listener| listener.local_addr().unwrap().to_string())
        .collect()
}

/// Repeats a request on the nodes in turn until one succeeds, and returns that response.
fn ask_any(nodes: &mut [Process], request: &str) -> String {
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
    let addresses = addresses(3);
    let start = || Process::start(dir.path(), 1, &addresses);
    assert!(start().ask("status").starts_with("refused"));

    let mut node = start();
    node.send("bootstrap");
    assert!(node.ask("status").starts_with("ok"));
    assert!(node.ask("append key").contains("KEY VALUE"));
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
    let mut addresses = addresses(5);
    let mut majority = [1, 2].map(|id| Process::start(dir.path(), id, &addresses));
    majority.iter_mut().for_each(|node| node.send("bootstrap"));
    ask_any(&mut majority, "append fruit apple");

    // Only the third of the five addresses keeps its place.
    addresses.reverse();
    let mut late = Process::start(dir.path(), 3, &addresses);
    late.send("bootstrap");

    assert!(ask_any(&mut [late], "get fruit").contains("apple"));
}
