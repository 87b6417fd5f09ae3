//! Commands of the key-value machine: they have the same effect in one batch as one by one, and one
//! that only fails changes nothing.
//!
//! A command is a byte with its length, one with the seconds since the last command, and its
//! encoded branches.
#![no_main]

use std::ops::ControlFlow;

use libfuzzer_sys::fuzz_target;
use raft_rocks::node::{DurableNode, MachineTester, NodeConfig, Outcome};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore};
use raft_rocks_server::kv::{
    ClusterClock, Entry, FAMILY, Machine, OperationResult, decode_results,
};
use raft_rocks_testkit::small_files;

/// The version of commands with branches.
const VERSION: u8 = 2;

fuzz_target!(|bytes: &[u8]| check(bytes));

fn check(bytes: &[u8]) {
    let commands = commands(bytes);
    if commands.is_empty() {
        return;
    }

    let dir = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let mut options = small_files();
    options.fsync = FsyncPolicy::Never;
    options.column_families = vec![FAMILY.to_owned()];
    let storage = RaftMachineStorage::create(&dir, options).unwrap();
    let store = storage.store();

    let mut one_by_one = MachineTester::new(Machine::in_memory());
    let mut outputs = Vec::new();
    for command in &commands {
        outputs.push(apply_one(&mut one_by_one, store, command));
    }

    // Only the machine in the store has batches, in which the node buffers its changes.
    let config = NodeConfig::new("fuzz", 1);
    let mut node =
        DurableNode::bootstrap(storage.clone(), config, Machine::in_store(), &[1]).unwrap();
    assert_eq!(apply_batch(&mut node, commands), outputs);

    let found = node.machine();
    let expected = one_by_one.machine();
    assert_eq!(state(found, store), state(expected, store));
    assert_eq!(found.time(), expected.time());
    assert_eq!(found.len(), expected.len());
}

/// Applies a command, and checks that it has changed nothing if it has only failed.
fn apply_one(tester: &mut MachineTester<Machine>, store: &RaftStore, command: &[u8]) -> Vec<u8> {
    let before = state(tester.machine(), store);
    let time = tester.machine().time();
    let output = tester.apply(command).unwrap();

    let has_failed = matches!(
        decode_results(&output).unwrap()[..],
        [OperationResult::Failed(_)]
    );
    if has_failed && time == tester.machine().time() {
        assert_eq!(before, state(tester.machine(), store));
    }
    output
}

fn apply_batch(node: &mut DurableNode<Machine>, commands: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    for command in commands {
        node.propose(command).unwrap();
    }

    let outcomes = node.handle_readies(drop).unwrap();
    let outputs = outcomes.into_iter().map(|(_, outcome)| match outcome {
        Outcome::Applied(output) => output,
        other => panic!("{other:?}"),
    });
    outputs.collect()
}

/// Returns the valid commands in the input.
fn commands(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    // The machine is the only member, so it needs no other clock.
    let clock = ClusterClock::default();
    clock.compare(&[], 1);

    let mut commands = Vec::new();
    let mut time = 1_000_u64;
    while let [len, seconds, rest @ ..] = bytes {
        let (branches, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        bytes = rest;

        // The eight bytes after the version are the time in milliseconds.
        let command = [&[VERSION], &[0; 8][..], branches].concat();
        // The leader refuses a command that fails the preprocessing.
        if let Ok(mut command) = clock.stamp(command) {
            time += u64::from(*seconds) * 1_000;
            command[1..9].copy_from_slice(&time.to_le_bytes());
            commands.push(command);
        }
    }
    commands
}

fn state(machine: &Machine, store: &RaftStore) -> Vec<(Vec<u8>, Option<Entry>)> {
    let reader = machine.reader(store);
    let mut keys = Vec::new();
    let visited = reader.keys().scan(None, &mut |key| {
        keys.push(key.to_vec());
        ControlFlow::Continue(())
    });
    visited.unwrap();

    let entry = |key: Vec<u8>| {
        let entry = reader.get(&key).unwrap();
        (key, entry)
    };
    keys.into_iter().map(entry).collect()
}
