//! Batches that create snapshots.

use raft::Storage;
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{conf_state, entries, noise, snapshot, snapshot_files};

/// The length of a snapshot that gets a file.
const LARGE: usize = 100_000;

/// Returns a group with the entries 1 to 9 of term 2.
fn group_with_log(store: &RaftStore, id: u64) -> RaftMachineStorage {
    let group = store.group(id).unwrap();
    let batch = store.batch().push(group.batch().append(&entries(1..10, 2)));
    batch.submit(drop).unwrap();
    group
}

/// Regression: only a call of its own could create a snapshot, which took 200 syncs.
#[test]
fn compaction_of_200_groups_takes_one_sync() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, small_files()).unwrap();
    let groups = Vec::from_iter((0..200).map(|id| group_with_log(&store, id)));
    store
        .batch()
        .push(groups[0].batch().must_sync())
        .write()
        .unwrap();
    let members = conf_state(&[1]);
    let syncs_before = store.stats().syncs;

    let mut batch = store.batch();
    for group in &groups {
        let state = group.group_id().to_string();
        let part = group.batch().create_snapshot(8, &members, state.as_bytes());
        batch = batch.push(part.compact(7));
    }
    batch.write().unwrap();

    assert_eq!(store.stats().syncs - syncs_before, 1);
    drop((groups, store));
    let store = RaftStore::open(&dir, small_files()).unwrap();
    for id in 0..200 {
        let group = store.group(id).unwrap();
        assert_eq!(group.log_range(), 7..10);
        assert_eq!(group.applied_index(), 8);
        let expected = snapshot(8, 2, &[1], id.to_string());
        assert_eq!(group.snapshot(0, 1).unwrap(), expected);
    }
}

#[test]
fn batch_stores_large_and_staged_snapshots_in_files() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, small_files()).unwrap();
    let groups = [1, 2].map(|id| group_with_log(&store, id));
    let members = conf_state(&[1]);
    let data = noise(LARGE);
    let mut file = groups[1].stage_snapshot(8, 2, &members).unwrap();
    std::io::Write::write_all(&mut file, &data).unwrap();

    let large = groups[0].batch().create_snapshot(8, &members, &data);
    let staged = groups[1]
        .batch()
        .create_snapshot_from(file.finish().unwrap());
    let batch = store.batch().push(large.compact(9)).push(staged.compact(9));
    batch.write().unwrap();

    assert_eq!(snapshot_files(dir.path()).len(), 2);
    for group in groups {
        assert_eq!(group.log_range(), 9..10);
        let expected = snapshot(8, 2, &[1], data.clone());
        assert_eq!(group.snapshot(0, 1).unwrap(), expected);
    }
}

/// The second part is refused: when it is added, or only when the batch is written.
#[test]
fn refused_batch_leaves_no_snapshot_and_no_file() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, small_files()).unwrap();
    let groups = [1, 2].map(|id| group_with_log(&store, id));
    let members = conf_state(&[1]);
    let data = noise(LARGE);

    for (index, first_kept) in [(10, 5), (5, 7)] {
        let valid = groups[0].batch().create_snapshot(8, &members, &data);
        let invalid = groups[1].batch().create_snapshot(index, &members, &data);
        let batch = store.batch().push(valid).push(invalid.compact(first_kept));
        let error = batch.write().unwrap_err();

        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert_eq!(error.group(), Some(2));
        assert!(snapshot_files(dir.path()).is_empty());
        for group in &groups {
            assert_eq!(group.snapshot_metadata(), None);
            assert_eq!(group.log_range(), 1..10);
        }
    }
}

#[test]
fn unsynced_write_refuses_to_create_a_snapshot() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, small_files()).unwrap();
    let group = group_with_log(&store, 1);

    let batch = group.batch().create_snapshot(8, &conf_state(&[1]), b"");
    let error = batch.write_unsynced().unwrap_err();

    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_eq!(group.snapshot_metadata(), None);
}

/// Regression: the skip deleted the created snapshot, and the write succeeded.
#[test]
fn batch_that_replaces_the_log_refuses_to_create_a_snapshot() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, small_files()).unwrap();
    let group = group_with_log(&store, 1);
    let new_group = store.group(2).unwrap();
    let members = conf_state(&[1]);
    let received = snapshot(20, 2, &[1], noise(LARGE));
    let staged = |group: &RaftMachineStorage, index, term| {
        let file = group.stage_snapshot(index, term, &members).unwrap();
        file.finish().unwrap()
    };

    let skip = group.batch().skip_to(received.get_metadata());
    let install = group.batch().apply_snapshot(&received);
    let bootstrap = new_group.batch().bootstrap_without_snapshot(([1], []));
    for batch in [
        skip.create_snapshot_from(staged(&group, 20, 2)),
        install.create_snapshot_from(staged(&group, 20, 2)),
        bootstrap.create_snapshot_from(staged(&new_group, 1, 1)),
    ] {
        assert_eq!(batch.write().unwrap_err().kind(), ErrorKind::InvalidInput);
    }

    assert!(snapshot_files(dir.path()).is_empty());
    assert_eq!(group.log_range(), 1..10);

    // The remedy of the error.
    let skip = group.batch().skip_to(received.get_metadata());
    let create = group.batch().create_snapshot_from(staged(&group, 20, 2));
    store.batch().push(skip).push(create).write().unwrap();
    assert_eq!(group.snapshot(0, 1).unwrap(), snapshot(20, 2, &[1], ""));
}
