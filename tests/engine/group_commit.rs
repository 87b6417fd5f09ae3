//! Group commit: shared batches and syncs, ordered callbacks, and errors for all pending writes.

use std::sync::Barrier;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use crate::common::deadline::LoopDeadline;
use crate::common::{self, entries, entry, hard_state, unsynced, with_failing_wal};
use raft::Storage;
use raft::eraftpb::Snapshot;
use raft_rocks::internal::{Reason, RocksOp};
use raft_rocks::{Error, FsyncPolicy, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::{DEADLINE, until_blocking};

/// Returns a callback and the receiver of its result.
pub fn report() -> (
    impl FnOnce(Result<()>) + Send + 'static,
    Receiver<Result<()>>,
) {
    let (sender, reports) = mpsc::channel();
    let callback = move |result| sender.send(result).unwrap_or_default();
    (callback, reports)
}

/// Blocks acknowledgements until the returned sender is dropped. It submits one empty write whose
/// callback waits. Callbacks run in order, so later writes of all groups stay in the queue.
pub fn hold_up(storage: &RaftMachineStorage) -> Sender<()> {
    let (release, released) = mpsc::channel::<()>();
    let (reached, in_callback) = mpsc::channel();
    let held = move |_: Result<()>| {
        reached.send(()).unwrap();
        // Fails as soon as the sender is dropped.
        let _ = released.recv();
    };
    storage.batch().must_sync().submit(held).unwrap();
    in_callback.recv_timeout(DEADLINE).unwrap();
    release
}

/// Without other writers, each of ten appends is a batch with its own sync. The caller writes it
/// inline, which means on its own thread.
#[test]
fn single_caller_writes_and_syncs_inline() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    for index in 1..11 {
        storage.append(&[entry(index, 1, "x")]).unwrap();
    }

    let stats = storage.store().stats();
    assert_eq!(stats.writes, 10);
    assert_eq!(stats.batches, 10);
    assert_eq!(stats.inline_batches, 10);
    assert_eq!(stats.syncs, 10);
}

/// Regression: empty writes counted as batches unless they happened to share one with changes, so
/// the count depended on the speed of the committer.
#[test]
fn writes_without_changes_are_no_batches() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    storage.append(&[entry(1, 1, "x")]).unwrap();

    storage.batch().must_sync().write().unwrap();
    drop(hold_up(&storage));

    let stats = storage.store().stats();
    assert_eq!(stats.writes, 3);
    assert_eq!(stats.batches, 1);
    assert_eq!(stats.inline_batches, 1);
}

/// Sixteen threads append to a group each, in rounds of 20 entries, until there have been fewer
/// batches and syncs than writes. Each entry must be durable when its append returns.
#[test]
fn blocking_writes_of_many_groups_share_batches_and_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    let threads = 16;
    let mut next = 1;
    let deadline = LoopDeadline::start("writes share a batch and a sync");
    // One round is enough in practice; the scheduler decides which calls overlap.
    while store.stats().batches == store.stats().writes
        || store.stats().syncs == store.stats().writes
    {
        deadline.check();
        let start = Barrier::new(threads);
        thread::scope(|scope| {
            for group in 0..threads as u64 {
                let storage = store.group(group).unwrap();
                let start = &start;
                scope.spawn(move || {
                    start.wait();
                    for index in next..next + 20 {
                        storage.append(&[entry(index, 1, "x")]).unwrap();
                        assert_eq!(
                            storage.persisted_index(),
                            index,
                            "acknowledged before it was durable"
                        );
                    }
                });
            }
        });
        next += 20;
    }

    drop(store);
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    for group in 0..threads as u64 {
        assert_eq!(store.group(group).unwrap().last_index().unwrap(), next - 1);
    }
}

