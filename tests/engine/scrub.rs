//! Corrupt SST files (tables) that an open does not read: how the scrub finds them, and how the
//! store keeps writing afterwards.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::deadline::LoopDeadline;
use crate::common::{database_dir, entries, flip_bit, unsynced};
use raft_rocks::internal::ScrubPosition;
use raft_rocks::rocksdb::{BottommostLevelCompaction, CompactOptions};
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{DEADLINE, settle, until_blocking};

const FAMILY: &str = "application";
const ROWS: u64 = 1_000;
const MEMTABLE_BYTES: usize = 256 << 10;

fn options() -> StoreOptions {
    let mut options = unsynced();
    options.column_families = vec![FAMILY.to_owned()];
    options.memtable_bytes = Some(MEMTABLE_BYTES);
    options
}

/// Creates a store with rows of the application in a table.
fn make_store(dir: &Path) {
    let storage = RaftMachineStorage::open_or_create(dir, options()).unwrap();
    storage
        .initialize_with_conf_state((vec![1], vec![]))
        .unwrap();

    let mut batch = storage.batch();
    for row in 0..ROWS {
        // Incompressible, so that the table has many blocks.
        let mut value = vec![0; 100];
        fastrand::Rng::with_seed(row).fill(&mut value);
        batch = batch.put(FAMILY, row.to_be_bytes(), value);
    }
    batch.write().unwrap();
    storage.close().unwrap();

    // An open flushes any rows that are still in the WAL to an SST file.
    RaftMachineStorage::open_or_create(dir, options()).unwrap();
}

fn corrupt_largest_table(dir: &Path) -> PathBuf {
    let tables = std::fs::read_dir(database_dir(dir)).unwrap();
    let tables = tables.map(|file| file.unwrap().path());
    let tables = tables.filter(|path| path.extension().is_some_and(|of| of == "sst"));
    let largest = tables.max_by_key(|path| path.metadata().unwrap().len());
    let largest = largest.unwrap();
    flip_bit(&largest);
    largest
}

/// Scrubs 1,000 rows in steps of 10,000 bytes. The position must advance in each of about ten
/// steps.
#[test]
fn scrub_reads_everything_once() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    let storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();

    let mut position = Some(ScrubPosition::default());
    let mut keys = Vec::new();
    let deadline = LoopDeadline::start("the scrub ends");
    while let Some(from) = position {
        deadline.check();
        position = storage.store().scrub(&from, 10_000).unwrap();
        let found = position.iter().filter(|next| next.family == FAMILY);
        keys.extend(found.map(|next| next.key.clone()));
    }

    // A row has a key of 8 bytes and a value of 100, so all rows take 108,000 / 10,000 steps.
    assert!((9..=12).contains(&keys.len()), "{}", keys.len());
    assert!(keys.is_sorted_by(|a, b| a < b));
}

#[test]
fn scrub_finds_corruption_that_an_open_does_not_read() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    corrupt_largest_table(dir.path());

    let storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();
    let found = storage.store().scrub(&ScrubPosition::default(), u64::MAX);
    assert!(
        found.as_ref().is_err_and(raft_rocks::Error::is_corruption),
        "{found:?}"
    );
}

/// A RocksDB compaction meets a corrupt SST file. The next write must fail as corruption, which
/// tells the node to replace its store. After a reopen, writes succeed and the corruption is
/// remembered.
#[test]
fn write_after_failed_compaction_reports_corruption() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    corrupt_largest_table(dir.path());
    let storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();

    let database = storage.store().raw_database();
    let family = || database.cf_handle(FAMILY).unwrap();
    let mut rewrite = CompactOptions::default();
    rewrite.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    database.compact_range_cf_opt(&family(), None::<&[u8]>, None::<&[u8]>, &rewrite);

    let failed = storage.append(&entries(1..2, 1));
    assert!(
        failed.as_ref().is_err_and(raft_rocks::Error::is_corruption),
        "{failed:?}"
    );

    drop(storage);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();
    // Six flushes would normally start a compaction, which would fail again.
    fill_memtables(&storage, 6);
    assert_eq!(corrupt_families(&storage), [FAMILY]);
}

