//! The scheduler of a simulation.
//!
//! A run has three phases:
//! 1. The groups start, and handle a fixed number of events, among them random faults.
//! 2. The faults end. The groups must then make progress in several scripted situations.
//! 3. The history of each group's clients is checked for linearizability.
//!
//! Each event belongs to a group. Node ids and most methods refer to the current one,
//! [`World::group`].

mod clients;
mod corrupt_entries;
mod crashes;
mod divergence;
mod end;
mod event;
mod faults;
mod follow_ups;
mod hosts;
mod limits;
mod liveness;
mod lost_store;
mod outputs;
mod packets;
mod recovery;
mod routines;
mod rules;
mod space;
mod steps;
mod versions;

use std::collections::BTreeMap;
use std::time::Duration;

use raft::eraftpb::ConfState;

use super::checks::Broken;
use super::faults::Fault;
use super::group::Group;
use super::host::Host;
use super::network::{MILLISECOND, Network, Time};
use super::node::{Downtime, LEVEL, Node, Running};
use super::report::{Options, Report, Violation};
use super::store::SimStore;
use super::swarm;
use event::Event;
use raft_rocks_driver::core::{Applier, save_identity};
use raft_rocks_driver::{Error, HostOptions, Identity, Membership, NodeId, NodeInfo, RaftStatus};
use raft_storage_conformance::linearizability;

const SECOND: Time = 1_000 * MILLISECOND;
const DAY: Time = 24 * 60 * 60 * SECOND;
/// All groups have the same cluster id, so that the id cannot tell their packets apart.
const CLUSTER_ID: [u8; 16] = [7; 16];
const KEYS: u64 = 3;
const NODES_MAX: usize = 7;
/// The simulated time within which a healed cluster must come to rest.
const REST_TIMEOUT: Time = 120 * SECOND;

pub(crate) struct World<S: SimStore> {
    options: Options,
    rng: fastrand::Rng,
    now: Time,
    /// The events with their groups, ordered by their time and then by their serial number.
    queue: BTreeMap<(Time, u64), (u64, Event)>,
    events_scheduled: u64,
    /// The current group.
    group: Group<S>,
    other_groups: Vec<Group<S>>,
    hosts: BTreeMap<u64, Host>,
    /// The number of stores so far.
    stores: u64,
    network: Network,
    /// The number of the latest request.
    requests: u64,
    /// The latest value that a client has chosen for a swap. Each swap writes a new one.
    values: u64,
    host_options: HostOptions,
    /// The kinds of faults in this run, each as often as its weight.
    faults: Vec<Fault>,
    /// Whether the faults have ended.
    calm: bool,
    /// The days by which the clocks of the replicas have jumped ahead of `now`.
    days: u64,
    report: Report,
}

/// The result of a step of the simulation, which fails if it breaks a rule.
type Step = Result<(), Broken>;

/// Returns a function that reports an error of node `id` which no injected fault explains.
fn unexplained(id: u64) -> impl Fn(Error) -> Broken {
    move |e| {
        (
            "no node fails without a fault",
            format!("{id} stopped: {e}"),
        )
    }
}

/// Returns a function that reports an I/O error of a store as a broken rule.
fn io(id: u64) -> impl Fn(std::io::Error) -> Broken {
    move |e| ("a store opens again", format!("{id}: {e}"))
}

impl<S: SimStore> World<S> {
    pub(crate) fn new(options: &Options) -> Self {
        let mut rng = fastrand::Rng::with_seed(options.seed);
        let groups = rng.choice([1, 1, 1, 1, 2, 3]).unwrap_or(1);
        World {
            options: options.clone(),
            now: 0,
            queue: BTreeMap::new(),
            events_scheduled: 0,
            group: Group::new(0, &mut rng),
            other_groups: (1..groups).map(|id| Group::new(id, &mut rng)).collect(),
            hosts: BTreeMap::new(),
            stores: 0,
            network: Network::new(&mut rng),
            requests: 0,
            values: 0,
            host_options: swarm::draw_host(&mut rng),
            faults: Fault::draw_kinds(&mut rng),
            calm: false,
            days: 0,
            report: Report::default(),
            rng,
        }
    }

    pub(crate) fn run(mut self) -> Result<Report, Box<Violation>> {
        match self.run_to_the_end() {
            Ok(()) => {
                let committed = self.groups().map(|group| group.checks.last_committed());
                self.report.committed = committed.sum();
                Ok(self.report)
            }
            Err((rule, seen)) => Err(Box::new(Violation {
                seed: self.options.seed,
                rule,
                seen: format!("group {}: {seen}", self.group.id),
                event: self.report.events,
                trace: self.report.trace,
            })),
        }
    }

