//! The number of syncs under each policy. A process kill would prove nothing, because the page
//! cache survives it.
//!
//! The tests that count syncs also run in a borrowed database, where RocksDB's statistics must agree
//! with the store's counter. A store's own database has no statistics, so
//! `tests/faults/requests.rs` observes its system calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::{conf_state, entries, hard_state, snapshot};
use raft::Storage;
use raft_rocks::rocksdb::statistics::Ticker;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{Batch, FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};

fn options(fsync: FsyncPolicy) -> StoreOptions {
    let mut options = StoreOptions::default();
    options.fsync = fsync;
    options.column_families = vec!["kv".to_owned()];
    options.snapshot_inline_bytes_max = 1024;
    options
}

fn open(dir: &std::path::Path, fsync: FsyncPolicy) -> RaftMachineStorage {
    RaftMachineStorage::open_or_create(dir, options(fsync)).unwrap()
}

/// Returns a store with its own database and one with a borrowed database, each with its meter.
fn open_both(dir: &std::path::Path, fsync: FsyncPolicy) -> [(RaftMachineStorage, Meter); 2] {
    let own = RaftStore::create(dir.join("own"), options(fsync)).unwrap();

    let mut rocks = Options::default();
    rocks.create_if_missing(true);
    rocks.create_missing_column_families(true);
    rocks.enable_statistics();
    let db = DB::open_cf(&rocks, dir.join("borrowed"), ["raft", "kv"]).unwrap();
    let borrowed = RaftStore::create_with_db(Arc::new(db), "raft", options(fsync)).unwrap();

    [(own, None), (borrowed, Some(rocks))]
        .map(|(store, statistics)| (store.group(0).unwrap(), Meter { store, statistics }))
}

struct Meter {
    store: RaftStore,
    /// The options of a borrowed database, which give access to RocksDB's counters.
    statistics: Option<Options>,
}

struct Cost {
    syncs: u64,
    /// The bytes written to the WAL.
    logged: u64,
}

impl Meter {
    /// Returns the number of syncs and logged bytes during `run`.
    fn cost(&self, run: impl FnOnce()) -> Cost {
        let before = self.store.stats();
        let rocksdb_before = self.rocksdb_syncs();
        run();
        let after = self.store.stats();

        let syncs = after.wal_syncs - before.wal_syncs;
        assert_eq!(
            self.rocksdb_syncs(),
            rocksdb_before.map(|count| count + syncs)
        );
        Cost {
            syncs,
            logged: after.wal_bytes - before.wal_bytes,
        }
    }

    fn rocksdb_syncs(&self) -> Option<u64> {
        let statistics = self.statistics.as_ref()?;
        Some(statistics.get_ticker_count(Ticker::WalFileSynced))
    }
}

#[test]
fn write_is_synced_before_it_returns_under_always() {
    let dir = tempfile::tempdir().unwrap();
    for (storage, meter) in open_both(dir.path(), FsyncPolicy::Always) {
        for index in 1..50 {
            let batch = entries(index..index + 1, 1);
            let bytes = batch.iter().map(|e| e.data.len() as u64).sum::<u64>();
            let Cost { syncs, logged } = meter.cost(|| storage.append(&batch).unwrap());
            // There is no other writer, so the sync and the bytes belong to this append.
            assert_eq!(syncs, 1, "append {index}");
            assert!(logged > bytes, "append {index} logged {logged} bytes");
            assert_eq!(storage.persisted_index(), index);
        }

        // Each of these other changes of Raft state costs one sync too.
        let truncate = || storage.batch().truncate(45).write().unwrap();
        assert_eq!(meter.cost(truncate).syncs, 1, "a truncation");

        let vote = hard_state(2, 3, 10);
        assert_eq!(
            meter.cost(|| storage.set_hard_state(&vote).unwrap()).syncs,
            1,
            "a vote"
        );

        let received = snapshot(60, 2, &[1, 2], "state");
        assert_eq!(
            meter
                .cost(|| storage.apply_snapshot(&received).unwrap())
                .syncs,
            1,
            "a snapshot"
        );

        let voters = conf_state(&[1, 2, 3]);
        let set = || storage.set_applied_and_conf_state(60, &voters).unwrap();
        assert_eq!(meter.cost(set).syncs, 1, "a configuration");
    }
}

