//! Repairs of stores with several write-ahead logs: the result is always a state that the store
//! had, without holes.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};

use common::{LOST, contents, entries, entry, files, hard_state, members, on, open};
use raft_rocks::internal::STATE_COLUMN_FAMILY;
use raft_rocks::internal::record::{self, HardState, LastIndex};
use raft_rocks::keys::{self, Meta};
use raft_rocks::raft::Storage;
use raft_rocks::rocksdb::{self, DB, WriteBatch};
use raft_rocks::{RaftStore, StoreOptions};

/// The number of entries in each WAL. The first 10 entries are in SST files.
const PER_LOG: u64 = 5;

/// Opens the database without flushing its logs, and starts a new log.
fn open_without_flush(store: &Path, families: &[&str]) -> DB {
    let mut options = rocksdb::Options::default();
    options.set_track_and_verify_wals_in_manifest(true);
    let options = options
        .get_options_from_string("avoid_flush_during_recovery=true")
        .unwrap();
    let families = families.iter().chain(&raft_rocks::COLUMN_FAMILIES[1..]);
    DB::open_cf(&options, store.join("db"), families).unwrap()
}

/// Gives each family an unflushed record. [`open_without_flush`] would record an empty one as
/// flushed.
fn write_to_all_families(db: &DB) {
    let mut batch = WriteBatch::default();
    for &family in raft_rocks::COLUMN_FAMILIES {
        batch.delete_cf(&db.cf_handle(family).unwrap(), "/no-such-key");
    }
    db.write(batch).unwrap();
    db.flush_wal(true).unwrap();
}

/// Writes an entry of group 0 with its records, bypassing the store.
fn append(db: &DB, index: u64) {
    let mut batch = WriteBatch::default();
    let states = db.cf_handle(STATE_COLUMN_FAMILY).unwrap();
    let last = LastIndex {
        last_index: index,
        last_term: 1,
        commit: 3,
    };

    let mut value = Vec::new();
    record::encode_entry(
        0,
        &entry(index, 1, format!("entry {index} of term 1")),
        &mut value,
    )
    .unwrap();
    batch.put_cf(
        &db.cf_handle(raft_rocks_testkit::GROUP_ZERO_FAMILY).unwrap(),
        keys::entry(0, index),
        value,
    );
    batch.put_cf(
        &states,
        keys::meta(0, Meta::LastIndex),
        record::encode_meta(0, &last),
    );

    // The term differs per entry, so that a lost hard state shows.
    let state = HardState {
        term: index,
        vote: 1,
        commit: 3,
    };
    batch.put_cf(
        &states,
        keys::meta(0, Meta::HardState),
        record::encode_meta(0, &state),
    );
    db.write(batch).unwrap();
    db.flush_wal(true).unwrap();
}

/// Creates a store whose three WALs end with the entries 15, 20 and 25, and returns the WALs.
fn several_logs(store: &Path) -> Vec<PathBuf> {
    let opened = open(store);
    let storage = opened.group(0).unwrap();
    storage.initialize_with_conf_state(members()).unwrap();
    storage.append(&entries(1..11, 1)).unwrap();
    storage.set_hard_state(&hard_state(1, 1, 3)).unwrap();
    drop((storage, opened));
    // Flushes the entries into tables.
    drop(open(store));

    let mut next = 11;
    for _ in 0..3 {
        let db = open_without_flush(store, &["default"]);
        for index in next..next + PER_LOG {
            append(&db, index);
        }
        write_to_all_families(&db);
        next += PER_LOG;
    }

    let mut logs = files(store, ".log");
    logs.retain(|log| fs::metadata(log).unwrap().len() > 0);
    assert_eq!(logs.len(), 3, "{logs:?}");
    logs
}

/// Corrupts the WALs of [`several_logs`], accepts the loss, and expects this last index and term.
fn assert_repair_keeps(corruption: impl FnOnce(&[PathBuf]), last: u64, term: u64) {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    corruption(&several_logs(&store));
    let verified = on(&store, &["verify"]);
    assert_eq!(verified.code, LOST, "{verified}");

    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    let storage = open(&store).group(0).unwrap();
    assert_eq!(storage.last_index().unwrap(), last);
    assert_eq!(
        storage.hard_state().term,
        term,
        "the hard state does not fit the entries"
    );
    assert_eq!(
        storage.read_entries(1..last + 1, None).unwrap(),
        entries(1..last + 1, 1)
    );
}

#[test]
fn verify_accepts_several_logs() {
    let dir = tempfile::tempdir().unwrap();
    several_logs(dir.path());
    assert_eq!(on(dir.path(), &["verify"]).code, 0);
    assert_eq!(open(dir.path()).group(0).unwrap().last_index().unwrap(), 25);
}