    fn run_to_the_end(&mut self) -> Step {
        if self.group_count() > 1 {
            self.count("run with several groups");
        }

        self.in_each_group(Self::begin)?;
        while self.report.events < self.options.events * self.group_count() {
            self.next_event()?;
        }

        self.in_each_group(Self::calm_down)?;
        self.finish_recoveries()?;
        for phase in [Self::write_without_a_minority, Self::complete_a_transfer] {
            self.in_each_group(phase)?;
            self.in_each_group(Self::rest)?;
        }
        self.follow_a_routine()?;
        self.in_each_group(Self::find_divergence)?;

        self.in_each_group(Self::rest)?;
        self.in_each_group(Self::check_history)
    }

    fn groups(&self) -> impl Iterator<Item = &Group<S>> {
        std::iter::once(&self.group).chain(&self.other_groups)
    }

    fn group_count(&self) -> u64 {
        self.other_groups.len() as u64 + 1
    }

    /// Runs a step with another current group. After a violation that one stays the current one.
    fn in_group(&mut self, id: u64, step: impl FnOnce(&mut Self) -> Step) -> Step {
        let current = self.group.id;
        self.switch_to(id);
        step(self)?;
        self.switch_to(current);
        Ok(())
    }

    fn switch_to(&mut self, id: u64) {
        if let Some(other) = self.other_groups.iter_mut().find(|other| other.id == id) {
            std::mem::swap(&mut self.group, other);
        }
    }

    fn in_each_group(&mut self, mut step: impl FnMut(&mut Self) -> Step) -> Step {
        (0..self.group_count()).try_for_each(|id| self.in_group(id, &mut step))
    }

    fn check_history(&mut self) -> Step {
        for client in 0..self.group.clients.len() {
            self.give_up(client);
        }
        linearizability::check(&self.group.history).map_err(|(key, history)| {
            let lines: Vec<_> = history
                .iter()
                .map(|operation| format!("{operation:?}"))
                .collect();
            (
                "linearizability",
                format!("key {key}:\n{}", lines.join("\n")),
            )
        })
    }

    /// Handles events until the group is at rest.
    fn rest(&mut self) -> Step {
        let deadline = self.now + REST_TIMEOUT;
        while !self.is_at_rest() {
            if self.now > deadline {
                return Err(("a healed cluster comes to rest", self.describe()));
            }
            if self.now > deadline - REST_TIMEOUT / 2 {
                self.seed_stranded_node()?;
            }
            self.next_event()?;
        }
        Ok(())
    }

