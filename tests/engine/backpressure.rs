//! The limit of the write queue: which writers wait for capacity, and what may happen meanwhile.
//!
//! `hold_up` keeps all later writes in the queue until its result is dropped. A *stall* is a
//! writer's wait for capacity. An *unbounded* submission enters the queue even if it is full.

use std::sync::mpsc;
use std::thread;

use raft::Storage;
use raft_rocks::internal::Reason;
use raft_rocks::{Error, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::{DEADLINE, until_blocking};

use crate::common::{entries, entry_of_size, unsynced};
use crate::group_commit::{hold_up, report};

/// A thread submits eight writes of 16 KiB to a blocked queue of 64 KiB. The thread must stall
/// before the queue exceeds its limit, and finish once the queue moves again.
#[test]
fn submitters_block_while_the_queue_is_full() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.write_queue_bytes = 64 << 10;
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let release = hold_up(&store.group(0).unwrap());

    let submitter = thread::spawn({
        let storage = store.group(1).unwrap();
        move || {
            for index in 1..9 {
                let append = [entry_of_size(index, 1, 16 << 10)];
                let (callback, _) = report();
                storage.batch().append(&append).submit(callback).unwrap();
            }
        }
    });

    until_blocking("a stall", || (store.stats().stalls > 0).then_some(()));
    let backlog = store.stats();
    assert!(backlog.queued_bytes <= 64 << 10, "{backlog:?}");
    assert!((2..8).contains(&backlog.queued_writes), "{backlog:?}");
    assert!(!submitter.is_finished());

    drop(release);
    submitter.join().unwrap();
    store.sync().unwrap();

    assert_eq!(store.stats().queued_writes, 0);
    assert_eq!(store.stats().queued_bytes, 0);
    assert_eq!(store.group(1).unwrap().last_index().unwrap(), 8);
}

/// Returns options with a write queue of 64 KiB, which a single write of 100 KiB overfills.
fn small_queue() -> StoreOptions {
    let mut options = unsynced();
    options.write_queue_bytes = 64 << 10;
    options.column_families = vec!["data".into()];
    options
}

/// Waits until writers have blocked on a full queue `stalls` times in total.
fn until_stalls(store: &RaftStore, stalls: u64) {
    until_blocking("a stall", || (store.stats().stalls == stalls).then_some(()));
}

/// Runs `write` until it waits in a full queue, and then runs `meanwhile` to its end. Lets the
/// queue drain, and returns the result of `write`. Beforehand, the group gets entries 1 to 3 of
/// term 1 and a snapshot at index 1.
fn write_in_full_queue(
    storage: &RaftMachineStorage,
    write: fn(&RaftMachineStorage) -> Result<()>,
    meanwhile: impl FnOnce() + Send,
) -> Result<()> {
    let store = storage.store();
    let conf_state = (vec![1], vec![]).into();
    storage.append(&entries(1..4, 1)).unwrap();
    storage.create_snapshot(1, &conf_state, b"").unwrap();

    thread::scope(|scope| {
        let release = hold_up(storage);
        let large = storage.batch().put("data", "large", vec![7; 100 << 10]);
        large.submit(drop).unwrap();
        let full = queued(store);

        let writer = scope.spawn(|| write(storage));
        until_stalls(store, 1);
        assert_eq!(queued(store), full);

        let other = scope.spawn(meanwhile);
        until_blocking("the other write", || other.is_finished().then_some(()));
        assert!(!writer.is_finished());

        drop(release);
        writer.join().unwrap()
    })
}

