//! The set of corrupt stores: how each is made, and the findings and repair it must get.

use std::fs;
use std::path::Path;

use raft_rocks::internal::record::{
    self, FirstIndex, LastIndex, MetaRecord, StoreFormat, UncommitIndex,
};
use raft_rocks::keys::{self, Meta};
use raft_rocks_testkit::{Records, tamper};

use super::{files, flip_bit, make_store};

/// The result of `repair`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// `--yes` suffices; nothing is lost.
    Lossless(After),
    /// `--accept-loss` is required too.
    Lossy(After),
    /// No options suffice.
    Impossible,
}

/// The state of group 0 after a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct After {
    pub first: u64,
    pub last: u64,
    pub has_snapshot: bool,
}

const fn after(first: u64, last: u64) -> After {
    After {
        first,
        last,
        has_snapshot: true,
    }
}

pub struct Corruption {
    pub name: &'static str,
    pub make: fn(&Path),
    /// The exit code of `verify`, `doctor` and `repair` without `--yes`.
    pub exit: i32,
    /// The code of one of the findings.
    pub code: &'static str,
    /// How the place in a finding ends.
    pub at: &'static str,
    pub repair: Repair,
}

macro_rules! corruptions {
    ($($name:ident: $exit:literal $code:literal $at:literal $repair:expr, $make:expr;)+) => {
        pub const ALL: &[Corruption] = &[$(Corruption {
            name: stringify!($name),
            make: $make,
            exit: $exit,
            code: $code,
            at: $at,
            repair: $repair,
        }),+];

        /// Defines a test for each corruption.
        #[macro_export]
        macro_rules! test_each_corruption {
            ($check:path) => {
                $(#[test]
                fn $name() {
                    $check(stringify!($name));
                })+
            };
        }
    };
}

use Repair::{Impossible, Lossless, Lossy};

// Each case has the form `name: exit code at repair, make;`, with the fields of `Corruption`. The
// indexes refer to the store of `make_store`.
corruptions! {
    newest_log_deleted: 3 "acknowledged-writes-lost" "WAL" Lossy(after(11, 30)),
        |store| fs::remove_file(newest_log(store)).unwrap();
    newest_log_cut: 3 "acknowledged-writes-lost" "WAL" Lossy(after(11, 59)),
        |store| shorten(&newest_log(store));
    bit_flip_in_log: 3 "wal-corrupt" ".log" Lossy(after(11, 41)),
        |store| flip_bit(&newest_log(store), 1720);
    bit_flip_in_table: 3 "database-corrupt" "/db" Impossible,
        |store| flip_bit(&files(store, ".sst")[0], 20);
    table_missing: 3 "database-corrupt" ".sst" Impossible,
        |store| fs::remove_file(&files(store, ".sst")[0]).unwrap();
    manifest_corrupt: 3 "database-corrupt" "/MANIFEST-" Impossible,
        |store| flip_manifest(store);

    sync_marker_missing: 3 "sync-marker-missing" "sync-marker" Lossy(after(11, 60)),
        |store| fs::remove_file(store.join("sync-marker")).unwrap();
    sync_marker_corrupt: 3 "sync-marker-corrupt" "sync-marker" Lossy(after(11, 60)),
        |store| fs::write(store.join("sync-marker"), vec![0; 8192]).unwrap();
    sync_marker_of_another_store: 3 "sync-marker-foreign" "sync-marker" Lossy(after(11, 60)),
        |store| copy_foreign_sync_marker(store);

    current_missing: 2 "current-missing" "CURRENT" Lossless(after(11, 60)),
        |store| fs::remove_file(store.join("db/CURRENT")).unwrap();
    current_empty: 2 "current-missing" "CURRENT" Lossless(after(11, 60)),
        |store| fs::write(store.join("db/CURRENT"), "").unwrap();
    rocksdb_newer: 5 "format-newer" "the store" Impossible,
        |store| newer_table_format(store);
    format_missing: 3 "format-corrupt" "/format" Impossible,
        |store| tamper(store, |db| db.delete(keys::FORMAT).unwrap());
    format_newer: 5 "format-newer" "the store" Impossible,
        |store| tamper(store, |db| set_format(db, record::STORE_VERSION + 1));
    progress_corrupt: 3 "database-corrupt" "/progress/4" Impossible,
        |store| tamper(store, |db| db.put(keys::progress(4), "not a record").unwrap());

    hole_after_commit: 3 "hole" "/raft/entry/55" Lossy(after(11, 54)),
        |store| tamper(store, |db| db.delete(keys::entry(0, 55)).unwrap());
    hole_in_committed_entries: 3 "hole" "/raft/entry/45" Impossible,
        |store| tamper(store, |db| db.delete(keys::entry(0, 45)).unwrap());
    hole_in_applied_entries: 3 "hole" "/raft/entry/35" Impossible,
        |store| tamper(store, |db| db.delete(keys::entry(0, 35)).unwrap());
    hole_covered_by_snapshot: 2 "hole" "/raft/entry/15" Lossless(after(21, 60)),
        |store| tamper(store, |db| db.delete(keys::entry(0, 15)).unwrap());
    first_entry_missing: 2 "hole" "/raft/entry/11" Lossless(after(21, 60)),
        |store| tamper(store, |db| db.delete(keys::entry(0, 11)).unwrap());
    last_entry_missing: 3 "hole" "/raft/entry/60" Lossy(after(11, 59)),
        |store| tamper(store, |db| db.delete(keys::entry(0, 60)).unwrap());

    last_index_too_low: 2 "last-index-wrong" "/raft/last_index" Lossless(after(11, 60)),
        |store| put(store, &LastIndex { last_index: 58, last_term: 3, commit: 0 });
    last_index_too_high: 3 "hole" "/raft/entry/61" Lossy(after(11, 60)),
        |store| put(store, &LastIndex { last_index: 62, last_term: 3, commit: 0 });
    last_index_of_another_term: 2 "last-index-wrong" "/raft/last_index" Lossless(after(11, 60)),
        |store| put(store, &LastIndex { last_index: 60, last_term: 2, commit: 0 });
    both_commit_records_missing: 3 "record-missing" "/raft/last_index" Lossy(after(11, 60)),
        |store| for meta in [Meta::LastIndex, Meta::UncommitIndex] { delete(store, meta) };
    last_index_missing: 2 "record-missing" "/raft/last_index" Lossless(after(11, 60)),
        |store| delete(store, Meta::LastIndex);
    first_index_missing: 2 "record-missing" "/raft/first_index" Lossless(after(21, 60)),
        |store| delete(store, Meta::FirstIndex);
    first_index_contradicts_itself: 3 "invariant" "/raft/first_index" Impossible,
        |store| put(store, &FirstIndex { first_index: 11, truncated_index: 9, truncated_term: 1, former_members: vec![] });
    uncommit_index_wrong: 2 "uncommit-index-wrong" "/raft/uncommit_index" Lossless(after(11, 60)),
        |store| put(store, &UncommitIndex { uncommit_index: 7 });
    hard_state_missing: 3 "record-missing" "/raft/hard_state" Impossible,
        |store| delete(store, Meta::HardState);
    conf_state_corrupt: 3 "record-corrupt" "/raft/conf_state" Impossible,
        |store| flip_record(store, &keys::meta(0, Meta::ConfState));

    uncommitted_entry_corrupt: 3 "entry-corrupt" "/raft/entry/57" Lossy(after(11, 56)),
        |store| flip_record(store, &keys::entry(0, 57));
    committed_entry_corrupt: 3 "entry-corrupt" "/raft/entry/45" Impossible,
        |store| flip_record(store, &keys::entry(0, 45));
    terms_fall_after_commit: 3 "terms-fall" "/raft/entry/58" Lossy(after(11, 57)),
        |store| put_entry(store, 58, 2);

    snapshot_file_missing: 3 "snapshot-file" ".snap"
        Lossy(After { first: 11, last: 60, has_snapshot: false }),
        |store| fs::remove_file(snapshot_file(store)).unwrap();
    snapshot_file_corrupt: 3 "snapshot-file" ".snap"
        Lossy(After { first: 11, last: 60, has_snapshot: false }),
        |store| flip_bit(&snapshot_file(store), 50_000);
}

