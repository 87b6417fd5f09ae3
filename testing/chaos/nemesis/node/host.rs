//! The registers on a `Host`. Each has a group of its own, whose id is its key. Each third member
//! has no waker.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::{Duration, Instant};

use raft_rocks::RaftStore;
use raft_rocks::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks_node::{
    DurableNode, Envelope, Host, HostConfig, HostEvent, MachineResult, Outcome, RequestId,
};
use raft_rocks_testkit::slow_syncs;

use super::common::{
    configure, emit, receive_until, report, report_digests, store_options, unless_refused,
};
use super::guide::{self, Input};
use super::machines::{Registers, decode_row, encode_command};
use crate::protocol::{Event, KEYS, Register, Replica, Request, Response, Settings, Start};

/// Gives elections after 0.75 to 1.5 s. With the tick of a single node, the heartbeats of five debug
/// builds would keep two cores busy.
const TICK: Duration = Duration::from_millis(75);
const ELECTION_TICKS: usize = 10;

/// A request of the nemesis, for which one or more groups have begun a request.
struct Waiting {
    request: Request,
    missing_outcomes: usize,
}

/// The counters of a group that the nemesis knows of.
#[derive(Default)]
struct Reported {
    intervals: u64,
    /// The calls of `reload` after that of the start.
    restores: u64,
    /// The offers and chunks that have arrived since the last restore.
    snapshot_messages: u64,
}

pub struct HostServer<M: Registers> {
    host: Host<M>,
    settings: Settings,
    inputs: Receiver<Input>,
    links: HashMap<u64, SyncSender<Envelope>>,
    /// The number of the nemesis's request for each request of a node.
    numbers: HashMap<RequestId, u64>,
    waiting: HashMap<u64, Waiting>,
    reported: BTreeMap<u64, Reported>,
    next_tick: Instant,
}

impl<M: Registers> HostServer<M> {
    pub fn start(settings: Settings) -> MachineResult<Self> {
        let setup = settings.setup;
        let mut config = HostConfig::new("nemesis");
        configure(&mut config.node, setup);
        config.node.raft.election_tick = ELECTION_TICKS;
        config.kept_bytes = 4 * setup.kept_bytes;
        let envelope_bytes_max = config.node.envelope_bytes_max;

        // A restart creates nothing, so that the loss of a store fails the history.
        let store = match settings.start {
            Start::Restart => RaftStore::open(&settings.dir, store_options(setup))?,
            _ => RaftStore::create(&settings.dir, store_options(setup))?,
        };

        let mut host = Host::open(store, config, |_| Ok(M::default()))?;
        let voters = Vec::from_iter(1..=setup.voters);
        match settings.start {
            Start::Bootstrap => host.bootstrap(0..KEYS, settings.id, &voters)?,
            Start::Join => host.join(0..KEYS, settings.id)?,
            Start::Restart => {}
        }

        let (inputs, waker) = guide::listen(settings.id, envelope_bytes_max)?;
        if !settings.id.is_multiple_of(3) {
            host.set_waker(waker);
        }

        let mut server = HostServer {
            host,
            settings,
            inputs,
            links: HashMap::new(),
            numbers: HashMap::new(),
            waiting: HashMap::new(),
            reported: BTreeMap::new(),
            next_tick: Instant::now(),
        };

        // Fail with the error of a group that has not started, before a request misses that group.
        server.handle_readies()?;
        Ok(server)
    }

    /// Runs until an error of any group, which it reports before the store closes.
    pub fn serve(mut self) -> ExitCode {
        loop {
            if let Err(error) = self.turn() {
                return report(&*error);
            }
        }
    }

    fn turn(&mut self) -> MachineResult<()> {
        let mut lines = Vec::new();
        for input in receive_until(&self.inputs, self.next_tick, KEYS) {
            match input {
                Input::Line(line) => lines.push(line),
                Input::Synced => {}
                Input::Dead(id) => self.report_dead(id),
                Input::Message(envelope) => {
                    let reported = self.reported.entry(envelope.group()).or_default();
                    reported.snapshot_messages += u64::from(envelope.is_snapshot());
                    self.host.step(*envelope)?;
                }
            }
        }

        let is_tick_due = Instant::now() >= self.next_tick;
        if is_tick_due {
            self.next_tick = Instant::now() + TICK;
            self.host.tick();
        }

        // This comes before the requests, which would miss a group that a message has stopped.
        self.handle_readies()?;
        if is_tick_due {
            self.report_counters()?;
        }

        for line in lines {
            self.handle_line(&line)?;
        }
        self.handle_readies()
    }

    fn report_dead(&mut self, id: u64) {
        for group in 0..KEYS {
            if let Ok(node) = self.host.node(group) {
                node.report_dead(id);
            }
        }
    }

    fn report_counters(&mut self) -> MachineResult<()> {
        for group in 0..KEYS {
            let node = self.host.get(group)?;
            let reported = self.reported.entry(group).or_default();
            report_digests(&node.status(), &mut reported.intervals)?;

            let restores = node.machine().reloads() - 1;
            if restores > std::mem::replace(&mut reported.restores, restores) {
                let messages = std::mem::take(&mut reported.snapshot_messages);
                emit(&Event::Installed { messages });
            }
        }
        Ok(())
    }