#[test]
fn repair_drops_writes_after_missing_log() {
    assert_repair_keeps(|logs| fs::remove_file(&logs[1]).unwrap(), 15, 15);
    // The first log is known to be missing only from the sequence numbers in the MANIFEST.
    assert_repair_keeps(|logs| fs::remove_file(&logs[0]).unwrap(), 10, 1);
}

#[test]
fn repair_drops_writes_after_corruption() {
    assert_repair_keeps(|logs| common::flip_bit(&logs[0], 20), 10, 1);
    assert_repair_keeps(|logs| common::flip_bit(&logs[1], 400), 17, 17);
}

/// A zeroed end looks like preallocated space.
#[test]
fn repair_drops_writes_after_short_log() {
    let zero = |log: &PathBuf, from: usize| {
        let mut bytes = fs::read(log).unwrap();
        bytes[from..].fill(0);
        fs::write(log, bytes).unwrap();
    };
    assert_repair_keeps(|logs| zero(&logs[1], 0), 15, 15);
    assert_repair_keeps(|logs| zero(&logs[0], 0), 10, 1);
}

/// Creates a store whose second column family was never flushed, so that recovery needs an older
/// log that the MANIFEST knows. Returns that log.
fn families_flushed_apart(store: &Path) -> PathBuf {
    let mut options = StoreOptions::default();
    options.column_families = vec!["machine".to_owned()];
    drop(RaftStore::open_or_create(store, options).unwrap());
    let opened = open(store);
    opened.group(0).unwrap().append(&entries(1..11, 1)).unwrap();
    drop(opened);
    drop(open(store));

    let db = open_without_flush(store, &["default", "machine"]);
    let machine = db.cf_handle("machine").unwrap();
    db.put_cf(&machine, "key", "never flushed").unwrap();
    (11..16).for_each(|index| append(&db, index));
    write_to_all_families(&db);
    for &family in raft_rocks::COLUMN_FAMILIES {
        db.flush_cf(&db.cf_handle(family).unwrap()).unwrap();
    }
    append(&db, 16);
    write_to_all_families(&db);
    drop(db);

    let mut logs = files(store, ".log").into_iter();
    logs.find(|log| fs::metadata(log).unwrap().len() > 0)
        .unwrap()
}

/// Without the lost WAL, the flushed column families would be ahead of the unflushed one.
#[test]
fn repair_refuses_column_families_of_different_age() {
    let corruptions: [fn(&Path); 2] = [
        |log| common::flip_bit(log, 300),
        |log| fs::remove_file(log).unwrap(),
    ];
    for corruption in corruptions {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        corruption(&families_flushed_apart(&store));
        let before = contents(&store);

        let repaired = on(&store, &["repair", "--yes", "--accept-loss", "--json"]);
        assert_eq!(repaired.code, LOST, "{repaired}");
        assert_eq!(repaired.json()["outcome"], "impossible", "{repaired}");
        assert_eq!(contents(&store), before);
    }
}

/// Families that were flushed together are consistent. The MANIFEST knows the missing log.
#[test]
fn repair_keeps_tables_without_synced_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let log = families_flushed_apart(&store);
    let mut db = open_without_flush(&store, &["default", "machine"]);
    // Recovery needs the older logs until the next flush.
    db.drop_cf("machine").unwrap();
    drop(db);
    fs::remove_file(log).unwrap();

    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    let storage = open(&store).group(0).unwrap();
    assert_eq!(
        storage.read_entries(1..16, None).unwrap(),
        entries(1..16, 1)
    );
    assert_eq!(storage.last_index().unwrap(), 15);
}

/// A recycled log contains remains of an older one after its end.
#[test]
fn repair_reads_recycled_logs() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let mut options = StoreOptions::default();
    options.memtable_bytes = Some(64 << 10);
    options.recycle_wal = true;
    let opened = RaftStore::open_or_create(&store, options).unwrap();
    let storage = opened.group(0).unwrap();
    for index in 1..401 {
        storage
            .append(&common::entries_of(index..index + 1, 1, 1000))
            .unwrap();
    }
    drop((storage, opened));
    assert_eq!(on(&store, &["verify"]).code, 0);

    let newest = files(&store, ".log").pop().unwrap();
    common::flip_bit(&newest, 700);
    let verified = on(&store, &["verify"]);
    assert_eq!(verified.code, LOST, "{verified}");

    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    let storage = open(&store).group(0).unwrap();
    let last = storage.last_index().unwrap();
    assert!((300..400).contains(&last), "{last}");
    assert_eq!(
        storage.read_entries(1..last + 1, None).unwrap().len() as u64,
        last
    );
}
