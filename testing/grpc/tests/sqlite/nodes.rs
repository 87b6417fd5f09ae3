//! `DurableNode`s with the example's machine, in one thread and without a network.

use std::path::Path;

use raft_rocks::raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::{DurableNode, Envelope, MachineResult, NodeConfig, StateMachine};
use raft_rocks_testkit::small_files;

use crate::example::Database;

/// So few entries make a node compact its log after every few commands.
const KEPT_ENTRIES: u64 = 4;
const ROUNDS_MAX: usize = 1_000;

pub fn config(cluster: &str, id: u64) -> NodeConfig {
    let mut config = NodeConfig::new(cluster, id);
    config.kept_entries = Some(KEPT_ENTRIES);
    config
}

pub fn open_store(dir: &Path) -> raft_rocks::Result<RaftMachineStorage> {
    RaftMachineStorage::open_or_create(dir, small_files())
}

/// Starts node 1 as the only voter of a new cluster.
pub fn bootstrap<M: StateMachine>(store: &Path, machine: M) -> DurableNode<M> {
    let storage = open_store(store).unwrap();
    let mut node = DurableNode::bootstrap(storage, config("first", 1), machine, &[1]).unwrap();
    work(&mut node);
    node
}

/// Starts node 2, and lets the leader add it as a learner.
pub fn join<M: StateMachine>(
    leader: &mut DurableNode<Database>,
    store: &Path,
    machine: M,
) -> DurableNode<M> {
    leader.change_members(&[(AddLearnerNode, 2)]).unwrap();
    DurableNode::join(open_store(store).unwrap(), config("first", 2), machine).unwrap()
}

/// Restores a backup to `dir`, and forces a cluster on it with an empty database.
pub fn restore(backup: &Path, dir: &Path) -> MachineResult<DurableNode<Database>> {
    RaftStore::restore(backup, dir)?;
    let storage = open_store(dir)?;
    let config = config("restored", 3);
    let mut node = DurableNode::force_new_cluster(storage, config, Database::open(dir)?, 0)?;
    work(&mut node);
    Ok(node)
}

/// Lets a node do its pending work, including a snapshot, and returns its messages.
pub fn work<M: StateMachine>(node: &mut DurableNode<M>) -> Vec<Envelope> {
    let mut sent = Vec::new();
    node.handle_readies(|envelope| sent.push(envelope)).unwrap();
    node.wait_for_snapshot().unwrap();
    node.handle_readies(|envelope| sent.push(envelope)).unwrap();
    sent
}

/// Lets a sole voter apply commands, as one batch.
pub fn apply<M: StateMachine>(node: &mut DurableNode<M>, commands: &[Vec<u8>]) {
    for command in commands {
        node.propose(command.as_slice()).unwrap();
    }
    work(node);

    let status = node.status();
    assert_eq!(status.applied_index, status.last_index);
}

/// Exchanges messages until the learner has applied the leader's whole log.
pub fn catch_up<M: StateMachine>(leader: &mut DurableNode<Database>, learner: &mut DurableNode<M>) {
    for _ in 0..ROUNDS_MAX {
        leader.tick();
        for envelope in work(leader) {
            learner.step(envelope).unwrap();
        }
        for envelope in work(learner) {
            leader.step(envelope).unwrap();
        }

        if learner.status().applied_index == leader.status().last_index {
            return;
        }
    }
    panic!("the learner does not catch up: {:?}", learner.status());
}
