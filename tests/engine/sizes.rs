//! The space of a store and of its groups.

use raft_rocks::RaftStore;

use crate::common::{self, append_mib, compact_keeping, conf_state, entries, noise, unsynced};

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
