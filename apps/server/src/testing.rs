//! Nodes for the tests and the benchmark. Each call panics if a node misbehaves.
//!
//! The tests of the protocols use [`InProcess`]. Those of signals, exits, restarts, flags and
//! memory need a [`Server`], which is a real process.
#![expect(clippy::expect_used, reason = "for tests, which may panic")]

mod endpoints;
mod in_process;
mod process;

use std::net::TcpStream;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use raft_rocks_testkit::until_blocking;

pub use self::endpoints::{Endpoints, exchange, free_address};
pub use self::in_process::InProcess;
pub use self::process::{Process, Signal, command};

/// A node, whose directory and addresses outlast its process.
pub struct Server {
    /// The latest process.
    pub process: Process,
    /// The data directory. The log of the process is next to it.
    pub dir: PathBuf,
    /// The program that the next restart runs.
    pub program: PathBuf,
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
    /// Starts a node on free ports, and waits until it listens. Spaces separate the `flags`.
    pub fn start(program: &Path, dir: &Path, flags: &str) -> Server {
        let [redis, peer, http] = [(); 3].map(|()| free_address());
        let flags = format!("--listen {redis} --peer-listen {peer} --http-listen {http} {flags}");
        let flags = Vec::from_iter(flags.split_whitespace().map(str::to_owned));

        let mut server = Server {
            process: spawn(program, dir, &flags),
            dir: dir.to_owned(),
            program: program.to_owned(),
            endpoints: Endpoints { redis, peer, http },
            flags,
        };
        server.wait_until_listening();
        server
    }

    /// Kills the node, and starts it with further flags. It then listens, or has exited.
    pub fn restart(&mut self, more_flags: &str) {
        self.process.kill();

        let more_flags = more_flags.split_whitespace().map(str::to_owned);
        self.flags.extend(more_flags);
        self.process = spawn(&self.program, &self.dir, &self.flags);
        self.wait_until_listening();
    }

    fn wait_until_listening(&mut self) {
        until_blocking("the HTTP port", || {
            let has_exited = self.process.exit_status().is_some();
            (has_exited || TcpStream::connect(&self.http).is_ok()).then_some(())
        });
    }
}

/// Starts the voters 1 to `count` in folders of `parent`. The others join the first.
pub fn start_cluster(program: &Path, parent: &Path, count: u64, flags: &str) -> Vec<Server> {
    let mut nodes: Vec<Server> = Vec::new();
    for id in 1..=count {
        let mut flags = format!("--number {id} {flags}");
        if let Some(first) = nodes.first() {
            flags += &format!(" --join {}", first.peer);
        }

        let node = Server::start(program, &parent.join(id.to_string()), &flags);
        node.wait_until_ready();
        nodes.push(node);
    }

    // Readiness includes a linearizable read, after which each node knows all members.
    for node in &nodes {
        node.wait_until_ready();
    }
    nodes
}

fn spawn(program: &Path, dir: &Path, flags: &[String]) -> Process {
    let mut command = command(program);
    command.arg("--dir").arg(dir).args(flags);
    Process::start(&mut command, &dir.with_extension("log")).expect("a process")
}
