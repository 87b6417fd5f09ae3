//! The indexes of SST files: their memory, and the open's check of their partitions.
//!
//! Regression: each open file kept its whole index outside the block cache, with all keys in full.
//! 400 MiB of rows with keys of 1 KiB took 104 MiB.

use std::fs;
use std::path::Path;

use raft_rocks::rocksdb::properties::{BLOCK_CACHE_USAGE, ESTIMATE_TABLE_READERS_MEM, PropName};
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{environment, scratch};

use crate::common::{assert_refused, flushed_table, noise, unsynced};

const FAMILY: &str = "rows";
const ROWS: usize = 1000;
const KEY_LEN: usize = 1 << 10;
/// With its key, a value of this length fills a block, so the index has a key for each row.
const VALUE_LEN: usize = 3 << 10;

/// The size of an index that stores the key of each row in full.
const FULL_INDEX_BYTES: usize = ROWS * KEY_LEN;

/// Returns keys that differ only in their last bytes, like the paths in a deep directory.
fn key_in_one_directory(row: usize) -> Vec<u8> {
    format!("{row:/>KEY_LEN$}").into_bytes()
}

/// Returns keys of which only four share a prefix. Most keys of the index must then be long, and
/// yet they have little in common.
fn key_in_many_directories(row: usize) -> Vec<u8> {
    let mut key = vec![0; KEY_LEN - 1];
    fastrand::Rng::with_seed(row as u64 / 4).fill(&mut key);
    key.push(row as u8 % 4);
    key
}

fn options() -> StoreOptions {
    unsynced()
        .with_column_families([FAMILY])
        .with_memtable_bytes(16 << 20)
}

/// Creates a store whose rows are all in its memtable.
fn create(dir: &Path, key_of: fn(usize) -> Vec<u8>) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, options()).unwrap();
    let mut batch = storage.batch();
    for row in 0..ROWS {
        batch = batch.put(FAMILY, key_of(row), noise(VALUE_LEN));
    }
    batch.write().unwrap();
    storage
}

fn property(store: &RaftStore, family: &str, name: &PropName) -> usize {
    let db = store.raw_database();
    let value = db.property_int_value_cf(&db.cf_handle(family).unwrap(), name);
    value.unwrap().unwrap() as usize
}

/// Returns the memory of a family's open SST files, plus all that the block cache holds.
fn memory_of(store: &RaftStore, family: &str) -> usize {
    property(store, family, ESTIMATE_TABLE_READERS_MEM) + property(store, family, BLOCK_CACHE_USAGE)
}

#[test]
fn index_of_rows_stores_a_common_prefix_rarely() {
    let dir = scratch().unwrap();
    create(dir.path(), key_in_one_directory).close().unwrap();

    let store = RaftStore::open(&dir, options()).unwrap();

    let bytes = memory_of(&store, FAMILY);
    assert!(bytes < FULL_INDEX_BYTES * 15 / 100, "{bytes}");
}

/// Each value fills one of the larger blocks that the family of the metadata has.
#[test]
fn index_of_metadata_stores_a_common_prefix_rarely() {
    const RECORDS: usize = 500;

    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, options()).unwrap();
    let mut batch = storage.batch();
    for record in 0..RECORDS {
        batch = batch.put_metadata(key_in_one_directory(record), noise(16 << 10));
    }
    batch.write().unwrap();

    flushed_table(storage.store(), "default");

    let bytes = property(storage.store(), "default", ESTIMATE_TABLE_READERS_MEM);
    assert!(bytes < RECORDS * KEY_LEN * 15 / 100, "{bytes}");
}

/// Reads of all rows pass the whole index through the cache, even if that has no capacity.
#[test]
fn block_cache_bounds_the_index_of_rows_without_a_common_prefix() {
    let dir = scratch().unwrap();
    create(dir.path(), key_in_many_directories).close().unwrap();

    for cache_bytes in [0, 128 << 10] {
        let store = RaftStore::open(&dir, options().with_block_cache_bytes(cache_bytes)).unwrap();
        let database = store.database();

        for row in 0..ROWS {
            let value = database.get(FAMILY, key_in_many_directories(row)).unwrap();
            assert!(value == Some(noise(VALUE_LEN)), "row {row}");
        }
        assert_eq!(database.scan(FAMILY, ..).unwrap().flatten().count(), ROWS);

        let bytes = memory_of(&store, FAMILY);
        assert!(bytes < cache_bytes + FULL_INDEX_BYTES / 20, "{bytes}");
    }
}

/// A bit flips at 20 places between the filter and the properties, where the index is. The store
/// itself must refuse the file, because RocksDB reads most files only after its open.
///
/// The top level of the index is compressed for the first kind of keys, and not for the second.
#[test]
fn open_refuses_a_corrupt_partition_of_an_index() {
    for key_of in [key_in_one_directory, key_in_many_directories] {
        let dir = scratch().unwrap();
        let storage = create(dir.path(), key_of);
        let file = flushed_table(storage.store(), FAMILY);
        let index_start = table_property(storage.store(), "data block size")
            + table_property(storage.store(), "filter block size")
            + 5; // The trailer of the filter.
        storage.close().unwrap();

        let intact = fs::read(&file).unwrap();
        let is_first_property = |bytes: &[u8]| bytes == b"rocksdb.";
        let index_len = intact[index_start..].windows(8).position(is_first_property);
        let index_len = index_len.unwrap();

        for part in 0..20 {
            let mut corrupt = intact.clone();
            corrupt[index_start + index_len * part / 20] ^= 1;
            fs::write(&file, corrupt).unwrap();

            let opened = RaftStore::open(&dir, options());
            assert_refused(opened, ErrorKind::Corruption, "a corrupt index");
        }

        fs::write(&file, intact).unwrap();
        RaftStore::open(&dir, options()).unwrap();
    }
}

/// The open decodes the top level of each index, and must not take any valid one for corrupt. The
/// files have keys of up to 32 KiB that share random prefixes, and one has a deletion but no row.
#[test]
fn open_accepts_the_indexes_of_random_keys() {
    let mut random = fastrand::Rng::with_seed(environment::seed());

    for rows in [0, 1, 10, 30, 100, 200, 300, 400] {
        let dir = scratch().unwrap();
        let storage = RaftMachineStorage::create(&dir, options()).unwrap();
        let mut batch = storage.batch().delete_range(FAMILY, "a".."b");
        let mut key = vec![0; 1 << random.u32(8..=15)];
        for _ in 0..rows {
            let prefix_len = random.usize(..key.len());
            random.fill(&mut key[prefix_len..]);
            batch = batch.put(FAMILY, key.clone(), noise(4 << 10));
        }
        batch.write().unwrap();
        storage.close().unwrap();

        RaftStore::open(&dir, options()).unwrap();
    }
}

/// Returns the sum of a property over the SST files of the rows.
fn table_property(store: &RaftStore, name: &str) -> usize {
    let db = store.raw_database();
    let family = db.cf_handle(FAMILY).unwrap();
    let text = db.property_value_cf(&family, "rocksdb.aggregated-table-properties");
    let text = text.unwrap().unwrap();

    let mut pairs = text.split("; ").filter_map(|pair| pair.rsplit_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name).unwrap();
    value.parse().unwrap()
}
