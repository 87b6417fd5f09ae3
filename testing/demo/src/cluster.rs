//! The processes of the map, and a client that types into their terminals.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use raft_rocks_demo::{Process, address_variables, free_addresses};

use crate::ledger::Ledger;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const CONCURRENT_WRITES: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

struct Node {
    process: Process,
    /// The requests without a response.
    pending: BTreeSet<String>,
}

pub struct Cluster {
    /// The node that has not refused a write yet.
    pub leader: u64,
    pub ledger: Ledger,
    pub kills: usize,
    pub has_load: bool,
    nodes: BTreeMap<u64, Node>,
    addresses: Vec<String>,
    sender: Sender<(u64, String)>,
    lines: Receiver<(u64, String)>,
    writes: u64,
    paused_until: Instant,
    begun: Instant,
    dir: tempfile::TempDir,
}

impl Cluster {
    pub fn new(nodes_max: usize) -> Result<Self> {
        let (sender, lines) = channel();
        Ok(Cluster {
            leader: 1,
            ledger: Ledger::default(),
            kills: 0,
            has_load: true,
            nodes: BTreeMap::new(),
            addresses: free_addresses(nodes_max)?,
            sender,
            lines,
            writes: 0,
            paused_until: Instant::now(),
            begun: Instant::now(),
            dir: tempfile::tempdir()?,
        })
    }

    pub fn say(&self, event: &str) {
        let time = self.begun.elapsed().as_secs_f32();
        let writes = self.ledger.positions.len();
        println!("{time:5.1} s {writes:6} writes   {event}");
    }

    pub fn start(&mut self, id: u64, start: &str) -> Result<()> {
        let mut command = Command::new(std::env::current_exe()?.with_file_name("replicated-map"));
        command
            .arg(id.to_string())
            .envs(address_variables(&self.addresses))
            .current_dir(&self.dir);

        let sender = self.sender.clone();
        let mut process = Process::spawn(&mut command, move |line| drop(sender.send((id, line))))?;
        if start != "restart" {
            process.send(start)?;
        }

        let pending = BTreeSet::new();
        self.nodes.insert(id, Node { process, pending });
        Ok(())
    }

    pub fn kill(&mut self, id: u64) {
        self.nodes.remove(&id);
        self.kills += 1;
    }

    /// Returns when `count` more writes are acknowledged, and further ones are under way.
    pub fn write(&mut self, count: usize) -> Result<()> {
        let goal = self.ledger.positions.len() + count;
        let begun = Instant::now();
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
                .nodes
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
        let node = self.nodes.get_mut(&id).ok_or("the node is down")?;
        node.pending.insert(request.to_owned());
        Ok(node.process.send(request)?)
    }

    fn try_next_node(&mut self) {
        let mut next = self.nodes.range(self.leader + 1..).chain(&self.nodes);
        self.leader = next.next().map_or(self.leader, |(id, _)| *id);
        self.paused_until = Instant::now() + RETRY_PAUSE;
    }

    fn add_load(&mut self) -> Result<()> {
        match self.nodes.get(&self.leader) {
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
        for (id, node) in &mut self.nodes {
            if let Some(status) = node.process.exit_status()? {
                return Err(format!("node {id} has ended with {status}").into());
            }
        }

        self.add_load()?;
        let Ok((id, line)) = self.lines.recv_timeout(RETRY_PAUSE) else {
            return Ok(None);
        };

        let (request, response) = line.split_once(": ").ok_or("invalid response")?;
        let (status, rest) = response.split_once(' ').ok_or("invalid response")?;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.pending.remove(request);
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