/// Each kind of write in turn waits in a full queue. An unbounded append to the same group must
/// return meanwhile.
///
/// Regression: the waiting writer held the lock of its group, and so blocked the Raft thread.
#[test]
fn unbounded_submission_passes_the_writers_that_wait_in_a_full_queue() {
    let writers: [fn(&RaftMachineStorage) -> Result<()>; 10] = [
        |storage| storage.set_applied(2),
        |storage| {
            let mut batch = storage.store().batch();
            batch = batch.push(storage.batch().set_applied(2));
            batch.submit(drop)
        },
        |storage| storage.batch().put("data", "key", "value").write(),
        |storage| storage.batch().put("data", "", "").must_sync().write(),
        |storage| storage.batch().put_metadata("name", "value").write(),
        |storage| storage.batch().put_metadata("name", "value").submit(drop),
        |storage| storage.batch().set_applied(2).write_unsynced(),
        |storage| storage.create_snapshot(2, &storage.conf_state(), b"state"),
        |storage| storage.create_snapshot(2, &storage.conf_state(), &vec![7; 2 << 20]),
        |storage| storage.compact(2),
    ];

    for write in writers {
        let dir = tempfile::tempdir().unwrap();
        let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

        // `write_in_full_queue` writes the entries up to 3, so the unbounded append adds only entry
        // 4.
        let log = entries(2..5, 1);
        let append = storage.batch().append(&log[2..]);
        write_in_full_queue(&storage, write, || append.unchecked().submit(drop).unwrap()).unwrap();

        assert_eq!(storage.last_index().unwrap(), 4);

        drop(storage);
        let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
        assert_eq!(storage.read_entries(2..5, None).unwrap(), log);
    }
}

#[test]
fn blocking_write_waits_for_room() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
    write_in_full_queue(&storage, |storage| storage.append(&entries(4..5, 1)), || ()).unwrap();
}

/// A write of applied index 2 waits in a full queue, and a write of index 3 overtakes it. The first
/// write is then refused, and must release the queue capacity that it has reserved.
#[test]
fn write_that_is_refused_after_its_wait_returns_its_room() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

    let newer = storage.batch().set_applied(3);
    let refused = write_in_full_queue(
        &storage,
        |storage| storage.batch().set_applied(2).write_unsynced(),
        || newer.unchecked().submit(drop).unwrap(),
    );

    assert!(matches!(
        refused,
        Err(Error(Reason::AppliedOutOfDate { .. }))
    ));
    storage.sync().unwrap();
    assert_eq!(storage.store().stats().queued_bytes, 0);
}

/// A write of entry 4 in term 2 waits in a full queue, while entries 4 to 59 of term 1 overtake it.
/// The waiting write now has a tail to replace, and must delete all of it.
#[test]
fn write_that_grows_during_its_wait_deletes_the_new_tail() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

    let tail = entries(4..60, 1);
    let append = storage.batch().append(&tail);
    let written = write_in_full_queue(
        &storage,
        |storage| storage.batch().append(&entries(4..5, 2)).submit(drop),
        || append.unchecked().submit(drop).unwrap(),
    );
    written.and_then(|()| storage.sync()).unwrap();

    assert_eq!(storage.store().stats().queued_bytes, 0);

    drop(storage);
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
    assert_eq!(storage.last_index(), Ok(4));
    assert_eq!(storage.term(4), Ok(2));
}

/// The destruction of a group waits in a full queue, and an append to this group waits behind it.
/// The append must be refused, and the group must be empty after a restart.
#[test]
fn write_does_not_revive_a_group_that_is_destroyed_during_its_wait() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_queue()).unwrap();

    let refused = thread::scope(|scope| {
        let storage = store.group(1).unwrap();
        storage.append(&entries(1..4, 1)).unwrap();
        let release = hold_up(&storage);
        let large = storage.batch().put("data", "large", vec![7; 100 << 10]);
        large.submit(drop).unwrap();

        scope.spawn(|| store.destroy_group(1).unwrap());
        until_stalls(&store, 1);

        // This append is too large to enter the queue together with the destruction.
        let append = [entry_of_size(4, 1, 100 << 10)];
        let writer = scope.spawn(move || storage.batch().append(&append).submit(drop));
        until_stalls(&store, 2);

        drop(release);
        writer.join().unwrap()
    });

    assert!(matches!(refused, Err(Error(Reason::GroupDestroyed { .. }))));
    assert_eq!(store.stats().queued_bytes, 0);

    drop(store);
    let store = RaftStore::open_or_create(dir.path(), small_queue()).unwrap();
    assert_eq!(store.group(1).unwrap().last_index(), Ok(0));
}

