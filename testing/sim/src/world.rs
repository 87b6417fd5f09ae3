//! The scheduler of a simulation.

mod clients;
mod crashes;
mod damaged_entries;
mod divergence;
mod end;
mod event;
mod faults;
mod follow_ups;
mod limits;
mod liveness;
mod lost_store;
mod outputs;
mod packets;
mod rules;
mod steps;
mod versions;

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::ConfState;

use super::checks::{Broken, Checks};
use super::client::Client;
use super::faults::Fault;
use super::network::{MILLISECOND, Network, Time, address_of};
use super::node::{LEVEL, Node, Running};
use super::report::{Options, Report, Violation};
use super::store::SimStore;
use super::swarm;
use event::Event;
use raft_rocks_driver::core::{Applier, MemoryLimits, save_identity};
use raft_rocks_driver::{
    Durability, Error, HostOptions, Identity, Membership, NodeInfo, NodeOptions, RaftStatus,
};
use raft_storage_conformance::linearizability::{self, Operation};

const SECOND: Time = 1_000 * MILLISECOND;
const DAY: Time = 24 * 60 * 60 * SECOND;
const GROUP: u64 = 0;
const CLUSTER_ID: [u8; 16] = [7; 16];
const KEYS: u64 = 3;
const NODES_MAX: usize = 7;
/// The simulated time within which a healed cluster must come to rest.
const REST: Time = 120 * SECOND;

pub(crate) struct World<S: SimStore> {
    options: Options,
    rng: fastrand::Rng,
    now: Time,
    queue: BTreeMap<(Time, u64), Event>,
    numbered: u64,
    nodes: BTreeMap<u64, Node<S>>,
    /// The new stores of lost nodes, until they have joined.
    joining: BTreeMap<u64, S>,
    /// The number of stores so far.
    stores: u64,
    network: Network,
    checks: Checks,
    clients: Vec<Client>,
    history: Vec<Operation>,
    requests: u64,
    values: u64,
    durability: Durability,
    host_options: HostOptions,
    node_options: NodeOptions,
    faults: Vec<Fault>,
    reads_only_until: Time,
    /// The highest term with a leader.
    led_term: u64,
    calm: bool,
    /// Days that have passed between two events.
    days: u64,
    report: Report,
}

type Step = Result<(), Broken>;

/// Reports an error without an injected fault as its cause.
fn unexplained(id: u64) -> impl Fn(Error) -> Broken {
    move |e| {
        (
            "no node fails without a fault",
            format!("{id} stopped: {e}"),
        )
    }
}

fn io(id: u64) -> impl Fn(std::io::Error) -> Broken {
    move |e| ("a store opens again", format!("{id}: {e}"))
}

/// Describes the node with this id and store, which is to become a voter.
fn info(id: u64, store: &impl SimStore) -> Result<NodeInfo, Broken> {
    let store_id = store.store_id().map_err(|e| unexplained(id)(e.into()))?;
    Ok(NodeInfo {
        id,
        address: address_of(id),
        store_id: store_id.to_vec(),
        context: Vec::new(),
        promote: true,
        replaces: 0,
    })
}

impl<S: SimStore> World<S> {
    pub(crate) fn new(options: &Options) -> Self {
        let mut rng = fastrand::Rng::with_seed(options.seed);
        let durabilities = [Durability::Memory, Durability::Own, Durability::Shared];
        let durability = *rng.choice(&durabilities).unwrap_or(&Durability::Memory);
        World {
            options: options.clone(),
            now: 0,
            queue: BTreeMap::new(),
            numbered: 0,
            nodes: BTreeMap::new(),
            joining: BTreeMap::new(),
            stores: 0,
            network: Network::new(&mut rng),
            checks: Checks::default(),
            clients: (0..4).map(|at| Client::new(at % 2 == 0)).collect(),
            history: Vec::new(),
            requests: 0,
            values: 0,
            durability,
            host_options: swarm::draw_host(&mut rng),
            node_options: swarm::draw(&mut rng),
            faults: Fault::draw_kinds(&mut rng),
            reads_only_until: 0,
            led_term: 0,
            calm: false,
            days: 0,
            report: Report::default(),
            rng,
        }
    }

    pub(crate) fn run(mut self) -> Result<Report, Box<Violation>> {
        match self.run_to_the_end() {
            Ok(()) => {
                self.report.committed = self.checks.last_committed();
                Ok(self.report)
            }
            Err((rule, seen)) => Err(Box::new(Violation {
                seed: self.options.seed,
                rule,
                seen,
                event: self.report.events,
                trace: self.report.trace,
            })),
        }
    }

