//! `start_node` refuses a node that could vote twice, and no other.

use std::path::Path;

use raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use raft_rocks::StateIndex::{Memory, Store};
use raft_rocks::{
    ErrorKind, RaftMachineStorage, RaftMessage, RaftStore, StartingNode, StoreOptions, raft_config,
};
use raft_rocks_testkit::scratch;

use crate::common::sole_voter::{Node, change, drain, start};
use crate::common::{assert_refused, conf_state, copy_live, entry, snapshot};

pub(super) fn open(dir: &Path) -> RaftMachineStorage {
    RaftMachineStorage::open(dir, StoreOptions::default()).unwrap()
}

pub(super) fn start_as(id: u64, storage: &RaftMachineStorage) -> raft_rocks::Result<Node> {
    start(storage, &raft_config(id), Store)
}

/// Returns a group on which node 1 has started.
pub(super) fn store_of_node_1(dir: &Path, members: impl Into<ConfState>) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage.bootstrap(members, b"").unwrap();
    start_as(1, &storage).unwrap();
    storage
}

/// Returns the restored backup of a store.
pub(super) fn restored_copy(storage: &RaftMachineStorage, dir: &Path) -> RaftMachineStorage {
    storage.store().backup(dir.join("backup")).unwrap();
    RaftStore::restore(dir.join("backup"), dir.join("restored")).unwrap();
    open(&dir.join("restored"))
}

#[track_caller]
pub(super) fn assert_id_refused(id: u64, storage: &RaftMachineStorage, advice: &str) {
    let writes = storage.store().stats().writes;
    assert_refused(start_as(id, storage), ErrorKind::InvalidInput, advice);
    assert_eq!(storage.store().stats().writes, writes);
}

fn change_entry(index: u64, change_type: ConfChangeType, id: u64) -> Entry {
    let mut entry = entry(index, 1, change(change_type, id).to_bytes().unwrap());
    entry.set_entry_type(EntryType::EntryConfChange);
    entry
}

/// Passes a node a message of node 2 in this term, whose log is at least as long as its own.
pub(super) fn step(node: &mut Node, kind: MessageType, term: u64) {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = 2;
    message.term = term;
    message.log_term = term;
    node.step(message).unwrap();
}

/// The store is copied as a kill directly after the start would leave it.
#[test]
fn store_of_another_member_is_refused() {
    let dir = scratch().unwrap();
    let [original, killed] = ["original", "killed"].map(|name| dir.path().join(name));
    let running = store_of_node_1(&original, ([1, 2], [3]));
    copy_live(running.store(), &original, &killed);

    let storage = open(&killed);
    storage.store().confirm_move().unwrap();

    for id in [2, 3] {
        assert_id_refused(id, &storage, "belongs to node 1");
    }
    start_as(1, &storage).unwrap();
}

#[test]
fn restored_backup_is_refused_under_its_old_id_unless_that_is_the_only_member() {
    for (voters, learners) in [(vec![1, 2], vec![]), (vec![1], vec![2]), (vec![1], vec![])] {
        let dir = scratch().unwrap();
        let is_alone = voters.len() + learners.len() == 1;
        let original = store_of_node_1(&dir.path().join("original"), (voters, learners));

        let storage = restored_copy(&original, dir.path());

        start_as(9, &storage).unwrap();
        if is_alone {
            start_as(1, &storage).unwrap();
        } else {
            assert_id_refused(1, &storage, "restored copy");
        }
    }
}

#[test]
fn restored_member_whose_log_adds_another_does_not_count_as_the_only_one() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("original"), ([1], []));
    original.append(&[change_entry(2, AddNode, 2)]).unwrap();

    assert_id_refused(1, &restored_copy(&original, dir.path()), "restored copy");
}

/// Node 1 keeps its state in memory, so the store has only the members of its snapshot.
///
/// Regression: node 2 ran with the vote of node 1, which was then locked out.
#[test]
fn id_that_a_change_in_the_log_adds_is_refused() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1], []));
    storage.append(&[change_entry(2, AddNode, 2)]).unwrap();
    drop(storage);

    let storage = open(dir.path());
    assert_id_refused(2, &storage, "belongs to node 1");
    start_as(1, &storage).unwrap();
}

/// The stored members lack the ids 2 and 3, but a start from the snapshot passes both again.
#[test]
fn id_that_is_a_member_after_the_index_of_the_start_is_refused() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1], [2]));
    let log = [
        change_entry(2, AddLearnerNode, 3),
        change_entry(3, RemoveNode, 2),
        change_entry(4, RemoveNode, 3),
    ];
    let batch = storage.batch().append(&log);
    batch
        .set_applied_and_conf_state(4, &conf_state(&[1]))
        .write()
        .unwrap();

    for id in [2, 3] {
        let started = start(&storage, &raft_config(id), Memory(1));
        assert_refused(started, ErrorKind::InvalidInput, "belongs to node 1");
    }
    assert_eq!(storage.applied_index(), 4);
    start(&storage, &raft_config(1), Memory(1)).unwrap();
}

#[test]
fn new_node_on_a_copy_restarts_once_its_log_adds_it() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1, 2], []));
    start_as(4, &storage).unwrap();

    storage
        .append(&[change_entry(2, AddLearnerNode, 4)])
        .unwrap();
    drop(storage);

    let storage = open(dir.path());
    assert_id_refused(1, &storage, "belongs to node 4");
    start_as(4, &storage).unwrap();
}