/// Creates a store and corrupts it.
pub fn make(name: &str, store: &Path) -> &'static Corruption {
    let corruption = ALL
        .iter()
        .find(|corruption| corruption.name == name)
        .unwrap();
    make_store(store);
    (corruption.make)(store);
    corruption
}

fn newest_log(store: &Path) -> std::path::PathBuf {
    files(store, ".log").pop().unwrap()
}

/// Cuts the last writes off, one of them in the middle.
fn shorten(log: &Path) {
    let len = fs::metadata(log).unwrap().len();
    let file = fs::File::options().write(true).open(log).unwrap();
    file.set_len(len - 264).unwrap();
}

fn flip_manifest(store: &Path) {
    let listing = fs::read_dir(store.join("db")).unwrap();
    let names = listing.map(|file| file.unwrap().path());
    let manifest = names
        .filter(|path| path.to_str().unwrap().contains("MANIFEST"))
        .max()
        .unwrap();
    flip_bit(&manifest, 20);
}

fn copy_foreign_sync_marker(store: &Path) {
    let other = tempfile::tempdir().unwrap();
    make_store(other.path());
    fs::copy(other.path().join("sync-marker"), store.join("sync-marker")).unwrap();
}

/// Changes the format at the end of a table, before the magic number.
fn newer_table_format(store: &Path) {
    let table = &files(store, ".sst")[0];
    let mut bytes = fs::read(table).unwrap();
    let at = bytes.len() - 12;
    bytes[at] = 99;

    // Another format also gives the footer another checksum.
    let checksum_at = bytes.len() - 48;
    bytes[checksum_at] ^= 1;
    fs::write(table, bytes).unwrap();
}

pub fn set_format(db: &Records, version: u32) {
    let format = StoreFormat {
        version,
        store_id: vec![7; 16],
        owns_database: true,
        ..StoreFormat::default()
    };
    db.put(keys::FORMAT, record::encode_format(&format))
        .unwrap();
}

fn put<R: MetaRecord>(store: &Path, record: &R) {
    let value = record::encode_meta(0, record);
    tamper(store, |db| db.put(keys::meta(0, R::META), value).unwrap());
}

fn delete(store: &Path, meta: Meta) {
    tamper(store, |db| db.delete(keys::meta(0, meta)).unwrap());
}

fn put_entry(store: &Path, index: u64, term: u64) {
    let mut value = Vec::new();
    record::encode_entry(0, &super::entry(index, term, "x"), &mut value).unwrap();
    tamper(store, |db| db.put(keys::entry(0, index), value).unwrap());
}

fn flip_record(store: &Path, key: &[u8]) {
    tamper(store, |db| {
        let mut value = db.get(key).unwrap().unwrap();
        let middle = value.len() / 2;
        value[middle] ^= 0x10;
        db.put(key, value).unwrap();
    });
}

pub fn snapshot_file(store: &Path) -> std::path::PathBuf {
    let listing = fs::read_dir(store.join("snapshots")).unwrap();
    let mut paths = listing.map(|file| file.unwrap().path());
    paths
        .find(|path| path.extension().is_some_and(|ending| ending == "snap"))
        .unwrap()
}
