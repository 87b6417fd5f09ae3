//! A loop that keeps the habits of `MemStorage` repeats no command and loses no entry.

use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode, Storage};
use raft_rocks::StateIndex::Memory;
use raft_rocks::{ErrorKind, RaftMachineStorage, StoreOptions, raft_config};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::sole_voter::{Node, drain, start};
use crate::common::{assert_refused, conf_state, entries, hard_state};

fn plain_node(storage: &RaftMachineStorage, config: &Config) -> Node {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(config, storage.clone(), &logger).unwrap()
}

fn bootstrap(dir: &TempDir, voters: &[u64]) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage.bootstrap(conf_state(voters), b"").unwrap();
    storage
}

/// Returns a sole voter's group with the committed entries 2 to 5, and a snapshot at 3.
fn partly_applied_log(dir: &TempDir) -> RaftMachineStorage {
    let storage = bootstrap(dir, &[1]);
    let log = entries(2..6, 1);
    storage.batch().append(&log).set_commit(5).write().unwrap();
    storage.create_snapshot(3, &conf_state(&[1]), b"").unwrap();
    storage
}

#[test]
fn each_write_refuses_a_ready_that_repeats_applied_entries() {
    let dir = scratch().unwrap();
    drop(partly_applied_log(&dir));
    let storage = RaftMachineStorage::open(&dir, StoreOptions::default()).unwrap();
    let ready = plain_node(&storage, &Config::new(1)).ready();

    let part = storage.batch().ready(&ready);
    for result in [
        storage.write_ready(&ready),
        storage.submit_ready(&ready, drop),
        storage.store().batch().push(part).write(),
    ] {
        let advice = "start_node, which sets Config::applied";
        assert_refused(result, ErrorKind::InvalidInput, advice);
    }
    assert_eq!(storage.store().stats().writes, 0);
}

/// An earlier node of this process was started in the right way, and has written a further Ready.
#[test]
fn second_node_on_an_open_store_cannot_repeat_entries_either() {
    let dir = scratch().unwrap();
    let storage = partly_applied_log(&dir);
    let mut first = start(&storage, &raft_config(1), Memory(3)).unwrap();
    drain(&mut first, |entry, _| {
        storage.set_applied(entry.index).unwrap()
    });
    first.campaign().unwrap();
    drain(&mut first, |_, _| {});
    let config = Config {
        applied: 4,
        ..Config::new(1)
    };

    let ready = plain_node(&storage, &config).ready();

    assert_refused(
        storage.write_ready(&ready),
        ErrorKind::InvalidInput,
        "up to 5 were applied",
    );
}

#[test]
fn plain_node_at_the_applied_index_may_apply_entries_before_it_writes_their_ready() {
    let dir = scratch().unwrap();
    let storage = partly_applied_log(&dir);
    let config = Config {
        applied: storage.applied_index(),
        ..Config::new(1)
    };
    let ready = plain_node(&storage, &config).ready();
    assert_eq!(*ready.committed_entries(), entries(4..6, 1));

    storage.set_applied(5).unwrap();

    storage.write_ready(&ready).unwrap();
}

#[test]
fn read_of_the_initial_state_does_not_disturb_a_running_node() {
    let dir = scratch().unwrap();
    let storage = partly_applied_log(&dir);
    let config = Config {
        max_committed_size_per_ready: 1,
        ..raft_config(1)
    };
    let mut node = start(&storage, &config, Memory(3)).unwrap();
    let first = node.ready();
    node.advance_append_async(first);
    let ready = node.ready();
    assert_eq!(*ready.committed_entries(), entries(5..6, 1));

    storage.set_applied(5).unwrap();
    storage.initial_state().unwrap();

    storage.write_ready(&ready).unwrap();
}

