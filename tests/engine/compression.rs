//! Entries that are compressed in the database.

use std::path::Path;

use crate::common::{
    compact_keeping, database_dir, entry, entry_of_size, shrinking_entry, table_bytes, unsynced,
};
use raft::eraftpb::Entry;
use raft_rocks::internal::record;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions, keys};
use raft_rocks_testkit::{SEGMENT_FAMILY, scratch, settle, until_blocking};

/// Of three entries, one is below the threshold of 100 bytes, one is repetitive, and one is random.
/// Only the second is stored compressed, and all read back unchanged.
#[test]
fn entries_are_compressed_if_that_makes_them_shorter() {
    let dir = tempfile::tempdir().unwrap();
    let random: String = std::iter::repeat_with(fastrand::alphanumeric)
        .take(1000)
        .collect();
    let data = ["x".repeat(99), "x".repeat(1000), random];
    let entries: Vec<_> = (1..)
        .zip(&data)
        .map(|(index, data)| entry(index, 1, data.as_str()))
        .collect();

    let options = unsynced().with_compress_bytes_min(Some(100));
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries).unwrap();
    assert_eq!(storage.read_entries(1..4, None).unwrap(), entries);

    // Make a restored backup, whose format version is checked like that of the store.
    let backup = dir.path().join("backup");
    let restored = dir.path().join("restored");
    storage.store().backup(&backup).unwrap();
    drop(storage);
    raft_rocks::RaftStore::restore(&backup, &restored).unwrap();

    let open_raw = |dir: &Path| {
        let db = DB::open_cf_for_read_only(
            &Options::default(),
            database_dir(dir),
            raft_rocks::COLUMN_FAMILIES,
            false,
        )
        .unwrap();

        // The format version makes releases that do not know compression refuse the store.
        let format = db.get(keys::FORMAT).unwrap().unwrap();
        assert_eq!(
            record::decode_format(&format).unwrap().version,
            record::STORE_VERSION
        );
        db
    };

    open_raw(&restored);
    let db = open_raw(dir.path());
    let lens = [1, 2, 3].map(|index| {
        raft_rocks_testkit::Records(&db)
            .get(keys::entry(0, index))
            .unwrap()
            .unwrap()
            .len()
    });

    // An uncompressed record is longer than its data, because it also has a header.
    let [short_len, repetitive_len, random_len] = lens;
    assert!(short_len > 99, "{lens:?}");
    assert!(repetitive_len < 100, "{lens:?}");
    assert!(random_len > 1000, "{lens:?}");
    drop(db);

    // Without a cache, the read has to decompress the stored record.
    let options = unsynced().with_entry_cache_bytes(0);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    assert_eq!(storage.read_entries(1..4, None).unwrap(), entries);

    // A limit of 500 bytes excludes the second entry, because its uncompressed size counts.
    assert_eq!(
        storage.read_entries(1..4, 500).unwrap(),
        entries[..1],
        "the limit is that of raft"
    );
}

/// Appends `count` entries of `len` bytes in one write, and returns the bytes that the WAL gets.
fn append(
    log: &RaftMachineStorage,
    count: u64,
    len: usize,
    new_entry: fn(u64, u64, usize) -> Entry,
) -> u64 {
    let wal_bytes = || log.store().stats().wal_bytes;
    let before = wal_bytes();
    let first = log.log_range().end;
    let entries = (first..first + count).map(|index| new_entry(index, 1, len));
    log.append(&Vec::from_iter(entries)).unwrap();
    wal_bytes() - before
}

/// Returns the bytes in the WAL and in the SST files for 1 MiB of entries that shrink to a quarter.
fn stored_bytes(options: StoreOptions, group: u64, entry_len: usize) -> [u64; 2] {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, options).unwrap();
    let log = store.group(group).unwrap();
    let count = (1 << 20) / entry_len as u64;
    let wal_bytes = append(&log, count, entry_len, shrinking_entry);
    drop(log);
    store.close().unwrap();

    let log = RaftStore::open(&dir, unsynced())
        .unwrap()
        .group(group)
        .unwrap();
    let expected = (1..=count).map(|index| shrinking_entry(index, 1, entry_len));
    assert!(expected.eq(log.read_entries(1..count + 1, None).unwrap()));
    [wal_bytes, table_bytes(&database_dir(dir.path()))]
}

