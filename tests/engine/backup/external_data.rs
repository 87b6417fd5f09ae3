//! Backups of groups whose loops keep their data in another database.

use std::sync::Arc;

use raft_rocks::{RaftMachineStorage, RaftStore, SnapshotRequest, StateIndex, raft_config, tools};
use raft_rocks_testkit::scratch;

use crate::common::sole_voter::{drain, start};
use crate::common::{conf_state, unsynced};

/// The last entry of a group from `run_node`.
const LAST_INDEX: u64 = 11;

/// Runs a sole voter that applies its empty entry and ten commands.
fn run_node(store: &RaftStore, group: u64, state: StateIndex) -> RaftMachineStorage {
    let storage = store.group(group).unwrap();
    storage
        .initialize_with_conf_state(conf_state(&[1]))
        .unwrap();

    let mut node = start(&storage, &raft_config(1), state).unwrap();
    node.campaign().unwrap();
    for command in 0..10 {
        node.propose(vec![], vec![command]).unwrap();
    }
    drain(&mut node, |_, _| {});
    storage
}

/// Stores a snapshot if `snapshot_index` is above 0, and compacts the log to `first_index`.
fn compact(storage: &RaftMachineStorage, snapshot_index: u64, first_index: u64) {
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage.set_applied(LAST_INDEX).unwrap();
    if snapshot_index > 0 {
        let members = conf_state(&[1]);
        storage
            .create_snapshot(snapshot_index, &members, b"state")
            .unwrap();
    }
    storage.compact(first_index).unwrap();
}

#[test]
fn backup_names_the_groups_that_it_cannot_rebuild() {
    let root = scratch().unwrap();
    let [live, of_open, of_closed] = ["live", "open", "closed"].map(|name| root.path().join(name));
    let store = RaftStore::create(&live, unsynced()).unwrap();

    // Each row has the group, its state, the index of its snapshot, and its first index.
    let external = StateIndex::External(0);
    for (group, state, snapshot_index, first_index) in [
        (0, external, 0, LAST_INDEX + 1),
        (1, external, 0, 1),
        (2, external, 0, 2),
        (3, external, LAST_INDEX, LAST_INDEX + 1),
        (4, external, LAST_INDEX, 5),
        (5, StateIndex::Store, 0, LAST_INDEX + 1),
        (6, StateIndex::Memory(0), LAST_INDEX, LAST_INDEX + 1),
    ] {
        compact(&run_node(&store, group, state), snapshot_index, first_index);
    }

    let report = store.backup(&of_open).unwrap();
    assert_eq!(report.incomplete_groups, [0, 2]);
    assert!(!report.is_complete());
    assert_eq!(report.store_id, store.store_id().unwrap());

    store.close().unwrap();
    assert_eq!(tools::backup(&live, None, &of_closed).unwrap(), report);
    RaftStore::restore(&of_open, root.path().join("restored")).unwrap();
}

/// Group 1 gets a snapshot, group 2 moves its data into the store, and group 3 is created again.
#[test]
fn backup_is_complete_once_the_store_has_the_data() {
    let root = scratch().unwrap();
    let store = RaftStore::create(root.path().join("live"), unsynced()).unwrap();
    let backup = |name| store.backup(root.path().join(name)).unwrap();
    for group in 1..=3 {
        compact(&run_node(&store, group, StateIndex::External(0)), 0, 6);
    }
    assert_eq!(backup("before").incomplete_groups, [1, 2, 3]);

    compact(&store.group(1).unwrap(), LAST_INDEX, 6);
    start(&store.group(2).unwrap(), &raft_config(1), StateIndex::Store).unwrap();
    store.destroy_group(3).unwrap();
    let founding = store.group(3).unwrap();
    let founding = founding
        .batch()
        .bootstrap_without_snapshot(conf_state(&[1]));
    founding.write().unwrap();

    assert!(backup("after").is_complete());
}
