//! The last indexes and commit indexes of a write share one *progress record*, until a write
//! *unpacks* these records into the keys of the states. A copy of an open store stands for a kill.

use std::path::Path;

use raft::eraftpb::HardState;
use raft_rocks::internal::record::{
    self, LastIndex, MetaRecord, Progress, ProgressEncoder, UncommitIndex,
};
use raft_rocks::internal::{STATE_COLUMN_FAMILY, ScrubPosition};
use raft_rocks::keys::{self, Meta};
use raft_rocks::rocksdb::{DB, IteratorMode};
use raft_rocks::{Error, RaftStore, StoreOptions};
use raft_rocks_testkit::fixtures::{assert_same_contents, describe};
use raft_rocks_testkit::{Records, scratch, settle, until_blocking};
use tempfile::TempDir;

use crate::common::{copy_live, entries, flushed_table, hard_state, tamper, unsynced};

const TERM: u64 = 2;
const VOTE: u64 = 3;
const GROUPS: [u64; 4] = [0, 1, 2, u64::MAX];

/// Creates the groups with the entry 1.
fn create(dir: &Path, options: StoreOptions, groups: &[u64]) -> RaftStore {
    let store = RaftStore::create(dir, options).unwrap();
    advance(&store, groups);
    store
}

/// Appends one entry to each group in one write, and commits the entry before it.
fn advance(store: &RaftStore, groups: &[u64]) {
    let mut batch = store.batch();
    for id in groups {
        let group = store.group(*id).unwrap();
        let index = group.log_range().end;
        let state = hard_state(TERM, VOTE, index - 1);
        let entries = entries(index..index + 1, TERM);
        batch = batch.push(group.batch().append(&entries).set_hard_state(&state));
    }
    batch.write().unwrap();
}

fn killed_copy(store: &RaftStore, dir: &TempDir) -> TempDir {
    let copy = scratch().unwrap();
    copy_live(store, dir.path(), copy.path());
    copy
}

#[track_caller]
fn assert_survives_a_kill(store: &RaftStore, dir: &TempDir) {
    let copy = killed_copy(store, dir);
    let recovered = RaftStore::open(&copy, unsynced()).unwrap();
    assert_same_contents(&describe(&recovered), &describe(store));
}

fn progress_numbers(db: &DB) -> Vec<u64> {
    let states = db.cf_handle(STATE_COLUMN_FAMILY).unwrap();
    let rows = db.iterator_cf(&states, IteratorMode::Start);
    Vec::from_iter(rows.filter_map(|row| keys::parse_progress(&row.unwrap().0)))
}

fn stored<R: MetaRecord>(db: &DB, group: u64) -> R {
    let bytes = Records(db).get(keys::meta(group, R::META)).unwrap();
    record::decode_meta(group, &bytes.unwrap()).unwrap()
}

/// Asserts that the keys of the groups are as after `advance` has appended the entry `last_index`.
#[track_caller]
fn assert_keys(db: &DB, groups: &[u64], last_index: u64) {
    let commit = last_index - 1;
    let last = LastIndex {
        last_index,
        last_term: TERM,
        commit,
    };

    for &group in groups {
        let state = HardState::from(&stored::<record::HardState>(db, group));
        assert_eq!(stored::<LastIndex>(db, group), last);
        assert_eq!(state, hard_state(TERM, VOTE, commit));
        assert_eq!(
            stored::<UncommitIndex>(db, group).uncommit_index,
            commit + 1
        );
    }
}

#[test]
fn write_of_many_groups_has_one_record_besides_its_entries() {
    let dir = scratch().unwrap();
    let groups = Vec::from_iter(1..=100);
    let store = create(dir.path(), unsynced(), &groups);
    let records = || store.raw_database().latest_sequence_number();

    let before = records();
    advance(&store, &groups);
    assert_eq!(records() - before, 101);

    // A commit index without entries takes the general path.
    let mut commits = store.batch();
    for id in groups {
        let group = store.group(id).unwrap();
        commits = commits.push(group.batch().set_hard_state(&hard_state(TERM, VOTE, 2)));
    }
    commits.write().unwrap();
    assert_eq!(records() - before, 102);
    assert_survives_a_kill(&store, &dir);
}

#[test]
fn group_zero_has_its_keys_after_each_write() {
    let dir = scratch().unwrap();
    let store = create(dir.path(), unsynced(), &GROUPS);

    for last_index in 2..5 {
        advance(&store, &GROUPS);
        assert_keys(store.raw_database(), &[0], last_index);
    }
    assert_eq!(progress_numbers(store.raw_database()), [0, 1, 2]);
}

