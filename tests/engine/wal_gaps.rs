//! Power cuts just after RocksDB has started a new WAL in a database of the application.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{ErrorKind, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::scratch;

use crate::common::{assert_refused, entries, hard_state, noise, wal_files_in};

const MEMTABLE_BYTES: usize = 64 << 10;

/// Opens a store in a database that postpones its flushes, which would sync the old WAL.
fn open(dir: &Path) -> Result<RaftStore> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_min_write_buffer_number_to_merge(4);
    options.set_max_write_buffer_number(8);

    let families = ["default", "raft", "rows"].map(|name| (name, options.clone()));
    let db = DB::open_cf_with_opts(&options, dir, families).unwrap();
    RaftStore::open_or_create_with_db(Arc::new(db), "raft", StoreOptions::default())
}

/// Syncs two entries, and applies each in an unsynced write. The application fills a memtable in
/// between, so the second write goes to a new WAL. Then removes the unsynced end of the first
/// `losing_wals` WALs, as a power cut can.
fn apply_and_cut(dir: &Path, losing_wals: usize) {
    let store = open(dir).unwrap();
    let log = store.group(1).unwrap();
    let batch = log.batch().set_hard_state(&hard_state(1, 1, 2));
    batch.append(&entries(1..3, 1)).write().unwrap();
    let synced_len = wal_files_in(dir)[0].metadata().unwrap().len();
    let marker = dir.with_file_name("db.raft-snapshots-raft/borrowed-sync-marker");
    let synced_marker = fs::read(&marker).unwrap();

    let apply = |index: u64| {
        let batch = log.batch().put("rows", index.to_string(), "");
        batch.set_applied(index).write_unsynced().unwrap();
    };
    apply(1);
    let large_value = noise(2 * MEMTABLE_BYTES);
    store.raw_database().put("own", large_value).unwrap();
    apply(2);

    drop(log);
    drop(store);

    // The drop has synced the last writes, which a power cut would have prevented.
    fs::write(marker, synced_marker).unwrap();
    let wals = wal_files_in(dir);
    assert_eq!(wals.len(), 2);
    for (wal, len) in wals.iter().zip([synced_len, 0]).take(losing_wals) {
        let file = File::options().write(true).open(wal).unwrap();
        file.set_len(len).unwrap();
    }
}

/// Regression: the store opened with the applied index 2, but without the row of entry 1. The node
/// would never have applied that entry again.
#[test]
fn borrowed_store_refuses_a_gap_between_two_wals() {
    // The chain has to begin with a new store, and to continue after an open.
    for earlier_opens in 0..2 {
        let dir = scratch().unwrap();
        let database = dir.path().join("db");
        for _ in 0..earlier_opens {
            open(&database).unwrap();
        }

        apply_and_cut(&database, 1);

        // The recovery has flushed the WALs, which must not hide the gap from a second attempt.
        for _ in 0..2 {
            assert_refused(open(&database), ErrorKind::Corruption, "a gap after");
        }
    }
}

#[test]
fn borrowed_store_opens_with_all_unsynced_writes_or_none() {
    for (losing_wals, applied) in [(0, 2), (2, 0)] {
        let dir = scratch().unwrap();
        let database = dir.path().join("db");
        apply_and_cut(&database, losing_wals);

        // The write must continue the chain, or the second open would find two links.
        for term in 2..4 {
            let log = open(&database).unwrap().group(1).unwrap();
            assert_eq!(log.applied_index(), applied);
            log.set_hard_state(&hard_state(term, 1, 2)).unwrap();
        }
    }
}
