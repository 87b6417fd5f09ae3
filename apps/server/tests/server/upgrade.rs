//! Clusters that mix the last release with the current build, under load.
//!
//! `make upgrade` builds the release from the history, and runs the ignored tests. Whenever a node
//! needs a snapshot, all other members run one build. No election can thus change the build that
//! sends it.

mod load;

use std::path::PathBuf;

use raft_rocks_server::testing::{Server, command, start_cluster};
use raft_rocks_testkit::cluster::Cluster;
use raft_rocks_testkit::{Signal, until_blocking};
use serde_json::Value;
use tempfile::TempDir;

use self::load::Load;
use crate::harness::{PROGRAM, http, until_reply};

/// The log is so short that a member soon needs a snapshot.
const FLAGS: &str = "--keep-entries 50 --tick-ms 50 --reserve-mib 0";

/// The writes that each node has to acknowledge in each step.
const WRITES_PER_STEP: usize = 20;

#[test]
#[ignore = "needs the last release; run `make upgrade`"]
fn rolling_upgrade_from_the_release_loses_no_write() {
    upgrade_node_by_node(&Build::release(), &Build::current());
}

#[test]
#[ignore = "needs the last release; run `make upgrade`"]
fn current_build_joins_a_cluster_of_the_release() {
    join(&Build::release(), &Build::current());
}

#[test]
#[ignore = "needs the last release; run `make upgrade`"]
fn release_joins_a_cluster_of_the_current_build() {
    join(&Build::current(), &Build::release());
}

/// Runs the steps of the upgrade in a clone without the history too.
#[test]
fn rolling_restart_with_snapshots_loses_no_write() {
    upgrade_node_by_node(&Build::current(), &Build::current());
}

fn upgrade_node_by_node(old: &Build, new: &Build) {
    let mut cluster = LoadedCluster::start(old, 3);

    // The first new member gets a snapshot from an old leader.
    cluster.stop(3);
    cluster.restart_with_snapshot(3, new, old);
    cluster.write_under_each_leader();

    // It crashes while old members forward writes to it.
    cluster.crash_as_leader(3);
    cluster.restart(3, new);

    cluster.stop(2);
    cluster.restart(2, new);
    cluster.write_under_each_leader();

    // The last old member crashes likewise, and gets a snapshot from a new leader.
    cluster.crash_as_leader(1);
    cluster.restart_with_snapshot(1, old, new);
    cluster.write_under_each_leader();

    // It is upgraded while it leads, so it hands over to a new member.
    cluster.write_under(1);
    cluster.stop(1);
    cluster.restart(1, new);
    cluster.finish();
}

/// Lets an empty node join two members whose logs are compacted.
fn join(members: &Build, joiner: &Build) {
    let mut cluster = LoadedCluster::start(members, 2);
    cluster.wait_for_compaction(3);
    let sent_before = cluster.snapshots_sent_by_others(3);

    let flags = format!("--join {} {FLAGS}", cluster.node(1).peer);
    let node = Server::start(&joiner.program, &cluster.processes, 3, &flags);
    cluster.load.add_writer(&node);
    cluster.nodes.push(node);

    cluster.check_start(3, joiner);
    cluster.check_transfer(3, members, sent_before);
    cluster.write_under_each_leader();
    cluster.finish();
}

struct Build {
    program: PathBuf,
    /// The version in the status of its nodes.
    version: String,
}

