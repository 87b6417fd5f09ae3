//! The versions of the storage format, each pinned by a stored fixture. Code that cannot read them,
//! or writes other records than the latest one for the same operations, fails here.
//!
//! `RAFT_ROCKS_WRITE_FIXTURE=<new directory> cargo test --test conformance format_fixture` wrote
//! the fixtures, 1 to 3 with the prost codec. They never change: a new format gets a new fixture.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::common::{
    copy_store, database_dir, entries, hard_state, raise_to_format_5, snapshot, unsynced,
};
use raft::Storage;
use raft::eraftpb::{ConfState, Entry, EntryType};
use raft_rocks::record::{AppliedConfState, SnapshotRecord};
use raft_rocks::rocksdb::{DB, IteratorMode, Options as RocksOptions};
use raft_rocks::{RaftStore, StoreOptions, keys, record};
use raft_rocks_testkit::Records;

const LARGE: usize = 3000;
const LATEST: u32 = record::STORE_VERSION;

fn fixture(name: &str) -> PathBuf {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    fixtures.join(name)
}

fn of_version(version: u32) -> PathBuf {
    fixture(&format!("format-{version}"))
}

/// Only stores of this version can have compressed entries.
fn is_compressed(version: u32) -> bool {
    version >= 3
}

fn open(dir: &Path, version: u32) -> RaftStore {
    let mut options = unsynced();
    options.compress_bytes_min = is_compressed(version).then_some(0);
    options.snapshot_inline_bytes_max = 1000;
    options.column_families = vec!["kv".to_owned()];
    RaftStore::open_or_create(dir, options).unwrap()
}

fn joint_conf_state() -> ConfState {
    let mut state = ConfState::from((vec![1, 2, 3], vec![4]));
    state.voters_outgoing = vec![1, 2, 300];
    state.learners_next = vec![300];
    state.auto_leave = true;
    state
}

/// Returns an entry of each type, one with a context, one with the deprecated flag, and one without
/// data.
fn entries_of_every_kind(version: u32) -> Vec<Entry> {
    let mut all = entries(4..9, 3);
    all[0].set_entry_type(EntryType::EntryConfChange);
    all[1].set_entry_type(EntryType::EntryConfChangeV2);
    all[2].context = b"a context".to_vec().into();
    all[3].sync_log = true;
    all[4].data = Vec::new().into();
    if is_compressed(version) {
        all[2].data = vec![b'x'; LARGE].into();
    }
    all
}

/// Writes all kinds of records: group 0 with a joint configuration, a truncated tail and a small
/// snapshot; group 7 with a large received snapshot. Some are in a table, the others in the log.
fn write(dir: &Path, version: u32) {
    let store = open(dir, version);
    let zero = store.group(0).unwrap();
    zero.initialize_with_conf_state((vec![1, 2, 3], vec![]))
        .unwrap();
    zero.append(&entries(1..12, 2)).unwrap();
    zero.append(&entries_of_every_kind(version)).unwrap();
    zero.set_hard_state(&hard_state(3, 2, 7)).unwrap();
    drop((zero, store));

    let store = open(dir, version);
    let zero = store.group(0).unwrap();
    zero.set_applied_and_conf_state(6, &joint_conf_state())
        .unwrap();
    zero.create_snapshot(
        3,
        &ConfState::from((vec![1, 2, 3], vec![])),
        b"a small state",
    )
    .unwrap();
    zero.compact(4).unwrap();
    zero.batch()
        .put("kv", "key", "value")
        .set_applied(7)
        .write()
        .unwrap();
    let seven = store.group(7).unwrap();
    let received = snapshot(100, 9, &[7, 8], vec![0x5a; LARGE]);
    seven
        .batch()
        .apply_snapshot(&received)
        .put_metadata("name", "value")
        .append(&entries(101..103, 9))
        .write()
        .unwrap();
    drop((zero, seven));
    // Unlike a close, this leaves records in the write-ahead log.
    store.sync().unwrap();
}

fn check(dir: &Path, version: u32) {
    // Compressed entries are read without the option.
    let store = open(dir, 2);
    assert_eq!(store.groups().unwrap(), [0, 7]);
    let zero = store.group(0).unwrap();
    assert_eq!(
        (
            zero.log_range().start,
            zero.last_index().unwrap(),
            zero.applied_index()
        ),
        (4, 8, 7)
    );
    assert_eq!(zero.term_at(3).unwrap(), 2);
    assert_eq!((zero.hard_state().commit, zero.log_range().end), (7, 9));
    assert_eq!(
        zero.read_entries(4..9, None).unwrap(),
        entries_of_every_kind(version)
    );
    assert_eq!(zero.hard_state(), hard_state(3, 2, 7));
    assert_eq!(zero.conf_state(), joint_conf_state());
    let snapshot = zero.snapshot_metadata().unwrap();
    assert_eq!((snapshot.index, snapshot.term), (3, 2));
    assert_eq!(
        snapshot.get_conf_state(),
        &ConfState::from((vec![1, 2, 3], vec![]))
    );
    assert_eq!(
        store.database().get("kv", "key").unwrap().unwrap(),
        b"value"
    );

    let seven = store.group(7).unwrap();
    assert_eq!(
        (
            seven.log_range().start,
            seven.last_index().unwrap(),
            seven.term_at(100).unwrap()
        ),
        (101, 102, 9)
    );
    assert_eq!(
        seven.read_entries(101..103, None).unwrap(),
        entries(101..103, 9)
    );
    assert_eq!(
        (seven.hard_state().term, seven.hard_state().commit),
        (9, 100)
    );
    assert_eq!(seven.creation_id().unwrap() == [0; 16], version < 4);
    let value = (version >= 4).then(|| b"value".to_vec());
    assert_eq!(seven.metadata("name").unwrap(), value);
    let mut data = Vec::new();
    seven
        .open_snapshot()
        .unwrap()
        .unwrap()
        .read_to_end(&mut data)
        .unwrap();
    assert_eq!(data, vec![0x5a; LARGE]);
}

