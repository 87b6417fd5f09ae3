//! A small cluster for tests that bring their own machine. By default, its messages arrive at once.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::{RaftMachineStorage, Row, StoreOptions};
use raft_rocks_node::{DurableNode, Error, NodeConfig, Outcome, RequestId, StateMachine};
use raft_rocks_testkit::{scratch, small_files};
use tempfile::TempDir;

use super::network::Network;
use super::setup::{CLUSTER, has_waker};
use super::wire::Inspect;
use super::{ELECTION_TICKS, TICK, disk};

pub struct Group<M: StateMachine> {
    /// The running nodes. Remove one to stop it.
    pub nodes: BTreeMap<u64, DurableNode<M>>,
    /// The first error of each node since its start.
    pub errors: BTreeMap<u64, Error>,
    pub outcomes: BTreeMap<RequestId, Outcome<M::Output>>,
    /// The bytes of snapshots that the nodes have sent.
    pub snapshot_bytes: u64,
    /// The members whose incoming messages pass through `network`.
    pub distant: Vec<u64>,
    pub network: Network,
    /// The members that apply only one command in each exchange.
    pub pausing: Vec<u64>,
    pub options: StoreOptions,
    pub config: NodeConfig,
    /// The directories of the stores that are not in `root`.
    pub dirs: BTreeMap<u64, PathBuf>,
    root: TempDir,
}

impl<M: StateMachine> Group<M> {
    /// Returns a group without nodes, whose stores will have these column families.
    pub fn new(families: &[&str]) -> Self {
        Group {
            nodes: BTreeMap::new(),
            errors: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            snapshot_bytes: 0,
            distant: Vec::new(),
            network: Network::default(),
            pausing: Vec::new(),
            options: small_files().with_column_families(families.to_vec()),
            config: NodeConfig::new(CLUSTER, 1),
            dirs: BTreeMap::new(),
            root: scratch().unwrap(),
        }
    }

    /// Stops a node, and returns its store and configuration.
    pub fn open(&mut self, id: u64) -> (RaftMachineStorage, NodeConfig) {
        self.nodes.remove(&id);
        self.errors.remove(&id);

        let dir = self
            .dirs
            .entry(id)
            .or_insert(self.root.path().join(id.to_string()));
        let storage = RaftMachineStorage::open_or_create(dir, self.options.clone()).unwrap();
        let mut config = self.config.clone();
        config.raft.id = id;
        (storage, config)
    }

    fn run(&mut self, id: u64, mut node: DurableNode<M>) {
        node.set_election_timeout(ELECTION_TICKS + 2 * id as usize)
            .unwrap();
        if has_waker() {
            disk::hold_syncs(&mut node);
        }
        self.nodes.insert(id, node);
    }

    /// Starts the nodes from 1 to `voters`, and makes the first one the leader.
    pub fn bootstrap(&mut self, voters: u64, machine: impl Fn() -> M) {
        let voters = Vec::from_iter(1..=voters);
        for id in &voters {
            let (storage, config) = self.open(*id);
            self.run(
                *id,
                DurableNode::bootstrap(storage, config, machine(), &voters).unwrap(),
            );
        }

        self.node(1).campaign();
        self.settle();
    }

    pub fn restart(&mut self, id: u64, machine: M) {
        let (storage, config) = self.open(id);
        self.run(id, DurableNode::restart(storage, config, machine).unwrap());
    }

    /// Adds a learner, and gives it the time to catch up.
    pub fn join(&mut self, id: u64, machine: M) {
        let (storage, config) = self.open(id);
        self.run(id, DurableNode::join(storage, config, machine).unwrap());
        self.leader()
            .change_members(&[(AddLearnerNode, id)])
            .unwrap();
        self.wait_seconds(1);
    }

    pub fn node(&mut self, id: u64) -> &mut DurableNode<M> {
        self.nodes.get_mut(&id).unwrap()
    }

    pub fn leader(&mut self) -> &mut DurableNode<M> {
        self.nodes
            .values_mut()
            .find(|node| node.leading_term().is_some())
            .expect("a leader")
    }

    pub fn rows(&self, id: u64, family: &str) -> Vec<Row> {
        let database = self.nodes[&id].storage().store().database();
        database
            .scan(family, ..)
            .unwrap()
            .map(Result::unwrap)
            .collect()
    }

    /// Lets each node handle its Readies, and delivers the messages. Returns whether there were
    /// any, or a sync has ended.
    pub fn exchange(&mut self) -> bool {
        let mut sent = Vec::new();
        let mut has_synced = false;
        for (id, node) in &mut self.nodes {
            let send = |envelope| sent.push(envelope);
            let should_pause = || self.pausing.contains(id);
            let result = node
                .wait_for_snapshot()
                .and_then(|()| node.handle_readies_until(send, should_pause));
            match result {
                Ok(outcomes) => self.outcomes.extend(outcomes),
                Err(error) => _ = self.errors.entry(*id).or_insert(error),
            }
            if let Some(sync) = disk::RunningSync::begin(node) {
                sync.finish(node.storage());
                has_synced = true;
            }
        }

        for envelope in sent.extract_if(.., |envelope| self.distant.contains(&envelope.to())) {
            self.network.send(envelope.sender(), envelope);
        }
        for id in &self.distant {
            sent.extend(self.network.receive(*id));
        }

        let has_sent = !sent.is_empty();
        for envelope in sent {
            self.snapshot_bytes += envelope.snapshot_bytes();
            let to = envelope.to();
            if let Some(node) = self.nodes.get_mut(&to)
                && let Err(error) = node.step(envelope)
            {
                self.errors.entry(to).or_insert(error);
            }
        }
        has_sent || has_synced
    }

    pub fn settle(&mut self) {
        while self.exchange() {}
    }

    pub fn tick(&mut self) {
        self.network.now += TICK;
        self.nodes.values_mut().for_each(DurableNode::tick);
        self.settle();
    }

    pub fn wait_seconds(&mut self, seconds: usize) {
        (0..seconds * ELECTION_TICKS).for_each(|_| self.tick());
    }

    /// Proposes a command on the leader, and returns its output.
    #[track_caller]
    pub fn apply(&mut self, command: impl Into<Vec<u8>>) -> M::Output {
        let request = self.leader().propose(command).unwrap();
        self.settle();
        match self.outcomes.remove(&request) {
            Some(Outcome::Applied(output)) => output,
            _ => panic!("the command was not applied: {:?}", self.errors),
        }
    }
}
