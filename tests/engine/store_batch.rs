//! Atomic writes of several groups. The model (`tests/conformance/model.rs`) checks their effects.

use std::thread;

use raft_rocks::internal::{Reason, RocksOp};
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{Error, RaftMachineStorage, RaftStore, StoreBatch};
use raft_rocks_testkit::{DEADLINE, small_files};

use crate::common::{
    application_database, conf_state, entries, snapshot, snapshot_files, unsynced,
};
use crate::group_commit::{hold_up, report};

/// Opens the groups 0 to `N - 1`.
fn groups<const N: usize>(store: &RaftStore) -> [RaftMachineStorage; N] {
    std::array::from_fn(|id| store.group(id as u64).unwrap())
}

/// Adds the next entry of a group.
fn push_next(batch: StoreBatch, group: &RaftMachineStorage) -> StoreBatch {
    let next = group.log_range().end;
    batch.push(group.batch().append(&entries(next..next + 1, 1)))
}

/// Eight threads each fill a batch with two parts for their own group; the second part replaces
/// entry 3 of the first. The merged batch must take one write and one sync.
#[test]
fn batches_of_threads_are_merged_into_one_write_and_one_sync() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let fill = |group: RaftMachineStorage| {
        let mut batch = group.store().batch();
        batch = batch.push(group.batch().append(&entries(1..4, 1)));
        batch = batch.push(group.batch().append(&entries(3..6, 2)).set_applied(4));
        batch
    };

    let filling = groups::<8>(&store).map(|group| thread::spawn(move || fill(group)));
    let mut merged = store.batch();
    for thread in filling {
        merged = merged.merge(thread.join().unwrap());
    }
    assert_eq!(merged.len(), 8 * 2);
    // Nothing is stored before the write.
    assert!(store.groups().unwrap().is_empty());

    merged.write().unwrap();
    let stats = store.stats();
    assert_eq!(stats.writes, 1);
    assert_eq!(stats.batches, 1);
    assert_eq!(stats.syncs, 1);
    store.close().unwrap();

    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    for group in groups::<8>(&store) {
        let expected = [entries(1..3, 1), entries(3..6, 2)].concat();
        assert_eq!(group.read_entries(1..6, None).unwrap(), expected);
        assert_eq!(group.applied_index(), 4);
    }
}

/// An applied index is written alone, after an append, and before an append. Only the two batches
/// with an append add a sync.
#[test]
fn batch_is_synced_if_any_part_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_files()).unwrap();
    let [a, b] = groups(&store);
    a.append(&entries(1..9, 1)).unwrap();

    // `syncs` is the total so far, which includes one sync for the append above.
    for (applied, syncs) in [(1, 1), (2, 2), (3, 3)] {
        let mut batch = store.batch();
        if applied == 2 {
            batch = push_next(batch, &b);
        }
        batch = batch.push(a.batch().set_applied(applied));
        if applied == 3 {
            batch = push_next(batch, &b);
        }

        batch.write().unwrap();
        assert_eq!(store.stats().syncs, syncs);
    }
}

/// A batch has a snapshot for group 0, the destruction of group 2, and an append with a gap for
/// group 1. None of them may take effect, and the snapshot file must be removed.
#[test]
fn invalid_part_refuses_the_batch_and_names_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let [a, b, c] = groups(&store);
    c.append(&entries(1..3, 1)).unwrap();

    let mut batch = store.batch();
    batch = batch.push(
        a.batch()
            .apply_snapshot(&snapshot(5, 1, &[1], vec![7; 100_000])),
    );
    batch = batch.destroy_group(2);
    batch = batch.push(b.batch().append(&entries(2..3, 1)));
    assert_eq!(snapshot_files(dir.path()).len(), 1);

    let error = batch.submit(|_| panic!("called")).unwrap_err();
    let Error(Reason::BatchRefused { group: 1, source }) = &error else {
        panic!("{error}");
    };
    assert!(matches!(**source, Reason::Gap { last: 0, first: 2 }));
    assert!(!error.is_fatal());

    assert_eq!(a.log_range(), 1..1);
    assert_eq!(store.groups().unwrap(), [2]);
    assert!(snapshot_files(dir.path()).is_empty());

    // Group 2 was not destroyed, so its handle still works.
    c.append(&entries(3..4, 1)).unwrap();
    assert_eq!(store.group(2).unwrap().log_range(), 1..4);
}

/// A batch has parts from two handles of group 3, one from before its destruction and one from
/// after. The stale handle makes the whole batch fail.
#[test]
fn batch_does_not_restore_a_group_that_was_destroyed_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let mut batch = store.batch();
    let old = store.group(3).unwrap();

    store.destroy_group(3).unwrap();
    batch = push_next(batch, &store.group(3).unwrap());
    batch = push_next(batch, &old);

    let Err(Error(Reason::BatchRefused { group: 3, source })) = batch.write() else {
        panic!("not refused");
    };
    assert!(matches!(*source, Reason::GroupDestroyed { group: 3 }));
    assert!(store.groups().unwrap().is_empty());
}