/// No restarted node would repeat these writes, so a power cut must not take them back.
#[test]
fn rows_and_metadata_are_synced_unless_the_applied_index_rises_with_them() {
    let changes: [fn(Batch<'_>) -> Batch<'_>; 5] = [
        |batch| batch.put("kv", "key", "value"),
        |batch| batch.delete("kv", "key"),
        |batch| batch.put_metadata("name", "value"),
        |batch| batch.delete_metadata("name"),
        |batch| batch.put("kv", "key", "value").set_commit(1),
    ];
    let dir = tempfile::tempdir().unwrap();
    for (storage, meter) in open_both(dir.path(), FsyncPolicy::Always) {
        storage.append(&entries(1..10, 1)).unwrap();

        for (applied, change) in (1..).zip(changes) {
            let batch = || change(storage.batch());
            let write = |batch: Batch<'_>| meter.cost(|| batch.write().unwrap()).syncs;
            assert_eq!(write(batch()), 1);
            assert_eq!(write(batch().set_applied(applied)), 0);
            assert_eq!(write(batch().set_applied(applied)), 1, "the same index");
            assert_eq!(meter.cost(|| batch().write_unsynced().unwrap()).syncs, 0);

            let of_store = storage.store().batch().push(batch());
            assert_eq!(meter.cost(|| of_store.write().unwrap()).syncs, 1);

            let submit = || {
                let (sender, result) = std::sync::mpsc::channel();
                batch()
                    .submit(move |result| sender.send(result).unwrap())
                    .unwrap();
                result.recv().unwrap().unwrap();
            };
            assert_eq!(meter.cost(submit).syncs, 1);
        }
    }
}

/// A commit index and application data need no sync, because Raft can commit and apply the entries
/// again after a crash.
#[test]
fn commit_and_applied_index_alone_need_no_sync() {
    let dir = tempfile::tempdir().unwrap();
    for (storage, meter) in open_both(dir.path(), FsyncPolicy::Always) {
        storage.append(&entries(1..10, 1)).unwrap();
        storage.set_hard_state(&hard_state(1, 1, 0)).unwrap();

        // Term and vote stay the same, and the commit index rises to 4.
        let commit_only = hard_state(1, 1, 4);
        assert_eq!(
            meter
                .cost(|| storage.set_hard_state(&commit_only).unwrap())
                .syncs,
            0
        );

        let put = || {
            storage
                .batch()
                .put("kv", "a", "1")
                .set_applied(5)
                .write()
                .unwrap()
        };
        let Cost { syncs, logged } = meter.cost(put);
        assert_eq!(syncs, 0);
        assert!(logged > 0);

        let forced = || {
            storage
                .batch()
                .put("kv", "a", "2")
                .set_applied(6)
                .must_sync()
                .write()
                .unwrap()
        };
        assert_eq!(meter.cost(forced).syncs, 1, "on request");

        let empty = meter.cost(|| storage.append(&[]).unwrap());
        assert_eq!(empty.syncs, 0, "nothing to write");
        assert_eq!(empty.logged, 0, "nothing to write");
    }
}

#[test]
fn never_policy_syncs_on_request_and_at_close() {
    let dir = tempfile::tempdir().unwrap();
    for (storage, meter) in open_both(dir.path(), FsyncPolicy::Never) {
        let append = || storage.append(&entries(1..10, 1)).unwrap();
        assert_eq!(meter.cost(append).syncs, 0);
        assert_eq!(storage.last_index().unwrap(), 9);
        assert_eq!(storage.persisted_index(), 0);

        assert_eq!(meter.cost(|| storage.sync().unwrap()).syncs, 1);
        assert_eq!(storage.persisted_index(), 9);

        storage.append(&entries(7..8, 2)).unwrap();
        assert_eq!(storage.last_index().unwrap(), 7, "entry 7 was replaced");
        assert_eq!(storage.persisted_index(), 6, "entry 7 was replaced");

        // The close fails because `storage` is still open, but it must sync nevertheless.
        let store = storage.store().clone();
        let close = || drop(store.close().unwrap_err());
        assert_eq!(meter.cost(close).syncs, 1, "with open handles");
        assert_eq!(storage.persisted_index(), 7);
    }
}

/// Even under `Never`, a snapshot that adds or replaces a file syncs the WAL. The replaced file is
/// deleted, so a crash must not bring back the record that names it.
#[test]
fn snapshot_file_is_synced_under_every_policy() {
    let dir = tempfile::tempdir().unwrap();
    for (storage, meter) in open_both(dir.path(), FsyncPolicy::Never) {
        storage.append(&entries(1..10, 1)).unwrap();
        let voters = conf_state(&[1]);

        // `open` keeps snapshots of up to 1,024 bytes inline, and larger ones in files.
        let inline_len = 10;
        let file_len = 5000;
        let syncs_of_snapshot = |at: u64, len: usize| {
            meter
                .cost(|| storage.create_snapshot(at, &voters, &vec![1; len]).unwrap())
                .syncs
        };

        assert_eq!(syncs_of_snapshot(3, inline_len), 0, "inline");
        assert_eq!(syncs_of_snapshot(4, file_len), 1, "with a file");
        assert_eq!(syncs_of_snapshot(5, inline_len), 1, "deletes the file");
    }
}

#[test]
fn interval_policy_syncs_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Interval(Duration::from_millis(5)));
    storage.append(&entries(1..10, 1)).unwrap();

    let deadline = Instant::now() + Duration::from_secs(60);
    while storage.persisted_index() < 9 {
        assert!(
            Instant::now() < deadline,
            "no background sync within a minute"
        );
        std::thread::yield_now();
    }
    assert!(storage.store().stats().wal_syncs >= 1);
}

/// Each sync is followed by more appends. The persisted index must keep rising.
///
/// Regression: the later writes hid what the sync had covered.
#[test]
fn persisted_index_advances_under_constant_writes() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Never);
    for round in 1..20u64 {
        let last = storage.last_index().unwrap();
        storage.append(&entries(last + 1..last + 3, round)).unwrap();
        storage.sync().unwrap();
        storage.append(&entries(last + 3..last + 5, round)).unwrap();

        // The persisted index covers the two entries before the sync, but not those after it.
        assert_eq!(storage.persisted_index(), last + 2, "round {round}");
    }
}

/// Bursts of appends race with a sync every millisecond. If a running sync misses the last write of
/// a burst, the next sync must cover it.
#[test]
fn interval_policy_syncs_the_last_write() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path(), FsyncPolicy::Interval(Duration::from_millis(1)));
    for burst in 0..100 {
        for _ in 0..20 {
            let next = storage.log_range().end;
            storage.append(&entries(next..next + 1, 1)).unwrap();
        }

        let deadline = Instant::now() + Duration::from_secs(60);
        while storage.persisted_index() < storage.last_index().unwrap() {
            assert!(Instant::now() < deadline, "burst {burst} is never synced");
            std::thread::yield_now();
        }
    }
}
