//! A cluster of `DurableNode`s in one thread. Its stores are real, and its clock and links are
//! simulated. Calls of a node take no time, unless a [`timeline`] drives the cluster.
//!
//! The nodes have the machine of [`counters`], or a test brings [its own](own_machines).
//!
//! A new cluster has the voters 1 to n, and node 1 leads it in term 2. The bootstrap snapshot has
//! index 1 and the leader's empty entry index 2, so the first proposal of a test gets index 3.
//!
//! Time passes only when a test advances it, in ticks or in simulated seconds. With the default
//! options, one second is 20 ticks, which is one election timeout.
#![allow(dead_code, reason = "two test programs use different parts")]

pub mod counters;
pub mod disk;
pub mod foreign;
pub mod history;
pub mod link;
pub mod member;
pub mod network;
pub mod obstacle;
pub mod own_machines;
pub mod probe;
mod reclaiming;
pub mod running;
pub mod setup;
pub mod timeline;
pub mod wire;

#[path = "../../../../../examples/embed_async.rs"]
pub mod embed_async;

use std::cell::RefMut;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use counters::{Machine, Place};
use history::History;
use member::{Judge, Member, Shared};
use network::{Network, Traffic};
use raft::eraftpb::{ConfChangeType, MessageType};
use raft_rocks::RaftMachineStorage;
use raft_rocks_node::{
    DurableNode, Envelope, ErrorKind, FollowerStatus, NodeConfig, Outcome, RequestId, Result,
    StateMachine,
};
use raft_rocks_testkit::scratch;
use reclaiming::ReclaimerWait;
use running::Running;
use setup::Setup;
use tempfile::TempDir;
use wire::Inspect;

use crate::common::deadline::LoopDeadline;

pub type Node = DurableNode<Machine>;

/// Asserts that `result` is an error of this kind whose message contains `advice`. It may be one of
/// the store.
#[track_caller]
pub fn assert_refused<T, E: Into<raft_rocks_node::Error>>(
    result: std::result::Result<T, E>,
    kind: ErrorKind,
    advice: &str,
) {
    let error = result.map(drop).map_err(E::into).unwrap_err();
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(advice), "{error}");
}

/// The simulated time between two ticks of a node.
pub const TICK: Duration = Duration::from_millis(50);
const STEPS_PER_TICK: u32 = 5;
const STEPS_PER_SECOND: u64 = 100;

/// The default interval between the heartbeats of a leader.
pub const HEARTBEAT_TICKS: usize = 2;
/// The default election timeout. A follower campaigns after one to two times as many ticks.
pub const ELECTION_TICKS: usize = 20;
/// The time after which a request ends without a result, with the default options.
pub const REQUEST_TIMEOUT_TICKS: usize = 4 * ELECTION_TICKS;

/// The index of the first proposal in a new cluster.
pub const FIRST_PROPOSAL_INDEX: u64 = 3;

pub struct Cluster<M: StateMachine = Machine> {
    /// All nodes that were ever created, also the stopped ones.
    pub members: BTreeMap<u64, Member<M>>,
    pub shared: Rc<Shared<M::Output>>,
    judge: Judge<M>,
    /// The options of the next starts.
    pub setup: Setup,
    steps: u32,
    reclaimer_waits: BTreeMap<u64, ReclaimerWait>,
    pub root: TempDir,
}

/// The requests that clients send to the leader.
#[derive(Clone, Copy, Default)]
pub struct Load {
    pub writes_per_second: u64,
    pub command_bytes: u64,
    pub reads_per_second: u64,
}

impl Load {
    pub fn writes(writes_per_second: u64, command_bytes: u64) -> Self {
        Load {
            writes_per_second,
            command_bytes,
            reads_per_second: 0,
        }
    }
}

