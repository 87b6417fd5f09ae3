//! `start_node` refuses a node that could vote twice, and no other.

use std::path::Path;

use raft::eraftpb::{ConfState, EntryType, Message, MessageType};
use raft_rocks::StateIndex::Store;
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, StoreOptions, raft_config};
use raft_rocks_testkit::scratch;

use crate::common::sole_voter::{Node, drain, start};
use crate::common::{assert_refused, conf_state, copy_live, entry, snapshot};

fn open(dir: &Path) -> RaftMachineStorage {
    RaftMachineStorage::open(dir, StoreOptions::default()).unwrap()
}

fn start_as(id: u64, storage: &RaftMachineStorage) -> raft_rocks::Result<Node> {
    start(storage, &raft_config(id), Store)
}

/// Returns a group on which node 1 has started.
fn store_of_node_1(dir: &Path, members: impl Into<ConfState>) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage.bootstrap(members, b"").unwrap();
    start_as(1, &storage).unwrap();
    storage
}

/// Returns the restored backup of a store.
fn restored_copy(storage: &RaftMachineStorage, dir: &Path) -> RaftMachineStorage {
    storage.store().backup(dir.join("backup")).unwrap();
    RaftStore::restore(dir.join("backup"), dir.join("restored")).unwrap();
    open(&dir.join("restored"))
}

#[track_caller]
fn assert_id_refused(id: u64, storage: &RaftMachineStorage, advice: &str) {
    let writes = storage.store().stats().writes;
    assert_refused(start_as(id, storage), ErrorKind::InvalidInput, advice);
    assert_eq!(storage.store().stats().writes, writes);
}

/// The store is copied as a kill directly after the start would leave it.
#[test]
fn store_of_another_member_is_refused() {
    let dir = scratch().unwrap();
    let [original, killed] = ["original", "killed"].map(|name| dir.path().join(name));
    let running = store_of_node_1(&original, ([1, 2], [3]));
    copy_live(running.store(), &original, &killed);

    let storage = open(&killed);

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
fn restored_member_with_a_committed_change_does_not_count_as_the_only_one() {
    let dir = scratch().unwrap();
    let original = store_of_node_1(&dir.path().join("original"), ([1], []));
    let mut change = entry(2, 1, "");
    change.set_entry_type(EntryType::EntryConfChange);
    original
        .batch()
        .append(&[change])
        .set_commit(2)
        .write()
        .unwrap();

    assert_id_refused(1, &restored_copy(&original, dir.path()), "restored copy");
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

    let mut request = Message::default();
    request.set_msg_type(MessageType::MsgRequestVote);
    request.from = 2;
    request.term = 3;
    node.step(request).unwrap();
    drain(&mut node, |_, _| {});

    assert_id_refused(5, &storage, "belongs to node 4");
    assert_id_refused(4, &restored_copy(&storage, dir.path()), "restored copy");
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