/// Entries 1 to 3 of term 1 are submitted, and a blocking append of term 2 then replaces entry 3.
/// The later write must win, both in memory and after a restart.
#[test]
fn blocking_and_submitted_writes_keep_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    let release = hold_up(&storage);
    let (callback, submitted) = report();
    let first = entries(1..4, 1);
    storage.batch().append(&first).submit(callback).unwrap();
    assert_eq!(storage.last_index().unwrap(), 3);

    let blocking = thread::spawn({
        let storage = storage.clone();
        move || storage.append(&entries(3..6, 2))
    });

    drop(release);
    submitted.recv_timeout(DEADLINE).unwrap().unwrap();
    blocking.join().unwrap().unwrap();

    let terms = |storage: &RaftMachineStorage| {
        let read = storage.read_entries(1..6, None).unwrap();
        read.iter().map(|entry| entry.term).collect::<Vec<_>>()
    };
    assert_eq!(terms(&storage), [1, 1, 2, 2, 2]);

    drop(storage);
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    assert_eq!(terms(&storage), [1, 1, 2, 2, 2]);
}

/// One thread submits an append to each of 100 groups, until there have been fewer batches and
/// syncs than writes. The callbacks must run in the order of submission.
#[test]
fn queued_writes_share_a_batch_and_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let release = hold_up(&store.group(0).unwrap());
    let (sender, reports) = mpsc::channel();
    let submit = |index| {
        for group in 1..101 {
            let storage = store.group(group).unwrap();
            let sender = sender.clone();
            let callback = move |result: Result<()>| sender.send((group, result)).unwrap();
            let append = entries(index..index + 1, 1);
            storage.batch().append(&append).submit(callback).unwrap();
        }
    };

    submit(1);
    assert_eq!(store.stats().queued_writes, 100, "behind the blocked write");
    drop(release);

    let mut index = 1;
    let deadline = LoopDeadline::start("writes share a batch and a sync");
    loop {
        deadline.check();
        for expected in 1..101 {
            let (group, result) = reports.recv_timeout(DEADLINE).unwrap();
            result.unwrap();
            assert_eq!(group, expected, "in the order of submission");
        }

        // The count includes the one write of `hold_up`.
        let stats = store.stats();
        assert_eq!(stats.writes, 1 + 100 * index);

        // One round is enough in practice; the scheduler decides which writes share a batch.
        if stats.batches < 100 * index && stats.syncs < stats.writes {
            break;
        }

        index += 1;
        submit(index);
    }
}

#[test]
fn submitted_write_is_synced_before_its_callback() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let storage = store.group(3).unwrap();

    for index in 1..50 {
        let syncs = store.stats().wal_syncs;
        let (callback, reports) = report();
        let append = [entry(index, 1, "x")];
        storage.batch().append(&append).submit(callback).unwrap();
        reports.recv_timeout(DEADLINE).unwrap().unwrap();

        assert!(store.stats().wal_syncs > syncs, "entry {index}");
        assert_eq!(storage.persisted_index(), index);
    }
}

/// Entries 1 to 5 are durable, and a submitted write replaces them from index 4 on. Reads must show
/// that write at once, while the persisted index falls to 3 until the acknowledgement.
#[test]
fn submitted_write_is_readable_before_it_is_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    // Unpersisted entries stay in the cache regardless of its size.
    options.entry_cache_bytes = Some(0);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap();
    storage.append(&entries(1..6, 1)).unwrap();

    let release = hold_up(&storage);
    let (callback, reports) = report();
    let tail = entries(4..9, 2);
    let state = hard_state(2, 1, 3);
    let batch = storage.batch().append(&tail).set_hard_state(&state);
    batch.submit(callback).unwrap();

    assert_eq!(storage.last_index().unwrap(), 8);
    assert_eq!(storage.persisted_index(), 3);
    assert_eq!(storage.term_at(5).unwrap(), 2);
    assert_eq!(storage.hard_state(), state);
    let read = storage.read_entries(1..9, None).unwrap();
    assert_eq!(read[..3], entries(1..4, 1)[..]);
    assert_eq!(read[3..], tail[..]);

    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    assert_eq!(storage.last_index().unwrap(), 8);
    assert_eq!(storage.persisted_index(), 8);
    assert_eq!(storage.read_entries(1..9, None).unwrap(), read, "from disk");
}