/// The numbers of writes that were refused or have ended during a load.
#[derive(Debug, Default)]
pub struct Tally {
    pub applied: u64,
    pub busy: u64,
    pub storage_full: u64,
    pub no_leader: u64,
    /// The dropped writes and the dropped reads.
    pub dropped: u64,
    pub unknown: u64,
}

/// Returns a command of this size, which adds 1 to the counter `x` and does not compress.
pub fn command(bytes: u64) -> Vec<u8> {
    let mut command = vec![0; bytes as usize];
    fastrand::fill(&mut command);
    command[..2].copy_from_slice(b"x ");
    command
}

/// Forces a new cluster without a minimum for its indexes.
pub fn force_new_cluster(
    storage: RaftMachineStorage,
    config: NodeConfig,
    machine: Machine,
) -> Result<Node> {
    Node::force_new_cluster(storage, config, machine, 0)
}

/// # The clusters of counters
impl Cluster {
    /// Returns a cluster without nodes. With a history, each event is checked.
    pub fn empty(setup: Setup, history: Option<History>) -> Self {
        Cluster::judged_by(Member::check_result, setup, history)
    }

    /// Stops a node if it runs, and starts it with the constructor `start`, such as
    /// `Node::restart`.
    pub fn start(
        &mut self,
        id: u64,
        start: impl FnOnce(RaftMachineStorage, NodeConfig, Machine) -> Result<Node>,
    ) -> Result<()> {
        let (storage, config) = self.open(id);
        let machine = self.member(id).machine();
        self.launch(storage, config, |storage, config| {
            start(storage, config, machine)
        })
    }

    /// Returns a running cluster that node 1 leads. Its machines keep their data in `place`.
    pub fn new(voters: u64, place: Place) -> Self {
        Cluster::with(voters, Setup::new(place))
    }

    /// Returns a cluster whose nodes the test starts itself.
    pub fn without_nodes(place: Place) -> Self {
        Cluster::new(0, place)
    }

    /// Returns a running cluster that node 1 leads, with the options of `setup`.
    pub fn with(voters: u64, setup: Setup) -> Self {
        let mut cluster = Cluster::empty(setup, None);
        cluster.bootstrap(voters);
        cluster
    }

    /// Starts the nodes from 1 to `voters`, and makes the first one the leader.
    pub fn bootstrap(&mut self, voters: u64) {
        let voters = Vec::from_iter(1..=voters);
        for id in &voters {
            self.start(*id, |s, c, m| Node::bootstrap(s, c, m, &voters))
                .unwrap();
        }

        if !voters.is_empty() {
            self.node(1).campaign();
        }
        self.settle();
    }

    /// Returns the number of commands that the machine of node `id` contains.
    pub fn count(&self, id: u64) -> u64 {
        let (_, counters) = self.members[&id].running.as_ref().unwrap().data();
        counters.values().sum()
    }

    /// Completes the open job of a node, and returns whether there was one.
    pub fn finish_job(&mut self, id: u64) -> bool {
        let had_job = self.member(id).running.as_mut().unwrap().finish_job();
        self.settle();
        had_job
    }

    /// Lets node 1 complete a configuration change. A few heartbeats follow the proposal, so that a
    /// new member can catch up.
    pub fn change(&mut self, action: ConfChangeType, id: u64) {
        let request = self.node(1).change_members(&[(action, id)]).unwrap();
        self.tick(&[1], 5 * HEARTBEAT_TICKS);
        assert_eq!(self.outcome(request), Some(Outcome::MembersChanged));
    }
}

impl<M: StateMachine> Cluster<M> {
    fn judged_by(judge: Judge<M>, setup: Setup, history: Option<History>) -> Self {
        Cluster {
            members: BTreeMap::new(),
            shared: Rc::new(Shared::new(history)),
            judge,
            setup,
            steps: 0,
            reclaimer_waits: BTreeMap::new(),
            root: scratch().unwrap(),
        }
    }

