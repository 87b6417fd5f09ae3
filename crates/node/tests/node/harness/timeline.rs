//! Drives a cluster with a fine resolution of time, for the pauses after the loss of a leader.
//!
//! Each node runs as in the gRPC runtime. It ticks every 100 ms in its own phase, makes up for no
//! delayed tick, and pauses after 10 ms of commands. Commands and blocking syncs take time, in
//! which the inputs of their node wait. A message takes half to one and a half times the mean
//! delay, and those of one link keep their order. All options of the nodes are the defaults.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use raft_rocks_node::{DurableNode, Envelope, ErrorKind, Outcome, RequestId, Role, Status};
use raft_rocks_testkit::environment::seed;

use super::foreign::{IN_MEMORY, Stateless};
use super::obstacle::Obstacle;
use super::{Cluster, ELECTION_TICKS};

pub const MS: Duration = Duration::from_millis(1);
pub const TICK: Duration = Duration::from_millis(100);
pub const ELECTION_TIMEOUT: Duration = TICK.saturating_mul(ELECTION_TICKS as u32);

const APPLY_SLICE: Duration = Duration::from_millis(10);
/// The time after which a writer repeats a refused command.
const RETRY_DELAY: Duration = Duration::from_millis(20);

enum Input {
    Dead(u64),
    /// A writer proposes its next command, or repeats a refused one.
    Write,
    /// Only makes the node take a step, as for a tick or the end of a sync.
    Wake,
}

/// The speed and the callers of one node.
#[derive(Default)]
pub struct Host {
    pub apply_time: Duration,
    /// The size of its writers' commands.
    pub command_bytes: usize,
    /// A host that is down loses its inputs. Its node keeps its state, as if it had restarted.
    pub is_down: bool,
    pub obstacle: Option<Obstacle>,
    /// The times at which commands of this node's writers have succeeded.
    pub successes: Vec<Duration>,
    /// The commands of these writers that have ended with an unknown outcome.
    pub unknown_outcomes: u64,
    /// Whether a writer goes on after its command.
    pub keeps_writing: bool,
    writes: BTreeSet<RequestId>,
    next_tick: Duration,
    busy_until: Duration,
}

/// Returns the copies of a message that arrive, each with its further delay.
type Fault = Box<dyn FnMut(&Envelope) -> Vec<Duration>>;

pub struct Timeline {
    cluster: Cluster<Stateless>,
    pub hosts: BTreeMap<u64, Host>,
    pub rng: Rng,
    pub fault: Option<Fault>,
    mean_delay: Duration,
    /// The inputs of each node other than messages, by their times and the order in which they were planned.
    inputs: BTreeMap<u64, BTreeMap<(Duration, u64), Input>>,
    planned: u64,
    last_arrivals: BTreeMap<(u64, u64), Duration>,
}

impl Timeline {
    /// Returns a cluster that node 1 leads. If syncs take time, the nodes have wakers.
    pub fn new(voters: u64, mean_delay: Duration, sync_time: Duration) -> Self {
        let mut rng = Rng::with_seed(seed());
        let ids = Vec::from_iter(1..=voters);
        let mut cluster = Cluster::with_families(&[]);
        cluster.setup.has_waker = !sync_time.is_zero();
        cluster.start_voters(voters, || IN_MEMORY);

        let mut hosts = BTreeMap::new();
        for &id in &ids {
            cluster.member(id).sync_time = sync_time;
            let host = Host {
                command_bytes: 1,
                next_tick: TICK.mul_f64(rng.f64()),
                ..Host::default()
            };
            hosts.insert(id, host);
        }

        let mut timeline = Timeline {
            cluster,
            inputs: ids.iter().map(|id| (*id, BTreeMap::new())).collect(),
            hosts,
            rng,
            fault: None,
            mean_delay,
            planned: 0,
            last_arrivals: BTreeMap::new(),
        };
        for id in ids {
            timeline.draw_timeout(id);
        }

        timeline.node(1).campaign();
        timeline.wait_for_leader(0);
        timeline.rest();
        timeline
    }

    /// raft-rs would draw it without a seed. Equal timeouts could collide again and again.
    fn draw_timeout(&mut self, id: u64) {
        let timeout = self.rng.usize(ELECTION_TICKS..2 * ELECTION_TICKS);
        let timeout = timeout - timeout % 5 + id as usize % 5;
        self.node(id).set_election_timeout(timeout).unwrap();
    }

    fn now(&self) -> Duration {
        self.cluster.network().now
    }

    pub fn node(&mut self, id: u64) -> &mut DurableNode<Stateless> {
        self.cluster.node(id)
    }