/// An unbounded submission never waits, but its bytes count toward the limit, so the next ordinary
/// submission stalls.
#[test]
fn unbounded_submissions_take_room_from_other_writers() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
    let large = || storage.batch().put("data", "key", vec![7; 100 << 10]);

    thread::scope(|scope| {
        let _release = hold_up(&storage);
        large().unchecked().submit(drop).unwrap();
        let store = storage.store();
        let full = queued(storage.store());

        scope.spawn(|| large().submit(drop).unwrap());
        until_stalls(store, 1);
        assert_eq!(queued(store), full);
    });
}

#[test]
fn write_larger_than_the_queue_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.write_queue_bytes = 64 << 10;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

    let (callback, reports) = report();
    let append = [entry_of_size(1, 1, 1 << 20)];
    storage.batch().append(&append).submit(callback).unwrap();
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
}

/// A large write waits for capacity, and an unbounded submission enters the queue after it began to
/// wait. The write must proceed as soon as the earlier writes are done.
///
/// Regression: the Readies of a busy host never let the queue become empty, so the write starved.
#[test]
fn large_write_does_not_wait_for_later_unbounded_submissions() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
    // These writes are too large to share a batch, so each has its own acknowledgement.
    let large = || storage.batch().put("data", "key", vec![7; 2 << 20]);

    thread::scope(|scope| {
        let release = hold_up(&storage);

        // The earlier write fills the queue. Its callback blocks until the end of the test, so the
        // writes after it stay queued.
        let (_release_later, released) = mpsc::channel::<()>();
        let hold_up_later = move |_| released.recv().unwrap_or_default();
        large().submit(hold_up_later).unwrap();

        let writer = scope.spawn(|| large().submit(drop).unwrap());
        until_stalls(storage.store(), 1);
        large().unchecked().submit(drop).unwrap();

        drop(release);
        until_blocking("room", || writer.is_finished().then_some(()));

        // The write has joined the unbounded submission, which is still in the queue.
        assert_eq!(storage.store().stats().queued_writes, 2);
    });
}

/// A write of 100,000 bytes waits for capacity. A later write of 2 bytes would fit, but must wait
/// its turn.
#[test]
fn small_write_leaves_the_room_that_a_large_one_waits_for() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
    let (sender, acknowledged) = mpsc::channel();

    let submit = |bytes: usize| {
        let batch = storage.batch().put("data", "key", vec![7; bytes]);
        let sender = sender.clone();
        batch.submit(move |_| sender.send(bytes).unwrap()).unwrap();
    };

    thread::scope(|scope| {
        let _release = hold_up(&storage);
        // An empty queue would accept a write of any size, so put a small one in first.
        submit(1);
        scope.spawn(|| submit(100_000));
        until_stalls(storage.store(), 1);
        scope.spawn(|| submit(2));
        until_stalls(storage.store(), 2);
    });

    let order = [(); 3].map(|()| acknowledged.recv_timeout(DEADLINE).unwrap());
    assert_eq!(order, [1, 100_000, 2]);
}

/// A large write waits for capacity, and an append to the same group waits behind it. Both must
/// finish. If the append locked the group before its wait, the large write could never proceed.
#[test]
fn waiting_writes_of_one_group_do_not_deadlock() {
    let writers: [fn(&RaftMachineStorage) -> Result<()>; 2] = [
        |storage| storage.append(&entries(1..2, 1)),
        |storage| {
            let mut batch = storage.store().batch();
            batch = batch.push(storage.batch().append(&entries(1..2, 1)));
            batch.submit(drop)
        },
    ];

    for write in writers {
        let dir = tempfile::tempdir().unwrap();
        let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();
        let release = hold_up(&storage);
        // An empty queue would accept a write of any size, so put a small one in first.
        storage.batch().submit(drop).unwrap();

        // The threads are not scoped, because a scope would wait forever after a deadlock.
        let first = storage.clone();
        let second = storage.clone();
        let large = thread::spawn(move || {
            first
                .batch()
                .put("data", "", vec![7; 100_000])
                .write_unsynced()
        });
        until_stalls(storage.store(), 1);
        let locking = thread::spawn(move || write(&second));
        until_stalls(storage.store(), 2);

        drop(release);
        until_blocking("both writes", || large.is_finished().then_some(()));
        locking.join().unwrap().unwrap();
        large.join().unwrap().unwrap();
    }
}