/// Fills memtables whose keys overlap all tables, and lets RocksDB finish its work after each.
fn fill_memtables(storage: &RaftMachineStorage, count: usize) {
    for _ in 0..count {
        let next = storage.log_range().end;
        storage.append(&entries(next..next + 1, 1)).unwrap();
        let batch = storage.batch().put(FAMILY, 0_u64.to_be_bytes(), vec![1]);
        let batch = batch.put(FAMILY, ROWS.to_be_bytes(), vec![1; MEMTABLE_BYTES]);
        batch.put_metadata("after the entries", "").write().unwrap();
        settle(storage.store());
    }
}

/// Returns the column families that the store reports as corrupt.
fn corrupt_families(storage: &RaftMachineStorage) -> Vec<String> {
    let corruption = storage.store().health().corruption.into_iter();
    corruption
        .filter_map(|corruption| corruption.family)
        .collect()
}

/// Returns the number of SST files in a column family. It keeps growing with each flush if the
/// compactions of the family are suspended.
fn table_count(storage: &RaftMachineStorage, family: &str) -> usize {
    let files = storage.store().raw_database().live_files().unwrap();
    files
        .iter()
        .filter(|file| file.column_family_name == family)
        .count()
}

fn scrub_fails(store: &RaftStore) -> bool {
    store.scrub(&ScrubPosition::default(), u64::MAX).is_err()
}

/// A scrub, a lookup or a scan finds a corrupt SST file. Only its column family must stop
/// compacting, also after a reopen. A backup must be refused.
///
/// Regression: the fourth flush started a compaction, which met the corruption and poisoned the
/// store.
#[test]
fn known_corruption_does_not_stop_writes() {
    let reads: [fn(&RaftStore) -> bool; 3] = [
        scrub_fails,
        |store| (0..ROWS).any(|row| store.database().get(FAMILY, row.to_be_bytes()).is_err()),
        |store| {
            store
                .database()
                .scan(FAMILY, ..)
                .unwrap()
                .any(|row| row.is_err())
        },
    ];

    for finds_corruption in reads {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        let backup = dir.path().join("backup");
        make_store(&store);
        corrupt_largest_table(&store);

        let storage = RaftMachineStorage::open_or_create(&store, options()).unwrap();
        assert!(finds_corruption(storage.store()));

        fill_memtables(&storage, 31);
        // The SST files pile up beyond the number at which RocksDB would normally delay writes.
        assert!(table_count(&storage, FAMILY) > 30);
        // An intact family is still compacted, so it has far fewer files than flushes.
        assert!(table_count(&storage, "default") < 10);
        let database = storage.store().raw_database();
        let delay = database.property_int_value("rocksdb.actual-delayed-write-rate");
        assert_eq!(delay.unwrap(), Some(0));

        assert!(storage.store().backup(&backup).unwrap_err().is_corruption());
        drop(storage);

        let storage = RaftMachineStorage::open_or_create(store, options()).unwrap();
        assert_eq!(corrupt_families(&storage), [FAMILY]);
        fill_memtables(&storage, 11);
        assert!(table_count(&storage, "default") < 10);
    }
}

/// A read finds a corrupt SST file of entries. The store must report only that column family, and
/// accept 31 more memtables of writes, which the application's family compacts to a few files.
#[test]
fn corrupt_table_of_the_log_does_not_stop_writes() {
    let dir = tempfile::tempdir().unwrap();
    let open = || RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();
    open().append(&entries(1..3_000, 1)).unwrap();
    // The second open flushes the recovered entries to an SST file.
    let storage = open();

    corrupt_largest_table(dir.path());
    assert!(storage.read_entries(1..3_000, None).is_err());

    fill_memtables(&storage, 31);
    assert_eq!(
        corrupt_families(&storage),
        [raft_rocks_testkit::GROUP_ZERO_FAMILY]
    );
    assert!(table_count(&storage, FAMILY) < 10);
}

