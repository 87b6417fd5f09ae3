//! Nodes in separate processes, with access to their memory use and logs.
#![allow(dead_code, reason = "each test binary uses a part of it")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub use raft_rocks_testkit::{DEADLINE, until_blocking as until};
use tempfile::TempDir;

pub fn free_address() -> String {
    raft_rocks_testkit::free_address().unwrap().to_string()
}

pub fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-server"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RAFT_ROCKS_")) {
        command.env_remove(name);
    }
    command
}

/// A running node, which is killed when dropped.
pub struct Process {
    child: Child,
    pub dir: PathBuf,
    log: PathBuf,
    pub clients: String,
    pub peers: String,
}

impl Process {
    /// Starts a node with these addresses. The flags in `more` override the defaults.
    pub fn start(dir: &Path, clients: &str, peers: &str, more: &[&str]) -> Self {
        fs::create_dir_all(dir).unwrap();
        let log = dir.with_extension("log");
        let written = fs::File::options().append(true).create(true).open(&log);
        let child = program()
            .args(["--listen", clients, "--peer-listen", peers])
            .args(["--http-listen", "off"])
            .args(["--durability", "low", "--tick-ms", "50"])
            .args(more)
            .arg("--dir")
            .arg(dir)
            .stderr(written.unwrap())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Process {
            child,
            dir: dir.to_owned(),
            log,
            clients: clients.to_owned(),
            peers: peers.to_owned(),
        }
    }

    /// Returns the log of all its starts.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub fn logs(&self, part: &str) {
        let what = format!("{part:?} in {}", self.log.display());
        until(&what, || self.log().contains(part).then_some(()));
    }

    pub fn kill(&mut self) {
        // Fails if the process has ended.
        let _ = self.child.kill();
        self.child.wait().unwrap();
    }

    /// Waits until the process ends by itself and returns its exit code.
    pub fn ended(&mut self) -> Option<i32> {
        until("the end of the process", || self.child.try_wait().unwrap()).code()
    }

    /// Resets the peak of its memory use.
    pub fn forget_peak(&self) {
        fs::write(format!("/proc/{}/clear_refs", self.child.id()), "5").unwrap();
    }

    /// Returns the approximate peak of its memory use in MiB.
    pub fn peak_mib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.unwrap().trim().trim_end_matches(" kB");
        kib.parse::<u64>().unwrap() / 1024
    }

    /// Sends a command and returns the reply, if there is one.
    pub fn ask(&self, line: &str) -> Option<String> {
        let words: Vec<&str> = line.split(' ').collect();
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
        }
        request.push_str("QUIT\r\n");
        let mut stream = TcpStream::connect(&self.clients).ok()?;
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        answer.strip_suffix("+OK\r\n").map(str::to_owned)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), self.log());
        }
    }
}

/// A cluster of three voters.
pub struct Cluster {
    pub nodes: Vec<Process>,
    pub dirs: TempDir,
    flags: Vec<String>,
    written: u64,
}

impl Cluster {
    pub fn of_three() -> Self {
        Cluster::with(&[], |_| Vec::new())
    }

    /// Starts the nodes with common flags and individual ones.
    pub fn with(flags: &[&str], each: impl Fn(u64) -> Vec<String>) -> Self {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            dirs: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            written: 0,
        };
        for id in 1..=3 {
            let more = each(id);
            let more: Vec<&str> = more.iter().map(String::as_str).collect();
            let node = cluster.node(id, &more);
            cluster.nodes.push(node);
            cluster.until_voter(id);
        }
        cluster
    }

    /// Starts a node that joins the cluster, unless it is the first.
    pub fn node(&self, id: u64, more: &[&str]) -> Process {
        let id = id.to_string();
        let mut flags: Vec<&str> = vec!["--id", &id];
        if let Some(first) = self.nodes.first() {
            flags.extend(["--join", &first.peers]);
        }
        flags.extend(self.flags.iter().map(String::as_str));
        flags.extend(more);
        let dir = self.dirs.path().join(&id);
        Process::start(&dir, &free_address(), &free_address(), &flags)
    }

    pub fn until_voter(&self, id: u64) {
        let what = format!("the promotion of node {id}");
        let expected = format!("$6\r\nvoters\r\n$1\r\n{}\r\n", self.nodes.len().max(1));
        until(&what, || {
            let node = self.nodes.last()?;
            node.ask("RAFTSTATS")?.contains(&expected).then_some(())
        });
    }

    pub fn first(&self) -> &Process {
        &self.nodes[0]
    }

    /// Restarts a killed node with the common flags.
    pub fn restart(&mut self, at: usize) {
        let node = &self.nodes[at];
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        self.nodes[at] = Process::start(&node.dir, &node.clients, &node.peers, &flags);
    }

    /// Asserts that every node accepts a write and returns it.
    pub fn assert_serving(&mut self) {
        for node in &self.nodes {
            self.written += 1;
            let n = self.written.to_string();
            until("a write", || {
                (node.ask(&format!("SET serving {n}"))? == "+OK\r\n").then_some(())
            });
            let expected = format!("${}\r\n{n}\r\n", n.len());
            until("a read", || {
                (node.ask("GET serving")? == expected).then_some(())
            });
        }
    }
}