    /// Creates and starts the initial members of the group, and schedules its clients and faults.
    fn begin(&mut self) -> Step {
        let mut voters = *self.rng.choice(&[1, 2, 3, 3, 3, 4, 5, 5]).unwrap_or(&3);
        if self.group_count() > 1 && self.rng.bool() {
            // One small group prevents the replacement of its hosts.
            voters = voters.max(3);
        }
        // A sole voter always gets a learner, or it would send no messages.
        let has_learner = voters == 1 || self.rng.u32(0..8) == 0;
        let learner = has_learner.then_some(voters + 1);
        let mut conf_state = ConfState::default();
        conf_state.set_voters((1..=voters).collect());
        conf_state.set_learners(learner.into_iter().collect());

        let mut members = Vec::new();
        let mut stores = Vec::new();
        for id in (1..=voters).chain(learner) {
            let store = self.new_store()?;
            let mut member = self.info(id, &store)?;
            // The first learner never becomes a voter.
            member.promote = id <= voters;
            members.push(member);
            stores.push((id, store));
        }
        let mut membership = Membership::new(CLUSTER_ID, members);
        membership.level = if self.is_mixed() { 0 } else { LEVEL };

        let location = self.group.location;
        self.note(|| format!("{voters} voters, learner: {learner:?}, machine: {location:?}"));
        let options = (self.host_options.clone(), self.group.node_options.clone());
        self.note(|| format!("{options:?}"));

        self.group.checks.observe_change(0, 1, &conf_state)?;
        for (id, store) in stores {
            self.create(id, store, &membership)?;
            let level = self.first_level(id);
            if let Some(node) = self.group.nodes.get_mut(&id)
                && let Some(store) = &node.store
            {
                node.level = level;
                let machine = node
                    .machine(self.group.location, store)
                    .map_err(unexplained(id))?;
                let mut applier = Applier::open(store.clone(), machine).map_err(unexplained(id))?;
                applier
                    .begin(&conf_state, membership.clone())
                    .map_err(unexplained(id))?;
            }
            self.start(id)?;
        }

        for client in 0..self.group.clients.len() {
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

    /// Describes the node with this id and store, which is to become a voter.
    fn info(&self, id: u64, store: &S) -> Result<NodeInfo, Broken> {
        let store_id = store.store_id().map_err(|e| unexplained(id)(e.into()))?;
        let mut info = NodeInfo::new(id, self.address(id));
        info.store_id = store_id.to_vec();
        info.context = Vec::new();
        info.promote = true;
        info.replaces = None;
        Ok(info)
    }

    /// Gives an empty store to a new node, which knows these members.
    fn create(&mut self, id: u64, store: S, known: &Membership) -> Step {
        if self.group.nodes.contains_key(&id) {
            let found = format!("{id} returns without log and vote");
            return Err(("a destroyed replica joins as a new member", found));
        }

        let mut identity = Identity::default();
        identity.node_id = NodeId(id);
        identity.cluster_id = known.cluster_id.clone();
        identity.store_id = self.info(id, &store)?.store_id;
        identity.members = known.nodes.clone();
        save_identity(&store, &identity).map_err(unexplained(id))?;
        self.group.nodes.insert(id, Node::new(id, store));
        Ok(())
    }

    /// Starts a node, unless it runs already or has to stay down.
    fn start(&mut self, id: u64) -> Step {
        self.upgrade(id);
        self.check_supplied_entries(id)?;

        let group = self.group.id;
        let address = self.address(id);
        let seeds = self.seeds();
        let host = self.host(id);
        let memory = host.memory.clone();
        let is_corrupt = host.recovery.is_some();
        if host.keeps_down(group) {
            return Ok(());
        }
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return Ok(());
        };
        if node.running.is_some() || node.is_lost || node.is_away {
            return Ok(());
        }

        let mut options = self.group.node_options.clone();
        let magnitude = options.peer.priority;
        options.peer.priority = self.rng.i64(-magnitude..=magnitude);
        options.level = node.level;
        options.seeds = seeds;
        options.seeds.extend(node.extra_seed.clone());
        node.address = address;
        if let Some(store) = &node.store {
            store.set_corrupt(is_corrupt);
        }

        let incarnation = self.rng.u64(..);
        let failed_store = node.store.clone().filter(|_| node.disk_failed);
        let started = node.start(
            self.group.location,
            group,
            incarnation,
            options,
            memory,
            self.now,
        );
        if let Some(store) = failed_store {
            if started.is_ok() {
                return Err(("no node starts on a failed store", format!("{id} does")));
            }
            // The operator opens the store again, as the error advises.
            node.store = Some(store.after_crash(0).map_err(io(id))?);
            node.disk_failed = false;
            self.count("start on a failed store refused");
            self.forget_lost_entries(id);
            return self.start(id);
        }
        started.map_err(unexplained(id))?;

        let start = node.start;
        let tick = node.tick;
        let at = self.now + self.rng.u64(0..tick);
        self.note(|| format!("node {id} starts"));
        self.schedule(at, Event::Tick { node: id, start });
        self.hang_sole_voter(id);
        self.run_turns(id)
    }

    fn schedule(&mut self, at: Time, event: Event) {
        self.events_scheduled += 1;
        self.queue
            .insert((at, self.events_scheduled), (self.group.id, event));
    }

    fn count(&mut self, what: &'static str) {
        *self.report.counts.entry(what).or_default() += 1;
    }

    /// Adds a line to the trace, if the run records one.
    fn note(&mut self, line: impl FnOnce() -> String) {
        if self.options.trace {
            let time = self.now as f64 / 1e3;
            let group = self.group.id;
            let line = format!("{time:>10.3} ms  g{group}  {}", line());
            self.report.trace.push(line);
        }
    }

    fn next_event(&mut self) -> Step {
        let Some(((at, _), (group, event))) = self.queue.pop_first() else {
            return Err(("every node keeps ticking", self.describe()));
        };
        self.now = self.now.max(at);
        self.report.events += 1;

        self.in_group(group, |world| match world.end_of_pause(&event) {
            Some(until) => {
                world.schedule(until, event);
                Ok(())
            }
            None => world.handle_event(event),
        })?;
        self.wake_at_free_memory()
    }

    /// Returns the end of the pause of an event's node.
    fn end_of_pause(&self, event: &Event) -> Option<Time> {
        let node = match event {
            Event::Tick { node, .. }
            | Event::Drain { node, .. }
            | Event::Sync { node, .. }
            | Event::Fetch { node, .. }
            | Event::Apply { node, .. }
            | Event::StoreSnapshot { node, .. }
            | Event::Report { node, .. }
            | Event::Late { to: node, .. } => *node,
            Event::Deliver { envelope, .. } => self.group.receiver(&envelope.address)?,
            Event::DeliverSnapshot(stream) => self.group.receiver(&stream.envelope.address)?,
            _ => return None,
        };
        let until = self.group.nodes.get(&node)?.paused_until;
        (until > self.now).then_some(until)
    }

    fn is_paused(&self, id: u64) -> bool {
        self.group
            .nodes
            .get(&id)
            .is_some_and(|node| node.paused_until > self.now)
    }

    /// Returns the volatile state of a node, if the node runs.
    fn running(&mut self, id: u64) -> Option<&mut Running<S>> {
        self.group.nodes.get_mut(&id)?.running.as_mut()
    }

    /// Returns the volatile state of a node, if the node has run ever since its start number
    /// `start`.
    fn running_since(&mut self, id: u64, start: u64) -> Option<&mut Running<S>> {
        let node = self.group.nodes.get_mut(&id)?;
        if node.start != start {
            return None;
        }
        node.running.as_mut()
    }

    /// Returns the number of a node's latest start.
    fn start_of(&self, id: u64) -> u64 {
        self.group.nodes.get(&id).map_or(0, |node| node.start)
    }

    /// Returns the time that the replicas see.
    fn now(&self) -> Duration {
        Duration::from_micros(self.now + self.days * DAY)
    }

    fn handle_event(&mut self, event: Event) -> Step {
        match event {
            Event::Tick { node, start } => self.tick(node, start),
            Event::Deliver { envelope, start } => self.deliver(*envelope, start),
            Event::DeliverSnapshot(stream) => self.deliver_snapshot(*stream),
            Event::Report { node, start, input } => match self.running_since(node, start) {
                Some(_) => self.input(node, *input),
                None => Ok(()),
            },
            Event::Sync { node, start, took } => self.sync(node, start, took),
            Event::Drain { node, start } => self.drain(node, start),
            Event::Fetch { node, start } => self.fetch(node, start),
            Event::Apply { node, start, took } => self.apply(node, start, took),
            Event::StoreSnapshot { node, start } => self.store_snapshot(node, start),
            Event::Client { client } => self.begin_operation(client),
            Event::GiveUp { client, request } => {
                if self.is_waiting_for(client, request) {
                    return self.handle_unknown_outcome(client);
                }
                Ok(())
            }
            Event::Retry { client, request } => {
                if self.is_waiting_for(client, request) {
                    return self.send_request(client);
                }
                Ok(())
            }
            Event::Late {
                client,
                request,
                to,
            } => self.deliver_request(client, request, to),
            Event::Fault => self.fault(),
            Event::Restart { node } => self.start(node),
            Event::Crash { node, start } => {
                if self.running_since(node, start).is_none() || self.calm {
                    return Ok(());
                }
                self.crash_host(node, Downtime::Short)
            }
            Event::Replace { lost } => self.replace(lost),
            Event::Decide { host } => self.decide(host),
            Event::FollowUp(follow_up) => self.follow_up(follow_up),
        }
    }

    fn is_waiting_for(&self, client: usize, request: u64) -> bool {
        let pending = self
            .group
            .clients
            .get(client)
            .and_then(|state| state.pending);
        pending.is_some_and(|pending| pending.request == request)
    }

    /// Returns the leader of the highest term.
    fn leader(&self) -> Option<u64> {
        let running = self.group.nodes.values().filter_map(|node| {
            let peer = node.running.as_ref()?.replica.peer();
            peer.core.is_leader().then(|| (peer.core.term(), node.id))
        });
        running.max().map(|(_, id)| id)
    }

    fn status(&self, id: u64) -> Option<RaftStatus> {
        let running = self.group.running(id)?;
        Some(running.replica.peer().status())
    }

    /// Describes the nodes and the pending operations, as the evidence of a broken rule.
    fn describe(&self) -> String {
        let lines = self.group.nodes.values().map(|node| {
            let status = node
                .running
                .as_ref()
                .map(|running| running.replica.peer().status());
            let Node {
                id,
                address,
                removed,
                is_lost,
                ..
            } = node;
            format!("{id} at {address} (removed: {removed}, lost: {is_lost}): {status:?}")
        });
        let clients = self
            .group
            .clients
            .iter()
            .map(|client| format!("{:?}", client.pending));
        lines.chain(clients).collect::<Vec<_>>().join("\n")
    }
}