/// A scrub of only the rows after the corruption must not resume compactions. After the file is
/// repaired, a reopen or a whole pass does.
#[test]
fn compactions_resume_once_the_whole_family_is_intact() {
    for reopens in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        make_store(dir.path());
        let table = corrupt_largest_table(dir.path());
        let mut storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();
        assert!(scrub_fails(storage.store()));

        let after_corruption = ScrubPosition {
            family: FAMILY.to_owned(),
            key: (ROWS - 1).to_be_bytes().to_vec(),
        };
        storage.store().scrub(&after_corruption, u64::MAX).unwrap();
        // A compaction after any of these flushes would meet the corruption, and fail a write.
        fill_memtables(&storage, 11);

        // Flipping the same bit again repairs the file.
        flip_bit(&table);
        if reopens {
            drop(storage);
            storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();
        } else {
            let mut position = Some(ScrubPosition::default());
            let deadline = LoopDeadline::start("the scrub ends");
            while let Some(from) = position {
                deadline.check();
                position = storage.store().scrub(&from, 10_000).unwrap();
            }
        }

        fill_memtables(&storage, 1);
        assert!(corrupt_families(&storage).is_empty());
        assert!(table_count(&storage, FAMILY) < 10);
        assert!(!dir.path().join("corrupt").exists());
    }
}

/// The scrub finds a corrupt SST file in a borrowed database. Writes must continue while 40 more
/// files pile up in that column family.
#[test]
fn known_corruption_does_not_stop_writes_to_a_callers_database() {
    let dir = tempfile::tempdir().unwrap();
    let database = crate::common::application_database(&database_dir(dir.path()), &[FAMILY]);
    let family = database.cf_handle(FAMILY).unwrap();
    for row in 0..ROWS {
        database
            .put_cf(&family, row.to_be_bytes(), [7; 100])
            .unwrap();
    }
    database.flush_cf(&family).unwrap();
    corrupt_largest_table(dir.path());

    let store =
        RaftStore::open_or_create_with_db(Arc::clone(&database), "default", unsynced()).unwrap();
    assert!(scrub_fails(&store));

    // By default, RocksDB stops writes at 36 tables.
    for _ in 0..40 {
        fill_memtables(&store.group(0).unwrap(), 1);
        database
            .flush_cf(&database.cf_handle(FAMILY).unwrap())
            .unwrap();
    }
}

/// The scrub is stuck while it records a corruption on disk, and `health` must still answer. A
/// node may call it on the thread that sends heartbeats.
#[test]
fn query_of_corruption_does_not_wait_for_its_record() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    corrupt_largest_table(dir.path());
    let storage = RaftMachineStorage::open_or_create(dir.path(), options()).unwrap();

    // The scrub records corruption in the file `corrupt`. A named pipe in its place blocks the
    // scrub until the test reads from the pipe.
    let record = dir.path().join("corrupt");
    nix::unistd::mkfifo(&record, nix::sys::stat::Mode::S_IRWXU).unwrap();

    // The scrub first suspends the compactions, for which RocksDB writes a new `OPTIONS` file.
    let latest_options = || {
        let files = std::fs::read_dir(database_dir(dir.path())).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("OPTIONS")).max()
    };
    let before = latest_options();
    let (sender, answer) = std::sync::mpsc::channel();

    std::thread::scope(|scope| {
        scope.spawn(|| assert!(scrub_fails(storage.store())));
        until_blocking("the suspension", || {
            (latest_options() != before).then_some(())
        });
        scope.spawn(|| sender.send(corrupt_families(&storage)));
        let answer = answer.recv_timeout(DEADLINE);

        // Unblock the scrub before the assertion, so that a failure does not hang the test.
        std::fs::read(&record).unwrap();
        assert_eq!(answer.unwrap(), [FAMILY]);
    });
    assert_eq!(corrupt_families(&storage), [FAMILY]);
}
