//! Nodes for the tests and the benchmark. Each call panics if a node misbehaves.
//!
//! The tests of the protocols use [`InProcess`]. Those of signals, exits, restarts, flags and
//! memory need a [`Server`], which is a real process.
#![expect(clippy::expect_used, reason = "for tests, which may panic")]

mod endpoints;
mod in_process;

use std::ffi::OsStr;
use std::net::TcpStream;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use raft_rocks_testkit::cluster::{Cluster, Program};

pub use self::endpoints::{Endpoints, exchange, free_address};
pub use self::in_process::InProcess;

/// A node, whose directory and addresses outlast its process.
pub struct Server {
    /// The latest process, which ends with its [`Cluster`].
    pub process: Arc<Program>,
    /// The program that the next restart runs.
    pub program: PathBuf,
    dir: PathBuf,
    endpoints: Endpoints,
    flags: Vec<String>,
}

impl Deref for Server {
    type Target = Endpoints;

    fn deref(&self) -> &Endpoints {
        &self.endpoints
    }
}

impl Server {
    /// Starts the node `id` of a cluster, and waits until it listens. Spaces separate the `flags`.
    pub fn start(program: &Path, cluster: &Cluster, id: u64, flags: &str) -> Server {
        let [redis, http] = [(); 2].map(|()| free_address());
        let peer = cluster.address(id).to_owned();
        let ports = format!("--listen {redis} --peer-listen {peer} --http-listen {http}");

        let mut server = Server {
            process: Arc::clone(cluster.node(id)),
            program: program.to_owned(),
            dir: cluster.dir(id),
            endpoints: Endpoints { redis, peer, http },
            flags: Vec::new(),
        };
        server.restart(&format!("--number {id} {ports} {flags}"));
        server
    }

    /// Kills the node, and starts it with further flags. It then listens, or has exited.
    pub fn restart(&mut self, more_flags: &str) {
        let more_flags = more_flags.split_whitespace().map(str::to_owned);
        self.flags.extend(more_flags);

        let mut command = command(&self.program);
        command.arg("--dir").arg(&self.dir).args(&self.flags);
        self.process.start(&mut command).expect("a process");

        // Some tests expect the exit, and examine it themselves.
        let connect = || TcpStream::connect(&self.http).ok();
        let _listens_or_exited = self.process.wait_for("the HTTP port", connect);
    }
}

/// Starts the voters 1 to `count` of a cluster. The others join the first.
pub fn start_cluster(program: &Path, cluster: &Cluster, count: u64, flags: &str) -> Vec<Server> {
    let mut nodes: Vec<Server> = Vec::new();
    for id in 1..=count {
        let mut flags = flags.to_owned();
        if let Some(first) = nodes.first() {
            flags += &format!(" --join {}", first.peer);
        }

        let node = Server::start(program, cluster, id, &flags);
        node.wait_until_ready();
        nodes.push(node);
    }

    // Readiness includes a linearizable read, after which each node knows all members.
    for node in &nodes {
        node.wait_until_ready();
    }
    nodes
}

/// Returns a command without the caller's `RAFT_ROCKS_` variables, which the server reads as
/// options.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RAFT_ROCKS_") {
            command.env_remove(name);
        }
    }
    command
}
