//! One node: a replica, its applier and its store, with the queues that a host has between them.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, mpsc};

use raft::Storage;
use raft::eraftpb::{ConfState, Message};
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::{
    Action, Applier, Envelope, LogStore, MemoryLimits, Replica, ReplicaConfig, load_identity,
};
use raft_rocks_driver::{Error, GroupId, Leadership, Membership, NodeOptions, Packet};

/// The applied commands, without their padding.
#[derive(Default)]
pub struct Commands(pub Vec<String>);

impl StateMachine for Commands {
    type Output = String;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<String> {
        let command = String::from_utf8_lossy(command).trim_end().to_owned();
        let output = command.to_uppercase();
        self.0.push(command);
        Ok(output)
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.0.join(" "))?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        let text = io::read_to_string(snapshot)?;
        self.0 = text.split_whitespace().map(str::to_owned).collect();
        Ok(())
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
        (memory, options): (MemoryLimits, &NodeOptions),
    ) -> Result<(), Error> {
        let identity = load_identity(&self.store)?.expect("an identity");
        let mut applier = Applier::open(self.store.clone(), Commands::default())?;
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