#[test]
fn submitted_truncation_is_effective_before_it_is_persisted() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.entry_cache_bytes = Some(0);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries(1..6, 1)).unwrap();

    let release = hold_up(&storage);
    let (callback, reports) = report();
    storage.batch().truncate(3).submit(callback).unwrap();
    assert_eq!(storage.last_index().unwrap(), 2);
    assert_eq!(storage.persisted_index(), 2);

    // The new entry has the same term as the removed one, which is still on disk.
    let new = [entry(3, 1, "new")];
    let (callback, later) = report();
    storage.batch().append(&new).submit(callback).unwrap();
    assert_eq!(storage.read_entries(3..4, None).unwrap(), new);

    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    later.recv_timeout(DEADLINE).unwrap().unwrap();
    assert_eq!(storage.log_range(), 1..4);
    assert_eq!(storage.read_entries(3..4, None).unwrap(), new, "from disk");
}

/// A commit index and an empty write are submitted after an append. They need no sync of their own,
/// but their callbacks must follow that of the append.
#[test]
fn write_without_sync_is_acknowledged_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let storage = store.group(0).unwrap();
    storage.append(&entries(1..6, 1)).unwrap();

    let release = hold_up(&storage);
    let syncs = store.stats().syncs;
    let (sender, reports) = mpsc::channel();
    let callback = |name: &'static str| {
        let sender = sender.clone();
        move |result: Result<()>| sender.send((name, result)).unwrap()
    };

    let append = entries(6..7, 1);
    let synced = storage.batch().append(&append);
    synced.submit(callback("entries")).unwrap();
    storage
        .batch()
        .set_commit(3)
        .submit(callback("commit"))
        .unwrap();
    storage.batch().submit(callback("nothing")).unwrap();

    drop(release);
    let order: Vec<_> = (0..3)
        .map(|_| reports.recv_timeout(DEADLINE).unwrap().0)
        .collect();
    assert_eq!(order, ["entries", "commit", "nothing"]);
    assert_eq!(store.stats().syncs - syncs, 1);

    // A commit index that is submitted to an empty queue adds no sync either.
    storage
        .batch()
        .set_commit(4)
        .submit(callback("alone"))
        .unwrap();
    reports.recv_timeout(DEADLINE).unwrap().1.unwrap();
    assert_eq!(store.stats().syncs - syncs, 1, "no sync for a commit index");
}

/// An append to group 0 awaits its acknowledgement. Meanwhile, `write_unsynced` must return and be
/// readable, both for another group and for group 0 itself.
#[test]
fn unsynced_write_returns_before_earlier_syncs() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.column_families = vec!["application".to_owned()];
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let storage = store.group(0).unwrap();

    // From here on the committer is blocked and acknowledges nothing.
    let release = hold_up(&storage);
    let (callback, reports) = report();
    let append = entries(1..6, 1);
    let submitted = storage.batch().append(&append);
    submitted.submit(callback).unwrap();

    let (wrote, written) = mpsc::channel();
    let other = store.group(1).unwrap();
    let own = storage.clone();
    let writer = thread::spawn(move || {
        let put = other.batch().put("application", "key", "value");
        put.write_unsynced().unwrap();
        let applied = own.batch().set_applied(5).put("application", "k", "v");
        applied.write_unsynced().unwrap();
        wrote.send(()).unwrap();
    });

    let waited = written.recv_timeout(Duration::from_secs(60));
    waited.expect("the write waits for the committer");
    assert_eq!(storage.applied_index(), 5);
    assert_eq!(
        storage.persisted_index(),
        0,
        "the entries are not synced yet"
    );
    let read = |key: &str| store.database().get("application", key).unwrap().unwrap();
    assert_eq!(read("k"), b"v".to_vec());
    assert_eq!(read("key"), b"value".to_vec());

    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    assert_eq!(storage.persisted_index(), 5);
    writer.join().unwrap();
}

#[test]
fn unsynced_write_refuses_raft_state() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let append = entries(1..2, 1);
    let vote = hard_state(5, 2, 0);
    let mut snapshot = Snapshot::default();
    snapshot.mut_metadata().index = 5;
    snapshot.mut_metadata().term = 1;

    let refused = [
        storage.batch().apply_snapshot(&snapshot).write_unsynced(),
        storage.batch().truncate(1).write_unsynced(),
        storage.batch().append(&append).write_unsynced(),
        storage.batch().set_hard_state(&vote).write_unsynced(),
        storage.batch().set_applied(0).must_sync().write_unsynced(),
    ];

    for result in refused {
        assert!(matches!(result.unwrap_err(), Error(Reason::SyncRequired)));
    }
    assert_eq!(storage.last_index().unwrap(), 0);
    assert_eq!(storage.hard_state().term, 0);
}