fn open_for_reading(dir: &Path) -> DB {
    let (options, path) = (RocksOptions::default(), database_dir(dir));
    let families = DB::list_cf(&options, &path).unwrap();
    DB::open_cf_for_read_only(&options, path, families, false).unwrap()
}

/// Returns all records, without the random ids and the number in the name of the snapshot
/// file.
fn records(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let db = open_for_reading(dir);
    let mut all: BTreeMap<String, Vec<u8>> = Records(&db)
        .all()
        .unwrap()
        .into_iter()
        .map(|(key, value)| (keys::display(&key), value.into_vec()))
        .collect();
    assert!(all.remove("/format").is_some());
    for (group, key) in [(0, "/raft/conf_state"), (7, "/group/7/raft/conf_state")] {
        let bytes = all.get_mut(key).unwrap();
        let mut decoded: AppliedConfState = record::decode_meta(group, bytes).unwrap();
        assert!(decoded.creation_id.take().is_some());
        *bytes = record::encode_meta(group, &decoded);
    }
    let named = all.get_mut("/group/7/raft/snapshot").unwrap();
    let mut decoded: SnapshotRecord = record::decode_meta(7, named).unwrap();
    decoded.file.as_mut().unwrap().name.clear();
    *named = record::encode_meta(7, &decoded);
    all
}

#[test]
fn store_of_every_version_opens_with_its_contents() {
    if let Some(dir) = std::env::var_os("RAFT_ROCKS_WRITE_FIXTURE") {
        return write(Path::new(&dir), LATEST);
    }
    for version in 2..=LATEST {
        let dir = tempfile::tempdir().unwrap();
        copy_store(&of_version(version), dir.path());
        // A store of format 5 can still have the records of its first format.
        if version < 5 {
            raise_to_format_5(dir.path());
        }
        check(dir.path(), version);
        check(dir.path(), version);
        // An older version would miss commits.
        let db = open_for_reading(dir.path());
        let format = record::decode_format(&db.get(keys::FORMAT).unwrap().unwrap()).unwrap();
        assert_eq!(
            (format.version, format.has_state_family, format.has_segments),
            (LATEST, true, true)
        );
        let mut keys = db.iterator(IteratorMode::Start).map(|row| row.unwrap().0);
        assert!(keys.all(|key| keys::state_of(&key).is_none()));
    }
}

#[test]
fn nearly_full_disk_postpones_the_move_of_the_states() {
    let dir = tempfile::tempdir().unwrap();
    copy_store(&of_version(4), dir.path());
    raise_to_format_5(dir.path());
    // No disk has space for four of these.
    let store = RaftStore::open_or_create(&dir, unsynced().with_memtable_bytes(1 << 50)).unwrap();
    store.group(9).unwrap().append(&entries(1..3, 1)).unwrap();
    let last_index = keys::meta(9, keys::Meta::LastIndex);
    assert!(store.raw_database().get(last_index).unwrap().is_some());
    store.destroy_group(9).unwrap();
    drop(store);
    check(dir.path(), 4);
}

/// The upgrade of the format record failed on such a database.
#[test]
fn read_only_database_of_an_older_version_is_read() {
    let dir = tempfile::tempdir().unwrap();
    copy_store(&of_version(3), dir.path());
    raise_to_format_5(dir.path());
    let db = open_for_reading(dir.path()).into();
    // The fixture has no OPTIONS file.
    let options = StoreOptions::default().with_accepted_db_options(["OPTIONS"]);
    let store = RaftStore::open_or_create_with_db(db, "default", options).unwrap();
    assert_eq!(store.group(0).unwrap().log_range(), 4..9);
}

/// The fixture has format 6, and was written with RocksDB 10.4.2.
#[test]
fn store_opened_by_older_rocksdb_opens_with_its_contents() {
    let dir = tempfile::tempdir().unwrap();
    copy_store(&fixture("rocksdb-10.4"), dir.path());
    check(dir.path(), 6);
}

#[test]
fn operations_write_the_records_of_the_fixture() {
    let (new, old) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    write(new.path(), LATEST);
    check(new.path(), LATEST);
    copy_store(&of_version(LATEST), old.path());
    let extents = |dir: &Path| Records(&open_for_reading(dir)).extents().unwrap();
    assert_eq!(extents(new.path()), extents(old.path()));
    let (new, old) = (records(new.path()), records(old.path()));
    assert!(old.len() >= 18, "{:?}", old.keys());
    assert_eq!(new, old);
}

#[test]
fn store_before_format_5_is_refused_unchanged() {
    for version in 1..5 {
        let dir = tempfile::tempdir().unwrap();
        copy_store(&of_version(version), dir.path());
        let files = || -> BTreeMap<_, _> {
            let files = std::fs::read_dir(database_dir(dir.path())).unwrap();
            let paths = files.map(|file| file.unwrap().path());
            paths
                .map(|path| (path.clone(), std::fs::read(path).unwrap()))
                .collect()
        };
        let before = files();
        let error = RaftStore::open_or_create(&dir, StoreOptions::default()).unwrap_err();
        assert_eq!(error.kind(), raft_rocks::ErrorKind::Unsupported, "{error}");
        assert!(error.to_string().contains("a7b9baf"), "{error}");
        assert!(files() == before, "format {version}");
    }
}