    /// Returns a member, and creates a stopped one if the id is new.
    pub fn member(&mut self, id: u64) -> &mut Member<M> {
        let create = || {
            Member::new(
                id,
                self.root.path(),
                self.setup.clone(),
                Rc::clone(&self.shared),
                self.judge,
            )
        };
        self.members.entry(id).or_insert_with(create)
    }

    pub fn dir(&mut self, id: u64) -> PathBuf {
        self.member(id).dir.clone()
    }

    /// Opens or creates the store of a stopped node.
    pub fn storage(&mut self, id: u64) -> RaftMachineStorage {
        RaftMachineStorage::open_or_create(self.dir(id), self.setup.options.clone()).unwrap()
    }

    /// Stops a node if it runs, and returns its store and its configuration under the present setup.
    pub fn open(&mut self, id: u64) -> (RaftMachineStorage, NodeConfig) {
        self.stop(id);
        self.member(id).setup = self.setup.clone();
        (self.storage(id), self.member(id).config())
    }

    /// Runs the node that `start` returns. Asserts that a failed start has written nothing, unless
    /// the disk is full.
    fn launch(
        &mut self,
        storage: RaftMachineStorage,
        config: NodeConfig,
        start: impl FnOnce(RaftMachineStorage, NodeConfig) -> Result<DurableNode<M>>,
    ) -> Result<()> {
        let id = config.raft.id;
        let sequence = || storage.store().raw_database().latest_sequence_number();
        let before = sequence();

        let started = start(storage.clone(), config);
        if let Err(error) = &started {
            assert!(
                sequence() == before || error.is_storage_full(),
                "written before: {error}"
            );
        }

        // Distinct timeouts make the elections repeatable.
        let mut node = started?;
        node.set_election_timeout(ELECTION_TICKS + 2 * id as usize)
            .unwrap();
        self.member(id).run(node);
        Ok(())
    }

    pub fn stop(&mut self, id: u64) {
        self.member(id).close();
    }

    /// Stops a node and deletes its store.
    pub fn lose_store(&mut self, id: u64) {
        self.stop(id);
        std::fs::remove_dir_all(self.dir(id)).unwrap();
    }

    /// Stops a node, and returns its disk to the state of an earlier copy of its store.
    pub fn roll_back(&mut self, id: u64, image: &std::path::Path) {
        self.stop(id);
        raft_rocks_testkit::roll_back(&self.dir(id), image).unwrap();
        std::fs::remove_dir_all(image).unwrap();
    }

    pub fn node(&mut self, id: u64) -> &mut DurableNode<M> {
        match &mut self.member(id).running {
            Some(Running::Durable(node, _)) => node,
            _ => panic!("node {id} is not running"),
        }
    }

    pub fn get(&self, id: u64) -> &DurableNode<M> {
        match &self.members[&id].running {
            Some(Running::Durable(node, _)) => node,
            _ => panic!("node {id} is not running"),
        }
    }

    /// Returns the ids of the running nodes.
    pub fn running(&self) -> Vec<u64> {
        let running = self
            .members
            .iter()
            .filter(|(_, member)| member.running.is_some());
        running.map(|(id, _)| *id).collect()
    }

    /// Returns the running node that leads in the highest term.
    pub fn leader(&self) -> Option<u64> {
        let nodes = self.members.values().flat_map(|member| &member.running);
        let leaders = nodes
            .map(|node| &node.raw().raft)
            .filter(|raft| raft.leader_id == raft.id);
        leaders.max_by_key(|raft| raft.term).map(|raft| raft.id)
    }

    /// Returns the outcome of a request, or `None` while it is pending. The output of an applied
    /// command of the counters is its index and the new value of its counter.
    pub fn outcome(&self, request: RequestId) -> Option<Outcome<M::Output>>
    where
        M::Output: Clone,
    {
        self.shared.outcomes.borrow().get(&request).cloned()
    }

