//! A group that begins over existing rows, without a snapshot.

use std::sync::Arc;

use raft::eraftpb::ConfState;
use raft::{Storage, StorageError};
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, SnapshotRequest, StoreOptions};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::logging::warnings;
use crate::common::{assert_refused, conf_state, entries, hard_state};

const ROW_COUNT: u8 = 25;
const VOTERS: [u64; 3] = [1, 2, 3];

fn open(dir: &TempDir) -> RaftStore {
    let options = StoreOptions::default().with_column_families(["rows"]);
    RaftStore::open_or_create(dir, options).unwrap()
}

/// Writes the rows of group 1, and applies a split that founds group 2. Returns the result of that.
fn split(store: &RaftStore) -> raft_rocks::Result<()> {
    let parent = store.group(1).unwrap();
    let mut rows = parent
        .batch()
        .bootstrap_without_snapshot(conf_state(&VOTERS));
    for key in 0..ROW_COUNT {
        rows = rows.put("rows", [key], [key]);
    }
    rows.append(&entries(2..3, 1)).write().unwrap();

    let child = store.group(2).unwrap();
    let found = child
        .batch()
        .bootstrap_without_snapshot(parent.conf_state());
    store
        .batch()
        .push(parent.batch().set_applied(2))
        .push(found)
        .write()
}

fn assert_has_no_snapshot_for_node_3(child: &RaftMachineStorage) {
    let unavailable = raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
    assert_eq!(child.snapshot(0, 3), Err(unavailable));
}

/// Regression: the child had an empty snapshot at its applied index, which a restart restored.
#[test]
fn restart_finds_the_rows_and_no_snapshot_to_restore() {
    let dir = scratch().unwrap();
    split(&open(&dir)).unwrap();

    let store = open(&dir);
    let child = store.group(2).unwrap();
    assert!(child.open_snapshot().unwrap().is_none());
    assert_eq!((child.applied_index(), child.log_range()), (1, 2..2));
    assert_eq!(child.hard_state(), hard_state(1, 0, 1));
    assert_eq!(child.conf_state(), conf_state(&VOTERS));

    let database = store.database();
    assert_eq!(
        database.scan("rows", ..).unwrap().count(),
        usize::from(ROW_COUNT)
    );
}

/// Regression: a member that had missed the split got the empty snapshot.
#[test]
fn late_member_gets_the_rows_from_the_producer_and_nothing_without_one() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    split(&store).unwrap();
    let child = store.group(2).unwrap();

    let lines = warnings(|| assert_has_no_snapshot_for_node_3(&child));
    assert!(
        lines.concat().contains("neither a snapshot nor a producer"),
        "{lines:?}"
    );

    let producer = |request: SnapshotRequest| {
        let storage = request.storage();
        let rows = storage.pinned_reader().unwrap();
        let keys = rows.scan("rows", ..).unwrap().map(|row| row.unwrap().0[0]);
        let members = rows.snapshot_metadata().get_conf_state();
        storage
            .create_snapshot(rows.applied_index(), members, &Vec::from_iter(keys))
            .unwrap();
    };
    child.set_snapshot_producer(Some(Arc::new(producer)));
    assert_has_no_snapshot_for_node_3(&child);
    assert_eq!(
        child.snapshot(0, 3).unwrap().data,
        Vec::from_iter(0..ROW_COUNT)
    );
}

#[test]
fn group_with_any_raft_state_is_refused_with_the_whole_batch() {
    let earlier_states: [fn(&RaftMachineStorage) -> raft_rocks::Result<()>; 5] = [
        |child| child.set_hard_state(&hard_state(1, 0, 0)),
        |child| child.set_hard_state(&hard_state(5, 2, 0)),
        |child| child.append(&entries(1..2, 1)),
        |child| child.bootstrap(([1], []), b""),
        |child| child.batch().bootstrap_without_snapshot(([1], [])).write(),
    ];

    for write_earlier_state in earlier_states {
        let dir = scratch().unwrap();
        let store = open(&dir);
        let child = store.group(2).unwrap();
        write_earlier_state(&child).unwrap();

        assert_refused(split(&store), ErrorKind::AlreadyExists, "group 2");
        assert_refused(
            child.bootstrap(([1], []), b""),
            ErrorKind::AlreadyExists,
            "group 2",
        );
        assert_eq!(store.group(1).unwrap().applied_index(), 1);
    }
}

#[test]
fn founding_needs_valid_members_and_a_sync() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let found = |members: ConfState| group.batch().bootstrap_without_snapshot(members);

    let mut joint = conf_state(&[1]);
    joint.voters_outgoing = vec![2];
    assert_refused(found(joint).write(), ErrorKind::InvalidInput, "is joint");
    assert_refused(
        found(conf_state(&[])).write(),
        ErrorKind::InvalidInput,
        "no voter",
    );
    assert_refused(
        found(conf_state(&[1])).write_unsynced(),
        ErrorKind::InvalidInput,
        "sync",
    );
    assert!(store.groups().unwrap().is_empty());

    let syncs = store.stats().syncs;
    found(conf_state(&[1])).write().unwrap();
    assert_eq!(store.stats().syncs, syncs + 1);
}