#[test]
fn failed_unsynced_write_poisons_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    drop(storage);

    let store = with_failing_wal(dir.path(), unsynced());
    let storage = store.group(0).unwrap();

    let failed = storage.batch().set_applied(2).write_unsynced().unwrap_err();
    assert!(
        matches!(
            failed,
            Error(Reason::Rocks {
                op: RocksOp::Write,
                ..
            })
        ),
        "{failed}"
    );

    let refused = storage.batch().set_applied(3).write_unsynced().unwrap_err();
    assert!(
        matches!(refused, Error(Reason::Poisoned { .. })),
        "{refused}"
    );
}

/// A vote is submitted, and a blocking call stores the same vote again. This call changes nothing,
/// but must not return before the first write is durable.
///
/// Regression: `set_hard_state` returned at once if memory already held the vote, although the
/// submitted write that put it there was not synced. The vote could be sent too early.
#[test]
fn repeated_vote_waits_for_the_sync_of_the_first() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    let release = hold_up(&storage);
    let (callback, reports) = report();
    let vote = hard_state(5, 2, 0);
    storage
        .batch()
        .set_hard_state(&vote)
        .submit(callback)
        .unwrap();

    let again = thread::spawn({
        let storage = storage.clone();
        move || storage.set_hard_state(&hard_state(5, 2, 0))
    });
    // Both wait behind the blocked write.
    until_blocking("both votes are queued", || {
        assert!(!again.is_finished(), "acknowledged from memory");
        (storage.store().stats().queued_writes >= 2).then_some(())
    });

    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    again.join().unwrap().unwrap();
}

#[test]
fn empty_synced_write_waits_for_submitted_writes() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();
    let append = entries(1..4, 1);
    let batch = storage.batch().append(&append);
    batch.submit(|result| result.unwrap()).unwrap();

    storage.batch().must_sync().write().unwrap();
    assert_eq!(storage.persisted_index(), 3);
}

#[test]
fn refused_submission_changes_nothing_and_drops_its_callback() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let (callback, reports) = report();
    let gap = entries(5..6, 1);

    let refused = storage.batch().append(&gap).submit(callback).unwrap_err();

    assert!(
        matches!(refused, Error(Reason::Gap { last: 0, first: 5 })),
        "{refused}"
    );
    assert_eq!(
        reports.recv_timeout(DEADLINE).err(),
        Some(mpsc::RecvTimeoutError::Disconnected),
        "dropped, not called"
    );
    assert_eq!(storage.last_index().unwrap(), 0);
}

