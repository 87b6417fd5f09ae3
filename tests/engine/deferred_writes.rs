//! Writes that wait in the queue for those of other groups.

use std::path::Path;
use std::sync::mpsc::channel;

use raft_rocks::ErrorKind::{Failed, InvalidInput};
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_testkit::{DEADLINE, fail_wal_writes, scratch, small_files};

use crate::common::{assert_refused, entries};

const FAMILY: &str = "rows";

fn options() -> StoreOptions {
    small_files().with_column_families([FAMILY])
}

fn create(dir: &Path) -> RaftStore {
    RaftStore::create(dir, options()).unwrap()
}

fn defer_row(store: &RaftStore, group: u64, key: &str) {
    let storage = store.group(group).unwrap();
    let batch = storage.batch().put(FAMILY, key, "value");
    batch.deferred().write_unsynced().unwrap();
}

#[test]
fn groups_share_one_write_and_one_sync_and_each_is_refused_alone() {
    let dir = scratch().unwrap();
    let store = create(dir.path());
    let (sender, results) = channel();

    for group in 0..10 {
        // The entries of group 5 leave a gap.
        let entries = entries(if group == 5 { 2..3 } else { 1..3 }, 1);
        let sender = sender.clone();
        let on_durable =
            move |result: raft_rocks::Result<()>| sender.send((group, result.is_ok())).unwrap();

        let storage = store.group(group).unwrap();
        let submitted = storage
            .batch()
            .append(&entries)
            .deferred()
            .submit(on_durable);
        assert_eq!(submitted.is_ok(), group != 5);
    }
    assert_eq!(store.stats().batches, 0);

    store.write_deferred().unwrap();

    for group in [0, 1, 2, 3, 4, 6, 7, 8, 9] {
        assert_eq!(results.recv_timeout(DEADLINE), Ok((group, true)));
    }
    assert_eq!([store.stats().batches, store.stats().syncs], [1, 1]);
}

#[test]
fn only_a_read_of_their_own_group_writes_deferred_rows() {
    let dir = scratch().unwrap();
    let store = create(dir.path());
    let [first, second] = [1, 2].map(|group| store.group(group).unwrap());

    defer_row(&store, 1, "a");
    second
        .batch()
        .set_commit(0)
        .deferred()
        .write_unsynced()
        .unwrap();
    assert_eq!(second.reader().get(FAMILY, "a").unwrap(), None);
    assert!(first.reader().get(FAMILY, "a").unwrap().is_some());

    defer_row(&store, 1, "b");
    assert_eq!(first.reader().scan(FAMILY, ..).unwrap().count(), 2);

    defer_row(&store, 1, "c");
    assert!(first.reader().pinned().get(FAMILY, "c").unwrap().is_some());

    defer_row(&store, 1, "d");
    assert!(
        first
            .pinned_reader()
            .unwrap()
            .get(FAMILY, "d")
            .unwrap()
            .is_some()
    );
}

/// Each write needs the capacity of the previous one, which nobody else asks for.
#[test]
fn full_queue_and_close_write_what_is_deferred() {
    let dir = scratch().unwrap();
    let mut options = options();
    options.write_queue_bytes = 64 << 10;
    let store = RaftStore::create(&dir, options.clone()).unwrap();

    for key in ["a", "b", "c"] {
        defer_row(&store, 1, &key.repeat(40_000));
    }
    drop(store);

    let store = RaftStore::open(&dir, options).unwrap();
    assert_eq!(store.database().scan(FAMILY, ..).unwrap().count(), 3);
}

#[test]
fn failure_of_deferred_rows_fails_their_reads() {
    let dir = scratch().unwrap();
    let store = create(dir.path());
    let storage = store.group(1).unwrap();
    defer_row(&store, 1, "a");

    fail_wal_writes(&store).unwrap();

    assert_eq!(
        storage.reader().get(FAMILY, "a").unwrap_err().kind(),
        Failed
    );
    assert_eq!(
        storage
            .reader()
            .pinned()
            .get(FAMILY, "a")
            .unwrap_err()
            .kind(),
        Failed
    );
    assert_eq!(store.write_deferred().unwrap_err().kind(), Failed);
}

#[test]
fn callback_cannot_write_the_queue() {
    let dir = scratch().unwrap();
    let store = create(dir.path());
    let (sender, result) = channel();

    let inside = store.clone();
    let on_durable = move |_| {
        let refusal = inside.write_deferred();
        drop(inside);
        sender.send(refusal).unwrap();
    };
    store.batch().submit(on_durable).unwrap();

    assert_refused(
        result.recv_timeout(DEADLINE).unwrap(),
        InvalidInput,
        "callback",
    );
}