    fn run_to_the_end(&mut self) -> Step {
        self.begin()?;
        while self.report.events < self.options.events {
            self.next_event()?;
        }
        self.calm_down()?;
        self.write_without_a_minority()?;
        self.rest()?;
        self.complete_a_transfer()?;
        self.rest()?;
        self.find_divergence()?;
        self.rest()?;
        for client in 0..self.clients.len() {
            self.give_up(client);
        }
        linearizability::check(&self.history).map_err(|(key, history)| {
            let lines: Vec<_> = history.iter().map(|one| format!("{one:?}")).collect();
            (
                "linearizability",
                format!("key {key}:\n{}", lines.join("\n")),
            )
        })
    }

    fn rest(&mut self) -> Step {
        let deadline = self.now + REST;
        while !self.is_at_rest() {
            if self.now > deadline {
                return Err(("a healed cluster comes to rest", self.describe()));
            }
            self.next_event()?;
        }
        Ok(())
    }

    fn begin(&mut self) -> Step {
        let count = *self.rng.choice(&[1, 2, 3, 3, 3, 4, 5, 5]).unwrap_or(&3);
        // A sole voter has nobody else to send to.
        let has_learner = count == 1 || self.rng.u32(0..8) == 0;
        let learner = has_learner.then_some(count + 1);
        let mut conf_state = ConfState::default();
        conf_state.set_voters((1..=count).collect());
        conf_state.set_learners(learner.into_iter().collect());
        let (mut members, mut stores) = (Vec::new(), Vec::new());
        for id in (1..=count).chain(learner) {
            let store = self.new_store()?;
            let mut member = info(id, &store)?;
            // The first learner never becomes a voter.
            member.promote = id <= count;
            members.push(member);
            stores.push((id, store));
        }
        let mut membership = Membership::new(CLUSTER_ID, members);
        membership.level = if self.is_mixed() { 0 } else { LEVEL };
        let durability = self.durability;
        self.note(|| format!("{count} voters, learner: {learner:?}, machine: {durability:?}"));
        let options = (self.host_options.clone(), self.node_options.clone());
        self.note(|| format!("{options:?}"));
        self.checks.changes(0, 1, &conf_state)?;
        for (id, store) in stores {
            self.create(id, store, &membership)?;
            let level = self.first_level(id);
            if let Some(node) = self.nodes.get_mut(&id)
                && let Some(store) = &node.store
            {
                node.level = level;
                let machine = node
                    .machine(self.durability, store)
                    .map_err(unexplained(id))?;
                let mut applier = Applier::open(store.clone(), machine).map_err(unexplained(id))?;
                applier
                    .begin(&conf_state, membership.clone())
                    .map_err(unexplained(id))?;
            }
            self.start(id)?;
        }
        for client in 0..self.clients.len() {
            let at = self.now + self.rng.u64(0..SECOND);
            self.schedule(at, Event::Client { client });
        }
        self.schedule(SECOND / 2, Event::Fault);
        Ok(())
    }

    fn new_store(&mut self) -> Result<S, Broken> {
        self.stores += 1;
        let scratch = self.options.durable_dir.as_ref();
        S::create(self.stores, scratch, self.options.seed).map_err(io(self.stores))
    }

    /// Gives an empty store to a new node, which knows these members.
    fn create(&mut self, id: u64, store: S, known: &Membership) -> Step {
        if self.nodes.contains_key(&id) {
            let found = format!("{id} returns without log and vote");
            return Err(("a destroyed replica joins as a new member", found));
        }
        let identity = Identity {
            node_id: id,
            cluster_id: known.cluster_id.clone(),
            store_id: info(id, &store)?.store_id,
            members: known.nodes.clone(),
            ..Identity::default()
        };
        save_identity(&store, &identity).map_err(unexplained(id))?;
        self.nodes.insert(id, Node::new(id, store));
        Ok(())
    }

    fn start(&mut self, id: u64) -> Step {
        self.upgrade(id);
        self.check_supplied_entries(id)?;
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        if node.running.is_some() || node.is_lost || node.is_away {
            return Ok(());
        }
        let mut options = self.node_options.clone();
        let magnitude = options.peer.priority;
        options.peer.priority = self.rng.i64(-magnitude..=magnitude);
        options.level = node.level;
        let start = (GROUP, self.rng.u64(..));
        let memory = MemoryLimits::new(&self.host_options);
        node.start(self.durability, start, options, memory, self.now)
            .map_err(unexplained(id))?;
        let (start, tick) = (node.start, node.tick);
        let at = self.now + self.rng.u64(0..tick);
        self.note(|| format!("node {id} starts"));
        self.schedule(at, Event::Tick { node: id, start });
        self.hang_sole_voter(id);
        self.after(id)
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.numbered += 1;
        self.queue.insert((at, self.numbered), event);
    }

    fn count(&mut self, what: &'static str) {
        *self.report.counts.entry(what).or_default() += 1;
    }

