//! The processes of one run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{Process, Signal, free_address};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use crate::Result;
use crate::load::{Load, Order, SETTINGS_VARIABLE, Settings, Sizes, WORK_TIME};

/// The longest wait for a line of a node, in addition to the time of its work.
const LINE_TIMEOUT: Duration = Duration::from_secs(60);

/// The process of a node. The drop kills it.
pub struct Node {
    pub settings: Settings,
    process: Process,
    lines: Receiver<String>,
}

impl Node {
    /// Starts a node, and waits until it listens.
    fn start(program: &Path, settings: Settings) -> Result<Node> {
        let mut command = Command::new(program);
        command.env(SETTINGS_VARIABLE, serde_json::to_string(&settings)?);

        let (sender, lines) = channel();
        let process = Process::spawn(&mut command, move |line| drop(sender.send(line)))
            .map_err(|error| format!("cannot start {}: {error}", program.display()))?;
        let mut node = Node {
            settings,
            process,
            lines,
        };

        // An older build chooses its address itself.
        node.settings.address = node.answer(Duration::ZERO)?;
        Ok(node)
    }

    pub fn order(&mut self, order: &Order) -> Result<()> {
        Ok(self.process.send(&serde_json::to_string(order)?)?)
    }

    pub fn answer<T: DeserializeOwned>(&self, time: Duration) -> Result<T> {
        let line = self.lines.recv_timeout(time + LINE_TIMEOUT);
        let line = line.map_err(|_| "a node has ended, or does not respond")?;
        Ok(serde_json::from_str(&line)?)
    }

    /// Gives an order, and waits for its answer.
    pub fn ask<T: DeserializeOwned>(&mut self, order: &Order) -> Result<T> {
        self.order(order)?;
        self.answer(WORK_TIME)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(self.process.signal(signal)?)
    }

    /// Kills the node, and returns the settings for its restart.
    pub fn kill(self) -> Settings {
        self.settings
    }
}

/// The program, the load and the directory that the nodes of a run share. It must outlive them.
pub struct Cluster {
    pub load: Load,
    pub sizes: Sizes,
    program: PathBuf,
    dir: TempDir,
}

impl Cluster {
    pub fn new(program: &Path, load: Load, sizes: Sizes) -> Result<Cluster> {
        Ok(Cluster {
            load,
            sizes,
            program: program.to_owned(),
            dir: tempfile::tempdir_in("/dev/shm")?,
        })
    }

    /// Returns the settings of a new node, which joins at `seed`.
    pub fn settings(&self, number: u64, seed: Option<&Node>) -> Result<Settings> {
        Ok(Settings {
            load: self.load,
            sizes: self.sizes,
            address: free_address()?.to_string(),
            dir: self.dir.path().join(number.to_string()),
            number,
            seed: seed.map(|seed| seed.settings.address.clone()),
        })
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
            let mut settings = self.settings(number, nodes.first())?;
            if let Some(disk) = disks.get((voters - number) as usize) {
                settings.dir = disk.store();
            }
            nodes.push(Node::start(&self.program, settings)?);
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
        let mut node = Node::start(&self.program, settings)?;
        let _is_leader: bool = node.answer(WORK_TIME)?;

        node.ask::<()>(&Order::Read)?;
        Ok(node)
    }
}