/// Regression: the read counted as the creation of a node, so the write was refused.
#[test]
fn first_ready_may_be_applied_and_the_initial_state_read_before_its_write() {
    let starts: [fn(&RaftMachineStorage) -> Node; 2] = [
        |storage| start(storage, &raft_config(1), Memory(3)).unwrap(),
        |storage| {
            let config = Config {
                applied: 3,
                ..Config::new(1)
            };
            plain_node(storage, &config)
        },
    ];
    for start in starts {
        let dir = scratch().unwrap();
        let storage = partly_applied_log(&dir);
        let mut node = start(&storage);
        let ready = node.ready();
        assert_eq!(*ready.committed_entries(), entries(4..6, 1));

        storage.set_applied(5).unwrap();
        storage.initial_state().unwrap();
        node.store().initial_state().unwrap();

        storage.write_ready(&ready).unwrap();
    }
}

/// Passes entry `index` of the leader 2 in `term` to a follower whose previous entry has
/// `previous_term`.
fn receive_entry(node: &mut Node, index: u64, term: u64, previous_term: u64) {
    let mut append = Message::default();
    append.set_msg_type(MessageType::MsgAppend);
    append.from = 2;
    append.to = node.raft.id;
    append.term = term;
    append.index = index - 1;
    append.log_term = previous_term;
    append.entries = entries(index..index + 1, term).into();
    node.step(append).unwrap();
}

/// Returns a follower's group that a kill has left between `append` and `set_hard_state`.
fn log_ahead_of_its_term(dir: &TempDir) -> RaftMachineStorage {
    let storage = bootstrap(dir, &[1, 2, 3]);
    storage.set_hard_state(&hard_state(2, 3, 1)).unwrap();
    storage.append(&entries(2..3, 5)).unwrap();
    storage
}

#[test]
fn former_leader_cannot_overwrite_an_entry_whose_term_was_not_stored() {
    let starts: [fn(&RaftMachineStorage) -> Node; 2] = [
        |storage| start(storage, &raft_config(1), Memory(1)).unwrap(),
        |storage| plain_node(storage, &Config::new(1)),
    ];
    for start in starts {
        let dir = scratch().unwrap();
        let storage = log_ahead_of_its_term(&dir);
        let mut node = start(&storage);
        assert_eq!((node.raft.term, node.raft.vote), (5, 0));

        receive_entry(&mut node, 2, 2, 1);
        drain(&mut node, |_, _| {});
        assert_eq!(storage.term_at(2).unwrap(), 5);

        // The node has the leader's term already, so these Readies have no hard state.
        for index in [3, 4] {
            receive_entry(&mut node, index, 5, 5);
            drain(&mut node, |_, _| {});
        }
        assert_eq!(storage.log_range(), 2..5);
    }
}

#[test]
fn start_stores_the_raised_term_without_a_sync() {
    let dir = scratch().unwrap();
    let storage = log_ahead_of_its_term(&dir);
    let syncs = storage.store().stats().syncs;

    start(&storage, &raft_config(1), Memory(1)).unwrap();
    storage.batch().write().unwrap();

    assert_eq!(storage.store().stats().syncs, syncs);
    drop(storage);
    let storage = RaftMachineStorage::open(&dir, StoreOptions::default()).unwrap();
    assert_eq!(storage.hard_state(), hard_state(5, 0, 1));
}

#[test]
fn started_node_cannot_append_twice_without_its_hard_state() {
    let dir = scratch().unwrap();
    let storage = bootstrap(&dir, &[1, 2, 3]);
    let _node = start(&storage, &raft_config(1), Memory(1)).unwrap();
    storage.append(&entries(2..3, 5)).unwrap();

    // The first of these would take the fast path.
    for term in [5, 6] {
        let log = entries(3..4, term);
        assert_refused(storage.append(&log), ErrorKind::InvalidInput, "write_ready");
        assert_refused(
            storage.batch().append(&log).submit(drop),
            ErrorKind::InvalidInput,
            "write_ready",
        );
    }
    assert_eq!(storage.log_range(), 2..3);

    storage.set_hard_state(&hard_state(5, 0, 1)).unwrap();
    storage.append(&entries(3..4, 6)).unwrap();
    let log = entries(4..5, 6);
    let batch = storage.batch().append(&log);
    batch.set_hard_state(&hard_state(6, 0, 1)).write().unwrap();
}