    fn handle_line(&mut self, line: &str) -> MachineResult<()> {
        let (number, request) = serde_json::from_str(line)?;
        let ids = self.begin(&request)?;
        if ids.is_empty() {
            let response = self.respond_at_once(&request)?;
            emit(&Event::Response { number, response });
            return Ok(());
        }

        let waiting = Waiting {
            request,
            missing_outcomes: ids.len(),
        };
        self.waiting.insert(number, waiting);
        self.numbers.extend(ids.into_iter().map(|id| (id, number)));
        Ok(())
    }

    /// Begins a request in each group that it concerns, and returns those that were accepted.
    fn begin(&mut self, request: &Request) -> MachineResult<Vec<RequestId>> {
        let groups = match *request {
            Request::Swap { key, .. } | Request::Get { key } => key..key + 1,
            _ => 0..KEYS,
        };

        let mut ids = Vec::new();
        for group in groups {
            if let Some(result) = begin_in_group(self.host.node(group)?, request) {
                ids.extend(unless_refused(result)?);
            }
        }
        Ok(ids)
    }

    /// Serves a request that no group has accepted.
    fn respond_at_once(&mut self, request: &Request) -> MachineResult<Response> {
        match request {
            Request::CheckLead if self.host.get(0)?.leading_term().is_some() => {}
            Request::SetSyncDelay(delay) => slow_syncs::delay_by(*delay),
            Request::SetUnreachable(ids) => self.settings.unreachable.clone_from(ids),
            _ => return Ok(Response::Refused),
        }
        Ok(Response::Done)
    }

    fn handle_readies(&mut self) -> MachineResult<()> {
        let events = self.host.handle_readies(|envelope| {
            if !self.settings.unreachable.contains(&envelope.to()) {
                let link = self.links.entry(envelope.to());
                drop(link.or_insert_with_key(guide::link).try_send(envelope));
            }
        })?;

        let mut outcomes = Vec::new();
        for event in events {
            match event {
                HostEvent::Ended {
                    request, outcome, ..
                } => outcomes.push((request, outcome)),
                HostEvent::Stopped { error, .. } => return Err(error.into()),
            }
        }
        outcomes
            .into_iter()
            .try_for_each(|(id, outcome)| self.end(id, outcome))
    }

    /// Responds to a request after the last outcome of its groups, or after the first failure.
    fn end(&mut self, id: RequestId, outcome: Outcome<Vec<u8>>) -> MachineResult<()> {
        let number = self
            .numbers
            .remove(&id)
            .ok_or("a request has ended twice")?;
        let Some(mut waiting) = self.waiting.remove(&number) else {
            return Ok(());
        };
        waiting.missing_outcomes -= 1;

        let response = match (outcome, &waiting.request) {
            (Outcome::Applied(old), _) => Response::Register(decode_row(Some(&old))?),
            (Outcome::Readable, Request::Get { key }) => Response::Register(self.get(*key)?),
            (Outcome::Readable | Outcome::MembersChanged | Outcome::HandedOver, _)
                if waiting.missing_outcomes > 0 =>
            {
                self.waiting.insert(number, waiting);
                return Ok(());
            }
            (Outcome::Readable, _) => Response::Replica(self.replica()?),
            (Outcome::MembersChanged | Outcome::HandedOver, _) => Response::Done,
            (Outcome::Dropped | Outcome::Refused(_), _) => Response::Refused,
            _ => Response::Unknown,
        };
        emit(&Event::Response { number, response });
        Ok(())
    }

    fn get(&self, key: u64) -> MachineResult<Register> {
        let node = self.host.get(key)?;
        node.machine().get(&node.storage().reader(), key)
    }

    fn replica(&self) -> MachineResult<Replica> {
        let mut applied_indexes = Vec::new();
        let mut registers = Vec::new();
        let mut voters = BTreeSet::new();
        let mut learners = BTreeSet::new();
        for group in 0..KEYS {
            let node = self.host.get(group)?;
            applied_indexes.push(node.status().applied_index);
            registers.push(self.get(group)?);

            let members = node.members();
            voters.extend(members.voters.iter().chain(&members.voters_outgoing));
            learners.extend(&members.learners);
        }

        Ok(Replica {
            applied_indexes,
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            registers,
        })
    }
}

/// Begins the part that one group has in a request, or returns `None` if it has none.
fn begin_in_group<M: Registers>(
    node: &mut DurableNode<M>,
    request: &Request,
) -> Option<raft_rocks_node::Result<RequestId>> {
    let members = node.members();
    let is_learner = |id| members.learners.contains(&id);
    Some(match *request {
        Request::Swap { key, value } => node.propose(encode_command(key, value)),
        Request::Get { .. } | Request::GetReplica => Ok(node.read()),
        Request::HandOver => node.hand_over(),
        Request::AddLearner { id } if !is_learner(id) && !members.voters.contains(&id) => {
            node.change_members(&[(AddLearnerNode, id)])
        }
        Request::Replace { old, new } if is_learner(new) => {
            node.change_members(&[(AddNode, new), (RemoveNode, old)])
        }
        _ => return None,
    })
}
