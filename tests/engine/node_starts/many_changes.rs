//! Logs with more configuration changes than the store keeps the former members for.

use std::sync::Arc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft::eraftpb::{ConfState, EntryType};
use raft_rocks::StateIndex::External;
use raft_rocks::{RaftMachineStorage, RaftMessage, SnapshotRequest, raft_config};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::sole_voter::{change, members, start};
use crate::common::{entry, unsynced};

/// Each even index adds the learner with that id, and the next index removes it.
fn members_at(index: u64) -> ConfState {
    if index.is_multiple_of(2) {
        ConfState::from(([1], [index]))
    } else {
        ConfState::from(([1], []))
    }
}

fn create(dir: &TempDir) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, unsynced()).unwrap();
    let bootstrap = storage.batch().bootstrap_without_snapshot(members_at(1));
    bootstrap.write().unwrap();
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage
}

/// Appends and applies one change after another. Returns the bytes that this adds to the WAL.
fn change_up_to(storage: &RaftMachineStorage, last_index: u64) -> u64 {
    let before = storage.store().stats().wal_bytes;
    for index in storage.log_range().end..=last_index {
        let change = match index % 2 {
            0 => change(AddLearnerNode, index),
            _ => change(RemoveNode, index - 1),
        };
        let mut entry = entry(index, 1, change.to_bytes().unwrap());
        entry.set_entry_type(EntryType::EntryConfChange);

        storage.append(&[entry]).unwrap();
        storage
            .set_applied_and_conf_state(index, &members_at(index))
            .unwrap();
    }
    storage.store().stats().wal_bytes - before
}

/// Opens the store, and returns the index from which it continues external data at `state_index`.
fn start_index(dir: &TempDir, state_index: u64) -> u64 {
    let storage = RaftMachineStorage::open(dir, unsynced()).unwrap();
    let node = start(&storage, &raft_config(1), External(state_index)).unwrap();

    let index = node.raft.raft_log.applied;
    assert_eq!(members(&node), members_at(index));
    index
}

#[test]
fn bytes_of_a_change_do_not_grow_with_the_earlier_changes() {
    let dir = scratch().unwrap();
    let storage = create(&dir);

    let first_half = change_up_to(&storage, 1001);
    let second_half = change_up_to(&storage, 2001);

    println!("{first_half} and {second_half} bytes");
    assert!(second_half < first_half / 4 * 5);
}

#[test]
fn data_before_the_recent_changes_starts_at_the_first_change() {
    for (state_index, expected) in [(1, 1), (67, 1), (68, 68), (99, 99)] {
        let dir = scratch().unwrap();
        change_up_to(&create(&dir), 100);

        assert_eq!(start_index(&dir, state_index), expected);
    }
}

#[test]
fn data_before_the_recent_changes_starts_where_the_log_was_compacted() {
    let dir = scratch().unwrap();
    let storage = create(&dir);
    change_up_to(&storage, 100);
    storage.compact(21).unwrap();
    drop(storage);

    assert_eq!(start_index(&dir, 50), 20);
}

#[test]
fn data_before_the_recent_changes_starts_at_the_snapshot() {
    let dir = scratch().unwrap();
    let storage = create(&dir);
    change_up_to(&storage, 30);
    storage.create_snapshot(30, &members_at(30), b"").unwrap();
    change_up_to(&storage, 100);
    drop(storage);

    assert_eq!(start_index(&dir, 50), 30);
}