#[test]
fn every_group_has_its_keys_after_a_close_or_a_drop() {
    let ends: [fn(RaftStore); 2] = [|store| store.close().unwrap(), drop];
    for end in ends {
        let dir = scratch().unwrap();
        let store = create(dir.path(), unsynced(), &GROUPS);
        advance(&store, &GROUPS);
        advance(&store, &GROUPS);

        // The second store only inherits its progress records.
        let copy = killed_copy(&store, &dir);
        end(store);
        end(RaftStore::open(&copy, unsynced()).unwrap());

        for dir in [&dir, &copy] {
            tamper(dir.path(), |db| {
                assert_keys(db, &GROUPS, 3);
                assert!(progress_numbers(db).is_empty());
            });
        }
    }
}

#[test]
fn seal_unpacks_the_records() {
    let dir = scratch().unwrap();
    let store = create(dir.path(), unsynced(), &GROUPS);
    advance(&store, &GROUPS);

    store.seal_segment().unwrap();
    assert_keys(store.raw_database(), &GROUPS, 2);
    assert!(progress_numbers(store.raw_database()).is_empty());

    advance(&store, &GROUPS);
    assert_eq!(progress_numbers(store.raw_database()), [1]);
    assert_survives_a_kill(&store, &dir);
}

/// More than 256 records show an order by the lowest byte. A flush comes at any moment, and each
/// recovered store goes on with the records that it has found.
#[test]
fn records_apply_in_order_across_flushes_and_kills() {
    let mut dir = scratch().unwrap();
    let mut store = create(dir.path(), unsynced(), &GROUPS);

    for _ in 0..3 {
        for write in 0..100 {
            advance(&store, &GROUPS[write % GROUPS.len()..]);
            if write == 50 {
                let db = store.raw_database();
                store.sync().unwrap();
                db.flush_cf(&db.cf_handle(STATE_COLUMN_FAMILY).unwrap())
                    .unwrap();
            }
        }

        let expected = describe(&store);
        let copy = killed_copy(&store, &dir);
        store = RaftStore::open(&copy, unsynced()).unwrap();
        dir = copy;
        assert_same_contents(&describe(&store), &expected);
    }
    assert_eq!(progress_numbers(store.raw_database()).len(), 300);
    store.close().unwrap();
}

/// Each change puts or deletes a state of group 1 that the earlier records also have.
#[test]
fn no_record_overrides_a_later_write_of_a_state() {
    let changes: [fn(&RaftStore); 5] = [
        |store| {
            let vote = hard_state(TERM + 1, 1, 3);
            store.group(1).unwrap().set_hard_state(&vote).unwrap();
        },
        |store| {
            let shorter_tail = entries(4..5, TERM + 1);
            store.group(1).unwrap().append(&shorter_tail).unwrap();
        },
        |store| {
            // The progress and the vote are parts of one write.
            let group = store.group(1).unwrap();
            let appended = entries(7..8, TERM);
            let vote = group.batch().set_hard_state(&hard_state(TERM + 1, 1, 3));
            let batch = store.batch().push(group.batch().append(&appended));
            batch.push(vote).write().unwrap();
        },
        |store| store.destroy_group(1).unwrap(),
        |store| {
            store.destroy_group(1).unwrap();
            advance(store, &[1]);
        },
    ];

    for change in changes {
        let dir = scratch().unwrap();
        let store = create(dir.path(), unsynced(), &GROUPS);
        (0..3).for_each(|_| advance(&store, &GROUPS));
        store
            .group(1)
            .unwrap()
            .append(&entries(5..7, TERM))
            .unwrap();

        change(&store);
        assert_survives_a_kill(&store, &dir);

        advance(&store, &[2]);
        assert_survives_a_kill(&store, &dir);
    }
}

/// The group votes, gets the entry of its new leader, commits it, and continues in that term.
#[test]
fn election_of_one_group_unpacks_no_group() {
    let dir = scratch().unwrap();
    let groups = Vec::from_iter(1..=100);
    let store = create(dir.path(), unsynced(), &groups);
    (0..2).for_each(|_| advance(&store, &groups));
    let group = store.group(1).unwrap();

    let steps = [
        (TERM + 1, 4..4, 2),
        (TERM + 1, 4..5, 2),
        (TERM + 1, 5..5, 4),
        (TERM + 1, 5..7, 4),
        // A vote comes with a commit index, and then an entry replaces the last one.
        (TERM + 2, 7..7, 5),
        (TERM + 2, 6..7, 5),
    ];
    for (term, indexes, commit) in steps {
        let before = store.stats().wal_bytes;
        let appended = entries(indexes, term);
        let state = hard_state(term, 1, commit);
        let batch = group.batch().append(&appended).set_hard_state(&state);
        batch.write().unwrap();

        let written_bytes = store.stats().wal_bytes - before;
        assert!(written_bytes < 1000, "{written_bytes} in term {term}");
        assert_survives_a_kill(&store, &dir);
    }

    store.seal_segment().unwrap();
    assert_keys(store.raw_database(), &groups[1..], 3);
    assert_survives_a_kill(&store, &dir);
}

