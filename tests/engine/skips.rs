//! Groups whose state is durable without a snapshot: `skip_to`, and redundant snapshots.

use std::sync::Arc;

use raft::Storage;
use raft::eraftpb::SnapshotMetadata;
use raft_rocks::ErrorKind::{InvalidInput, OutOfDate};
use raft_rocks::{RaftMachineStorage, RaftStore, SnapshotRequest};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{
    assert_refused, conf_state, entries, hard_state, snapshot, snapshot_files, start_node,
    unsynced, with_snapshot_files,
};

fn target(index: u64, term: u64, voters: &[u64]) -> SnapshotMetadata {
    snapshot(index, term, voters, "").take_metadata()
}

fn register_producer(storage: &RaftMachineStorage) {
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
}

#[test]
fn skip_replaces_the_log_and_the_snapshot_in_one_synced_write() {
    let dir = scratch().unwrap();
    let options = || with_snapshot_files(small_files());
    let storage = RaftMachineStorage::create(&dir, options()).unwrap();
    storage.bootstrap(([1, 2], []), b"state").unwrap();
    storage.append(&entries(2..9, 1)).unwrap();

    let syncs = storage.store().stats().syncs;
    let target = target(20, 3, &[1]);
    let batch = storage.batch().skip_to(&target);
    batch.put_metadata("name", "value").write().unwrap();
    assert_eq!(storage.store().stats().syncs, syncs + 1);
    storage.close().unwrap();

    let storage = RaftMachineStorage::open(&dir, options()).unwrap();
    assert_eq!(storage.log_range(), 21..21);
    assert_eq!(storage.term(20), Ok(3));
    assert_eq!(storage.applied_index(), 20);
    assert_eq!(storage.hard_state(), hard_state(3, 0, 20));
    assert_eq!(storage.conf_state(), conf_state(&[1]));
    assert!(storage.metadata("name").unwrap().is_some());
    start_node(1, &storage).unwrap();

    // A follower must never get an empty state.
    assert_eq!(storage.snapshot_metadata(), None);
    assert!(storage.snapshot(0, 1).is_err());
    assert!(snapshot_files(dir.path()).is_empty());
}

#[test]
fn invalid_skips_change_nothing() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    storage.append(&entries(1..9, 2)).unwrap();
    storage.set_hard_state(&hard_state(2, 0, 4)).unwrap();

    for (target, kind, advice) in [
        (target(3, 2, &[1]), OutOfDate, "index 3"),
        (target(6, 2, &[1]), InvalidInput, "already"),
        (target(20, 1, &[1]), InvalidInput, "term 1"),
        (target(u64::MAX, 2, &[1]), InvalidInput, "index"),
        (target(20, 2, &[]), InvalidInput, "no voter"),
        (target(20, 2, &[1, 1]), InvalidInput, "twice"),
    ] {
        assert_refused(storage.batch().skip_to(&target).write(), kind, advice);
    }

    // The skip would delete a snapshot of its own batch, which may be the only copy of the state.
    let received = snapshot(20, 2, &[1], "state");
    let skip = || storage.batch().skip_to(received.get_metadata());
    let with_snapshot = skip().apply_snapshot(&received);
    assert_refused(with_snapshot.write(), InvalidInput, "both");
    let with_bootstrap = skip().bootstrap(([1], []), b"state");
    assert_refused(with_bootstrap.write(), InvalidInput, "both");

    assert_refused(skip().write_unsynced(), InvalidInput, "sync");
    assert_eq!(storage.log_range(), 1..9);
}

/// Regression: the skip deleted a snapshot that `discard_snapshot` had refused to delete.
#[test]
fn skip_to_the_stored_snapshot_is_refused() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    storage.bootstrap(([1], []), b"state").unwrap();
    let stored = storage.snapshot_metadata().unwrap();

    let skipped = storage.batch().skip_to(&stored).write();

    assert_refused(skipped, InvalidInput, "discard_snapshot");
    assert_eq!(storage.snapshot_metadata(), Some(stored));
}

#[test]
fn redundant_snapshot_is_discarded_at_the_applied_index() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    storage.bootstrap(([1], []), b"state").unwrap();

    storage.set_snapshots_redundant(true);
    assert_refused(storage.discard_snapshot(1), InvalidInput, "producer");

    register_producer(&storage);
    storage.set_snapshots_redundant(false);
    assert_refused(storage.discard_snapshot(1), InvalidInput, "only copy");

    storage.set_snapshots_redundant(true);
    storage.discard_snapshot(1).unwrap();
    assert_eq!(storage.snapshot_metadata(), None);
}

#[test]
fn snapshots_of_other_and_later_groups_are_not_redundant() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let assert_keeps_snapshot = |id| {
        let group = store.group(id).unwrap();
        group.bootstrap(([1], []), b"state").unwrap();
        register_producer(&group);
        assert_refused(group.discard_snapshot(1), InvalidInput, "only copy");
    };

    let former = store.group(1).unwrap();
    former.set_snapshots_redundant(true);
    assert_keeps_snapshot(2);

    store.destroy_group(1).unwrap();
    assert_keeps_snapshot(1);

    let successor = store.group(1).unwrap();
    former.set_snapshots_redundant(true);
    assert_refused(successor.discard_snapshot(1), InvalidInput, "only copy");
}
