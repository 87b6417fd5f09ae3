//! Clusters of `raft-rocks-server` in separate processes. Every method panics if the server fails.
#![expect(clippy::expect_used, reason = "for tests, which may panic")]

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rocks_grpc::{AdminClient, Tls};
use raft_rocks_testkit::{DEADLINE, TimedOut, try_until, until_blocking};
use tempfile::TempDir;

use super::process::{Process, command};

/// The process of a node.
pub struct Server {
    process: Process,
    /// Its directory; the log is next to it.
    pub dir: PathBuf,
    /// Its address for clients.
    pub clients: String,
    /// Its address for other nodes.
    pub peers: String,
}

fn free_address() -> String {
    raft_rocks_testkit::free_address()
        .expect("a free port")
        .to_string()
}

/// Connects to the peer port of a node that may still be starting, as an operator does.
///
/// # Errors
/// The node did not listen in time.
pub async fn admin_client(address: &str, tls: Option<&Tls>) -> Result<AdminClient, TimedOut> {
    let connect = async || AdminClient::connect(address, tls).await.ok();
    let client = try_until("the peer port", connect).await?;
    Ok(client.with_timeout(DEADLINE))
}

/// Repeats an HTTP request, such as `GET /readyz`, until its response has this status and text.
pub fn until_response(http: SocketAddr, request: &str, status: &str, text: &str) {
    until_blocking(&format!("{status} for {request}"), || {
        let mut stream = TcpStream::connect(http).ok()?;
        let mut response = String::new();
        let request = format!("{request} HTTP/1.0\r\nHost: {http}\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        stream.read_to_string(&mut response).ok()?;
        (response.split(' ').nth(1) == Some(status) && response.contains(text)).then_some(())
    });
}

impl Server {
    /// Starts a node on free ports. `command` has the program and further flags.
    pub fn start(command: &mut Command, dir: &Path) -> Self {
        Server::start_at(command, dir, &free_address(), &free_address())
    }

    /// Starts a node with these addresses.
    pub fn start_at(command: &mut Command, dir: &Path, clients: &str, peers: &str) -> Self {
        command.args(["--listen", clients, "--peer-listen", peers]);
        if !command.get_args().any(|flag| flag == "--http-listen") {
            command.args(["--http-listen", "off"]);
        }
        let process = Process::start(command.arg("--dir").arg(dir), &dir.with_extension("log"));
        Server {
            process: process.expect("a server"),
            dir: dir.to_owned(),
            clients: clients.to_owned(),
            peers: peers.to_owned(),
        }
    }

    /// Sends a command, whose words are separated by spaces, and returns the reply; `None` if the
    /// node is down or closes the connection. Panics if the node does neither within [`DEADLINE`].
    pub fn ask(&self, line: &str) -> Option<String> {
        let mut request = format!("*{}\r\n", line.split(' ').count());
        for word in line.split(' ') {
            request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
        }
        // QUIT makes the node close the connection, which marks the end of the reply.
        request.push_str("QUIT\r\n");

        let mut stream = TcpStream::connect(&self.clients).ok()?;
        stream.set_read_timeout(Some(DEADLINE)).ok()?;
        stream.write_all(request.as_bytes()).ok()?;

        let mut reply = String::new();
        let error = stream.read_to_string(&mut reply).err().map(|e| e.kind());
        assert_ne!(error, Some(ErrorKind::WouldBlock), "no reply in time");
        if error.is_some() {
            return None;
        }
        reply.strip_suffix("+OK\r\n").map(str::to_owned)
    }

    /// Creates a cluster on this node, as an operator would.
    pub fn init(&self, tls: Option<&Tls>) {
        self.administer(tls, async |client| client.init().await);
    }

    /// Confirms the new address of this node, as an operator would.
    pub fn confirm_move(&self) {
        self.administer(None, async |client| client.confirm_move().await);
    }

    fn administer(
        &self,
        tls: Option<&Tls>,
        call: impl AsyncFn(AdminClient) -> raft_rocks_grpc::Result<()>,
    ) {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = runtime
            .block_on(admin_client(&self.peers, tls))
            .expect("a node");
        runtime.block_on(call(client)).expect("an accepted call");
    }

    /// Waits until the node knows so many voters, and no learner.
    pub fn until_voters(&self, count: usize) {
        let members = format!("voters\r\n$1\r\n{count}\r\n$8\r\nlearners\r\n$1\r\n0\r\n");
        until_blocking(&format!("{count} voters"), || {
            self.ask("RAFTSTATS")?.contains(&members).then_some(())
        });
    }

    /// Repeats a command until its reply is `expected`.
    pub fn until_reply(&self, line: &str, expected: &str) {
        until_blocking(&format!("the reply {expected:?}"), || {
            (self.ask(line)? == expected).then_some(())
        });
    }
}

impl Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// The nodes of a cluster, with their directories.
pub struct Servers {
    /// The nodes in the order of their starts.
    pub nodes: Vec<Server>,
    program: PathBuf,
    flags: Vec<String>,
    dirs: TempDir,
}

impl Servers {
    /// Starts the voters 1 to 3 in a new directory in `parent`, with common flags and individual
    /// ones.
    pub fn start(
        program: &Path,
        parent: &Path,
        flags: &[&str],
        each: impl Fn(u64) -> Vec<String>,
    ) -> Self {
        let mut cluster = Servers {
            nodes: Vec::new(),
            program: program.to_owned(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            dirs: tempfile::tempdir_in(parent).expect("a directory"),
        };
        for id in 1..=3 {
            let node = cluster.join(id, &each(id));
            cluster.add_voter(node);
        }
        cluster
    }

    /// Returns the command of a node with the common flags and these.
    pub fn command(&self, more: &[impl AsRef<str>]) -> Command {
        let mut command = command(&self.program, None);
        command
            .args(&self.flags)
            .args(more.iter().map(AsRef::as_ref));
        command
    }

    /// Starts a node that joins the cluster, unless it is the first.
    pub fn join(&self, id: u64, more: &[impl AsRef<str>]) -> Server {
        let id = id.to_string();
        let mut command = self.command(more);
        command.args(["--id", &id]);
        if let Some(first) = self.nodes.first() {
            command.args(["--join", &first.peers]);
        }
        Server::start(&mut command, &self.dirs.path().join(&id))
    }

    /// Adds a node that has joined, and waits for its promotion.
    pub fn add_voter(&mut self, node: Server) {
        node.until_voters(self.nodes.len() + 1);
        self.nodes.push(node);
    }

    /// Starts a killed node again, with the common flags; `at` is its position.
    pub fn restart(&mut self, at: usize) {
        let mut command = self.command(&[""; 0]);
        let node = self.nodes.get_mut(at).expect("a node");
        *node = Server::start_at(&mut command, &node.dir, &node.clients, &node.peers);
    }

    /// Starts a killed node with an empty directory, and waits until it has its former place.
    pub fn replace(&mut self, at: usize) {
        let seeds = Vec::from_iter(self.nodes.iter().map(|node| node.peers.as_str()));
        let mut command =
            self.command(&["--id", &(at + 1).to_string(), "--join", &seeds.join(",")]);

        let node = self.nodes.get_mut(at).expect("a node");
        std::fs::remove_dir_all(&node.dir).expect("a directory");
        *node = Server::start_at(&mut command, &node.dir, &node.clients, &node.peers);
        node.until_voters(3);
    }

    /// Returns the first node.
    pub fn first(&self) -> &Server {
        self.nodes.first().expect("a node")
    }

    /// Waits until every node has accepted a write and returned it.
    pub fn assert_serving(&self) {
        static WRITES: AtomicU64 = AtomicU64::new(0);
        for node in &self.nodes {
            let value = WRITES.fetch_add(1, Ordering::Relaxed).to_string();
            node.until_reply(&format!("SET serving {value}"), "+OK\r\n");
            node.until_reply("GET serving", &format!("${}\r\n{value}\r\n", value.len()));
        }
    }
}
