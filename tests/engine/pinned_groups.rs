//! The reader of a group has the rows at the applied index that it tells.

use std::thread;

use raft_rocks::{ErrorKind, PinnedGroup, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{fail_wal_writes, scratch};
use tempfile::TempDir;

use crate::common::{assert_refused, conf_state, entries};

const LAST_INDEX: u64 = 3000;

/// Returns a group whose entries are of term 2, and whose only row holds the applied index.
fn group(dir: &TempDir) -> RaftMachineStorage {
    let options = StoreOptions::default().with_column_families(["rows"]);
    let group = RaftStore::create(dir, options).unwrap().group(7).unwrap();

    let log = entries(2..LAST_INDEX + 1, 2);
    let batch = group
        .batch()
        .bootstrap_without_snapshot(([1], []))
        .append(&log);
    batch.put("rows", "index", "1").write().unwrap();
    group
}

fn apply(group: &RaftMachineStorage, index: u64) -> raft_rocks::Batch<'_> {
    group
        .batch()
        .put("rows", "index", index.to_string())
        .set_applied(index)
}

#[track_caller]
fn assert_consistent(reader: &PinnedGroup) {
    let row = reader.get("rows", "index").unwrap().unwrap();
    assert_eq!(
        String::from_utf8(row).unwrap(),
        reader.applied_index().to_string()
    );
}

#[test]
fn reader_keeps_index_term_and_members_of_its_moment() {
    let dir = scratch().unwrap();
    let group = group(&dir);
    apply(&group, 5).write().unwrap();

    let reader = group.pinned_reader().unwrap();
    let batch = apply(&group, 6).set_applied_and_conf_state(6, &conf_state(&[1, 2]));
    batch.write().unwrap();

    assert_consistent(&reader);
    let metadata = reader.snapshot_metadata();
    assert_eq!((metadata.index, metadata.term), (5, 2));
    assert_eq!(*metadata.get_conf_state(), conf_state(&[1]));
}

/// A submitted write is in the group's memory before RocksDB has it. The held syncs would make a
/// reader hang that waits for more than that.
#[test]
fn reader_sees_a_submitted_write_before_its_sync() {
    let dir = scratch().unwrap();
    let group = group(&dir);
    group.store().hold_syncs();

    for index in 2..200 {
        apply(&group, index).must_sync().submit(drop).unwrap();

        let reader = group.pinned_reader().unwrap();
        assert_eq!(reader.applied_index(), index);
        assert_consistent(&reader);
    }
    group.sync().unwrap();
}

#[test]
fn reader_on_another_thread_is_consistent_with_each_kind_of_write() {
    let dir = scratch().unwrap();
    let group = group(&dir);

    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 2..=LAST_INDEX {
                let batch = apply(&group, index);
                let result = match index % 5 {
                    0 => batch.write(),
                    1 => batch.write_unsynced(),
                    2 => batch.submit(drop),
                    3 => group.store().batch().push(batch).write(),
                    _ => group.store().batch().push(batch).submit(drop),
                };
                result.unwrap();
            }
        });

        while !writer.is_finished() {
            assert_consistent(&group.pinned_reader().unwrap());
        }
    });
}

#[test]
fn reader_is_refused_after_a_failed_write_or_a_destruction() {
    let dir = scratch().unwrap();
    let group = group(&dir);
    let store = group.store();
    let destroyed = store.group(8).unwrap();
    store.destroy_group(8).unwrap();
    assert_refused(
        destroyed.pinned_reader(),
        ErrorKind::GroupDestroyed,
        "group 8",
    );

    fail_wal_writes(store).unwrap();
    apply(&group, 2).write().unwrap_err();
    assert!(group.pinned_reader().unwrap_err().is_fatal());
}
