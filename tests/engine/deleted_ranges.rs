//! Deletions of ranges that overlap, which the writer shortens.

use std::collections::BTreeMap;
use std::path::Path;

use fastrand::Rng;
use raft_rocks::{Batch, RaftStore, StoreOptions};
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{proc_counter, scratch};

use crate::common::{copy_live, entries, unsynced};
use crate::process::{test_name, test_process};

const FAMILIES: [&str; 2] = ["first", "second"];

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn options() -> StoreOptions {
    unsynced().with_column_families(FAMILIES)
}

fn rows_of(store: &RaftStore, family: &str) -> Rows {
    let reader = store.database();
    let rows = reader.scan(family, ..).unwrap().map(Result::unwrap);
    rows.map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// Returns one of few keys, among them the empty one and direct neighbours such as `[1]` and
/// `[1, 0]`.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let bytes = (0..rng.usize(..4)).map(|_| [0, 1, 2, u8::MAX][rng.usize(..4)]);
    bytes.collect()
}

/// Adds a random put or deletion to `batch`, and applies it to the `model` of its family.
fn change_rows<'a>(batch: Batch<'a>, rng: &mut Rng, model: &mut [Rows; 2]) -> Batch<'a> {
    let position = rng.usize(..FAMILIES.len());
    let family = FAMILIES[position];
    let rows = &mut model[position];
    let key = random_key(rng);

    match rng.u8(..10) {
        0 => {
            rows.remove(&key);
            batch.delete(family, key)
        }
        1 => {
            rows.retain(|stored, _| *stored < key);
            batch.delete_range(family, key..)
        }
        2 | 3 => {
            let range = key..random_key(rng);
            rows.retain(|stored, _| !range.contains(stored));
            batch.delete_range(family, range)
        }
        _ => {
            // The length of a value takes one or two bytes.
            let value = vec![rng.u8(..); rng.usize(..200)];
            rows.insert(key.clone(), value.clone());
            batch.put(family, key, value)
        }
    }
}

/// Each write has several parts with entries and rows, and shares its WAL record with other writes.
#[test]
fn overlapping_ranges_and_puts_leave_the_rows_of_a_model() {
    let root = scratch().unwrap();
    let [live, killed] = ["live", "killed"].map(|name| root.path().join(name));
    let store = RaftStore::create(&live, options()).unwrap();
    let groups = [0, 1, 2].map(|id| store.group(id).unwrap());
    let mut rng = Rng::with_seed(seed());
    let mut model = [Rows::new(), Rows::new()];

    for index in 1..=400 {
        let appended = entries(index..index + 1, 1);
        let mut write = store.batch();
        for group in &groups {
            let mut part = group.batch().append(&appended);
            for _ in 0..rng.usize(..8) {
                part = change_rows(part, &mut rng, &mut model);
            }
            write = write.push(part);
        }

        if index % 3 != 1 {
            write.submit(|result| result.unwrap()).unwrap();
            continue;
        }
        write.write().unwrap();
        assert_eq!(FAMILIES.map(|family| rows_of(&store, family)), model);
    }

    copy_live(&store, &live, &killed);
    let reopened = RaftStore::open(&killed, options()).unwrap();
    assert_eq!(FAMILIES.map(|family| rows_of(&reopened, family)), model);
    for id in [0, 1, 2] {
        assert_eq!(reopened.group(id).unwrap().log_range(), 1..401);
    }
}

