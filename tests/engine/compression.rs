//! Entries that are compressed in the database.

use std::path::Path;

use crate::common::{database_dir, entry, unsynced};
use raft_rocks::internal::record;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{RaftMachineStorage, keys};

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
