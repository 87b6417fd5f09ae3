//! The first start and the later starts of each driver.

use std::io::{Read, Write};

use raft_rocks::raft::Config;
use raft_rocks::raft::eraftpb::{Message, MessageType};
use raft_rocks::{ErrorKind, Provenance, RaftMachineStorage, StateIndex};
use raft_rocks_node::{Context, DurableNode, MachineResult, NodeConfig, StateMachine};

use crate::block_on;
use crate::versions::{v0_9, v0_10};

/// An id that no group of these tests has had.
pub const NEW_ID: u64 = 9;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Driver {
    PlainLoop,
    DurableNode,
    Openraft09,
    Openraft010,
}

/// The role of a node at its first start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Role {
    /// One of the voters 1, 2 and 3.
    Member,
    /// The only voter.
    Sole,
    /// A node that knows no members yet.
    Joiner,
}

/// The error of any driver.
#[derive(Debug)]
pub struct Refusal {
    pub is_invalid_input: bool,
    pub provenance: Option<Provenance>,
    pub text: String,
}

impl From<raft_rocks::Error> for Refusal {
    fn from(error: raft_rocks::Error) -> Self {
        Refusal {
            is_invalid_input: error.kind() == ErrorKind::InvalidInput,
            provenance: error.provenance(),
            text: error.to_string(),
        }
    }
}

impl From<raft_rocks_node::Error> for Refusal {
    fn from(error: raft_rocks_node::Error) -> Self {
        Refusal {
            is_invalid_input: error.kind() == raft_rocks_node::ErrorKind::InvalidInput,
            provenance: error.store_error().and_then(raft_rocks::Error::provenance),
            text: error.to_string(),
        }
    }
}

impl From<raft_rocks_openraft::Error> for Refusal {
    fn from(error: raft_rocks_openraft::Error) -> Self {
        Refusal {
            is_invalid_input: error.kind() == ErrorKind::InvalidInput,
            provenance: error.store_error().and_then(raft_rocks::Error::provenance),
            text: error.to_string(),
        }
    }
}

impl Driver {
    /// Runs the first node of an empty group, and stops it.
    pub fn begin(self, storage: RaftMachineStorage, id: u64, role: Role) {
        let voters = match role {
            Role::Member => vec![1, 2, 3],
            Role::Sole => vec![id],
            Role::Joiner => Vec::new(),
        };

        if self == Driver::DurableNode {
            let config = NodeConfig::new("first", id);
            let node = match role {
                Role::Joiner => DurableNode::join(storage, config, Stateless),
                _ => DurableNode::bootstrap(storage, config, Stateless, &voters),
            };
            return run(node.unwrap());
        }

        if self == Driver::PlainLoop && role != Role::Joiner {
            storage.bootstrap((voters, []), b"").unwrap();
        }
        self.start(storage, id).unwrap();
    }

    /// Starts a node, and stops it. It votes in between, unless it is a `DurableNode`, which does
    /// that only with peers or as the only voter.
    pub fn start(self, storage: RaftMachineStorage, id: u64) -> Result<(), Refusal> {
        match self {
            Driver::PlainLoop => start_plain_loop(storage, id)?,
            Driver::DurableNode => {
                let stored = raft_rocks_node::stored_node(&storage)?.unwrap();
                let config = NodeConfig::new(stored.cluster, id);
                run(DurableNode::restart(storage, config, Stateless)?);
            }
            Driver::Openraft09 => block_on(v0_9::vote(&mut v0_9::Log::new(storage)?)),
            Driver::Openraft010 => block_on(v0_10::vote(&mut v0_10::Log::new(storage)?)),
        }
        Ok(())
    }
}

fn start_plain_loop(storage: RaftMachineStorage, id: u64) -> raft_rocks::Result<()> {
    let snapshot = storage.snapshot_metadata();
    let state = StateIndex::Memory(snapshot.map_or(0, |snapshot| snapshot.index));
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut node = storage.start_node(&Config::new(id), state, &logger)?;

    let term = node.raft.term + 1;
    let mut request = Message::default();
    request.set_msg_type(MessageType::MsgRequestVote);
    (request.from, request.to) = (3, id);
    (request.term, request.log_term, request.index) = (term, term, 100);
    node.step(request).unwrap();

    // An error from here on would be a late refusal, which the table does not expect.
    let ready = node.ready();
    node.store().write_ready(&ready).unwrap();
    let stored = node.store().hard_state();
    assert_eq!((stored.term, stored.vote), (term, 3));
    Ok(())
}

pub fn force_new_cluster(storage: RaftMachineStorage, id: u64) {
    let config = NodeConfig::new("forced", id);
    run(DurableNode::force_new_cluster(storage, config, Stateless, 0).unwrap());
}

fn run(mut node: DurableNode<Stateless>) {
    node.handle_readies(|_| {}).unwrap();
}

struct Stateless;

impl StateMachine for Stateless {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}
