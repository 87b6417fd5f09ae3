//! The processes of one run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks_testkit::Signal;
use raft_rocks_testkit::cluster::{self, Program};
use raft_rocks_testkit::disk::Disk;
use serde::de::DeserializeOwned;

use crate::Result;
use crate::load::{Load, Order, SETTINGS_VARIABLE, Settings, Sizes, WORK_TIME};

/// The longest wait for a line of a node, in addition to the time of its work.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// The process of a node. The drop kills it.
pub struct Node {
    pub settings: Settings,
    program: Arc<Program>,
}

impl Node {
    pub fn order(&mut self, order: &Order) -> Result<()> {
        Ok(self.program.send(&serde_json::to_string(order)?)?)
    }

    pub fn answer<T: DeserializeOwned>(&self, time: Duration) -> Result<T> {
        let line = self.program.next_line(time + LINE_TIMEOUT);
        let line = line.ok_or("a node has ended, or does not respond")?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Gives an order, and waits for its answer.
    pub fn ask<T: DeserializeOwned>(&mut self, order: &Order) -> Result<T> {
        self.order(order)?;
        self.answer(WORK_TIME)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(self.program.signal(signal)?)
    }

    /// Kills the node, and returns the settings for its restart.
    pub fn kill(self) -> Settings {
        self.settings.clone()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.program.kill();
    }
}

/// The program, the load and the processes of a run.
pub struct Cluster {
    pub load: Load,
    pub sizes: Sizes,
    program: PathBuf,
    processes: cluster::Cluster,
}

impl Cluster {
    pub fn new(program: &Path, load: Load, sizes: Sizes) -> Result<Cluster> {
        // One further node may join.
        let nodes_max = load.initial_voters(sizes) + 1;
        Ok(Cluster {
            load,
            sizes,
            program: program.to_owned(),
            processes: cluster::Cluster::new(tempfile::tempdir_in("/dev/shm")?, nodes_max)?,
        })
    }

    /// Returns the settings of a new node, which joins at `seed`.
    pub fn settings(&self, number: u64, seed: Option<&Node>) -> Settings {
        Settings {
            load: self.load,
            sizes: self.sizes,
            address: self.processes.address(number).to_owned(),
            dir: self.processes.dir(number),
            number,
            seed: seed.map(|seed| seed.settings.address.clone()),
        }
    }

    /// Starts a node, and waits until it listens.
    fn start_node(&self, settings: Settings) -> Result<Node> {
        let mut command = Command::new(&self.program);
        command.env(SETTINGS_VARIABLE, serde_json::to_string(&settings)?);

        let program = Arc::clone(self.processes.node(settings.number));
        program.start_terminal(&mut command)?;

        let node = Node { settings, program };
        let _address: String = node.answer(Duration::ZERO)?;
        Ok(node)
    }

    /// Starts the initial voters. Returns the leader, and the followers in the order of their
    /// numbers.
    pub fn start(&self) -> Result<(Node, Vec<Node>)> {
        self.start_on(&[])
    }

    /// Like `start`, with the stores of the last voters on `disks`.
    pub fn start_on(&self, disks: &[Disk]) -> Result<(Node, Vec<Node>)> {
        let voters = self.load.initial_voters(self.sizes);
        let mut nodes = Vec::new();
        for number in 1..=voters {
            let mut settings = self.settings(number, nodes.first());
            if let Some(disk) = disks.get((voters - number) as usize) {
                settings.dir = disk.store();
            }
            nodes.push(self.start_node(settings)?);
        }

        let mut leader = None;
        let mut followers = Vec::new();
        for node in nodes {
            let is_leader: bool = node.answer(Duration::ZERO)?;
            if is_leader {
                leader = Some(node);
            } else {
                followers.push(node);
            }
        }
        Ok((leader.ok_or("the new cluster has no leader")?, followers))
    }

    /// Starts a further or a former member, and waits until it is a voter with the current state.
    pub fn start_member(&self, settings: Settings) -> Result<Node> {
        let mut node = self.start_node(settings)?;
        let _is_leader: bool = node.answer(WORK_TIME)?;

        node.ask::<()>(&Order::Read)?;
        Ok(node)
    }
}
