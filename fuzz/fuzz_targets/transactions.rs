//! Commands of the key-value machine: they have the same effect in one batch as one by one, and one
//! that only fails changes nothing.
//!
//! A command is a byte with its length, one with the seconds since the last command, and its
//! encoded branches.
#![no_main]

use std::ops::ControlFlow;

use libfuzzer_sys::fuzz_target;
use raft_rocks_driver::{BatchMachine, Command, Writes};
use raft_rocks_server::kv::{Entry, Machine, MemoryRows, OperationResult, decode_results};

/// The version of commands with branches.
const VERSION: u8 = 2;

fuzz_target!(|bytes: &[u8]| {
    let mut one_by_one = machine();
    let mut at_once = machine();
    let commands = commands(bytes, &one_by_one);
    let commands: Vec<_> = (1..)
        .zip(&commands)
        .map(|(index, data)| Command::new(index, data))
        .collect();

    let mut outputs = Vec::new();
    for command in &commands {
        let before = state(&one_by_one);
        let time = one_by_one.time();
        let applied = one_by_one.apply_batch(&[*command], &mut Writes::default());
        let output = applied.unwrap().remove(0);

        let has_failed = matches!(
            decode_results(&output).unwrap()[..],
            [OperationResult::Failed(_)]
        );
        if has_failed && time == one_by_one.time() {
            assert_eq!(before, state(&one_by_one));
        }
        outputs.push(output);
    }

    let applied = at_once.apply_batch(&commands, &mut Writes::default());
    assert_eq!(applied.unwrap(), outputs);
    assert_eq!(snapshot(&at_once), snapshot(&one_by_one));
});

fn snapshot(machine: &Machine) -> Vec<u8> {
    let mut data = Vec::new();
    machine.snapshot_source(1).unwrap()(&mut data).unwrap();
    data
}

fn machine() -> Machine {
    Machine::open(MemoryRows::default()).unwrap()
}

/// Returns the valid commands in the input.
fn commands(mut bytes: &[u8], machine: &Machine) -> Vec<Vec<u8>> {
    // The machine is the only member, so it needs no other clock.
    machine.clock().compare(&[], 1);
    let preprocess = machine.preprocessor().unwrap();

    let mut commands = Vec::new();
    let mut time = 1_000_u64;
    while let [len, seconds, rest @ ..] = bytes {
        let (branches, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        bytes = rest;

        // The eight bytes after the version are the time in milliseconds.
        let command = [&[VERSION], &[0; 8][..], branches].concat();
        let stamped = preprocess(command).inspect_err(|e| assert!(!e.is_retryable(), "{e}"));
        // The leader refuses a command that fails the preprocessing.
        if let Ok(mut command) = stamped {
            time += u64::from(*seconds) * 1_000;
            command[1..9].copy_from_slice(&time.to_le_bytes());
            commands.push(command);
        }
    }
    commands
}

fn state(machine: &Machine) -> Vec<(Vec<u8>, Option<Entry>)> {
    let mut keys = Vec::new();
    let visited = machine.keys().scan(None, &mut |key| {
        keys.push(key.to_vec());
        ControlFlow::Continue(())
    });
    visited.unwrap();

    let entry = |key: Vec<u8>| {
        let entry = machine.get(&key).unwrap();
        (key, entry)
    };
    keys.into_iter().map(entry).collect()
}