/// One batch gets a part of another store through `push`, and one through `merge`. Both must be
/// refused, and both stores must stay empty.
#[test]
fn parts_of_another_store_refuse_the_batch() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [own, other] = [0, 1].map(|at| RaftStore::open_or_create(&dirs[at], unsynced()).unwrap());

    let mut pushed = own.batch();
    let mut merged = own.batch();
    let mut theirs = other.batch();
    pushed = push_next(pushed, &other.group(4).unwrap());
    theirs = theirs.destroy_group(4);
    merged = merged.merge(theirs);
    assert!(!pushed.is_empty() && !merged.is_empty());

    // The foreign part also invalidates a valid batch into which it is merged.
    let mut outer = own.batch();
    outer = push_next(outer, &own.group(1).unwrap());
    outer = outer.merge(pushed);

    let error = outer.write().unwrap_err();
    assert!(matches!(
        error,
        Error(Reason::BatchRefused { group: 4, .. })
    ));
    assert!(matches!(
        merged.write(),
        Err(Error(Reason::InvalidArgument { .. }))
    ));
    assert!(own.groups().unwrap().is_empty() && other.groups().unwrap().is_empty());
}

/// While the write of a submitted batch is held up, both groups must return its entries 1 to 4,
/// even without a cache budget. Their persisted index rises from 0 to 4 only after the write.
#[test]
fn submitted_batch_is_readable_before_it_is_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let options = small_files().with_entry_cache_bytes(0);
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let [a, b] = groups(&store);

    let release = hold_up(&a);
    let mut batch = store.batch();
    batch = batch.push(a.batch().append(&entries(1..3, 1)));
    batch = batch.push(b.batch().append(&entries(1..5, 1)));
    batch = batch.push(a.batch().append(&entries(3..5, 1)));
    let (callback, reports) = report();
    batch.submit(callback).unwrap();

    let check = |persisted| {
        for group in [&a, &b] {
            assert_eq!(group.read_entries(1..5, None).unwrap(), entries(1..5, 1));
            assert_eq!(group.persisted_index(), persisted);
        }
    };
    check(0);

    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    check(4);
}

/// A thread opens a group whose destruction is still queued. The open must wait, or it would find
/// the old records, or delete a snapshot file that they still name.
#[test]
fn group_is_opened_again_only_after_its_destruction_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let [a, b] = groups(&store);
    b.append(&entries(1..4, 1)).unwrap();
    let data = vec![7; 100_000];
    b.create_snapshot(2, &conf_state(&[1]), &data).unwrap();

    // The destruction of group 1, which is `b`, stays queued until `release` is dropped.
    let release = hold_up(&a);
    let mut batch = store.batch();
    batch = batch.destroy_group(1);
    let (callback, reports) = report();
    batch.submit(callback).unwrap();

    let refused = b.append(&entries(4..5, 1));
    assert!(matches!(
        refused,
        Err(Error(Reason::GroupDestroyed { group: 1 }))
    ));

    thread::scope(|scope| {
        let opening = scope.spawn(|| store.group(1).unwrap());
        // Other groups must open meanwhile. This also gives the thread time to reach its wait.
        (2..200).for_each(|id| drop(store.group(id).unwrap()));
        assert_eq!(snapshot_files(dir.path()).len(), 1);
        drop(release);
        assert_eq!(opening.join().unwrap().log_range(), 1..1);
    });

    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    assert!(snapshot_files(dir.path()).is_empty());
}

/// RocksDB fails a batch that appends to group 1 and destroys group 0. Both logs must stay as they
/// were, and the store must refuse the next batch as poisoned.
#[test]
fn failed_batch_changes_no_group() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let open = |db| RaftStore::open_or_create_with_db(db, "default", unsynced()).unwrap();
    let storage = open(application_database(&path, &[])).group(0).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    drop(storage);

    // A read-only database refuses a write before it changes the memtable. A failing WAL would not.
    let read_only = DB::open_cf_for_read_only(&Options::default(), path, ["default"], false);
    let store = open(read_only.unwrap().into());
    let [a, b] = groups(&store);
    let fill = || {
        let mut batch = store.batch();
        batch = push_next(batch, &b);
        batch = batch.destroy_group(0);
        batch
    };

    let error = fill().write().unwrap_err();
    let op = RocksOp::Write;
    assert!(matches!(error, Error(Reason::Rocks { op: found, .. }) if found == op));
    assert_eq!(a.read_entries(1..4, None).unwrap(), entries(1..4, 1));
    assert_eq!(b.log_range(), 1..1);
    assert!(matches!(
        fill().submit(drop),
        Err(Error(Reason::Poisoned { .. }))
    ));
}

/// Four threads write and destroy six groups in batches of random order. A wrong order of locks
/// would deadlock them.
#[test]
fn batches_with_any_order_of_groups_do_not_block_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let options = unsynced().with_entry_cache_bytes(2_000);
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let seed = raft_rocks_testkit::environment::seed();

    let run = |store: RaftStore, seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        for round in 1..300 {
            let mut batch = store.batch();
            for _ in 0..4 {
                let group = store.group(random.u64(..6)).unwrap();
                // One part in twelve destroys its group, and the others replace the whole log.
                match random.u8(..12) {
                    0 => batch = batch.destroy_group(group.group_id()),
                    _ => {
                        batch = batch.push(group.batch().truncate(1).append(&entries(1..3, round)))
                    }
                }
            }

            let result = match random.bool() {
                true => batch.write(),
                false => batch.submit(Result::unwrap),
            };
            // A batch may be refused, because one of its groups may have been destroyed.
            assert!(matches!(
                result,
                Ok(()) | Err(Error(Reason::BatchRefused { .. }))
            ));
        }
    };

    let threads = [1, 2, 3, 4].map(|number| {
        let store = store.clone();
        thread::spawn(move || run(store, seed.wrapping_add(number)))
    });

    let have_ended = || threads.iter().all(|thread| thread.is_finished());
    raft_rocks_testkit::until_blocking("the writers end", || have_ended().then_some(()));
    threads.into_iter().for_each(|end| end.join().unwrap());
    store.close().unwrap();
}