/// Up to 19 groups submit appends to a store whose WAL fails. The first callback gets RocksDB's
/// error, and all later ones get `Poisoned`.
#[test]
fn pending_writes_fail_in_order_after_a_write_error() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    drop(storage);
    let mut options = unsynced();
    options.entry_cache_bytes = Some(0);
    let store = with_failing_wal(dir.path(), options);

    let (sender, reports) = mpsc::channel();
    // The write of `hold_up` is empty, so it succeeds despite the failing WAL.
    let release = hold_up(&store.group(0).unwrap());
    let mut accepted = 0;
    for group in 1..20 {
        let storage = store.group(group).unwrap();
        let sender = sender.clone();
        let callback = move |result: Result<()>| sender.send((group, result)).unwrap();
        let append = entries(1..2, 1);
        // The first write may fail before the last one is submitted.
        match storage.batch().append(&append).submit(callback) {
            Ok(()) => accepted += 1,
            Err(refused) => assert!(
                matches!(refused, Error(Reason::Poisoned { .. })),
                "{refused}"
            ),
        }
    }

    // Collect the results until the last callback has dropped its sender.
    drop((release, sender));
    let results: Vec<_> = std::iter::from_fn(|| reports.recv_timeout(DEADLINE).ok()).collect();
    assert_eq!(
        reports.try_recv().err(),
        Some(mpsc::TryRecvError::Disconnected),
        "a callback is still pending"
    );

    assert_eq!(results.len(), accepted, "one callback per write");
    let groups: Vec<u64> = results.iter().map(|(group, _)| *group).collect();
    assert!(groups.is_sorted(), "{groups:?}");
    for (at, (_, result)) in results.iter().enumerate() {
        let error = result.as_ref().unwrap_err();
        let cause = matches!(
            error,
            Error(Reason::Rocks {
                op: RocksOp::Write,
                ..
            })
        );
        let refusal = matches!(error, Error(Reason::Poisoned { .. }));
        assert!(if at == 0 { cause } else { refusal }, "{at}: {error}");
    }

    let late = store.group(1).unwrap().append(&entries(2..3, 1));
    assert!(matches!(late.unwrap_err(), Error(Reason::Poisoned { .. })));

    // Group 1 submitted first, so its entry was accepted, but never became durable.
    let one = store.group(1).unwrap();
    assert_eq!(one.last_index().unwrap(), 1);
    assert_eq!(one.persisted_index(), 0);
    let read = one.read_entries(1..2, None).unwrap();
    assert_eq!(read, entries(1..2, 1), "unpersisted entries stay readable");
}

#[test]
fn callback_cannot_write_or_open_groups() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    let (sender, reports) = mpsc::channel();
    let inside = storage.clone();
    let callback = move |_: Result<()>| {
        let append = entries(1..2, 1);
        let blocking = inside.append(&append).unwrap_err();
        let submitted = inside.batch().append(&append).submit(|_| {}).unwrap_err();
        let unsynced = inside.batch().set_applied(0).write_unsynced().unwrap_err();
        let sync = inside.sync().unwrap_err();
        let opened = inside.store().group(7).unwrap_err();
        let destroyed = inside.store().destroy_group(7).unwrap_err();
        drop(inside);
        let refused = [blocking, submitted, unsynced, sync, opened, destroyed];
        sender.send(refused).unwrap();
    };

    storage.batch().submit(callback).unwrap();

    for error in reports.recv_timeout(DEADLINE).unwrap() {
        assert!(
            matches!(error, Error(Reason::CalledFromCallback)),
            "{error}"
        );
    }
    assert_eq!(storage.last_index().unwrap(), 0);
    storage.append(&entries(1..2, 1)).unwrap();
}

#[test]
fn panic_in_a_callback_leaves_other_writes_running() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()).unwrap();

    let callback = |_: Result<()>| panic!("on purpose");
    storage.batch().submit(callback).unwrap();

    storage.append(&entries(1..2, 1)).unwrap();
    let (callback, reports) = report();
    storage.batch().submit(callback).unwrap();
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
}

#[test]
fn drop_of_the_last_handle_completes_writes_and_unlocks() {
    let dir = tempfile::tempdir().unwrap();
    for policy in [FsyncPolicy::Always, FsyncPolicy::Never] {
        let mut options = StoreOptions::default();
        options.fsync = policy;
        let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

        let (sender, reports) = mpsc::channel();
        let from = storage.log_range().end;
        for index in from..from + 50 {
            let sender = sender.clone();
            let callback = move |result: Result<()>| sender.send(result).unwrap();
            let append = [entry(index, 1, "x")];
            storage.batch().append(&append).submit(callback).unwrap();
        }

        drop((storage, sender));

        let results: Vec<_> = reports.try_iter().collect();
        assert_eq!(
            results.len(),
            50,
            "all callbacks ran before the drop returned"
        );
        assert!(results.iter().all(Result::is_ok));
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        assert_eq!(storage.last_index().unwrap(), from + 49);
    }
}

/// A callback owns the last handle of a store, and drops it. Under each policy, the callback must
/// finish and the store must close.
///
/// Regression: under `Interval` this deadlocked. The sync timer waited for the committer, whose
/// callback waited for the timer thread to end.
#[test]
fn callback_can_drop_the_last_handle() {
    for policy in [
        FsyncPolicy::Always,
        FsyncPolicy::Never,
        FsyncPolicy::Interval(std::time::Duration::from_millis(1)),
    ] {
        drop_in_callback(policy);
    }
}

