//! Snapshots of up to 64 KiB, whose data is in their records in RocksDB and not in memory.

use std::io::Read;
use std::thread;

use raft::Storage;
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{conf_state, entries, noise, snapshot, unsynced};
use crate::heap;

fn read_data(group: &RaftMachineStorage) -> Vec<u8> {
    let mut reader = group.open_snapshot().unwrap().unwrap();
    let mut data = Vec::new();
    reader.read_to_end(&mut data).unwrap();
    data
}

/// Regression: 5,000 groups with snapshots of 60 KB took 303 MiB.
#[test]
fn groups_keep_no_snapshot_data_in_memory() {
    const GROUPS: u64 = 200;
    let data = noise(60_000);
    let bytes_max = GROUPS * data.len() as u64 / 10;
    let dir = scratch().unwrap();

    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let bytes_of_writes = heap::peak_bytes(|| {
        for id in 1..=GROUPS {
            let group = store.group(id).unwrap();
            group.bootstrap(([1], []), &data).unwrap();
        }
    });
    assert!(bytes_of_writes < bytes_max, "{bytes_of_writes}");
    store.close().unwrap();

    let store = RaftStore::open(&dir, unsynced()).unwrap();
    let bytes_of_reads = heap::peak_bytes(|| {
        for id in 1..=GROUPS {
            let group = store.group(id).unwrap();
            assert_eq!(group.snapshot_bytes(), data.len() as u64);
            assert_eq!(read_data(&group), data);
        }
    });
    assert!(bytes_of_reads < bytes_max, "{bytes_of_reads}");
}

/// A blocking write changes RocksDB before it changes the memory.
#[test]
fn read_during_a_write_gets_the_data_of_its_metadata() {
    const LAST_INDEX: u64 = 300;
    let dir = scratch().unwrap();
    let group = RaftMachineStorage::create(&dir, small_files()).unwrap();
    let snapshot_at = |index: u64| snapshot(index, 1, &[1], index.to_string());
    group.apply_snapshot(&snapshot_at(1)).unwrap();

    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 2..=LAST_INDEX {
                group.apply_snapshot(&snapshot_at(index)).unwrap();
            }
        });

        while !writer.is_finished() {
            let read = group.snapshot(0, 1).unwrap();
            assert_eq!(read, snapshot_at(read.get_metadata().index));
        }
    });
    assert_eq!(group.snapshot(0, 1).unwrap(), snapshot_at(LAST_INDEX));
}

/// All data that ends with its own CRC-32C has the same CRC-32C.
#[test]
fn snapshot_replaces_one_with_the_same_index_and_checksum() {
    let with_checksum = |data: &[u8]| [data, &crc32c::crc32c(data).to_le_bytes()].concat();
    let first = with_checksum(b"one");
    let second = with_checksum(b"two");
    assert_eq!(crc32c::crc32c(&first), crc32c::crc32c(&second));

    let dir = scratch().unwrap();
    let group = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    group.append(&entries(1..3, 1)).unwrap();
    group.create_snapshot(2, &conf_state(&[1]), &first).unwrap();
    group
        .create_snapshot(2, &conf_state(&[1]), &second)
        .unwrap();

    assert_eq!(read_data(&group), second);
}

#[test]
#[cfg(feature = "tools")]
fn corrupt_record_fails_reads_until_a_new_snapshot_replaces_it() {
    use raft::StorageError;
    use raft_rocks::{ErrorKind, StoreOptions};

    use crate::common::{flip_bit, flushed_table};

    let dir = scratch().unwrap();
    let group = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    group.bootstrap(([1], []), &noise(60_000)).unwrap();
    flip_bit(&flushed_table(group.store(), "default"));

    let error = group.open_snapshot().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corruption);
    let unavailable = raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
    assert_eq!(group.snapshot(0, 1), Err(unavailable));

    group.create_snapshot(1, &conf_state(&[1]), b"new").unwrap();
    assert_eq!(read_data(&group), b"new");
}
