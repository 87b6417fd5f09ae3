//! Asynchronous reads of entries for lagging followers.
//!
//! A *cold* read misses the entry cache. It returns no entries, and starts a *fetch* on a
//! background thread. That thread then calls the *notifier*, so that the caller repeats the read.

use std::ops::Range;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};

use crate::common::{self, entries, unsynced};
use raft::eraftpb::Entry;
use raft::{Error, GetEntriesContext, Storage, StorageError};
use raft_rocks::internal::Reason;
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_testkit::DEADLINE;

// The values of the argument `can_async` of `GetEntriesContext::empty`.
const ASYNC: bool = true;
const BLOCKING: bool = false;

/// The store's limit on the fetches of one group.
const FETCHES_MAX: u64 = 16;

/// Returns a storage with these entries of term 1 and no cache, and the channel of its notifier.
fn cold(
    dir: &std::path::Path,
    indexes: Range<u64>,
) -> (RaftMachineStorage, Receiver<GetEntriesContext>) {
    let mut options = unsynced();
    options.entry_cache_bytes = Some(0);
    let store = RaftStore::open_or_create(dir, options).unwrap();
    let storage = store.group(0).unwrap();
    storage.append(&entries(indexes, 1)).unwrap();
    let (sender, fetched) = mpsc::channel();
    let notify = Arc::new(move |context| sender.send(context).unwrap_or_default());
    storage.set_async_fetch(Some(notify)).unwrap();
    (storage, fetched)
}

/// Reads entries as raft-rs does for a follower. Returns `None` if they have to be fetched first.
fn read_async(storage: &RaftMachineStorage, indexes: Range<u64>) -> Option<Vec<Entry>> {
    let context = GetEntriesContext::empty(ASYNC);
    match Storage::entries(storage, indexes.start, indexes.end, None, context) {
        Ok(entries) => Some(entries),
        Err(Error::Store(StorageError::LogTemporarilyUnavailable)) => None,
        Err(e) => panic!("{e}"),
    }
}

#[test]
fn cold_read_is_served_after_its_fetch() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..21);

    assert_eq!(read_async(&storage, 3..10), None);
    assert!(fetched.recv_timeout(DEADLINE).unwrap().can_async());
    assert_eq!(read_async(&storage, 3..10), Some(entries(3..10, 1)));

    assert_eq!(
        read_async(&storage, 3..10),
        None,
        "served once, then fetched again"
    );
    fetched.recv_timeout(DEADLINE).unwrap();
    assert_eq!(
        read_async(&storage, 3..5),
        Some(entries(3..5, 1)),
        "a shorter range"
    );
}

/// 500 groups share a cache of 256 KiB. One group appends 300 entries of 1,000 bytes, and must keep
/// its newest 150 in the cache at the cost of the idle groups.
///
/// Regression: equal shares left only 3 KiB to each of 10,000 groups.
#[test]
fn busy_group_gets_the_cache_of_idle_groups() {
    let dir = tempfile::tempdir().unwrap();
    let options = unsynced().with_entry_cache_bytes(256 << 10);
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let log: Vec<_> = (1..=300)
        .map(|index| common::entry_of_size(index, 1, 1000))
        .collect();
    let groups: Vec<_> = (0..500).map(|id| store.group(id).unwrap()).collect();

    for group in &groups {
        group.set_async_fetch(Some(Arc::new(drop))).unwrap();
        group.append(&log[..1]).unwrap();
    }
    let busy = &groups[0];
    let idle = &groups[499];
    assert!(read_async(idle, 1..2).is_some());

    log[1..].chunks(1).for_each(|run| busy.append(run).unwrap());

    assert_eq!(read_async(busy, 151..301).unwrap(), log[150..]);
    assert_eq!(read_async(busy, 2..301), None, "beyond the budget");
    assert_eq!(read_async(idle, 1..2), None);
}

/// A batch has a large entry that exceeds the cache, and then a small entry of another group. The
/// small one stays cached, because it does not hold the buffer of the whole batch.
#[test]
fn part_of_a_batch_takes_only_its_own_bytes_from_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let options = unsynced().with_entry_cache_bytes(64 << 10);
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let [large_group, small_group] = [1, 2].map(|id| store.group(id).unwrap());
    for group in [&large_group, &small_group] {
        group.set_async_fetch(Some(Arc::new(drop))).unwrap();
    }
    let large = [common::entry_of_size(1, 1, 100_000)];
    let small = entries(1..3, 1);

    let batch = store.batch().push(large_group.batch().append(&large));
    let batch = batch.push(small_group.batch().append(&small));
    batch.write().unwrap();

    assert_eq!(read_async(&small_group, 1..3), Some(small));
    assert_eq!(read_async(&large_group, 1..2), None);
}