impl Build {
    fn current() -> Build {
        Build {
            program: PROGRAM.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    fn release() -> Build {
        let program = std::env::var_os("RELEASE_SERVER");
        let program =
            program.unwrap_or_else(|| panic!("RELEASE_SERVER is unset; run `make upgrade`"));

        let output = command(&program).arg("--version").output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        let version = output.split_whitespace().last().unwrap().to_owned();
        assert_ne!(version, Build::current().version);

        Build {
            program: program.into(),
            version,
        }
    }
}

/// Nodes with a writer for each. The methods take the id of a node.
struct LoadedCluster {
    load: Load,
    /// The node with the id 1 is the first.
    nodes: Vec<Server>,
    processes: Cluster,
}

impl LoadedCluster {
    fn start(build: &Build, count: u64) -> LoadedCluster {
        let processes = Cluster::new(TempDir::new().unwrap(), 3).unwrap();
        let nodes = start_cluster(&build.program, &processes, count, FLAGS);

        let mut load = Load::default();
        for node in &nodes {
            load.add_writer(node);
        }
        load.wait_for_writes(WRITES_PER_STEP);
        LoadedCluster {
            load,
            nodes,
            processes,
        }
    }

    fn node(&self, id: usize) -> &Server {
        &self.nodes[id - 1]
    }

    fn others(&self, id: usize) -> impl Iterator<Item = &Server> {
        let ids = (1..=self.nodes.len()).filter(move |&other| other != id);
        ids.map(|other| self.node(other))
    }

    /// Stops a node as an operator would.
    fn stop(&self, id: usize) {
        let process = &self.node(id).process;
        process.signal(Signal::SIGTERM).unwrap();
        assert!(process.wait().success());
    }

    fn crash_as_leader(&self, id: usize) {
        self.write_under(id);
        self.node(id).process.kill();
    }

    fn restart(&mut self, id: usize, build: &Build) {
        let node = &mut self.nodes[id - 1];
        node.program.clone_from(&build.program);
        node.restart("");
        self.check_start(id, build);
    }

    /// Keeps a stopped node down until it needs a snapshot, which a leader with the build `sender`
    /// has to send.
    fn restart_with_snapshot(&mut self, id: usize, build: &Build, sender: &Build) {
        self.wait_for_compaction(id);
        let sent_before = self.snapshots_sent_by_others(id);

        self.restart(id, build);
        self.check_transfer(id, sender, sent_before);
    }

    /// Waits until no other member has the entry that an absent node needs next.
    fn wait_for_compaction(&self, absent: usize) {
        let last_indexes = self
            .others(absent)
            .map(|node| raft_value(node, "last_index"));
        let needed = last_indexes.max().unwrap() + 1;

        for node in self.others(absent) {
            until_blocking("a compacted log", || {
                (raft_value(node, "first_index") > needed).then_some(())
            });
        }
    }

    fn snapshots_sent_by_others(&self, id: usize) -> u64 {
        self.others(id).map(|node| snapshots(node, "sent")).sum()
    }

    /// Asserts that a started node runs `build`, takes writes, and has all earlier ones. A later
    /// snapshot could hide a loss.
    fn check_start(&self, id: usize, build: &Build) {
        let node = self.node(id);
        node.wait_until_ready();
        assert_eq!(version(node), build.version);

        self.load.check(node);
        self.load.wait_for_writes(WRITES_PER_STEP);
    }

    /// Asserts that a node has restored a snapshot since its start, and that its leader had the
    /// build `sender`.
    fn check_transfer(&self, id: usize, sender: &Build, sent_before: u64) {
        for node in self.others(id) {
            assert_eq!(version(node), sender.version);
        }

        let sent = self.snapshots_sent_by_others(id) - sent_before;
        let restored = snapshots(self.node(id), "restored");
        println!(
            "snapshots: leaders with {} sent {sent}, and node {id} with {} restored {restored}",
            sender.version,
            version(self.node(id))
        );
        assert!(sent > 0 && restored > 0);
    }

    /// Lets each member forward writes to each other one, and checks all members.
    fn write_under_each_leader(&self) {
        for id in 1..=self.nodes.len() {
            self.write_under(id);
        }
        for node in &self.nodes {
            self.load.check(node);
        }

        let versions = Vec::from_iter(self.nodes.iter().map(version));
        println!("each of {versions:?} has led while all took writes");
    }

    /// Makes a node the leader, until all nodes have acknowledged writes within one of its terms.
    fn write_under(&self, id: usize) {
        let leader = self.node(id);
        let term_as_leader = || {
            let status = status(leader);
            let is_leader = status["node"]["leader"] == id;
            status["node"]["term"].as_u64().filter(|_| is_leader)
        };

        until_blocking("writes without an election", || {
            until_reply(leader, &format!("RAFTTRANSFER {id}"), "+OK\r\n");
            let term = term_as_leader()?;

            self.load.wait_for_writes(WRITES_PER_STEP);
            (term_as_leader()? == term).then_some(())
        });
    }

    /// Stops the writers, and checks all members.
    fn finish(mut self) {
        let acknowledged = self.load.stop();
        for node in &self.nodes {
            self.load.check(node);
        }
        println!("each member has each of {acknowledged} acknowledged writes once");
    }
}

fn status(node: &Server) -> Value {
    http(node, "GET /cluster", "").json()
}

fn version(node: &Server) -> String {
    status(node)["version"].as_str().unwrap().to_owned()
}

fn raft_value(node: &Server, name: &str) -> u64 {
    status(node)["node"][name].as_u64().unwrap()
}

/// Returns the number of snapshots of one kind that the node's process has counted.
fn snapshots(node: &Server, kind: &str) -> u64 {
    let metrics = http(node, "GET /metrics", "").body;
    let label = format!("kind=\"{kind}\"");

    let lines = metrics.lines().filter(|line| {
        line.starts_with("raft_rocks_node_snapshots_total{") && line.contains(&label)
    });
    let counts = lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap());
    counts.sum()
}