    pub fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }

    pub fn status(&self, id: u64) -> Status {
        self.cluster.get(id).status()
    }

    /// Returns the entries in the log of a node that its machine has not applied.
    pub fn backlog(&self, id: u64) -> u64 {
        let status = self.status(id);
        status.last_index - status.applied_index
    }

    /// Returns the running node that leads in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let running = self.hosts.iter().filter(|(_, host)| !host.is_down);
        let statuses = running.map(|(id, _)| self.status(*id));
        let leaders = statuses.filter(|status| status.role == Role::Leader);
        leaders
            .max_by_key(|status| status.term)
            .map(|status| status.id)
    }

    fn plan(&mut self, id: u64, time: Duration, input: Input) {
        self.planned += 1;
        let inputs = self.inputs.get_mut(&id).unwrap();
        inputs.insert((time, self.planned), input);
    }

    fn delay(&mut self) -> Duration {
        self.mean_delay.mul_f64(0.5 + self.rng.f64())
    }

    /// Starts writers on a node. Each waits for one command at a time.
    pub fn start_writers(&mut self, id: u64, count: u64) {
        self.host(id).keeps_writing = true;
        for _ in 0..count {
            self.plan(id, self.now(), Input::Write);
        }
    }

    /// Proposes commands on a node, and does not repeat those that it refuses.
    pub fn propose(&mut self, id: u64, count: u64) {
        for _ in 0..count {
            drop(self.node(id).propose("x"));
        }
        self.plan(id, self.now(), Input::Wake);
    }

    pub fn deliver(&mut self, envelope: Envelope) {
        self.cluster.network().put_back(envelope);
    }

    pub fn report_dead(&mut self, id: u64, dead_id: u64, delay: Duration) {
        self.plan(id, self.now() + delay, Input::Dead(dead_id));
    }

    /// Restarts a node from its store, so that it knows no leader.
    pub fn restart(&mut self, id: u64) {
        self.cluster.restart_with(id, IN_MEMORY);
        self.host(id).writes.clear();
        self.draw_timeout(id);
    }

    /// Cuts the power of a node, which loses a random part of its messages in transit. Returns the
    /// time of its last message to each other node.
    pub fn cut(&mut self, lost: u64) -> BTreeMap<u64, Duration> {
        self.host(lost).is_down = true;

        let mut ends = BTreeMap::new();
        for id in Vec::from_iter(self.hosts.keys().copied()) {
            let end = self.delay();
            let time = self.now() + end;
            self.cluster.network().lose_after(lost, id, time);
            ends.insert(id, end);
        }
        ends
    }

    /// Kills a node. As in the runtime, each other one learns of that 2 to 4 ms and a round trip
    /// after its last message.
    pub fn kill(&mut self, lost: u64) {
        for (id, end) in self.cut(lost) {
            let probe = MS.mul_f64(2.0 + 2.0 * self.rng.f64());
            let delay = end + probe + self.delay() + self.delay();
            self.report_dead(id, lost, delay);
        }
    }

    /// Brings all nodes back, and waits until they have caught up, and for a random further time.
    pub fn rest(&mut self) {
        for host in self.hosts.values_mut() {
            host.is_down = false;
        }

        self.run_until(|timeline| {
            let Some(leader) = timeline.leader() else {
                return false;
            };
            let last_index = timeline.status(leader).last_index;
            let mut statuses = timeline.hosts.keys().map(|id| timeline.status(*id));
            statuses
                .all(|status| status.applied_index == last_index && status.leader == Some(leader))
        });
        let further_time = TICK.mul_f64(2.0 * self.rng.f64());
        self.run_for(further_time);
    }

    /// Runs until a leader after `term` has committed an entry, and returns the time until then.
    pub fn wait_for_leader(&mut self, term: u64) -> Duration {
        self.run_until(|timeline| {
            timeline.hosts.keys().any(|id| {
                let raft = &timeline.cluster.get(*id).raw().raft;
                raft.leader_id == raft.id && raft.term > term && raft.commit_to_current_term()
            })
        })
    }

    pub fn run_for(&mut self, time: Duration) {
        let end = self.now() + time;
        while self.next_step().0 <= end {
            self.step();
        }
        self.cluster.network().now = end;
    }

    /// Runs until `condition` holds, and returns the time until then.
    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&Timeline) -> bool) -> Duration {
        let start = self.now();
        while !condition(self) {
            assert!(
                self.now() - start < 200 * ELECTION_TIMEOUT,
                "the condition never holds"
            );
            self.step();
        }
        self.now() - start
    }

    /// Returns the time and the node of the next step.
    fn next_step(&self) -> (Duration, u64) {
        let steps = self.hosts.iter().map(|(id, host)| {
            let next_input = self.inputs[id].keys().next().map(|(time, _)| *time);
            let next_message = self.cluster.network().next_arrival(*id);
            let due = next_input
                .into_iter()
                .chain(next_message)
                .fold(host.next_tick, Duration::min);
            (due.max(host.busy_until), *id)
        });
        steps.min().unwrap()
    }

    /// Lets the next node take its inputs and its tick, and handle its Readies.
    fn step(&mut self) {
        let (time, id) = self.next_step();
        let now = self.now().max(time);
        self.cluster.network().now = now;

        self.cluster.member(id).end_sync();
        let messages = self.cluster.network().receive(id);
        if !self.host(id).is_down {
            messages
                .into_iter()
                .for_each(|envelope| self.node(id).step(envelope).unwrap());
        }

        let inputs = self.inputs.get_mut(&id).unwrap();
        let later_inputs = inputs.split_off(&(now, u64::MAX));
        for input in std::mem::replace(inputs, later_inputs).into_values() {
            self.take_input(id, input);
        }

        let jitter = MS.mul_f64(self.rng.f64());
        let host = self.host(id);
        let is_tick_due = now >= host.next_tick;
        if is_tick_due {
            host.next_tick = now + TICK + jitter;
        }
        if host.is_down {
            return;
        }

        if is_tick_due {
            self.node(id).tick();
        }
        self.handle_readies(id);
    }

    fn take_input(&mut self, id: u64, input: Input) {
        let host = self.hosts.get_mut(&id).unwrap();
        let node = self.cluster.node(id);
        match input {
            _ if host.is_down => {}
            Input::Dead(dead_id) => node.report_dead(dead_id),
            Input::Write if host.keeps_writing => match node.propose(vec![0; host.command_bytes]) {
                Ok(request) => drop(host.writes.insert(request)),
                Err(error) => {
                    assert!(matches!(
                        error.kind(),
                        ErrorKind::Busy | ErrorKind::NotLeader
                    ));
                    self.plan(id, self.now() + RETRY_DELAY, Input::Write);
                }
            },
            Input::Write | Input::Wake => {}
        }
    }

    fn handle_readies(&mut self, id: u64) {
        let start = self.now();
        let sync_time = self.cluster.member(id).sync_time;
        let host = self.hosts.get_mut(&id).unwrap();
        let node = self.cluster.node(id);
        let store = node.storage().store().clone();
        let earlier_syncs = store.stats().syncs;

        let applying_time = Cell::new(Duration::ZERO);
        let clock = || {
            let syncs = (store.stats().syncs - earlier_syncs) as u32;
            start + applying_time.get() + sync_time * syncs
        };
        let mut sent = Vec::new();
        let send = |envelope| sent.push((clock(), envelope));
        let after_command = || {
            applying_time.update(|time| time + host.apply_time);
            applying_time.get() >= APPLY_SLICE
        };
        let outcomes = node.handle_readies_until(send, after_command);
        let end = clock();
        host.busy_until = end;

        let mut next_inputs = Vec::new();
        for (request, outcome) in outcomes.unwrap() {
            if !host.writes.remove(&request) {
                continue;
            }

            let mut delay = Duration::ZERO;
            match outcome {
                Outcome::Applied(()) => host.successes.push(end),
                Outcome::Unknown => host.unknown_outcomes += 1,
                _ => delay = RETRY_DELAY,
            }
            next_inputs.push((end + delay, Input::Write));
        }

        if node.is_paused() {
            next_inputs.push((end, Input::Wake));
        }
        if !sync_time.is_zero() && self.cluster.member(id).begin_sync(end) {
            next_inputs.push((end + sync_time, Input::Wake));
        }

        for (time, input) in next_inputs {
            self.plan(id, time, input);
        }
        for (time, envelope) in sent {
            self.send(time, envelope);
        }
    }

    fn send(&mut self, time: Duration, mut envelope: Envelope) {
        let to = envelope.to();
        let Some(receiver) = self.hosts.get(&to) else {
            return;
        };

        let tick = time.div_duration_f64(TICK) as u64;
        if let Some(obstacle) = receiver.obstacle
            && obstacle.drops(&envelope, tick)
        {
            return;
        }
        if let Some(obstacle) = self.hosts[&envelope.sender()].obstacle {
            envelope = obstacle.report_in(envelope, tick);
        }

        let arrival = time + self.delay();
        let last_arrival = self
            .last_arrivals
            .entry((envelope.sender(), to))
            .or_default();
        *last_arrival = arrival.max(*last_arrival);
        let arrival = *last_arrival;

        let further_delays = match &mut self.fault {
            Some(fault) => fault(&envelope),
            None => vec![Duration::ZERO],
        };
        for delay in further_delays {
            self.cluster
                .network()
                .schedule(envelope.sender(), envelope.clone(), arrival + delay);
        }
    }
}
