//! The storage format, pinned by a stored fixture. Code that cannot read it, or writes other records
//! for the same operations, fails here.
//!
//! `RAFT_ROCKS_WRITE_FIXTURE=<new directory> cargo test --test conformance format_fixture` writes a
//! fixture. That of a released format never changes.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::common::{copy_store, database_dir, entries, hard_state, snapshot, unsynced};
use raft::Storage;
use raft::eraftpb::{ConfState, Entry, EntryType};
use raft_rocks::internal::record;
use raft_rocks::internal::record::{AppliedConfState, FirstIndex, SnapshotRecord};
use raft_rocks::rocksdb::{DB, Options as RocksOptions};
use raft_rocks::{RaftStore, keys};
use raft_rocks_testkit::Records;

/// The bytes of the large entry and of the large snapshot. They exceed the limit for inline
/// snapshots in [`open`], so the snapshot becomes a file.
const LARGE: usize = 3000;

fn fixture(name: &str) -> PathBuf {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    fixtures.join(name)
}

fn open(dir: &Path, compresses: bool) -> RaftStore {
    let mut options = unsynced();
    options.compress_bytes_min = compresses.then_some(0);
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
fn entries_of_every_kind() -> Vec<Entry> {
    let mut all = entries(4..9, 3);
    all[0].set_entry_type(EntryType::EntryConfChange);
    all[1].set_entry_type(EntryType::EntryConfChangeV2);
    all[2].context = b"a context".to_vec().into();
    all[3].sync_log = true;
    all[4].data = Vec::new().into();
    all[2].data = vec![b'x'; LARGE].into();
    all
}

/// Writes all kinds of records. Group 0 gets a joint configuration, a truncated tail and a small
/// snapshot, and group 7 a large received snapshot. The store is reopened in between, so that some
/// records are in SST files and the others in the WAL.
fn write(dir: &Path) {
    let compresses = true;
    let store = open(dir, compresses);
    let zero = store.group(0).unwrap();
    zero.initialize_with_conf_state((vec![1, 2, 3], vec![]))
        .unwrap();

    // The entries 4 to 8 of term 3 replace the entries 4 to 11 of term 2.
    zero.append(&entries(1..12, 2)).unwrap();
    zero.append(&entries_of_every_kind()).unwrap();
    zero.set_hard_state(&hard_state(3, 2, 5)).unwrap();
    drop((zero, store));

    let store = open(dir, compresses);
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

    // Group 7 receives a snapshot at index 100 and term 9, and the two entries after it.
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

/// Asserts that a store has the contents that `write` produces.
fn check(dir: &Path) {
    // Compressed entries are read without the option.
    let compresses = false;
    let store = open(dir, compresses);
    assert_eq!(store.groups().unwrap(), [0, 7]);

    // Group 0 was compacted to index 4. Applying entry 7 has also raised its commit index.
    let zero = store.group(0).unwrap();
    assert_eq!(zero.log_range().start, 4);
    assert_eq!(zero.last_index().unwrap(), 8);
    assert_eq!(zero.applied_index(), 7);
    assert_eq!(zero.term_at(3).unwrap(), 2);
    assert_eq!(zero.hard_state().commit, 7);
    assert_eq!(zero.log_range().end, 9);
    assert_eq!(
        zero.read_entries(4..9, None).unwrap(),
        entries_of_every_kind()
    );
    assert_eq!(zero.hard_state(), hard_state(3, 2, 7));
    assert_eq!(zero.conf_state(), joint_conf_state());

    let snapshot = zero.snapshot_metadata().unwrap();
    assert_eq!(snapshot.index, 3);
    assert_eq!(snapshot.term, 2);
    assert_eq!(
        snapshot.get_conf_state(),
        &ConfState::from((vec![1, 2, 3], vec![]))
    );
    assert_eq!(
        store.database().get("kv", "key").unwrap().unwrap(),
        b"value"
    );

    // Group 7 has its term and commit index from the received snapshot.
    let seven = store.group(7).unwrap();
    assert_eq!(seven.log_range().start, 101);
    assert_eq!(seven.last_index().unwrap(), 102);
    assert_eq!(seven.term_at(100).unwrap(), 9);
    assert_eq!(
        seven.read_entries(101..103, None).unwrap(),
        entries(101..103, 9)
    );
    assert_eq!(seven.hard_state().term, 9);
    assert_eq!(seven.hard_state().commit, 100);
    assert_ne!(seven.creation_id().unwrap(), [0; 16]);
    let value = Some(b"value".to_vec());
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
    let options = RocksOptions::default();
    let path = database_dir(dir);
    let families = DB::list_cf(&options, &path).unwrap();
    DB::open_cf_for_read_only(&options, path, families, false).unwrap()
}

/// Returns all records without the parts that can differ between two runs: the format record, the
/// random creation ids, and the name of the snapshot file. The former members are optional, and are
/// left out too.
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

    let first = all.get_mut("/raft/first_index").unwrap();
    let mut decoded: FirstIndex = record::decode_meta(0, first).unwrap();
    decoded.former_members.clear();
    *first = record::encode_meta(0, &decoded);

    let named = all.get_mut("/group/7/raft/snapshot").unwrap();
    let mut decoded: SnapshotRecord = record::decode_meta(7, named).unwrap();
    decoded.file.as_mut().unwrap().name.clear();
    *named = record::encode_meta(7, &decoded);
    all
}

/// The stored fixtures must open with all their data.
///
/// RocksDB 11.8 has written `format-7` and `format-8`. RocksDB 10.4.2 has written `rocksdb-10.4`,
/// except for its sync marker and the last record of its WAL, which raises the format version.
#[test]
fn fixtures_open_with_their_contents() {
    if let Some(dir) = std::env::var_os("RAFT_ROCKS_WRITE_FIXTURE") {
        return write(Path::new(&dir));
    }

    for name in ["format-7", "format-8", "rocksdb-10.4"] {
        let dir = tempfile::tempdir().unwrap();
        copy_store(&fixture(name), dir.path());

        // The second check reads the files that the first open and close have left.
        check(dir.path());
        check(dir.path());
    }
}

/// The current code repeats the operations that made the fixture, and must write the same records.
#[test]
fn operations_write_the_records_of_the_fixture() {
    let new = tempfile::tempdir().unwrap();
    let old = tempfile::tempdir().unwrap();
    write(new.path());
    check(new.path());
    copy_store(&fixture("format-7"), old.path());

    // The extents say which segment holds which entries.
    let extents = |dir: &Path| Records(&open_for_reading(dir)).extents().unwrap();
    assert_eq!(extents(new.path()), extents(old.path()));

    let new = records(new.path());
    let old = records(old.path());

    // The minimum keeps the comparison from passing because no records were read.
    assert!(old.len() >= 18, "{:?}", old.keys());
    assert_eq!(new, old);
}
