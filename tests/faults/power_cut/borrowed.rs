//! Power cuts of a database of the application, which lends one column family to the store.
//!
//! The settings, workloads and checks are those of the other power cuts. In addition, the
//! application makes unsynced writes to a family that the store does not know. They share the WAL
//! with the store's writes, and cause switches of the WAL and flushes that the store cannot see.

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex};

use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::rocksdb::{self, DB, ErrorKind, IteratorMode, Options};
use raft_rocks::{Error, RaftStore};

/// The family that the application lends to the store.
pub(super) const STORE_FAMILY: &str = "raft";
/// The family whose rows the application writes through the store, in either kind of database.
pub(super) const ROW_FAMILY: &str = "kv";
/// The family that the application writes without the store.
const OWN_FAMILY: &str = "own";
/// The number of keys that the application overwrites in turn.
const KEYS: u64 = 256;
const VALUE_BYTES: usize = 3000;

/// The way in which the application lets RocksDB write the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalMode {
    Default,
    ManualFlush,
    Pipelined,
}

impl WalMode {
    pub const ALL: [WalMode; 3] = [WalMode::Default, WalMode::ManualFlush, WalMode::Pipelined];

    /// Returns the mode that follows this one, so that successive rounds use all of them.
    pub fn next(self) -> WalMode {
        WalMode::ALL[(self as usize + 1) % WalMode::ALL.len()]
    }
}

/// Opens or creates the database. A `memtable_bytes` of 0 keeps RocksDB's default.
pub(super) fn open_database(
    path: &Path,
    mode: WalMode,
    memtable_bytes: usize,
) -> Result<Arc<DB>, rocksdb::Error> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_manual_wal_flush(mode == WalMode::ManualFlush);
    options.set_enable_pipelined_write(mode == WalMode::Pipelined);
    if memtable_bytes > 0 {
        options.set_write_buffer_size(memtable_bytes);
    }

    let names = [STORE_FAMILY, ROW_FAMILY, OWN_FAMILY];
    let families = names.map(|name| (name, options.clone()));
    DB::open_cf_with_opts(&options, path, families).map(Arc::new)
}

/// Returns whether a store in a borrowed database has found a gap between two WALs.
pub(super) fn is_gap_between_wals(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(Error(Reason::Corruption {
            kind: CorruptionKind::Wal,
            ..
        }))
    )
}

/// Returns whether RocksDB has refused to open a database because of its MANIFEST.
pub(super) fn is_torn_manifest(error: &rocksdb::Error) -> bool {
    // RocksDB names the corrupt file only in the text.
    error.kind() == ErrorKind::Corruption && error.as_ref().contains("/MANIFEST-")
}

/// Removes sectors from the end of the MANIFEST until RocksDB can read it. RocksDB refuses a record
/// that lacks its first sector, but ignores one that lacks its end.
pub(super) fn cut_torn_manifest(database: &Path) {
    const SECTOR_BYTES: u64 = 512;

    let name = fs::read_to_string(database.join("CURRENT")).unwrap();
    let path = database.join(name.trim());
    let manifest = File::options().write(true).open(path).unwrap();

    while DB::list_cf(&Options::default(), database).is_err() {
        let len = manifest.metadata().unwrap().len();
        assert!(len > 0, "no part of the MANIFEST is readable");
        manifest
            .set_len((len - 1) / SECTOR_BYTES * SECTOR_BYTES)
            .unwrap();
    }
}

/// The application's own writes, which are numbered from 1.
pub(super) struct OwnWrites {
    count: Mutex<u64>,
}

impl OwnWrites {
    /// Continues after the writes that the database of `store` has.
    pub fn resume(store: &RaftStore) -> OwnWrites {
        let count = count_own_writes(store).expect("intact values");
        OwnWrites {
            count: Mutex::new(count),
        }
    }

    /// Makes the next write directly in RocksDB and without a sync, and reports its number.
    pub fn write(&self, store: &RaftStore, report: impl FnOnce(u64)) -> Result<(), rocksdb::Error> {
        let db = store.raw_database();
        let family = db.cf_handle(OWN_FAMILY).unwrap();
        let mut count = self.count.lock().unwrap();

        let number = *count + 1;
        db.put_cf(&family, (number % KEYS).to_be_bytes(), value(number))?;
        *count = number;
        report(number);
        Ok(())
    }
}

/// Returns the value of a write, which begins with its number.
fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number).fill(&mut value);
    value[..8].copy_from_slice(&number.to_be_bytes());
    value
}

/// Returns the number of the newest of the application's own writes in the database, or `None` if a
/// value is wrong. Earlier writes may be missing, because RocksDB tolerates a gap between two WALs.
pub(super) fn count_own_writes(store: &RaftStore) -> Option<u64> {
    let db = store.raw_database();
    let family = db.cf_handle(OWN_FAMILY).unwrap();

    let mut newest = 0;
    for row in db.iterator_cf(&family, IteratorMode::Start) {
        let (_key, found) = row.unwrap();
        let number = u64::from_be_bytes(*found.first_chunk()?);
        if *found != value(number) {
            return None;
        }
        newest = newest.max(number);
    }
    Some(newest)
}