#[test]
fn large_entries_shrink_by_default_and_small_ones_in_their_sst_files() {
    let have_shrunk = |bytes: [u64; 2]| bytes.map(|bytes| bytes < 600 << 10);
    for group in [0, 1] {
        let large = stored_bytes(unsynced(), group, 4096);
        let small = stored_bytes(unsynced(), group, 256);
        let plain = stored_bytes(unsynced().with_compress_bytes_min(None), group, 4096);

        assert_eq!(have_shrunk(large), [true, true], "{large:?}");
        assert_eq!(have_shrunk(small), [false, true], "{small:?}");
        assert_eq!(have_shrunk(plain), [false, false], "{plain:?}");
    }
}

/// After 100 writes of random bytes, a group tries only every 32nd write. Another group is not
/// affected.
#[test]
fn group_backs_off_while_its_entries_do_not_shrink() {
    const LEN: usize = 4096;
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let [log, other] = [1, 2].map(|id| store.group(id).unwrap());
    let shrinks = |log| append(log, 1, LEN, shrinking_entry) < LEN as u64;

    for _ in 0..100 {
        append(&log, 1, LEN, entry_of_size);
    }
    assert!(shrinks(&other));

    let skipped = (0..100).take_while(|_| !shrinks(&log)).count();
    assert!((1..32).contains(&skipped), "{skipped} writes were skipped");
    assert!((0..10).all(|_| shrinks(&log)));
}

/// A third of a segment stays live. Its entries are larger than the whole compressed SST file, of
/// which two thirds are dead all the same.
#[test]
fn dead_space_of_compressed_blocks_returns() {
    for group in [0, 1] {
        let dir = scratch().unwrap();
        let options = unsynced().with_memtable_bytes(8 << 20);
        let store = RaftStore::create(&dir, options).unwrap();
        let log = store.group(group).unwrap();
        append(&log, 15_000, 400, shrinking_entry);
        store.seal_segment().unwrap();
        settle(&store);

        let sst_bytes = || table_bytes(&database_dir(dir.path()));
        let before = sst_bytes();
        assert!(before < 5_000 * 440, "{before} bytes");

        compact_keeping(&log, 5_000);
        until_blocking("the space", || (sst_bytes() < before / 2).then_some(()));
        assert_eq!(
            log.read_entries(log.log_range(), None).unwrap().len(),
            5_000
        );
    }
}

/// The same segment, in a store that no longer compresses. A copy of its live third would be larger
/// than the whole file.
#[test]
fn compressed_file_is_not_replaced_by_a_larger_copy() {
    for group in [0, 1] {
        let dir = scratch().unwrap();
        let options = unsynced().with_memtable_bytes(8 << 20);
        let store = RaftStore::create(&dir, options.clone()).unwrap();
        append(&store.group(group).unwrap(), 15_000, 400, shrinking_entry);
        store.close().unwrap();

        let sst_bytes = || table_bytes(&database_dir(dir.path()));
        let before = sst_bytes();
        let store = RaftStore::open(&dir, options.with_compress_bytes_min(None)).unwrap();
        settle(&store);
        compact_keeping(&store.group(group).unwrap(), 5_000);
        let reclaim = store.reclaim();
        until_blocking("the reclaim", || reclaim.is_finished().then_some(()));
        drop(reclaim);
        store.close().unwrap();

        let after = sst_bytes();
        assert!(after < before + (16 << 10), "{after} of {before} bytes");
    }
}

/// Each segment fills its memtable, and shrinks to less than a quarter of that.
#[test]
fn full_segments_that_have_shrunk_are_not_merged() {
    let dir = scratch().unwrap();
    let options = unsynced().with_memtable_bytes(1 << 20);
    let store = RaftStore::create(&dir, options).unwrap();
    let log = store.group(1).unwrap();

    for _ in 0..20 {
        append(&log, 1500, 500, |index, term, len| {
            entry(index, term, vec![7; len])
        });
        store.seal_segment().unwrap();
    }
    settle(&store);
    drop(log);
    store.close().unwrap();

    let events = std::fs::read_to_string(database_dir(dir.path()).join("LOG")).unwrap();
    let is_merge = |line: &&str| line.contains(SEGMENT_FAMILY) && line.contains("ompacting ");
    assert_eq!(events.lines().find(is_merge), None);
}
