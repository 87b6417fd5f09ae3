//! The seven keys of group 0, as another program reads them from RocksDB.

use std::path::Path;

use raft_rocks::internal::record::{
    self, AppliedConfState, FirstIndex, HardState, LastIndex, MetaRecord, SnapshotRecord,
    UncommitIndex,
};
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{COLUMN_FAMILIES, RaftMachineStorage, RaftStore, Result};
use raft_rocks_testkit::scratch;

use crate::common::{
    application_database, conf_state, copy_live, database_dir, entries, hard_state, snapshot,
    unsynced, wal_files,
};

/// Each way to change the commit index, among other writes.
const WRITES: [fn(&RaftMachineStorage) -> Result<()>; 12] = [
    |log| log.initialize_with_conf_state(([1], [])),
    |log| log.append(&entries(1..9, 1)),
    |log| log.set_hard_state(&hard_state(1, 1, 1)),
    |log| log.set_hard_state(&hard_state(1, 1, 2)),
    |log| log.set_commit(3),
    |log| append(log, 4),
    |log| log.set_applied(5),
    |log| log.set_applied_and_conf_state(6, &conf_state(&[1, 2])),
    |log| log.create_snapshot(7, &conf_state(&[1, 2]), b"state"),
    |log| log.compact(5),
    |log| log.append(&entries(8..9, 2)),
    |log| log.apply_snapshot(&snapshot(20, 3, &[2, 3], "received")),
];

/// Appends one entry together with a commit index, as most `Ready`s do.
fn append(log: &RaftMachineStorage, commit: u64) -> Result<()> {
    let next = log.log_range().end;
    let state = hard_state(1, 1, commit);
    let new = entries(next..next + 1, 1);
    log.batch().append(&new).set_hard_state(&state).write()
}

/// Returns the value of a key from whichever column family has it.
fn raw(db: &DB, key: &[u8]) -> Option<Vec<u8>> {
    let mut families = COLUMN_FAMILIES.iter().filter_map(|of| db.cf_handle(of));
    families.find_map(|family| db.get_cf(&family, key).unwrap())
}

fn read<R: MetaRecord>(db: &DB, key: &str) -> R {
    record::decode_meta(0, &raw(db, key.as_bytes()).unwrap()).unwrap()
}

/// Asserts that the records in `db` match the state that `log` reports.
fn assert_keys(db: &DB, log: &RaftMachineStorage) {
    let range = log.log_range();
    let state = log.hard_state();
    let first: FirstIndex = read(db, "/raft/first_index");
    let last: LastIndex = read(db, "/raft/last_index");
    assert_eq!(first.first_index..last.last_index + 1, range);

    let uncommit: UncommitIndex = read(db, "/raft/uncommit_index");
    assert_eq!(uncommit.uncommit_index - 1, state.commit);
    assert_eq!(last.commit, state.commit);

    let hard: HardState = read(db, "/raft/hard_state");
    assert_eq!((hard.term, hard.vote), (state.term, state.vote));
    assert_eq!(hard.commit, state.commit);

    let conf: AppliedConfState = read(db, "/raft/conf_state");
    assert_eq!(conf.conf_state, (&log.conf_state()).into());
    assert_eq!(conf.applied, log.applied_index());

    if let Some(newest) = log.snapshot_metadata() {
        let stored: SnapshotRecord = read(db, "/raft/snapshot");
        assert_eq!((stored.index, stored.term), (newest.index, newest.term));
    }

    for entry in log.read_entries(range, None).unwrap() {
        let key = [&b"/raft/entry/"[..], &entry.index.to_be_bytes()].concat();
        let mut expected = Vec::new();
        record::encode_entry(0, &entry, &mut expected).unwrap();
        assert_eq!(raw(db, &key), Some(expected));
    }
}

fn read_only(store: &Path) -> DB {
    DB::open_cf_for_read_only(
        &Options::default(),
        database_dir(store),
        COLUMN_FAMILIES,
        false,
    )
    .unwrap()
}

#[test]
fn keys_hold_the_state_after_each_write_and_after_a_kill() {
    let dir = scratch().unwrap();
    let log = RaftMachineStorage::create(&dir, unsynced()).unwrap();

    for write in WRITES {
        write(&log).unwrap();
        assert_keys(log.store().raw_database(), &log);

        let killed = scratch().unwrap();
        copy_live(log.store(), dir.path(), killed.path());
        assert_keys(&read_only(killed.path()), &log);
    }
}

#[test]
fn keys_hold_the_state_in_a_borrowed_database() {
    let dir = scratch().unwrap();
    let db = application_database(&database_dir(dir.path()), &[]);
    let store = RaftStore::create_with_db(db, "default", unsynced()).unwrap();
    let log = store.group(0).unwrap();

    for write in WRITES {
        write(&log).unwrap();
        assert_keys(store.raw_database(), &log);
    }
}

/// An append that raises the commit index writes 68 more bytes in group 0. In other groups, the
/// progress record has that index anyway.
#[test]
fn new_commit_index_costs_two_records_only_in_group_zero() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let wal = wal_files(dir.path()).pop().unwrap();

    for (group, cost) in [(0, 68), (1, 0)] {
        let log = store.group(group).unwrap();
        // Measures the WAL bytes of three appends. The first also creates the group, the second
        // keeps the commit index, and the third raises it.
        let [_, unchanged, raised] = [1, 1, 2].map(|commit| {
            let before = wal.metadata().unwrap().len();
            append(&log, commit).unwrap();
            wal.metadata().unwrap().len() - before
        });
        assert_eq!(raised - unchanged, cost);
    }
}