fn drop_in_callback(policy: FsyncPolicy) {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.fsync = policy;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries(1..3, 1)).unwrap();

    let (release, released) = mpsc::channel::<()>();
    let (callback, reports) = report();
    let inside = storage.clone();
    let hold = move |result: Result<()>| {
        let _ = released.recv();
        drop(inside);
        callback(result);
    };
    storage.batch().must_sync().submit(hold).unwrap();

    // Drop this handle before the callback continues, so that `inside` is the last one.
    drop(storage);
    drop(release);
    reports.recv_timeout(DEADLINE).unwrap().unwrap();

    // The committer closes the store after the callback.
    let reopened =
        until_blocking(
            "the store is unlocked",
            || match RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default()) {
                Err(Error(Reason::Locked { .. })) => None,
                other => Some(other),
            },
        );
    reopened.unwrap();
}

/// An append and then a new snapshot wait in the queue. The old snapshot file must outlast the
/// acknowledgement of the append, because a crash could still need it. It must be gone when the new
/// snapshot is acknowledged.
#[test]
fn old_snapshot_file_is_deleted_after_the_sync_of_the_new_record() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.snapshot_inline_bytes_max = 0;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    storage
        .create_snapshot(2, &common::conf_state(&[1]), b"old")
        .unwrap();

    let files = || {
        let listing = std::fs::read_dir(dir.path().join("snapshots")).unwrap();
        let names = listing.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name != "lock").count()
    };
    let files_before = files();

    let release = hold_up(&storage);
    let (callback, reports) = report();

    // The callback of the append counts the snapshot files.
    let (sender, seen) = mpsc::channel();
    let path = dir.path().to_owned();
    let count = move |_| sender.send(common::snapshot_files(&path).len()).unwrap();
    storage
        .batch()
        .append(&entries(4..5, 1))
        .submit(count)
        .unwrap();

    let newer = common::snapshot(9, 2, &[1, 2], "new");
    storage
        .batch()
        .apply_snapshot(&newer)
        .submit(callback)
        .unwrap();
    assert_eq!(storage.log_range(), 10..10);
    assert_eq!(files(), files_before + 1, "old and new");

    drop(release);
    assert_eq!(
        seen.recv_timeout(DEADLINE).unwrap(),
        2,
        "after the earlier write"
    );
    reports.recv_timeout(DEADLINE).unwrap().unwrap();
    assert_eq!(files(), files_before);
}

/// Appends in the term of the last entry take a fast path with its own checks. Each refused write
/// would qualify for this path but for one fault.
#[test]
fn append_with_one_invalid_part_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();

    // The log has entries 1 and 2 of term 2, in which the node has voted for node 1.
    let log = entries(1..3, 2);
    let next = entries(3..6, 2);
    let voted = hard_state(2, 1, 0);
    let first = storage.batch().append(&log).set_hard_state(&voted);
    first.write().unwrap();

    let append = || storage.batch().append(&next);
    let with_middle =
        |index, term| storage.append(&[next[0].clone(), entry(index, term, ""), next[2].clone()]);
    let refusals = [
        // A commit index beyond the new last entry 5, alone or in a hard state.
        append().set_commit(6).write(),
        append().set_hard_state(&hard_state(2, 1, 6)).write(),
        // A second vote in term 2, for node 3.
        append().set_hard_state(&hard_state(2, 3, 0)).write(),
        // A return to term 1.
        append().set_hard_state(&hard_state(1, 1, 0)).write(),
        // A gap at index 3.
        storage.append(&next[1..]),
        // Index 5 in the place of 4.
        with_middle(5, 2),
        // Term 1 between entries of term 2.
        with_middle(4, 1),
    ];
    assert!(refusals.iter().all(Result::is_err), "{refusals:?}");

    // Without a fault, the same append succeeds.
    append().set_commit(5).write().unwrap();
    assert_eq!(storage.log_range(), 1..6);
    assert_eq!(storage.hard_state().commit, 5);
}