#[test]
fn cached_or_blocking_read_returns_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..21);

    // A blocking read returns even uncached entries.
    let context = GetEntriesContext::empty(BLOCKING);
    let read = Storage::entries(&storage, 3, 10, None, context).unwrap();
    assert_eq!(read, entries(3..10, 1));
    drop((storage, fetched));

    // Reopen with a cache, which gets only the new entries 21 to 24.
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let (sender, fetched) = mpsc::channel();
    let notify = Arc::new(move |context| sender.send(context).unwrap_or_default());
    storage.set_async_fetch(Some(notify)).unwrap();
    storage.append(&entries(21..25, 1)).unwrap();

    assert_eq!(read_async(&storage, 21..25), Some(entries(21..25, 1)));
    assert_eq!(
        read_async(&storage, 20..25),
        None,
        "the first entry is not cached"
    );
    fetched.recv_timeout(DEADLINE).unwrap();

    // Without a notifier, each read is a blocking one.
    storage.set_async_fetch(None).unwrap();
    assert_eq!(read_async(&storage, 20..25), Some(entries(20..25, 1)));
}

#[test]
fn entries_replaced_after_a_fetch_are_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..21);
    assert_eq!(read_async(&storage, 3..10), None);
    fetched.recv_timeout(DEADLINE).unwrap();

    storage.append(&entries(5..12, 2)).unwrap();

    let read = read_async(&storage, 3..10).unwrap();
    assert_eq!(read, [entries(3..5, 1), entries(5..10, 2)].concat());
}

#[test]
fn read_fails_for_entries_compacted_after_their_fetch() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..21);
    assert_eq!(read_async(&storage, 3..10), None);
    fetched.recv_timeout(DEADLINE).unwrap();

    storage
        .create_snapshot(15, &common::conf_state(&[1]), b"")
        .unwrap();
    storage.compact(12).unwrap();

    let context = GetEntriesContext::empty(ASYNC);
    let refused = Storage::entries(&storage, 3, 10, None, context).unwrap_err();
    assert!(matches!(refused, Error::Store(StorageError::Compacted)));
}

/// Entry 6 is deleted through RocksDB, so its fetch fails. The notifier must still be called, and
/// the repeated read must report the corruption.
#[test]
fn failed_fetch_is_reported_and_the_read_returns_its_error() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..21);
    let corrupt = raft_rocks::keys::entry(0, 6);
    raft_rocks_testkit::Records(storage.store().raw_database())
        .delete(corrupt)
        .unwrap();

    assert_eq!(read_async(&storage, 3..10), None);
    fetched.recv_timeout(DEADLINE).unwrap();

    let context = GetEntriesContext::empty(ASYNC);
    let error = Storage::entries(&storage, 3, 10, None, context).unwrap_err();
    let Error::Store(StorageError::Other(cause)) = &error else {
        panic!("{error}");
    };
    let cause = cause.downcast_ref();
    assert!(
        matches!(cause, Some(raft_rocks::Error(Reason::Corruption { .. }))),
        "{error}"
    );
}

/// The notifier of group 0 panics. A later fetch of group 1 must still complete.
///
/// Regression: the panic ended the thread that reads for all groups.
#[test]
fn panic_in_a_notifier_leaves_other_groups_running() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, _) = cold(dir.path(), 1..21);

    let other = storage.store().group(1).unwrap();
    other.append(&entries(1..9, 1)).unwrap();
    let (sender, fetched) = mpsc::channel();
    let notify = Arc::new(move |context| sender.send(context).unwrap_or_default());
    other.set_async_fetch(Some(notify)).unwrap();

    let panics = Arc::new(|_| panic!("on purpose"));
    storage.set_async_fetch(Some(panics)).unwrap();

    assert_eq!(read_async(&storage, 3..10), None);
    assert_eq!(read_async(&other, 2..5), None);
    fetched.recv_timeout(DEADLINE).unwrap();
    assert_eq!(read_async(&other, 2..5), Some(entries(2..5, 1)));
}

/// The fetching thread is stuck in the notifier. The next 16 cold reads are queued as fetches, and
/// the read after them returns its entries synchronously.
#[test]
fn read_blocks_when_too_many_fetches_are_pending() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, _) = cold(dir.path(), 1..101);

    let (entered, inside) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let notify = move |_| {
        entered.send(()).unwrap_or_default();
        let _ = released.lock().unwrap().recv();
    };
    storage.set_async_fetch(Some(Arc::new(notify))).unwrap();

    assert_eq!(read_async(&storage, 1..3), None);
    inside.recv_timeout(DEADLINE).unwrap();

    // The notifier blocks the fetching thread, so the next fetches stay pending.
    let mut pending = 0;
    let mut low = 2;
    let read = loop {
        match read_async(&storage, low..low + 2) {
            None => pending += 1,
            Some(read) => break read,
        }
        low += 1;
    };

    assert_eq!(pending, FETCHES_MAX, "the first fetch is complete");
    assert_eq!(read, entries(low..low + 2, 1));

    // Once the thread continues, all pending fetches complete and can be read.
    drop(release);
    for _ in 0..pending {
        inside.recv_timeout(DEADLINE).unwrap();
    }
    assert_eq!(read_async(&storage, 5..7), Some(entries(5..7, 1)));
}

#[test]
fn store_closes_with_pending_fetches() {
    let dir = tempfile::tempdir().unwrap();
    let (storage, fetched) = cold(dir.path(), 1..101);
    for low in 1..=FETCHES_MAX {
        assert_eq!(read_async(&storage, low..90), None);
    }

    // The open succeeds only if the fetches have not kept the store locked.
    drop((storage, fetched));
    RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
}