/// The large entry 1 waits for capacity. The append of the small entry 2 must wait behind it, or it
/// would be refused for leaving a gap.
#[test]
fn large_write_precedes_later_writers_of_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

    thread::scope(|scope| {
        let _release = hold_up(&storage);
        // An empty queue would accept a write of any size, so put a small one in first.
        storage.batch().submit(drop).unwrap();

        scope.spawn(|| {
            storage
                .batch()
                .append(&[entry_of_size(1, 1, 100_000)])
                .submit(drop)
                .unwrap()
        });
        until_stalls(storage.store(), 1);

        scope.spawn(|| storage.append(&entries(2..3, 1)).unwrap());
        until_stalls(storage.store(), 2);
    });

    assert_eq!(storage.store().stats().stalls, 2);
}

fn until_queued(store: &RaftStore, writes: usize) {
    until_blocking("the writes in the queue", || {
        (store.stats().queued_writes == writes).then_some(())
    });
}

#[test]
fn sync_enters_a_full_queue() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

    thread::scope(|scope| {
        let _release = hold_up(&storage);
        let large = storage.batch().put("data", "key", vec![7; 100 << 10]);
        large.unchecked().submit(drop).unwrap();

        // The sync must become the second write in the queue, instead of waiting for capacity.
        scope.spawn(|| storage.sync().unwrap());
        until_queued(storage.store(), 2);
    });
}

/// A blocking write of application keys is stuck in the queue, for a group without any record. An
/// append to this group must still reach the queue.
#[test]
fn write_of_keys_does_not_lock_a_group_that_does_not_exist_yet() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), small_queue()).unwrap();

    thread::scope(|scope| {
        let _release = hold_up(&storage);
        scope.spawn(|| storage.batch().put("data", "key", "").write().unwrap());
        until_queued(storage.store(), 1);

        scope.spawn(|| storage.append(&entries(1..2, 1)).unwrap());
        until_queued(storage.store(), 2);
    });
}

/// Returns the number of writes in the queue, and their bytes.
fn queued(store: &RaftStore) -> (usize, usize) {
    let stats = store.stats();
    (stats.queued_writes, stats.queued_bytes)
}

/// The queue is full. A batch of several groups enters it at once only if all its writes are
/// unchecked, and an unchecked write is validated like any other.
#[test]
fn store_batch_skips_the_queue_only_if_each_part_is_unchecked() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), small_queue()).unwrap();
    let [one, two] = [1, 2].map(|id| store.group(id).unwrap());
    let large = || one.batch().put("data", "key", vec![7; 100 << 10]);
    let unchecked = || store.batch().push(large().unchecked());

    thread::scope(|scope| {
        let _release = hold_up(&one);
        large().unchecked().submit(drop).unwrap();

        let first = entries(1..2, 1);
        let append = two.batch().append(&first).unchecked();
        let batch = unchecked().push(append).destroy_group(3);
        let submitter = scope.spawn(|| batch.submit(drop).unwrap());
        until_blocking("the batch", || submitter.is_finished().then_some(()));

        let after_gap = entries(5..6, 1);
        let refused = two.batch().append(&after_gap).unchecked().submit(drop);
        assert!(matches!(refused, Err(Error(Reason::Gap { .. }))));
        assert_eq!(store.stats().stalls, 0);

        scope.spawn(|| unchecked().push(two.batch()).submit(drop).unwrap());
        until_stalls(&store, 1);
        scope.spawn(|| store.batch().destroy_group(4).submit(drop).unwrap());
        until_stalls(&store, 2);
    });
}
