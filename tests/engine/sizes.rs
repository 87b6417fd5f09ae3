//! The space of a store and of its groups.

use std::ops::Range;

use raft_rocks::ErrorKind::{Compacted, InvalidInput};
use raft_rocks::{BulkWrite, RaftStore, StoreOptions};
use raft_rocks_testkit::{small_files, until_blocking};

use crate::common::{
    self, append_mib, assert_refused, compact_keeping, conf_state, entries, entry, noise, unsynced,
};

const MIB: u64 = 1 << 20;

#[test]
fn disk_usage_equals_the_lengths_of_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let logs = tempfile::tempdir().unwrap();
    let options = unsynced().with_column_families(["rows"]);
    let options = options.with_reserve_bytes(MIB).with_wal_dir(logs.path());
    let store = RaftStore::open_or_create(dir.path(), options.clone()).unwrap();
    let group = store.group(1).unwrap();
    append_mib(&group, 2);
    let row = group.batch().put("rows", "key", noise(300_000));
    row.write().unwrap();
    drop((group, store));

    // The open flushes the 2 MiB of entries and the row to SST files. The next MiB stays in the
    // WAL.
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let group = store.group(1).unwrap();
    let voters = conf_state(&[1]);
    group.create_snapshot(9, &voters, &[7; 100_000]).unwrap();
    append_mib(&group, 1);

    let usage = store.disk_usage().unwrap();
    let tables = common::table_bytes(&common::database_dir(dir.path()));
    assert_eq!(usage.log_bytes + usage.application_bytes, tables);

    // The divisions round away the overhead of the file formats.
    assert_eq!(usage.application_bytes / 10_000, 30);
    assert_eq!(usage.snapshot_bytes / 1000, 100);
    assert_eq!(usage.wal_bytes / MIB, 1);
    // The store's directory and the WAL directory each have a reserve.
    assert_eq!(usage.reserve_bytes, 2 * MIB);
    // 2 MiB of flushed entries, 1 MiB of WAL and 2 MiB of reserves; the rest is below 1 MiB.
    assert_eq!(usage.total_bytes() / MIB, 5);
}

/// Groups 6 and 7 have written the most, but are compacted or destroyed, and must not be listed.
/// Group 8 has the most entries, but they are tiny, so it comes last.
#[test]
fn largest_groups_are_those_with_the_most_live_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    for (id, mib) in [(0, 1), (5, 2), (6, 3), (7, 4)] {
        append_mib(&store.group(id).unwrap(), mib);
    }
    store.group(8).unwrap().append(&entries(1..999, 1)).unwrap();
    compact_keeping(&store.group(6).unwrap(), 0);
    store.destroy_group(7).unwrap();
    drop(store);

    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let largest = |count| {
        let sizes = store.largest_groups(count).unwrap().into_iter();
        let mib = |bytes: u64| (bytes + MIB / 2) / MIB;
        Vec::from_iter(sizes.map(|size| (size.group, size.entries, mib(size.sst_bytes))))
    };

    // Each row is (group, entries, rounded MiB). `append_mib` writes 64 entries per MiB.
    assert_eq!(largest(9), [(5, 128, 2), (0, 64, 1), (8, 998, 0)]);
    assert_eq!(largest(1), [(5, 128, 2)]);
}

/// The last byte of the reserve takes a whole block, as the extent tree of a fragmented file does.
///
/// Regression: the reported size depended on the layout of the file on the disk.
#[test]
fn usage_of_the_reserve_excludes_the_overhead_of_the_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let options = unsynced().with_reserve_bytes(MIB + 1);

    let store = RaftStore::create(&dir, options).unwrap();

    assert_eq!(store.disk_usage().unwrap().reserve_bytes, MIB + 1);
}

#[test]
fn entry_bytes_measures_ranges_within_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::create(dir.path().join("own"), unsynced()).unwrap();
    let db = common::application_database(&dir.path().join("db"), &["raft"]);
    let options = unsynced().with_snapshot_dir(dir.path().join("snapshots"));
    let borrowing_store = RaftStore::create_with_db(db, "raft", options).unwrap();

    for store in [store, borrowing_store] {
        // Each MiB has 64 entries. The compaction leaves the last 3 MiB.
        let group = store.group(1).unwrap();
        for index in 1..=256 {
            group.append(&[entry(index, 1, noise(16 << 10))]).unwrap();
        }
        compact_keeping(&group, 192);

        assert_eq!(group.entry_bytes(65..257).unwrap() / MIB, 3);
        assert_eq!(group.entry_bytes(129..193).unwrap() / MIB, 1);
        assert_eq!(group.entry_bytes(257..257).unwrap(), 0);

        let reversed = Range { start: 99, end: 98 };
        assert_refused(
            group.entry_bytes(reversed),
            InvalidInput,
            "before its start",
        );
        assert_refused(group.entry_bytes(64..99), Compacted, "64");
        assert_refused(group.entry_bytes(99..258), InvalidInput, "257");
    }
}

/// The measurement lists the files of all groups, and only nodes have a use for it.
#[test]
fn recent_capacity_is_measured_only_after_the_first_question() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::create(dir.path(), small_files()).unwrap();
    let is_measured = || store.recent_space().capacity_bytes < u64::MAX;

    let reclaim = store.reclaim();
    until_blocking("two rounds", || reclaim.is_finished().then_some(()));

    assert!(!is_measured());
    until_blocking("the capacity", || is_measured().then_some(()));
}

#[test]
fn options_are_those_of_the_open() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::default().with_reserve_bytes(0);
    let store = RaftStore::create(dir.path(), options.with_column_families(["rows"])).unwrap();

    assert_eq!(store.options().column_families, ["rows"]);
    assert_eq!(store.options().memtable_bytes, None);
    assert_eq!(store.options().memtable_capacity(), 64 << 20);
}

/// A loop that waits for the end of the work must not wait forever on a store that has failed.
#[test]
fn poisoned_store_accepts_nothing_and_has_finished_reclaiming() {
    let dir = tempfile::tempdir().unwrap();
    let store = common::with_failing_wal(dir.path(), small_files());
    assert!(store.would_accept(BulkWrite::Entries, 1));

    let _paused = store.pause_reclaiming();
    let group = store.group(1).unwrap();
    assert!(group.append(&entries(1..2, 1)).unwrap_err().is_fatal());

    assert!(!store.would_accept(BulkWrite::Entries, 1));
    assert!(store.reclaim().is_finished());
}