    fn note(&mut self, line: impl FnOnce() -> String) {
        if self.options.trace {
            let line = format!("{:>10.3} ms  {}", self.now as f64 / 1e3, line());
            self.report.trace.push(line);
        }
    }

    fn next_event(&mut self) -> Step {
        let Some(((at, _), event)) = self.queue.pop_first() else {
            return Err(("every node keeps ticking", self.describe()));
        };
        self.now = self.now.max(at);
        self.report.events += 1;
        if let Some(until) = self.paused(&event) {
            self.schedule(until, event);
            return Ok(());
        }
        self.happen(event)
    }

    /// Returns the end of the pause of an event's node.
    fn paused(&self, event: &Event) -> Option<Time> {
        let node = match event {
            Event::Tick { node, .. }
            | Event::Drain { node, .. }
            | Event::Sync { node, .. }
            | Event::Fetch { node, .. }
            | Event::Apply { node, .. }
            | Event::StoreSnapshot { node, .. }
            | Event::Report { node, .. }
            | Event::Late { to: node, .. } => *node,
            Event::Deliver { envelope, .. } => self.receiver(&envelope.address)?,
            Event::DeliverSnapshot(stream) => self.receiver(&stream.envelope.address)?,
            _ => return None,
        };
        let until = self.nodes.get(&node)?.paused_until;
        (until > self.now).then_some(until)
    }

    /// Returns the node that runs at this address.
    fn receiver(&self, address: &str) -> Option<u64> {
        let mut nodes = self.nodes.values();
        let node = nodes.find(|node| node.running.is_some() && node.address == address)?;
        Some(node.id)
    }

    fn is_paused(&self, id: u64) -> bool {
        self.nodes
            .get(&id)
            .is_some_and(|node| node.paused_until > self.now)
    }

    fn running(&mut self, id: u64, start: u64) -> Option<&mut Running<S>> {
        let node = self.nodes.get_mut(&id)?;
        if node.start != start {
            return None;
        }
        node.running.as_mut()
    }

    fn start_of(&self, id: u64) -> u64 {
        self.nodes.get(&id).map_or(0, |node| node.start)
    }

    fn now(&self) -> Duration {
        Duration::from_micros(self.now + self.days * DAY)
    }

    fn happen(&mut self, event: Event) -> Step {
        match event {
            Event::Tick { node, start } => self.tick(node, start),
            Event::Deliver { envelope, start } => self.deliver(*envelope, start),
            Event::DeliverSnapshot(stream) => self.deliver_snapshot(*stream),
            Event::Report { node, start, input } => match self.running(node, start) {
                Some(_) => self.input(node, *input),
                None => Ok(()),
            },
            Event::Sync { node, start, took } => self.sync(node, start, took),
            Event::Drain { node, start } => self.drain(node, start),
            Event::Fetch { node, start } => self.fetch(node, start),
            Event::Apply { node, start, took } => self.apply(node, start, took),
            Event::StoreSnapshot { node, start } => self.store_snapshot(node, start),
            Event::Client { client } => self.ask(client),
            Event::GiveUp { client, request } => {
                let waits = self.clients.get(client).and_then(|c| c.pending);
                if waits.is_some_and(|pending| pending.request == request) {
                    return self.unknown(client);
                }
                Ok(())
            }
            Event::Retry { client, request } => {
                let waits = self.clients.get(client).and_then(|c| c.pending);
                if waits.is_some_and(|pending| pending.request == request) {
                    return self.request(client);
                }
                Ok(())
            }
            Event::Late {
                client,
                request,
                to,
            } => self.ask_node(client, request, to),
            Event::Fault => self.fault(),
            Event::Restart { node } => self.start(node),
            Event::Crash { node, start } => {
                if self.running(node, start).is_none() || self.calm {
                    return Ok(());
                }
                self.crash(node, true)
            }
            Event::Replace { lost } => self.replace(lost),
            Event::Then(then) => self.follow_up(then),
        }
    }

    /// Returns the leader of the highest term.
    fn leader(&self) -> Option<u64> {
        let running = self.nodes.values().filter_map(|node| {
            let peer = node.running.as_ref()?.replica.peer();
            peer.is_leader().then(|| (peer.term(), node.id))
        });
        running.max().map(|(_, id)| id)
    }

    fn status(&self, id: u64) -> Option<RaftStatus> {
        let running = self.nodes.get(&id)?.running.as_ref()?;
        Some(running.replica.peer().status())
    }

    fn describe(&self) -> String {
        let lines = self.nodes.values().map(|node| {
            let status = node
                .running
                .as_ref()
                .map(|running| running.replica.peer().status());
            format!("{} (removed: {}): {status:?}", node.id, node.removed)
        });
        let clients = self
            .clients
            .iter()
            .map(|client| format!("{:?}", client.pending));
        lines.chain(clients).collect::<Vec<_>>().join("\n")
    }
}
