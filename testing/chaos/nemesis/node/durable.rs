//! The registers on a `DurableNode`. Each third member has no waker.

use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Instant;

use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks_node::{DurableNode, Envelope, MachineResult, NodeConfig, Outcome, RequestId};
use raft_rocks_testkit::slow_syncs;

use super::common::{
    TICK, configure, emit, reads_locally, receive_until, report, report_digests, store_options,
    unless_refused,
};
use super::guide::{self, Input};
use super::machines::{Registers, decode_row, encode_command};
use crate::protocol::{
    Control, Event, KEYS, Register, Replica, Request, Response, Settings, Start,
};

/// The state of a request after its start.
enum Progress {
    Waiting(RequestId),
    Ended(Response),
}

pub struct Server<M: Registers> {
    node: DurableNode<M>,
    settings: Settings,
    inputs: Receiver<Input>,
    links: HashMap<u64, SyncSender<Envelope>>,
    /// The requests without an outcome, with their numbers.
    waiting: HashMap<RequestId, (u64, Request)>,
    next_tick: Instant,
    /// The offers and chunks that have arrived since the last restore.
    snapshot_messages: u64,
    /// The compared intervals that the nemesis knows of.
    reported_intervals: u64,
}

impl<M: Registers> Server<M> {
    pub fn start(settings: Settings) -> MachineResult<Self> {
        let setup = settings.setup;
        let mut config = NodeConfig::new("nemesis", settings.id);
        configure(&mut config, setup);
        let envelope_bytes_max = config.envelope_bytes_max;

        // A restart creates nothing, so that the loss of a store fails the history.
        let storage = match settings.start {
            Start::Restart => RaftMachineStorage::open(&settings.dir, store_options(setup))?,
            _ => RaftMachineStorage::create(&settings.dir, store_options(setup))?,
        };

        let voters = Vec::from_iter(1..=setup.voters);
        let mut node = match settings.start {
            Start::Bootstrap => DurableNode::bootstrap(storage, config, M::default(), &voters)?,
            Start::Join => DurableNode::join(storage, config, M::default())?,
            Start::Restart => DurableNode::restart(storage, config, M::default())?,
        };

        // The control should lose writes, and not its whole node.
        if setup.control == Some(Control::NoSync) {
            node.storage().store().sync()?;
        }

        let (inputs, waker) = guide::listen(settings.id, envelope_bytes_max)?;
        if !settings.id.is_multiple_of(3) {
            node.set_waker(waker);
        }

        Ok(Server {
            node,
            inputs,
            settings,
            links: HashMap::new(),
            waiting: HashMap::new(),
            next_tick: Instant::now(),
            snapshot_messages: 0,
            reported_intervals: 0,
        })
    }

    /// Runs until an error, which it reports before the store closes.
    pub fn serve(mut self) -> ExitCode {
        loop {
            if let Err(error) = self.handle_inputs().and_then(|()| self.handle_readies()) {
                return report(&*error);
            }
        }
    }

    fn handle_inputs(&mut self) -> MachineResult<()> {
        for input in receive_until(&self.inputs, self.next_tick, 1) {
            match input {
                Input::Line(line) => self.handle_line(&line)?,
                Input::Synced => {}
                Input::Dead(id) => self.node.report_dead(id),
                Input::Message(envelope) => {
                    self.snapshot_messages += u64::from(envelope.is_snapshot());
                    self.node.step(*envelope)?;
                }
            }
        }

        if Instant::now() >= self.next_tick {
            self.next_tick = Instant::now() + TICK;
            self.node.tick();
        }
        report_digests(&self.node.status(), &mut self.reported_intervals)
    }

    fn handle_line(&mut self, line: &str) -> MachineResult<()> {
        let (number, request) = serde_json::from_str(line)?;
        match self.begin(&request)? {
            Progress::Ended(response) => emit(&Event::Response { number, response }),
            Progress::Waiting(id) => {
                self.waiting.insert(id, (number, request));
            }
        }
        Ok(())
    }

    fn begin(&mut self, request: &Request) -> MachineResult<Progress> {
        let result = match *request {
            Request::Swap { key, value } => self.node.propose(encode_command(key, value)),
            Request::Get { key } if reads_locally(&self.settings) => {
                return Ok(Progress::Ended(Response::Register(self.get(key)?)));
            }
            Request::Get { .. } | Request::GetReplica => Ok(self.node.read()),
            Request::HandOver => self.node.hand_over(),
            Request::AddLearner { id } => self.node.change_members(&[(AddLearnerNode, id)]),
            Request::Replace { old, new } => self
                .node
                .change_members(&[(AddNode, new), (RemoveNode, old)]),
            Request::CheckLead if self.node.leading_term().is_some() => {
                return Ok(Progress::Ended(Response::Done));
            }
            Request::CheckLead | Request::Admin(_) => {
                return Ok(Progress::Ended(Response::Refused));
            }
            Request::SetSyncDelay(delay) => {
                slow_syncs::delay_by(delay);
                return Ok(Progress::Ended(Response::Done));
            }
            Request::SetUnreachable(ref ids) => {
                self.settings.unreachable.clone_from(ids);
                return Ok(Progress::Ended(Response::Done));
            }
        };

        Ok(match unless_refused(result)? {
            Some(id) => Progress::Waiting(id),
            None => Progress::Ended(Response::Refused),
        })
    }

    fn handle_readies(&mut self) -> MachineResult<()> {
        let reloads = self.node.machine().reloads();
        let outcomes = self.node.handle_readies(|envelope| {
            if !self.settings.unreachable.contains(&envelope.to()) {
                let link = self
                    .links
                    .entry(envelope.to())
                    .or_insert_with_key(guide::link);
                drop(link.try_send(envelope));
            }
        })?;

        if self.node.machine().reloads() > reloads {
            let messages = std::mem::take(&mut self.snapshot_messages);
            emit(&Event::Installed { messages });
        }

        for (id, outcome) in outcomes {
            let (number, request) = self
                .waiting
                .remove(&id)
                .ok_or("a request has ended twice")?;
            let response = match (outcome, request) {
                (Outcome::Applied(old), _) => Response::Register(decode_row(Some(&old))?),
                (Outcome::Readable, Request::Get { key }) => Response::Register(self.get(key)?),
                (Outcome::Readable, _) => Response::Replica(self.replica()?),
                (Outcome::MembersChanged | Outcome::HandedOver, _) => Response::Done,
                (Outcome::Dropped | Outcome::Refused(_), _) => Response::Refused,
                _ => Response::Unknown,
            };
            emit(&Event::Response { number, response });
        }
        Ok(())
    }

    fn get(&self, key: u64) -> MachineResult<Register> {
        let rows = self.node.storage().store().database();
        self.node.machine().get(&rows, key)
    }

    fn replica(&self) -> MachineResult<Replica> {
        let members = self.node.members();
        let voters = BTreeSet::from_iter(members.voters.iter().chain(&members.voters_outgoing));
        Ok(Replica {
            applied_indexes: vec![self.node.status().applied_index],
            voters: voters.into_iter().copied().collect(),
            learners: members.learners.clone(),
            registers: (0..KEYS)
                .map(|key| self.get(key))
                .collect::<MachineResult<_>>()?,
        })
    }
}