    pub fn network(&self) -> RefMut<'_, Network> {
        self.shared.network.borrow_mut()
    }

    /// Separates these nodes from the others, and ends an earlier partition.
    pub fn cut_off(&self, ids: &[u64]) {
        self.network().cut_off = ids.iter().copied().collect();
    }

    /// Lets the network lose each message for which `filter` is true. Replaces an earlier filter.
    pub fn lose(&self, filter: impl FnMut(&Envelope) -> bool + 'static) {
        self.network().loses = Some(Box::new(filter));
    }

    /// Lets the network lose all messages of one kind. Replaces an earlier filter.
    pub fn lose_kind(&self, kind: MessageType) {
        self.lose(move |envelope| envelope.kind() == Some(kind));
    }

    /// Returns the traffic to a node since the last call.
    pub fn take_traffic(&self, to: u64) -> Traffic {
        self.network().traffic.remove(&to).unwrap_or_default()
    }

    /// Lets a node handle its Readies, and returns its messages instead of sending them.
    pub fn output(&mut self, id: u64) -> Vec<Envelope> {
        let mut sent = Vec::new();
        self.output_to(id, |envelope| sent.push(envelope));
        sent
    }

    /// Does the same, but passes each message to `send` at the moment at which it leaves.
    pub fn output_to(&mut self, id: u64, mut send: impl FnMut(Envelope)) {
        loop {
            let outcomes = self.node(id).handle_readies(&mut send);
            self.shared.outcomes.borrow_mut().extend(outcomes.unwrap());
            if !self.member(id).finish_due_sync() {
                return;
            }
        }
    }

    /// Lets each node handle its Readies, and then take its messages. Returns whether any arrived.
    pub fn exchange(&mut self) -> bool {
        for member in self.members.values_mut() {
            member.handle_readies(usize::MAX);
        }
        self.deliver_all()
    }

    /// Lets each node take its messages. Returns whether any arrived at a running one.
    pub fn deliver_all(&mut self) -> bool {
        let mut has_arrived = false;
        for (id, member) in &mut self.members {
            let arrived = self.shared.network.borrow_mut().receive(*id);
            has_arrived |= member.running.is_some() && !arrived.is_empty();
            arrived
                .into_iter()
                .for_each(|envelope| member.step(envelope));
        }
        has_arrived
    }

    /// Exchanges messages until no more arrive. No time passes, so messages on slow links stay in
    /// transit.
    pub fn settle(&mut self) {
        let deadline = LoopDeadline::start("no message is left");
        while self.exchange() {
            deadline.check();
        }
    }

    /// Lets the stores that lack disk space free what they can.
    fn wait_for_reclaimers(&mut self) {
        for (id, member) in &self.members {
            if let Some(Running::Durable(node, _)) = &member.running {
                let wait = self.reclaimer_waits.entry(*id).or_default();
                wait.before_tick(node, ELECTION_TICKS);
            }
        }
    }

    /// Advances the clocks of some nodes, while the others are paused.
    pub fn tick(&mut self, ids: &[u64], ticks: usize) {
        for id in ids.repeat(ticks) {
            self.wait_for_reclaimers();
            self.node(id).tick();
            self.settle();
        }
    }

    /// Advances the time of all nodes and links by a fraction of a tick.
    pub fn step(&mut self) {
        self.steps += 1;
        self.network().now += TICK / STEPS_PER_TICK;
        if self.steps.is_multiple_of(STEPS_PER_TICK) {
            self.wait_for_reclaimers();
            self.tick_all();
        }
        self.settle();
    }

    /// Passes a tick to each running node, and does nothing else.
    pub fn tick_all(&mut self) {
        let members = self.members.values_mut();
        members
            .flat_map(|member| &mut member.running)
            .for_each(Running::tick);
    }

    /// Lets a whole tick pass at once, without a wait for the reclaimers.
    pub fn skip_tick(&mut self) {
        self.network().now += TICK;
        self.tick_all();
        self.settle();
    }

    /// Lets simulated time pass on all nodes and links.
    pub fn wait_seconds(&mut self, seconds: u64) {
        (0..seconds * STEPS_PER_SECOND).for_each(|_| self.step());
    }

    /// Lets simulated time pass until `condition` holds, and returns that time.
    #[track_caller]
    pub fn wait_until(&mut self, condition: impl Fn(&mut Self) -> bool) -> Duration {
        let start = self.network().now;
        for _ in 0..120 * STEPS_PER_SECOND {
            if condition(self) {
                return self.network().now - start;
            }
            self.step();
        }
        panic!("the condition does not hold after two simulated minutes");
    }

    /// Lets simulated time pass until a request has ended, and returns its outcome.
    #[track_caller]
    pub fn wait_for_outcome(&mut self, request: RequestId) -> Outcome<M::Output>
    where
        M::Output: Clone,
    {
        self.wait_until(|cluster| cluster.outcome(request).is_some());
        self.outcome(request).unwrap()
    }

    /// Lets the other two of three nodes elect a leader while node 1 is paused, and returns it.
    pub fn replace_leader(&mut self) -> u64 {
        self.cut_off(&[1]);
        self.tick(&[2, 3], 5 * ELECTION_TICKS);
        self.node(2).leader().unwrap()
    }

    /// Returns what the leader knows of node `id`.
    pub fn follower(&mut self, id: u64) -> FollowerStatus {
        let followers = self.node(self.leader().unwrap()).status().followers;
        followers
            .into_iter()
            .find(|follower| follower.id == id)
            .unwrap()
    }

    /// Offers `load` to the leader for some simulated seconds, and counts the results. The tally
    /// includes the outcomes of earlier requests, which `outcome` then no longer returns.
    pub fn run(&mut self, seconds: u64, load: Load) -> Tally {
        let mut tally = Tally::default();
        for step in 0..seconds * STEPS_PER_SECOND {
            // The numbers of the requests that fall into this step, at `rate` per second.
            let due = |rate| rate * step / STEPS_PER_SECOND..rate * (step + 1) / STEPS_PER_SECOND;
            for _ in due(load.writes_per_second) {
                self.offer(command(load.command_bytes), &mut tally);
            }
            for _ in due(load.reads_per_second) {
                if let Some(leader) = self.leader() {
                    self.node(leader).read();
                    self.settle();
                }
            }
            self.step();

            for outcome in self.shared.outcomes.take().into_values() {
                match outcome {
                    Outcome::Applied(_) => tally.applied += 1,
                    Outcome::Dropped => tally.dropped += 1,
                    Outcome::Unknown => tally.unknown += 1,
                    _ => {}
                }
            }
        }
        tally
    }

    /// Proposes a command on the current leader, and counts a refusal in `tally`.
    fn offer(&mut self, command: Vec<u8>, tally: &mut Tally) {
        let Some(leader) = self.leader() else {
            tally.no_leader += 1;
            return;
        };
        if let Err(error) = self.node(leader).propose(command) {
            match error.kind() {
                ErrorKind::Busy => tally.busy += 1,
                ErrorKind::StorageFull => tally.storage_full += 1,
                _ => panic!("{error}"),
            }
        }
    }

    /// Proposes one command on node `id`, and delivers the resulting messages.
    pub fn propose(&mut self, id: u64) -> RequestId {
        let request = self.node(id).propose("x").unwrap();
        self.settle();
        request
    }

    /// Lets node 1 request a configuration change, and exchanges messages until it has appended the
    /// entry. No other node has that entry yet.
    pub fn begin_change(&mut self, changes: &[(ConfChangeType, u64)]) -> RequestId {
        let last_index = self.node(1).status().last_index;
        let request = self.node(1).change_members(changes).unwrap();
        while self.node(1).status().last_index == last_index {
            assert!(self.exchange(), "the leader keeps holding the change");
        }
        request
    }
}
