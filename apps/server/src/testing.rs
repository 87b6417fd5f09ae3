//! Nodes in real processes, for the tests and the benchmark. Each call panics if a node misbehaves.
#![expect(clippy::expect_used, reason = "for tests, which may panic")]

mod process;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use raft_rocks_testkit::{DEADLINE, until_blocking};

pub use self::process::{Process, Signal, command};

/// Returns an address on loopback that no other test uses.
pub fn free_address() -> String {
    let address = raft_rocks_testkit::free_address();
    address.expect("a free port").to_string()
}

/// A node, whose directory and addresses outlast its process.
pub struct Server {
    /// The latest process.
    pub process: Process,
    /// The data directory. The log of the process is next to it.
    pub dir: PathBuf,
    /// The address for Redis clients.
    pub redis: String,
    /// The address for other nodes.
    pub peer: String,
    /// The address for HTTP clients.
    pub http: String,
    program: PathBuf,
    flags: Vec<String>,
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
            redis,
            peer,
            http,
            program: program.to_owned(),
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

    /// Sends lines with commands, and returns the replies as they are sent. Returns `None` if the
    /// node is down, or closes the connection early.
    pub fn ask(&self, lines: &str) -> Option<String> {
        let replies = exchange(&self.redis, format!("{lines}\r\nQUIT\r\n").as_bytes())?;
        replies.strip_suffix("+OK\r\n").map(str::to_owned)
    }

    /// Waits until the node is ready.
    pub fn wait_until_ready(&self) {
        until_blocking("a ready node", || {
            let response = exchange(&self.http, b"GET /readyz HTTP/1.0\r\n\r\n")?;
            response.starts_with("HTTP/1.0 200").then_some(())
        });
    }
}

/// Starts the voters 1 to `count` in folders of `parent`. The others join the first.
pub fn start_cluster(program: &Path, parent: &Path, count: u64, flags: &str) -> Vec<Server> {
    let mut nodes: Vec<Server> = Vec::new();
    for id in 1..=count {
        let mut flags = format!("--id {id} {flags}");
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

/// Sends `request`, and returns all bytes until the other side closes the connection.
pub fn exchange(address: &str, request: &[u8]) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(DEADLINE)).ok()?;
    stream.write_all(request).ok()?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    Some(String::from_utf8_lossy(&response).into_owned())
}

fn spawn(program: &Path, dir: &Path, flags: &[String]) -> Process {
    let mut command = command(program);
    command.arg("--dir").arg(dir).args(flags);
    Process::start(&mut command, &dir.with_extension("log")).expect("a process")
}
