//! One node: a replica, its applier and its store, with the queues that a host has between them.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, mpsc};

use raft::Storage;
use raft::eraftpb::{ConfState, Message};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::{
    Action, Applier, Envelope, LogStore, MemoryLimits, Replica, ReplicaConfig, load_identity,
};
use raft_rocks_driver::{
    BatchMachine, Command, DataLocation, Error, GroupId, Leadership, Membership, NodeOptions,
    Packet, SnapshotSource, Writes,
};

/// The applied commands, without their padding.
///
/// The machine only claims its location, so one in the store survives no restart.
pub struct Commands(pub Vec<String>, DataLocation);

impl BatchMachine for Commands {
    fn apply_batch(&mut self, batch: &[Command<'_>], _: &mut Writes) -> io::Result<Vec<Vec<u8>>> {
        let mut outputs = Vec::new();
        for command in batch {
            let command = String::from_utf8_lossy(command.data).trim_end().to_owned();
            outputs.push(command.to_uppercase().into_bytes());
            self.0.push(command);
        }
        Ok(outputs)
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let text = self.0.join(" ");
        Ok(Box::new(move |out| write!(out, "{text}")))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn io::Read) -> io::Result<()> {
        let text = io::read_to_string(source)?;
        self.0 = text.split_whitespace().map(str::to_owned).collect();
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.1
    }
}

/// What the network has for a node.
#[derive(Clone)]
pub enum Mail {
    Packet(Box<Packet>),
    /// A whole snapshot stream: its sender, message and data.
    Snapshot(u64, Box<Message>, Vec<u8>),
}

/// The part of a node that a crash ends. Requests are identified by their names.
pub struct Process {
    pub replica: Replica<MemoryLog, String>,
    pub applier: Applier<MemoryLog, Commands>,
    pub memory: MemoryLimits,
    pub incarnation: u64,
    /// The results of Readies, with their acknowledgements.
    pub persisted: mpsc::Receiver<(u64, raft_rocks::Result<Vec<Envelope>>)>,
    /// The actions that wait for the machine.
    pub tasks: VecDeque<Action<String>>,
    pub leadership: Leadership,
    /// The last description of the membership.
    pub members: String,
}

pub struct Node {
    pub address: String,
    pub store: MemoryLog,
    pub inbox: VecDeque<Mail>,
    pub process: Option<Process>,
}

impl Node {
    pub fn new(number: u64, address: String) -> Node {
        Node {
            address,
            store: MemoryLog::with_held_syncs([number as u8; 16]),
            inbox: VecDeque::new(),
            process: None,
        }
    }

    /// Starts the node whose identity is in the store.
    pub fn start(
        &mut self,
        incarnation: u64,
        memory: MemoryLimits,
        options: &NodeOptions,
        location: DataLocation,
    ) -> Result<(), Error> {
        let identity = load_identity(&self.store)?.expect("an identity");
        let mut applier = Applier::open(self.store.clone(), Commands(Vec::new(), location))?;
        if identity.is_initial_member && self.store.last_index()? == 0 {
            let voters: Vec<u64> = identity.members.iter().map(|node| node.id.0).collect();
            let mut membership =
                Membership::new(identity.cluster_id.clone(), identity.members.clone());
            membership.level = options.level;
            applier.begin(&ConfState::from((voters, vec![])), membership)?;
        }

        let (sender, persisted) = mpsc::channel();
        let config = ReplicaConfig {
            group: GroupId(self.store.group_id()),
            identity,
            incarnation,
            address: self.address.clone(),
            options: options.clone(),
            memory: memory.clone(),
            on_persisted: Arc::new(move |number, result| drop(sender.send((number, result)))),
        };

        self.process = Some(Process {
            replica: Replica::new(config, &mut applier)?,
            applier,
            memory,
            incarnation,
            persisted,
            tasks: VecDeque::new(),
            leadership: Leadership::default(),
            members: String::new(),
        });
        Ok(())
    }
}
