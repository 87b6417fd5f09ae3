//! A read of uncached entries costs about the bytes that it returns.

use raft::{GetEntriesContext, Storage as _};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{scratch, settle};

use crate::common::{application_database, bytes_read, entry};

const LOG_BYTES: usize = 2 << 20;
/// Limits for the bytes of one read, which raft-rs passes as `max_size`. With 0, a read returns one
/// entry.
const MAX_SIZES: [u64; 8] = [
    0,
    1000,
    16 << 10,
    100_000,
    128 << 10,
    300_000,
    1 << 20,
    u64::MAX,
];

fn options() -> StoreOptions {
    StoreOptions::default()
        .with_fsync(FsyncPolicy::Never)
        .with_entry_cache_bytes(0)
}

/// Appends about `bytes` bytes in one write, as entries of `entry_len` bytes each.
fn append(group: &RaftMachineStorage, bytes: usize, entry_len: usize) {
    // The data is random, because a caller's database may compress its blocks.
    let mut random = fastrand::Rng::with_seed(1);
    let entries = (group.log_range().end..)
        .take(bytes / entry_len)
        .map(|index| {
            let mut data = vec![0; entry_len];
            random.fill(&mut data);
            entry(index, 1, data)
        });
    group.append(&Vec::from_iter(entries)).unwrap();
}

/// Reads a whole log as a leader does for a follower, and checks the ratio of bytes read from files
/// to bytes returned.
#[track_caller]
fn check_catch_up(group: &RaftMachineStorage, max_size: u64, read_per_byte_max: f64) {
    let mut lacking = group.log_range();
    let mut sent = 0;
    let before = bytes_read();
    while !lacking.is_empty() {
        let context = GetEntriesContext::empty(false);
        let entries = group
            .entries(lacking.start, lacking.end, Some(max_size), context)
            .unwrap();
        assert!(!entries.is_empty(), "the read makes no progress");
        // A read of a single entry must not allocate memory for more.
        assert!(max_size > 0 || entries.capacity() == 1);
        lacking.start += entries.len() as u64;
        sent += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
    }

    // The lower bound shows that the entries came from files, and not from a cache.
    let per_byte = (bytes_read() - before) as f64 / sent as f64;
    assert!(
        (0.5..=read_per_byte_max).contains(&per_byte),
        "{per_byte} with max_size {max_size}"
    );
}

/// Sending a log from SST files may read at most 1.7 times its bytes, whatever the size of a
/// message.
///
/// Regression: with the default `Config` of raft-rs, each entry took 256 KiB of readahead.
#[test]
fn follower_costs_about_its_entries_at_every_max_size() {
    for (entry_len, segments) in [(256, 1), (4096, 7), (1024, 14)] {
        let dir = scratch().unwrap();
        let store = RaftStore::create(&dir, options()).unwrap();
        // Each limit has its own group, so that it does not profit from blocks cached earlier.
        let groups = Vec::from_iter(
            (0..)
                .zip(MAX_SIZES)
                .map(|(id, max)| (store.group(id).unwrap(), max)),
        );

        for _ in 0..segments {
            groups
                .iter()
                .for_each(|(group, _)| append(group, LOG_BYTES / segments, entry_len));
            store.seal_segment().unwrap();
        }
        settle(&store);

        for (group, max_size) in groups {
            let read_per_byte_max = if max_size == 0 { 1.3 } else { 1.7 };
            check_catch_up(&group, max_size, read_per_byte_max);
        }
    }
}

/// In a database that the caller has configured, sending a log may also read at most 1.7 times its
/// bytes.
#[test]
fn follower_costs_about_its_entries_in_the_database_of_the_caller() {
    let dir = scratch().unwrap();
    let db = application_database(&dir.path().join("db"), &["raft"]);
    let store = RaftStore::create_with_db(db.clone(), "raft", options()).unwrap();
    let groups = Vec::from_iter(
        (0..)
            .zip(MAX_SIZES)
            .map(|(id, max)| (store.group(id).unwrap(), max)),
    );
    groups
        .iter()
        .for_each(|(group, _)| append(group, LOG_BYTES, 1024));
    db.flush_cf(&db.cf_handle("raft").unwrap()).unwrap();

    for (group, max_size) in groups {
        check_catch_up(&group, max_size, 1.7);
    }
}

/// Entries of 1 MiB are too large for the block cache. If each read also loaded the next entry, the
/// log would be read twice. Sending eight such entries may read at most 1.3 times their bytes.
#[test]
fn full_message_ends_the_read_before_the_next_entry() {
    let dir = scratch().unwrap();
    let group = RaftMachineStorage::create(&dir, options()).unwrap();
    append(&group, 8 << 20, 1 << 20);
    group.store().seal_segment().unwrap();
    settle(group.store());

    for max_size in MAX_SIZES {
        check_catch_up(&group, max_size, 1.3);
    }
}

/// Runs of 80 small entries alternate with entries of 1 MiB. Sending the log may read at most 2.1
/// times its bytes.
///
/// Regression: a large entry shared its block with the small ones before it, and was read again for
/// each of them.
#[test]
fn small_entries_are_read_without_the_large_one_after_them() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, options()).unwrap();

    for id in [0, 1] {
        let group = store.group(id).unwrap();
        for _ in 0..4 {
            append(&group, 8000, 100);
            append(&group, 1 << 20, 1 << 20);
        }
        store.seal_segment().unwrap();
        settle(&store);

        for max_size in MAX_SIZES {
            // A large entry may be read twice, because only reading it shows that it does not fit
            // the message.
            check_catch_up(&group, max_size, 2.1);
        }
    }
}