/// Trims a queue with `..next` in the given numbers of parts and of ranges per part, in one write.
/// Then reads the store, and opens it as after a kill.
fn trim_queue(dir: &Path, parts: u64, ranges: u64) {
    let [live, killed] = ["live", "killed"].map(|name| dir.join(name));
    let store = RaftStore::create(&live, options()).unwrap();
    let group = store.group(1).unwrap();
    let family = FAMILIES[0];
    let key = |number: u64| number.to_be_bytes().to_vec();

    let end = parts * ranges;
    let old_rows = group
        .batch()
        .put(family, key(7), "old")
        .put(family, key(end), "kept");
    old_rows.write().unwrap();

    let mut write = store.batch();
    for part_number in 0..parts {
        let mut part = group.batch();
        for next in part_number * ranges + 1..=(part_number + 1) * ranges {
            part = part.delete_range(family, ..key(next));
        }
        write = write.push(part);
    }
    write.write().unwrap();

    let kept = Rows::from([(key(end), b"kept".to_vec())]);
    assert_eq!(rows_of(&store, family), kept);
    copy_live(&store, &live, &killed);
    let reopened = RaftStore::open(&killed, options()).unwrap();
    assert_eq!(rows_of(&reopened, family), kept);
}

/// Unshortened, 3,000 such ranges take RocksDB several hundred MiB. The test runs in a process of
/// its own, whose peak of memory it reads.
#[cfg(target_os = "linux")]
#[test]
fn nested_ranges_take_little_memory() {
    const CHILD: &str = "RAFT_ROCKS_TRIMS_QUEUE";
    if std::env::var_os(CHILD).is_none() {
        let output = test_process(test_name!()).env(CHILD, "1").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        return;
    }

    for (parts, ranges) in [(1, 3000), (3000, 1)] {
        trim_queue(scratch().unwrap().path(), parts, ranges);

        let peak_mib = proc_counter("/proc/self/status", "VmHWM:").unwrap() >> 10;
        assert!(peak_mib < 128, "{peak_mib} MiB with {parts} parts");
    }
}

/// A range that deletes nothing new gets no tombstone, so it neither fills the WAL nor causes a
/// flush. Each 512 tombstones would cause one.
#[test]
fn repeated_range_in_many_writes_causes_no_flush() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(dir.path(), options()).unwrap();
    let group = store.group(1).unwrap();

    for _ in 0..2000 {
        let batch = group.batch().delete_range(FAMILIES[0], .."next");
        batch.write().unwrap();
    }

    assert_eq!(store.stats().segments_sealed, 0);
}

/// Returns a key of 200 bytes.
fn queue_key(queue: u32, number: u32) -> Vec<u8> {
    [&queue.to_be_bytes()[..], &[0; 192], &number.to_be_bytes()].concat()
}

/// The writer needs more than 3 MiB to track these queues. A range that it has forgotten would get
/// another tombstone in each round.
#[test]
fn ranges_of_many_queues_get_one_tombstone_each() {
    let wal_bytes_of = |rounds| {
        let dir = scratch().unwrap();
        let store = RaftStore::create(dir.path(), options()).unwrap();
        let group = store.group(1).unwrap();

        let mut batch = group.batch();
        for queue in (0..rounds).flat_map(|_| 0..5000) {
            batch = batch.delete_range(FAMILIES[0], queue_key(queue, 0)..queue_key(queue, 9));
        }
        batch.write().unwrap();
        store.stats().wal_bytes
    };

    let [once, repeated] = [1, 4].map(wal_bytes_of);
    assert!(repeated < once / 10 * 11, "{repeated} against {once}");
}

/// Each put splits a tracked range, which takes more memory than the row. The rows alone fill half
/// of a memtable.
#[test]
fn memory_of_tracked_ranges_counts_towards_the_memtable() {
    let seals_after = |deletions| {
        let dir = scratch().unwrap();
        let options = options().with_memtable_bytes(4 << 20);
        let store = RaftStore::create(dir.path(), options).unwrap();
        let group = store.group(1).unwrap();

        for _ in 0..deletions {
            let batch = group.batch().delete_range(FAMILIES[0], ..[u8::MAX]);
            batch.write().unwrap();
        }
        for queue in 0..7000 {
            let batch = group.batch().put(FAMILIES[0], queue_key(queue, 0), "");
            batch.write().unwrap();
        }
        store.stats().segments_sealed
    };

    // The first 64 ranges are not tracked.
    assert_eq!([64, 65].map(seals_after), [0, 1]);
}
