//! The processes of the map, and a client that types into their terminals.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use raft_rocks_testkit::{address_variables, cluster};

use crate::ledger::Ledger;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const CONCURRENT_WRITES: usize = 64;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The way in which a node starts.
pub enum Start {
    Bootstrap,
    Join,
    Restart,
}

pub struct Cluster {
    /// The node that gets the writes. The client tries the next one when it is down or refuses one.
    target: u64,
    pub ledger: Ledger,
    pub kills: usize,
    /// Whether the client keeps sending writes.
    pub has_load: bool,
    processes: cluster::Cluster,
    /// The requests without a response, for each node that is up.
    pending: BTreeMap<u64, BTreeSet<String>>,
    sender: Sender<(u64, String)>,
    /// The output of all nodes, each line with the id of its node.
    lines: Receiver<(u64, String)>,
    /// The number of sent writes, which is also the value of the last one.
    sent_writes: u64,
    paused_until: Instant,
    start_time: Instant,
}

impl Cluster {
    pub fn new(nodes_max: u64) -> Result<Self> {
        let (sender, lines) = channel();
        Ok(Cluster {
            target: 1,
            ledger: Ledger::default(),
            kills: 0,
            has_load: true,
            processes: cluster::Cluster::new(tempfile::tempdir()?, nodes_max)?,
            pending: BTreeMap::new(),
            sender,
            lines,
            sent_writes: 0,
            paused_until: Instant::now(),
            start_time: Instant::now(),
        })
    }

    pub fn say(&self, event: &str) {
        let time = self.start_time.elapsed().as_secs_f32();
        let writes = self.ledger.positions.len();
        println!("{time:5.1} s {writes:6} writes   {event}");
    }

    pub fn start(&mut self, id: u64, start: Start) -> Result<()> {
        let mut command = Command::new(std::env::current_exe()?.with_file_name("replicated-map"));
        command
            .arg(id.to_string())
            .envs(address_variables(self.processes.addresses()))
            .current_dir(self.processes.root());

        let sender = self.sender.clone();
        let node = self.processes.node(id);
        node.start_with_reader(&mut command, move |line| drop(sender.send((id, line))))?;
        match start {
            Start::Bootstrap => node.send("bootstrap")?,
            Start::Join => node.send("join")?,
            Start::Restart => {}
        }

        self.pending.insert(id, BTreeSet::new());
        Ok(())
    }

    pub fn kill(&mut self, id: u64) {
        self.processes.node(id).kill();
        self.pending.remove(&id);
        self.kills += 1;
    }

    /// Returns when `count` more writes are acknowledged, and further ones are under way.
    pub fn write(&mut self, count: usize) -> Result<()> {
        let goal = self.ledger.positions.len() + count;
        let step_start = Instant::now();
        while self.ledger.positions.len() < goal {
            self.poll(step_start)?;
        }
        Ok(())
    }

    /// Repeats a request on a node, or else on the leader, until it succeeds. The load continues.
    pub fn request(&mut self, id: Option<u64>, request: &str) -> Result<String> {
        let step_start = Instant::now();
        loop {
            let receiver = match id {
                Some(id) => id,
                None => self.leader()?,
            };
            self.send(receiver, request)?;
            while self.is_pending(request) {
                if let Some(response) = self.poll(step_start)? {
                    return Ok(response);
                }
            }
        }
    }

    /// Returns the leader that the target of the writes knows.
    pub fn leader(&mut self) -> Result<u64> {
        Ok(self.request(Some(self.target), "leader")?.parse()?)
    }

    fn is_pending(&self, request: &str) -> bool {
        self.pending
            .values()
            .any(|requests| requests.contains(request))
    }

    fn send(&mut self, id: u64, request: &str) -> Result<()> {
        let pending = self.pending.get_mut(&id).ok_or("the node is down")?;
        pending.insert(request.to_owned());
        Ok(self.processes.node(id).send(request)?)
    }

    fn try_next_node(&mut self) {
        let mut candidates = self.pending.range(self.target + 1..).chain(&self.pending);
        if let Some((id, _)) = candidates.next() {
            self.target = *id;
        }
        self.paused_until = Instant::now() + RETRY_PAUSE;
    }

    /// Sends writes until the target has [`CONCURRENT_WRITES`] pending requests.
    fn add_load(&mut self) -> Result<()> {
        match self.pending.get(&self.target) {
            None => self.try_next_node(),
            Some(pending) if self.has_load && Instant::now() >= self.paused_until => {
                for _ in pending.len()..CONCURRENT_WRITES {
                    self.sent_writes += 1;
                    self.send(self.target, &format!("append list {}", self.sent_writes))?;
                }
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Adds load and handles at most one response. The outcome of a write goes into the ledger, and
    /// the result of any other successful request is returned.
    fn poll(&mut self, step_start: Instant) -> Result<Option<String>> {
        if step_start.elapsed() > STEP_TIMEOUT {
            return Err("the cluster makes no progress".into());
        }
        for &id in self.pending.keys() {
            if let Some(status) = self.processes.node(id).exit_status() {
                return Err(format!("node {id} has ended with {status}").into());
            }
        }

        self.add_load()?;
        let Ok((id, line)) = self.lines.recv_timeout(RETRY_PAUSE) else {
            return Ok(None);
        };

        let (request, response) = line.split_once(": ").ok_or("invalid response")?;
        let (status, rest) = response.split_once(' ').ok_or("invalid response")?;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.remove(request);
        }

        match (request.strip_prefix("append list "), status) {
            (None, "ok") => return Ok(Some(rest.to_owned())),
            (Some(value), "ok") => {
                self.ledger.positions.insert(value.parse()?, rest.parse()?);
            }
            (Some(value), "refused") => {
                self.ledger.refused.insert(value.parse()?);
                if id == self.target {
                    self.try_next_node();
                }
            }
            _ => {}
        }
        Ok(None)
    }
}
