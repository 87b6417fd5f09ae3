//! The starts and observations of a cluster whose test brings its own machine.

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::{RaftMachineStorage, Row};
use raft_rocks_node::{
    Context, DurableNode, Error, MachineResult, NodeConfig, Outcome, RequestId, Result,
    StateMachine,
};
use raft_rocks_testkit::small_files;

use super::Cluster;
use super::counters::Place;
use super::member::Member;
use super::setup::Setup;

/// A machine that has its rows in `family`, and passes each command to `apply`.
pub struct Rows {
    pub family: &'static str,
    pub apply: fn(&[u8], &mut Context) -> MachineResult<()>,
}

impl Rows {
    /// Returns a machine that writes no rows.
    pub fn idle(family: &'static str) -> Self {
        let apply = |_: &[u8], _: &mut Context| Ok(());
        Rows { family, apply }
    }
}

impl raft_rocks_node::RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![self.family]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        (self.apply)(command, context)
    }
}

impl<M: StateMachine> Cluster<M> {
    /// Returns a cluster without nodes, whose stores will have these column families.
    pub fn with_families(families: &[&str]) -> Self {
        let setup = Setup {
            options: small_files().with_column_families(families.to_vec()),
            waits_for_jobs: true,
            ..Setup::new(Place::Memory)
        };
        Cluster::judged_by(Member::keep_result, setup, None)
    }

    /// Stops a node if it runs, forgets its error, and starts it with the constructor `start`.
    pub fn start_with(
        &mut self,
        id: u64,
        start: impl FnOnce(RaftMachineStorage, NodeConfig) -> Result<DurableNode<M>>,
    ) {
        let (storage, config) = self.open(id);
        self.member(id).failure = None;
        self.launch(storage, config, start).unwrap();
    }

    /// Starts the nodes from 1 to `voters`, of which none campaigns yet.
    pub fn start_voters(&mut self, voters: u64, machine: impl Fn() -> M) {
        let voters = Vec::from_iter(1..=voters);
        for id in &voters {
            self.start_with(*id, |s, c| DurableNode::bootstrap(s, c, machine(), &voters));
        }
    }

    /// Starts the nodes from 1 to `voters`, and makes the first one the leader.
    pub fn bootstrap_with(&mut self, voters: u64, machine: impl Fn() -> M) {
        self.start_voters(voters, machine);
        self.node(1).campaign();
        self.settle();
    }

    pub fn restart_with(&mut self, id: u64, machine: M) {
        self.start_with(id, |s, c| DurableNode::restart(s, c, machine));
    }

    /// Adds a learner, and gives it the time to catch up.
    pub fn join_with(&mut self, id: u64, machine: M) {
        self.start_with(id, |s, c| DurableNode::join(s, c, machine));
        self.leading_node()
            .change_members(&[(AddLearnerNode, id)])
            .unwrap();
        self.wait_seconds(1);
    }

    pub fn leading_node(&mut self) -> &mut DurableNode<M> {
        self.node(self.leader().expect("a leader"))
    }

    pub fn rows(&self, id: u64, family: &str) -> Vec<Row> {
        let database = self.get(id).storage().store().database();
        let rows = database.scan(family, ..).unwrap();
        rows.map(|row| row.unwrap()).collect()
    }

    /// Returns the errors with which nodes have stopped since their starts.
    pub fn errors(&self) -> Vec<&Error> {
        self.members
            .values()
            .flat_map(|member| &member.failure)
            .collect()
    }

    /// Returns the bytes of snapshots that the nodes have sent.
    pub fn snapshot_bytes(&self) -> u64 {
        self.network()
            .traffic
            .values()
            .map(|to| to.snapshot_bytes)
            .sum()
    }

    /// Proposes a command on the leader, and returns its output.
    #[track_caller]
    pub fn apply(&mut self, command: impl Into<Vec<u8>>) -> M::Output {
        let request = self.leading_node().propose(command).unwrap();
        self.settle();
        self.take_output(request)
    }

    #[track_caller]
    pub fn take_output(&self, request: RequestId) -> M::Output {
        match self.shared.outcomes.borrow_mut().remove(&request) {
            Some(Outcome::Applied(output)) => output,
            _ => panic!("the command was not applied: {:?}", self.errors()),
        }
    }
}
