//! Stores in which node 2 is no ordinary member, and the starts that they allow.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;

use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::{
    Context, DataLocation, DurableNode, ErrorKind, MachineResult, NodeConfig, StateMachine,
};
use raft_rocks_testkit::fixtures::{Archive, End, Fixture};
use raft_rocks_testkit::scratch;

use super::{
    Lines, Pair, Rows, STORED_COMMANDS, Text, config, describe_stores, node_dir, open_stores,
    open_whole, text_after, write_pair,
};
use crate::harness::assert_refused;

type InMemory = Text<false>;

/// A machine that cannot write a snapshot, which is the last step of a forced start.
struct WithoutSnapshots(InMemory);

impl StateMachine for WithoutSnapshots {
    type Output = ();

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<()> {
        self.0.apply(command, context)
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context<'_>) -> MachineResult<()> {
        Err("this machine writes no snapshot".into())
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()> {
        self.0.restore(snapshot, context)
    }

    fn location(&self) -> DataLocation {
        self.0.location()
    }
}

fn test_fixture(name: &str, write: fn(&Path, End), test: impl Fn(&Archive)) {
    let fixture = Fixture {
        name,
        write: &write,
        describe: &|dir| describe_stores(&open_stores(dir)),
    };
    fixture.test(test);
}

/// Returns the options of a forced cluster. Its id is that of the other former member.
fn forced_config() -> NodeConfig {
    NodeConfig::new("forced", 1)
}

#[track_caller]
fn assert_restart_refused(storage: &RaftMachineStorage, id: u64, machine: impl Lines, text: &str) {
    let restarted = DurableNode::restart(storage.clone(), config(id), machine);
    assert_refused(restarted, ErrorKind::InvalidInput, text);
}

fn assert_forces_a_whole_cluster<M: Lines>(storage: RaftMachineStorage, machine: M) {
    let node = DurableNode::force_new_cluster(storage, forced_config(), machine, 0).unwrap();
    assert!(M::text(&node) == text_after(STORED_COMMANDS));
    assert_eq!(node.members().voters, [1]);
}

/// Node 2 has joined, but the leader has not added it.
fn write_joiner(dir: &Path, end: End) {
    let mut pair = Pair::<Rows>::create(dir);
    pair.propose(0..STORED_COMMANDS);
    end.kill_if_due();
}

#[test]
fn joiner_without_state_restarts_only_under_its_id_and_catches_up() {
    test_fixture("node-joiner", write_joiner, |archive| {
        let copy = archive.unpack();
        let stores = open_whole(&copy);
        assert_restart_refused(&stores[1], 3, Rows, "belongs to node 2");

        let mut pair = Pair::<Rows>::restart(copy.path(), stores);
        pair.exchange();
        pair.add_second_node();
        pair.assert_state(STORED_COMMANDS);
    });
}

/// The store of node 2 is its restored backup.
fn write_restored(dir: &Path, end: End) {
    let outside = scratch().unwrap();
    let backup = outside.path().join("backup");
    let pair = write_pair::<Rows>(dir);
    pair.0[1].storage().store().backup(&backup).unwrap();
    drop(pair);

    fs::remove_dir_all(node_dir(dir, 2)).unwrap();
    RaftStore::restore(backup, node_dir(dir, 2)).unwrap();
    drop(outside);

    let _open = open_stores(dir);
    end.kill_if_due();
}

#[test]
fn restored_backup_refuses_a_restart_and_forces_a_new_cluster() {
    test_fixture("node-restored", write_restored, |archive| {
        let copy = archive.unpack();
        let [_, restored] = open_whole(&copy);

        assert_restart_refused(&restored, 2, Rows, "restored copy");
        assert_forces_a_whole_cluster(restored, Rows);
    });
}

/// A forced start under the id 1 has failed on the store of node 2, just before its last write.
fn write_interrupted_force(dir: &Path, end: End) {
    drop(write_pair::<InMemory>(dir));

    let [_first, second] = open_stores(dir);
    let machine = WithoutSnapshots(InMemory::open(dir));
    let forced = DurableNode::force_new_cluster(second.clone(), forced_config(), machine, 0);
    assert_refused(forced, ErrorKind::Failed, "writes no snapshot");

    second.sync().unwrap();
    end.kill_if_due();
}

#[test]
fn interrupted_force_under_another_id_allows_the_former_restart_or_a_repetition() {
    test_fixture("node-forcing", write_interrupted_force, |archive| {
        let copy = archive.unpack();
        let stores = open_whole(&copy);
        let machine = InMemory::open(copy.path());
        assert_restart_refused(&stores[1], 1, machine, "belongs to node 2");

        let mut pair = Pair::<InMemory>::restart(copy.path(), stores);
        pair.catch_up();
        pair.assert_state(STORED_COMMANDS);

        let copy = archive.unpack();
        let [_, second] = open_whole(&copy);
        assert_forces_a_whole_cluster(second, InMemory::open(copy.path()));
    });
}
