//! The number of syncs under each policy. A process kill would prove nothing, because the page cache
//! survives it. `tests/conformance/database_options.rs` compares the count with that of RocksDB.

use std::time::{Duration, Instant};

use crate::common::{conf_state, entries, hard_state, snapshot};
use raft::Storage;
use raft_rocks::{FsyncPolicy, RaftMachineStorage, StoreOptions};

fn open(dir: &std::path::Path, fsync: FsyncPolicy) -> RaftMachineStorage {
    let mut options = StoreOptions::default();
    options.fsync = fsync;
    options.column_families = vec!["kv".to_owned()];
    options.snapshot_inline_bytes_max = 1024;
    RaftMachineStorage::open_or_create(dir, options).unwrap()
}

/// Returns the number of syncs and logged bytes during `run`.
fn cost(storage: &RaftMachineStorage, run: impl FnOnce()) -> (u64, u64) {
    let before = storage.store().stats();
    run();
    let after = storage.store().stats();
    (
        after.wal_syncs - before.wal_syncs,
        after.wal_bytes - before.wal_bytes,
    )
}

#[test]
fn write_is_synced_before_it_returns_under_always() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Always);

    for index in 1..50 {
        let batch = entries(index..index + 1, 1);
        let bytes = batch.iter().map(|e| e.data.len() as u64).sum::<u64>();
        let (syncs, logged) = cost(&storage, || storage.append(&batch).unwrap());
        // With a single writer the sync follows the counted bytes.
        assert_eq!(syncs, 1, "append {index}");
        assert!(logged > bytes, "append {index} logged {logged} bytes");
        assert_eq!(storage.persisted_index(), index);
    }

    let truncate = || storage.batch().truncate(45).write().unwrap();
    assert_eq!(cost(&storage, truncate).0, 1, "a truncation");

    let vote = hard_state(2, 3, 10);
    assert_eq!(
        cost(&storage, || storage.set_hard_state(&vote).unwrap()).0,
        1,
        "a vote"
    );

    let received = snapshot(60, 2, &[1, 2], "state");
    assert_eq!(
        cost(&storage, || storage.apply_snapshot(&received).unwrap()).0,
        1,
        "a snapshot"
    );

    let voters = conf_state(&[1, 2, 3]);
    let set = || storage.set_applied_and_conf_state(60, &voters).unwrap();
    assert_eq!(cost(&storage, set).0, 1, "a configuration");
}

/// A commit index and application data need no sync, because Raft can commit and apply the entries
/// again after a crash.
#[test]
fn commit_and_applied_index_alone_need_no_sync() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Always);
    storage.append(&entries(1..10, 1)).unwrap();
    storage.set_hard_state(&hard_state(1, 1, 0)).unwrap();

    let commit_only = hard_state(1, 1, 4);
    assert_eq!(
        cost(&storage, || storage.set_hard_state(&commit_only).unwrap()).0,
        0
    );

    let put = || {
        storage
            .batch()
            .put("kv", "a", "1")
            .set_applied(5)
            .write()
            .unwrap()
    };
    let (syncs, logged) = cost(&storage, put);
    assert_eq!(syncs, 0);
    assert!(logged > 0);

    let forced = || {
        storage
            .batch()
            .put("kv", "a", "2")
            .set_applied(6)
            .must_sync()
            .write()
            .unwrap()
    };
    assert_eq!(cost(&storage, forced).0, 1, "on request");
    assert_eq!(
        cost(&storage, || storage.append(&[]).unwrap()),
        (0, 0),
        "nothing to write"
    );
}

#[test]
fn never_policy_syncs_on_request_and_at_close() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Never);

    let append = || storage.append(&entries(1..10, 1)).unwrap();
    assert_eq!(cost(&storage, append).0, 0);
    assert_eq!(
        (storage.last_index().unwrap(), storage.persisted_index()),
        (9, 0)
    );

    assert_eq!(cost(&storage, || storage.sync().unwrap()).0, 1);
    assert_eq!(storage.persisted_index(), 9);

    storage.append(&entries(7..8, 2)).unwrap();
    assert_eq!(
        (storage.last_index().unwrap(), storage.persisted_index()),
        (7, 6),
        "entry 7 was replaced"
    );

    let store = storage.store().clone();
    let close = || drop(store.close().unwrap_err());
    assert_eq!(cost(&storage, close).0, 1, "with open handles");
    assert_eq!(storage.persisted_index(), 7);
}

/// Even under `Never`, a snapshot that adds or replaces a file syncs the WAL. The replaced file is
/// deleted, so a crash must not bring back the record that names it.
#[test]
fn snapshot_file_is_synced_under_every_policy() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Never);
    storage.append(&entries(1..10, 1)).unwrap();
    let voters = conf_state(&[1]);
    let create = |at: u64, len: usize| {
        cost(&storage, || {
            storage.create_snapshot(at, &voters, &vec![1; len]).unwrap()
        })
        .0
    };

    assert_eq!(create(3, 10), 0, "inline");
    assert_eq!(create(4, 5000), 1, "with a file");
    assert_eq!(create(5, 10), 1, "deletes the file");
}

#[test]
fn interval_policy_syncs_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Interval(Duration::from_millis(5)));
    storage.append(&entries(1..10, 1)).unwrap();

    let deadline = Instant::now() + Duration::from_secs(60);
    while storage.persisted_index() < 9 {
        assert!(
            Instant::now() < deadline,
            "no background sync within a minute"
        );
        std::thread::yield_now();
    }
    assert!(storage.store().stats().wal_syncs >= 1);
}

/// Each sync is followed by more appends. The persisted index must keep rising.
///
/// Regression: the later writes hid what the sync had covered.
#[test]
fn persisted_index_advances_under_constant_writes() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Never);
    let mut floor = 0;
    for round in 1..20u64 {
        let last = storage.last_index().unwrap();
        storage.append(&entries(last + 1..last + 3, round)).unwrap();
        storage.sync().unwrap();
        storage.append(&entries(last + 3..last + 5, round)).unwrap();

        assert!(storage.persisted_index() >= last, "round {round}");
        assert!(storage.persisted_index() >= floor && storage.persisted_index() < last + 5);
        floor = storage.persisted_index();
    }
}

/// Bursts of appends race with a sync every millisecond. If a running sync misses the last write of
/// a burst, the next sync must cover it.
#[test]
fn interval_policy_syncs_the_last_write() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Interval(Duration::from_millis(1)));
    for burst in 0..100 {
        for _ in 0..20 {
            let next = storage.log_range().end;
            storage.append(&entries(next..next + 1, 1)).unwrap();
        }

        let deadline = Instant::now() + Duration::from_secs(60);
        while storage.persisted_index() < storage.last_index().unwrap() {
            assert!(Instant::now() < deadline, "burst {burst} is never synced");
            std::thread::yield_now();
        }
    }
}
