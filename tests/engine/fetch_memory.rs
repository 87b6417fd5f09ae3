//! The memory of *results*: the entries that asynchronous reads have loaded for a follower.
//!
//! Regression: a result stayed until a read took it. After three changes of their leaders, 100
//! groups with empty logs kept 297 MiB.

use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use raft::eraftpb::Entry;
use raft::{Error, GetEntriesContext, Storage, StorageError};
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_testkit::{DEADLINE, scratch};

use crate::common::{conf_state, entries, entry, hard_state, snapshot, unsynced};

/// The limit for the results of a store whose entry cache is smaller.
const RESULT_BYTES_MAX: usize = 4 << 20;

const LOG: Range<u64> = 1..21;
/// The entries that the follower needs.
const MISSED: Range<u64> = 5..15;

/// A change of a group, with its name.
type Change = (&'static str, fn(&RaftMachineStorage));

/// The changes after which no read can take a result with the entries [`MISSED`].
const CHANGES: [Change; 8] = [
    ("compaction", |group| compact(group, MISSED.start + 1)),
    ("truncation", |group| {
        group.batch().truncate(MISSED.end - 1).write().unwrap();
    }),
    ("conflict", |group| {
        group.append(&entries(MISSED.end - 1..30, 2)).unwrap();
    }),
    ("snapshot", |group| {
        group.apply_snapshot(&snapshot(30, 2, &[1], "")).unwrap();
    }),
    ("new term", |group| {
        group.set_hard_state(&hard_state(3, 0, 0)).unwrap();
    }),
    ("new term in a submitted batch of the store", |group| {
        let part = group.batch().set_hard_state(&hard_state(3, 0, 0));
        group.store().batch().push(part).submit(drop).unwrap();
    }),
    ("destruction", |group| {
        group.store().destroy_group(group.group_id()).unwrap();
    }),
    ("removal of the callback", |group| {
        group.set_async_fetch(None).unwrap();
    }),
];

/// A store whose groups all report their fetches to one channel.
struct Fetching {
    store: RaftStore,
    sender: Sender<GetEntriesContext>,
    fetched: Receiver<GetEntriesContext>,
}

impl Fetching {
    /// Creates a store without an entry cache, so that each read needs a fetch.
    fn create(dir: &Path) -> Self {
        let options = unsynced().with_entry_cache_bytes(0);
        Self::new(RaftStore::create(dir, options).unwrap())
    }

    fn new(store: RaftStore) -> Self {
        let (sender, fetched) = mpsc::channel();
        Fetching {
            store,
            sender,
            fetched,
        }
    }

    /// Returns a group in term 2 after appending `log` to it.
    fn group(&self, id: u64, log: &[Entry]) -> RaftMachineStorage {
        let group = self.store.group(id).unwrap();
        group.append(log).unwrap();
        group.set_hard_state(&hard_state(2, 0, 0)).unwrap();

        let sender = self.sender.clone();
        let notify = Arc::new(move |context| sender.send(context).unwrap_or_default());
        group.set_async_fetch(Some(notify)).unwrap();
        group
    }

    /// Starts a fetch and waits for its end.
    fn fetch(&self, group: &RaftMachineStorage, indexes: Range<u64>) {
        assert_eq!(read(group, indexes), None);
        self.fetched.recv_timeout(DEADLINE).unwrap();
    }

    /// Blocks the fetching thread in a callback of `group`, until the result is dropped.
    fn block_thread(&self, group: &RaftMachineStorage) -> Sender<()> {
        let sender = self.sender.clone();
        let (release, released) = mpsc::channel();
        let released = Mutex::new(released);
        let notify = Arc::new(move |context| {
            sender.send(context).unwrap_or_default();
            released.lock().unwrap().recv().unwrap_or_default();
        });
        group.set_async_fetch(Some(notify)).unwrap();

        self.fetch(group, LOG);
        assert!(read(group, LOG).is_some());
        release
    }

    /// Waits until the thread has finished all earlier fetches. Leaves no result of `idle_group`.
    fn wait_for_thread(&self, idle_group: &RaftMachineStorage) {
        let (sender, fetched) = mpsc::channel();
        let notify = Arc::new(move |context| sender.send(context).unwrap_or_default());
        idle_group.set_async_fetch(Some(notify)).unwrap();

        assert_eq!(read(idle_group, LOG), None);
        fetched.recv_timeout(DEADLINE).unwrap();
        assert!(read(idle_group, LOG).is_some());
    }
}

/// Reads entries as raft-rs does for a follower. Returns `None` if the read is deferred.
fn read(group: &RaftMachineStorage, indexes: Range<u64>) -> Option<Vec<Entry>> {
    let can_async = true;
    let context = GetEntriesContext::empty(can_async);
    match group.entries(indexes.start, indexes.end, None, context) {
        Ok(entries) => Some(entries),
        Err(Error::Store(StorageError::LogTemporarilyUnavailable)) => None,
        Err(e) => panic!("{e}"),
    }
}

fn compact(group: &RaftMachineStorage, to: u64) {
    group.create_snapshot(to, &conf_state(&[1]), b"").unwrap();
    group.compact(to).unwrap();
}

/// Returns a log at the indexes [`LOG`] with about this many bytes of data.
fn log_of(bytes: usize) -> Vec<Entry> {
    let data = vec![7; bytes / LOG.count()];
    LOG.map(|index| entry(index, 1, data.clone())).collect()
}

#[test]
fn change_frees_the_result_that_it_makes_useless() {
    let dir = scratch().unwrap();
    let fetching = Fetching::create(dir.path());
    let idle_group = fetching.group(0, &entries(LOG, 1));

    for (id, (name, change)) in (1..).zip(CHANGES) {
        let group = fetching.group(id, &entries(LOG, 1));
        fetching.fetch(&group, MISSED);
        fetching.wait_for_thread(&idle_group);
        assert!(fetching.store.fetched_bytes() > 0, "{name}");

        change(&group);

        assert_eq!(fetching.store.fetched_bytes(), 0, "{name}");
    }
}

#[test]
fn fetch_keeps_no_result_after_a_change_while_it_waits() {
    for (name, change) in CHANGES {
        let dir = scratch().unwrap();
        let fetching = Fetching::create(dir.path());
        let idle_group = fetching.group(0, &entries(LOG, 1));
        let group = fetching.group(1, &entries(LOG, 1));

        let release = fetching.block_thread(&idle_group);
        assert_eq!(read(&group, MISSED), None);
        change(&group);
        drop(release);
        fetching.wait_for_thread(&idle_group);

        // The fetch reads the new entries of a conflict, and a read can take those.
        let is_useful = name == "conflict";
        assert_eq!(fetching.store.fetched_bytes() > 0, is_useful, "{name}");
    }
}

#[test]
fn result_survives_writes_that_leave_its_entries_in_the_log() {
    let dir = scratch().unwrap();
    let fetching = Fetching::create(dir.path());
    let group = fetching.group(0, &entries(LOG, 1));
    fetching.fetch(&group, MISSED);
    let bytes = fetching.store.fetched_bytes();

    group.append(&entries(MISSED.end..30, 2)).unwrap();
    group.set_hard_state(&hard_state(2, 1, 20)).unwrap();
    compact(&group, MISSED.start);

    assert_eq!(fetching.store.fetched_bytes(), bytes);
    assert_eq!(read(&group, MISSED), Some(entries(MISSED, 1)));
    assert_eq!(fetching.store.fetched_bytes(), 0);
}

/// 40 groups fetch 10 MiB before any read is repeated. The store keeps only what fits its limit,
/// and yet no read is deferred a second time.
#[test]
fn results_of_all_groups_share_a_limit_and_each_read_is_answered() {
    for (cache_bytes, limit) in [(0, RESULT_BYTES_MAX), (6 << 20, 6 << 20)] {
        let dir = scratch().unwrap();
        let log = log_of(256 << 10);
        let options = unsynced().with_entry_cache_bytes(cache_bytes);

        // The reopen empties the entry cache.
        let store = RaftStore::create(&dir, options.clone()).unwrap();
        for id in 0..40 {
            store.group(id).unwrap().append(&log).unwrap();
        }
        store.close().unwrap();
        let fetching = Fetching::new(RaftStore::open(&dir, options).unwrap());
        let groups = Vec::from_iter((0..40).map(|id| fetching.group(id, &[])));

        for group in &groups {
            fetching.fetch(group, LOG);
        }
        let bytes = fetching.store.fetched_bytes();
        assert!((limit * 9 / 10..=limit).contains(&bytes), "{bytes}");

        for group in &groups {
            assert!(read(group, LOG).as_ref() == Some(&log));
        }
        assert_eq!(fetching.store.fetched_bytes(), 0);
    }
}

/// No write shows that a follower has moved on, so its result stays until the limit is reached.
#[test]
fn abandoned_result_gives_way_to_a_new_one() {
    let dir = scratch().unwrap();
    let fetching = Fetching::create(dir.path());
    let group = fetching.group(0, &log_of(3 << 20));
    fetching.fetch(&group, LOG);

    let later_entries = LOG.start + 1..LOG.end;
    fetching.fetch(&group, later_entries.clone());

    assert!(fetching.store.fetched_bytes() > 0);
    assert!(read(&group, later_entries).is_some());
    assert_eq!(fetching.store.fetched_bytes(), 0);
}

#[test]
fn read_above_the_limit_is_answered_without_keeping_its_result() {
    let dir = scratch().unwrap();
    let fetching = Fetching::create(dir.path());
    let log = log_of(RESULT_BYTES_MAX + (1 << 20));
    let group = fetching.group(0, &log);

    fetching.fetch(&group, LOG);

    assert_eq!(fetching.store.fetched_bytes(), 0);
    assert!(read(&group, LOG) == Some(log));
}