/// The writes have no entries, and their progress records are far smaller than the states. The
/// store must still unpack them before that takes more than a memtable.
#[test]
fn unpacking_fits_in_a_memtable() {
    const MEMTABLE_BYTES: usize = 64 << 10;
    let dir = scratch().unwrap();
    let groups = Vec::from_iter(1..=1500);
    let mut options = unsynced();
    options.memtable_bytes = Some(MEMTABLE_BYTES as _);
    let store = create(dir.path(), options, &groups);
    store.seal_segment().unwrap();

    let mut largest_write = 0;
    let mut measure = |write: &dyn Fn()| {
        let before = store.stats().wal_bytes;
        write();
        largest_write = largest_write.max(store.stats().wal_bytes - before);
    };
    for id in groups {
        let group = store.group(id).unwrap();
        measure(&|| group.set_hard_state(&hard_state(TERM, VOTE, 1)).unwrap());
    }
    measure(&|| store.seal_segment().unwrap());

    assert!(largest_write < MEMTABLE_BYTES as u64, "{largest_write}");
    settle(&store);
    assert_survives_a_kill(&store, &dir);
}

/// The store replaces a corrupt SST file by writing all states again, which deletes the records.
#[test]
fn records_begin_anew_after_all_states_are_written_again() {
    let dir = scratch().unwrap();
    let store = create(dir.path(), unsynced(), &GROUPS);
    advance(&store, &GROUPS);
    store.sync().unwrap();
    let table = flushed_table(&store, STATE_COLUMN_FAMILY);
    let intact = std::fs::read(&table).unwrap();

    // The first block of the file has the records.
    let mut corrupt = intact.clone();
    corrupt[20] ^= 1;
    std::fs::write(&table, corrupt).unwrap();
    let written_bytes = store.stats().wal_bytes;
    assert!(store.scrub(&ScrubPosition::default(), u64::MAX).is_err());
    until_blocking("the states are written again", || {
        (store.stats().wal_bytes > written_bytes).then_some(())
    });

    advance(&store, &GROUPS);
    std::fs::write(&table, intact).unwrap();
    assert_eq!(progress_numbers(store.raw_database()), [1]);
    assert_survives_a_kill(&store, &dir);
}

/// Damages a killed store with the progress records 0 to 2, and returns the error of its open.
fn open_after(damage: impl FnOnce(&Records)) -> Error {
    let dir = scratch().unwrap();
    let store = create(dir.path(), unsynced(), &GROUPS);
    (0..3).for_each(|_| advance(&store, &GROUPS));

    let copy = killed_copy(&store, &dir);
    tamper(copy.path(), damage);
    RaftStore::open(&copy, unsynced()).unwrap_err()
}

#[track_caller]
fn assert_names_record(error: &Error, number: u64) {
    let key = format!("/progress/{number}");
    assert!(
        error.is_corruption() && error.to_string().contains(&key),
        "{error}"
    );
}

#[test]
fn open_refuses_a_corrupt_record() {
    for number in 0..3 {
        let key = keys::progress(number);
        let error = open_after(|db| {
            let mut record = db.get(key).unwrap().unwrap();
            *record.last_mut().unwrap() ^= 1;
            db.put(key, record).unwrap();
        });
        assert_names_record(&error, number);
    }
}

#[test]
fn open_refuses_a_gap_before_or_between_records() {
    for number in 0..2 {
        let error = open_after(|db| db.delete(keys::progress(number)).unwrap());
        assert_names_record(&error, number + 1);
    }
}

#[test]
fn open_refuses_a_record_that_lowers_an_index() {
    // The groups have the last index 4 and the commit index 3.
    for (last_index, commit) in [(3, 3), (4, 2)] {
        let mut encoder = ProgressEncoder::default();
        encoder.begin(3);
        encoder.push(1, Progress { last_index, commit });
        let record = encoder.finish(3).unwrap();

        let error = open_after(|db| db.put(keys::progress(3), record).unwrap());
        assert_names_record(&error, 3);
    }
}

/// The progress records must neither hide the corruption of a state, nor spread it.
#[test]
fn corrupt_state_below_a_record_stops_only_its_group() {
    for meta in [Meta::LastIndex, Meta::HardState, Meta::UncommitIndex] {
        let dir = scratch().unwrap();
        let store = create(dir.path(), unsynced(), &GROUPS);
        advance(&store, &GROUPS);

        let copy = killed_copy(&store, &dir);
        tamper(copy.path(), |db| db.put(keys::meta(1, meta), "x").unwrap());

        // The close of the first round unpacks the records.
        for _ in 0..2 {
            let store = RaftStore::open(&copy, unsynced()).unwrap();
            assert!(store.group(1).unwrap_err().is_corruption());
            assert_eq!(store.group(2).unwrap().log_range(), 1..3);
            store.close().unwrap();
        }
    }
}
