//! The processes of the map, and a client that types into their terminals.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use crate::ledger::Ledger;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const CONCURRENT_WRITES: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A node. The drop kills it with SIGKILL.
struct Process {
    child: Child,
    /// The requests without a response.
    pending: BTreeSet<String>,
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

pub struct Cluster {
    /// The node that has not refused a write yet.
    pub leader: u64,
    pub ledger: Ledger,
    pub kills: usize,
    pub has_load: bool,
    processes: BTreeMap<u64, Process>,
    /// The variables with the addresses of all nodes.
    addresses: Vec<(String, String)>,
    sender: Sender<(u64, String)>,
    lines: Receiver<(u64, String)>,
    writes: u64,
    paused_until: Instant,
    begun: Instant,
    dir: tempfile::TempDir,
}

impl Cluster {
    pub fn new(nodes_max: u64) -> Result<Self> {
        // Below the ports of the tests and of outgoing connections, which could take that of a killed node.
        let ports = std::iter::repeat_with(|| fastrand::u16(2_000..10_000)).take(1_000);
        let free = ports.flat_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)));
        let mut addresses = Vec::new();
        for (id, listener) in Vec::from_iter((1..=nodes_max).zip(free)) {
            addresses.push((format!("NODE_{id}"), listener.local_addr()?.to_string()));
        }
        let (sender, lines) = channel();
        Ok(Cluster {
            leader: 1,
            ledger: Ledger::default(),
            kills: 0,
            has_load: true,
            processes: BTreeMap::new(),
            addresses,
            sender,
            lines,
            writes: 0,
            paused_until: Instant::now(),
            begun: Instant::now(),
            dir: tempfile::tempdir()?,
        })
    }

    pub fn say(&self, event: &str) {
        let (time, writes) = (
            self.begun.elapsed().as_secs_f32(),
            self.ledger.positions.len(),
        );
        println!("{time:5.1} s {writes:6} writes   {event}");
    }

    pub fn start(&mut self, id: u64, start: &str) -> Result<()> {
        let mut child = Command::new(std::env::current_exe()?.with_file_name("replicated-map"))
            .arg(id.to_string())
            .envs(self.addresses.clone())
            .current_dir(&self.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        if start != "restart" {
            writeln!(child.stdin.as_ref().ok_or("no pipe")?, "{start}")?;
        }

        let (output, sender) = (child.stdout.take().ok_or("no pipe")?, self.sender.clone());
        let mut lines = BufReader::new(output)
            .lines()
            .map_while(std::io::Result::ok);
        std::thread::spawn(move || lines.try_for_each(|line| sender.send((id, line))));
        let pending = BTreeSet::new();
        self.processes.insert(id, Process { child, pending });
        Ok(())
    }

    pub fn kill(&mut self, id: u64) {
        self.processes.remove(&id);
        self.kills += 1;
    }

    /// Returns when `count` more writes are acknowledged, and further ones are under way.
    pub fn write(&mut self, count: usize) -> Result<()> {
        let (goal, begun) = (self.ledger.positions.len() + count, Instant::now());
        while self.ledger.positions.len() < goal {
            self.poll(begun)?;
        }
        Ok(())
    }

    /// Repeats a request on a node, or else on the leader, until it succeeds. The load continues.
    pub fn request(&mut self, id: Option<u64>, request: &str) -> Result<String> {
        let begun = Instant::now();
        loop {
            self.send(id.unwrap_or(self.leader), request)?;
            while self
                .processes
                .values()
                .any(|node| node.pending.contains(request))
            {
                if let Some(response) = self.poll(begun)? {
                    return Ok(response);
                }
            }
        }
    }

    fn send(&mut self, id: u64, request: &str) -> Result<()> {
        let process = self.processes.get_mut(&id).ok_or("the node is down")?;
        process.pending.insert(request.to_owned());
        let input = process.child.stdin.as_mut().ok_or("no pipe")?;
        Ok(input.write_all(format!("{request}\n").as_bytes())?)
    }

    fn try_next_node(&mut self) {
        let mut next = self
            .processes
            .range(self.leader + 1..)
            .chain(&self.processes);
        self.leader = next.next().map_or(self.leader, |(id, _)| *id);
        self.paused_until = Instant::now() + RETRY_PAUSE;
    }

    fn add_load(&mut self) -> Result<()> {
        match self.processes.get(&self.leader) {
            None => self.try_next_node(),
            Some(leader) if self.has_load && Instant::now() >= self.paused_until => {
                for _ in leader.pending.len()..CONCURRENT_WRITES {
                    self.writes += 1;
                    self.send(self.leader, &format!("append list {}", self.writes))?;
                }
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Handles at most one response, and returns it if it is the success of another request than a write.
    fn poll(&mut self, begun: Instant) -> Result<Option<String>> {
        if begun.elapsed() > STEP_TIMEOUT {
            return Err("the cluster makes no progress".into());
        }
        for (id, process) in &mut self.processes {
            if let Some(status) = process.child.try_wait()? {
                return Err(format!("node {id} has ended with {status}").into());
            }
        }
        self.add_load()?;
        let Ok((id, line)) = self.lines.recv_timeout(RETRY_PAUSE) else {
            return Ok(None);
        };
        let (request, response) = line.split_once(": ").ok_or("invalid response")?;
        let (status, rest) = response.split_once(' ').ok_or("invalid response")?;
        if let Some(process) = self.processes.get_mut(&id) {
            process.pending.remove(request);
        }
        match (request.strip_prefix("append list "), status) {
            (None, "ok") => return Ok(Some(rest.to_owned())),
            (Some(value), "ok") => {
                self.ledger.positions.insert(value.parse()?, rest.parse()?);
            }
            (Some(value), "refused") => {
                self.ledger.refused.insert(value.parse()?);
                if id == self.leader {
                    self.try_next_node();
                }
            }
            _ => {}
        }
        Ok(None)
    }
}