#[test]
fn restored_sole_member_restarts_after_its_group_has_grown() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("original"), ([1], []));
    let storage = restored_copy(&original, dir.path());
    start_as(1, &storage).unwrap();
    storage
        .apply_snapshot(&snapshot(5, 1, &[1, 2], ""))
        .unwrap();
    drop(storage);

    start_as(1, &open(&dir.path().join("restored"))).unwrap();
}

#[test]
fn new_node_on_a_copy_takes_the_store_over_once_it_is_a_member() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1, 2], []));
    start_as(4, &storage).unwrap();

    storage
        .apply_snapshot(&snapshot(5, 1, &[1, 2, 4], ""))
        .unwrap();
    drop(storage);

    let storage = open(dir.path());
    assert_id_refused(1, &storage, "belongs to node 4");
    start_as(4, &storage).unwrap();
}

/// The first mistake meets a group without a record, and the second one a group with one.
#[test]
fn start_under_a_mistyped_id_does_not_lock_the_right_one_out() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    storage.bootstrap(([1, 2], []), b"").unwrap();
    drop(storage);

    for id in [11, 1, 11, 1] {
        let storage = open(dir.path());
        start_as(id, &storage).unwrap();
        storage
            .create_snapshot(1, &conf_state(&[1, 2]), &[id as u8])
            .unwrap();
    }

    assert_id_refused(2, &open(dir.path()), "belongs to node 1");
}

#[test]
fn joining_node_is_recorded_with_its_first_vote() {
    let dir = scratch().unwrap();
    let original = dir.path().join("original");
    let storage = RaftMachineStorage::create(original, StoreOptions::default()).unwrap();
    let mut node = start_as(4, &storage).unwrap();
    assert_eq!(storage.store().groups().unwrap(), [0; 0]);

    step(&mut node, MessageType::MsgRequestVote, 3);
    drain(&mut node, |_, _| {});

    assert_id_refused(5, &storage, "belongs to node 4");
    assert_id_refused(4, &restored_copy(&storage, dir.path()), "restored copy");
}

/// Regression: the record kept the first id, so node 5 could not restart.
#[test]
fn joining_node_that_has_only_heard_a_leader_may_vote_under_another_id() {
    let dir = scratch().unwrap();
    drop(RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap());

    for (id, kind, term) in [
        (4, MessageType::MsgHeartbeat, 3),
        (5, MessageType::MsgRequestVote, 4),
    ] {
        let mut node = start_as(id, &open(dir.path())).unwrap();
        step(&mut node, kind, term);
        drain(&mut node, |_, _| {});
    }

    let storage = open(dir.path());
    assert_id_refused(4, &storage, "belongs to node 5");
    start_as(5, &storage).unwrap();
}

#[test]
fn admission_keeps_other_nodes_off_its_group_but_a_raw_node_does_not() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1, 2], []));
    let _running = start_as(1, &storage).unwrap();
    start_as(1, &storage).unwrap();

    let admission = storage.admit(StartingNode::Id(1)).unwrap();
    for _attempt in 0..2 {
        assert_id_refused(1, &storage, "has a running node");
    }

    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let with_other_id = admission.start_node(&raft_config(2), Store, &logger);
    assert_refused(with_other_id, ErrorKind::InvalidInput, "another id");

    drop(admission);
    start_as(1, &storage).unwrap();
}

#[test]
fn destroyed_group_forgets_its_node() {
    let dir = scratch().unwrap();
    let store = store_of_node_1(dir.path(), ([1, 2], [])).store().clone();

    store.destroy_group(0).unwrap();

    let storage = store.group(0).unwrap();
    storage.bootstrap(([1, 2], []), b"").unwrap();
    start_as(2, &storage).unwrap();
}

#[test]
fn unchecked_handle_accepts_any_id_and_records_it() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1, 2], []));

    start_as(2, &storage.clone().with_unchecked_node_id()).unwrap();

    assert_id_refused(1, &storage, "belongs to node 2");
}

#[test]
fn first_start_of_10_000_groups_takes_no_sync_and_the_second_no_write() {
    const GROUPS: std::ops::Range<u64> = 0..10_000;
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, StoreOptions::default()).unwrap();
    let mut batch = store.batch();
    for group in GROUPS {
        let storage = store.group(group).unwrap();
        batch = batch.push(storage.batch().bootstrap_without_snapshot(([1, 2], [])));
    }
    batch.write().unwrap();
    drop(store);

    for expected_writes in [GROUPS.end, 0] {
        let store = RaftStore::open(&dir, StoreOptions::default()).unwrap();
        for group in GROUPS {
            start_as(1, &store.group(group).unwrap()).unwrap();
        }

        let stats = store.stats();
        assert_eq!((stats.writes, stats.syncs), (expected_writes, 0));
    }
}

#[test]
fn driver_with_a_mistyped_id_or_another_library_leaves_the_owner() {
    let dir = scratch().unwrap();
    let storage = store_of_node_1(dir.path(), ([1, 2], []));

    let admit = |node| storage.admit(node)?.record();
    admit(StartingNode::Id(9)).unwrap();
    let refused = admit(StartingNode::OtherLibrary);

    assert_refused(refused, ErrorKind::InvalidInput, "node 1 of raft-rs");
    assert_id_refused(2, &storage, "belongs to node 1");
    start_as(1, &storage).unwrap();
}
