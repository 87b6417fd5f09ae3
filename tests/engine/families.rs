//! The column families of a store's own database.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use crate::common::{
    append_mib, compact_keeping, conf_state, copy_live, database_dir, entries, hard_state,
    snapshot, snapshot_files, tamper, unsynced,
};
use raft_rocks::internal::{Reason, STATE_COLUMN_FAMILY, ScrubPosition};
use raft_rocks::keys::{self, Meta};
use raft_rocks::rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use raft_rocks::rocksdb::{DB, IteratorMode, Options};
use raft_rocks::tools::{Change, Locked, View};
use raft_rocks::{Error, RaftStore};
use raft_rocks_testkit::{Records, scratch, until_blocking};

const FAMILIES: &[&str] = raft_rocks::COLUMN_FAMILIES;

/// Group 1 has a log and a snapshot file; group 2 has only voted.
fn make_store(dir: &Path) -> RaftStore {
    let store =
        RaftStore::open_or_create(dir, crate::common::with_snapshot_files(unsynced())).unwrap();
    let one = store.group(1).unwrap();
    one.append(&entries(1..4, 1)).unwrap();
    one.create_snapshot(2, &conf_state(&[1]), b"state").unwrap();
    let two = store.group(2).unwrap();
    two.set_hard_state(&hard_state(7, 3, 0)).unwrap();
    store
}

fn keys_in(store: &RaftStore, family: &str) -> Vec<String> {
    let db = store.raw_database();
    let rows = db.iterator_cf(&db.cf_handle(family).unwrap(), IteratorMode::Start);
    rows.map(|row| keys::display(&row.unwrap().0)).collect()
}

fn property(store: &RaftStore, family: &str, name: &str) -> u64 {
    let db = store.raw_database();
    let value = db.property_int_value_cf(&db.cf_handle(family).unwrap(), name);
    value.unwrap().unwrap()
}

/// Returns how much `read` adds to a counter of RocksDB.
fn counted(metric: PerfMetric, read: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    read();
    context.metric(metric)
}

#[test]
fn destruction_deletes_the_records_of_both_families() {
    let dir = scratch().unwrap();
    let store = make_store(dir.path());
    let key_counts: Vec<_> = FAMILIES
        .iter()
        .map(|family| keys_in(&store, family).len())
        .collect();
    assert_eq!(key_counts, [2, 11, 0, 3]);

    store.destroy_group(1).unwrap();

    assert_eq!(keys_in(&store, "default"), ["/format"]);
    assert!(keys_in(&store, raft_rocks_testkit::SEGMENT_FAMILY).is_empty());
    let states = keys_in(&store, STATE_COLUMN_FAMILY);
    assert!(states.len() == 5 && states.iter().all(|key| key.starts_with("/group/2/")));
    assert_eq!(store.groups().unwrap(), [2]);
    assert_eq!(store.group(1).unwrap().log_range(), 1..1);
}

/// One column family in turn is flushed alone, and the store is killed after a further write.
#[test]
fn crash_between_the_flushes_of_the_families_loses_nothing() {
    for family in FAMILIES {
        let dir = scratch().unwrap();
        let killed = scratch().unwrap();
        let store = make_store(dir.path());
        store.sync().unwrap();

        let db = store.raw_database();
        db.flush_cf(&db.cf_handle(family).unwrap()).unwrap();
        store.group(1).unwrap().append(&entries(3..6, 2)).unwrap();
        copy_live(&store, dir.path(), killed.path());

        let store = RaftStore::open_or_create(&killed, unsynced()).unwrap();
        let read = store.group(1).unwrap().read_entries(1..6, None).unwrap();
        assert_eq!(read, [entries(1..3, 1), entries(3..6, 2)].concat());
        assert_eq!(store.group(2).unwrap().hard_state(), hard_state(7, 3, 0));
    }
}

/// The state records of group 2 are deleted behind the back of an open store, which must still
/// answer from its copy in memory. A read from RocksDB would copy and sort the unsorted memtable of
/// the states.
#[test]
fn open_store_reads_no_state_from_rocksdb() {
    let dir = scratch().unwrap();
    drop(make_store(dir.path()));
    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();

    let records = Records(store.raw_database());
    for meta in Meta::STATES {
        records.delete(keys::meta(2, meta)).unwrap();
    }

    assert_eq!(store.group(2).unwrap().hard_state(), hard_state(7, 3, 0));
    store.group(3).unwrap().append(&entries(1..9, 1)).unwrap();
    assert_eq!(store.groups().unwrap(), [1, 2, 3]);
    let sizes = store.largest_groups(9).unwrap();
    assert!(sizes.iter().any(|of| (of.group, of.entries) == (3, 8)));
}

/// The scrub reads the column family of the states while its memtable is small. After about 4,200
/// votes the next pass skips this family, because a read would sort the memtable.
#[test]
fn scrub_does_not_sort_many_states_in_each_pass() {
    let dir = scratch().unwrap();
    make_store(dir.path()).close().unwrap();
    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();

    let from = ScrubPosition {
        family: STATE_COLUMN_FAMILY.to_owned(),
        key: Vec::new(),
    };
    let scrub = || assert_eq!(store.scrub(&from, 1).unwrap(), None);
    let reads_states = || counted(PerfMetric::BlockReadCount, scrub) > 0;
    assert!(reads_states() && reads_states());

    let two = store.group(2).unwrap();
    for term in 8..4200 {
        two.set_hard_state(&hard_state(term, 3, 0)).unwrap();
    }
    assert!(!reads_states());
}

/// Each column family but the default one is dropped in turn. An open that recreated the family of
/// the states would let group 2 vote twice in a term.
#[test]
fn open_refuses_a_database_without_the_family_of_the_states() {
    for family in &FAMILIES[1..] {
        let dir = scratch().unwrap();
        make_store(dir.path()).close().unwrap();

        #[allow(unused_mut, reason = "not needed with `multi-threaded-cf`")]
        let mut db = DB::open_cf(&Options::default(), database_dir(dir.path()), FAMILIES).unwrap();
        db.drop_cf(family).unwrap();
        drop(db);

        let error = RaftStore::open_or_create(&dir, unsynced()).unwrap_err();
        assert!(error.is_corruption(), "{error}");
    }
}

#[test]
fn corrupt_table_of_the_states_is_refused_by_open_and_view() {
    let dir = scratch().unwrap();
    let copies = scratch().unwrap();
    make_store(dir.path()).close().unwrap();

    let tables = tamper(dir.path(), |db| db.live_files().unwrap());
    let table = tables
        .iter()
        .find(|of| of.column_family_name == STATE_COLUMN_FAMILY);
    let path = database_dir(dir.path()).join(&table.unwrap().name[1..]);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(path, bytes).unwrap();

    assert!(
        RaftStore::open_or_create(&dir, unsynced())
            .unwrap_err()
            .is_corruption()
    );
    let view = View::open(dir.path(), None, copies.path()).unwrap();
    assert!(view.refusal().is_some_and(Error::is_corruption));
}

#[test]
fn group_without_any_state_is_refused_and_keeps_its_snapshot_file() {
    let dir = scratch().unwrap();
    let copies = scratch().unwrap();
    drop(make_store(dir.path()));

    let states = Meta::STATES.map(|meta| keys::meta(1, meta));
    tamper(dir.path(), |db| {
        states.iter().try_for_each(|key| db.delete(key))
    })
    .unwrap();

    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();
    assert!(store.group(1).unwrap_err().is_corruption());
    assert_eq!(snapshot_files(dir.path()).len(), 1);
    drop(store);

    let view = View::open(dir.path(), None, copies.path()).unwrap();
    assert_eq!(view.groups().unwrap(), [1, 2]);
}

/// Writes through a borrowed handle would bypass the sync marker. The borrowing store would also
/// miss the family of the states, and could vote twice.
#[test]
fn own_database_of_a_store_cannot_be_borrowed() {
    let dir = scratch().unwrap();
    drop(make_store(dir.path()));
    let options = Options::default();
    let path = database_dir(dir.path());
    let part = DB::open_cf_for_read_only(&options, &path, ["default"], false).unwrap();
    let whole = crate::common::application_database(&path, &[&FAMILIES[1..], &["kv"]].concat());

    for (db, family) in [
        (Arc::new(part), "default"),
        (Arc::clone(&whole), "default"),
        (whole, "kv"),
    ] {
        let before = db.latest_sequence_number();
        let opened = RaftStore::open_or_create_with_db(Arc::clone(&db), family, unsynced());
        crate::common::assert_refused(
            opened,
            raft_rocks::ErrorKind::InvalidInput,
            "RaftStore::open",
        );
        assert_eq!(db.latest_sequence_number(), before);
    }
}

#[test]
fn application_cannot_write_states() {
    let dir = scratch().unwrap();
    let one = make_store(dir.path()).group(1).unwrap();
    let error = one.batch().put(STATE_COLUMN_FAMILY, "key", "").write();
    assert!(matches!(error, Err(Error(Reason::ColumnFamily { .. }))));
}

/// One range deletion spans entries and state records, which are in different column families. A
/// scan must list the remaining keys in order, wherever its visitor stops.
#[test]
fn tools_read_and_delete_ranges_of_both_families() {
    let dir = scratch().unwrap();
    let copies = scratch().unwrap();
    drop(make_store(dir.path()));

    let low = keys::entry(1, 3);
    let range = Change::DeleteRange(low, keys::meta(2, Meta::LastIndex));
    let editor = Locked::take(dir.path()).unwrap().edit(None).unwrap();
    editor.write(&[range]).unwrap();
    drop(editor);

    let view = View::open(dir.path(), None, copies.path()).unwrap();
    let expected = [
        "/group/1/raft/conf_state",
        "/group/1/raft/entry/1",
        "/group/1/raft/entry/2",
        "/group/2/raft/last_index",
        "/group/2/raft/uncommit_index",
    ];
    for count in 1..=6 {
        let mut found = Vec::new();
        let visit = |key: &[u8], _: &[u8]| {
            found.push(keys::display(key));
            Ok(match found.len() == count {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            })
        };
        view.scan(b"/g", b"/h", visit).unwrap();
        assert_eq!(found, expected[..count.min(5)]);
    }
}

/// After the store has reclaimed the space of a compacted log, the memtable of the states must be
/// empty. Unflushed states would keep the WAL with the deleted entries alive.
#[test]
fn rewrite_flushes_the_states() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, unsynced().with_memtable_bytes(16 << 20)).unwrap();
    append_mib(&store.group(0).unwrap(), 8);
    store.close().unwrap();

    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();
    compact_keeping(&store.group(0).unwrap(), 1);

    until_blocking("the space returns", || {
        (store.disk_usage().unwrap().log_bytes < 1 << 20).then_some(())
    });
    let unflushed = "rocksdb.num-entries-active-mem-table";
    assert_eq!(property(&store, STATE_COLUMN_FAMILY, unflushed), 0);
}

/// Three groups share 30 SST files, and nothing is cached. Reads must return the latest version of
/// each entry, and a short read may load only a few blocks instead of one per file.
#[test]
fn reads_skip_the_segments_without_their_entries() {
    const TABLES: u64 = 30;
    const PER_TABLE: u64 = 200;

    let dir = scratch().unwrap();
    let options = || {
        unsynced()
            .with_memtable_bytes(64 << 20)
            .with_block_cache_bytes(0)
    };
    let store = RaftStore::open_or_create(&dir, options().with_entry_cache_bytes(0)).unwrap();
    let groups = [0, 1, 2].map(|id| store.group(id).unwrap());

    // Deleted entries, and in each table a tail that the next one replaces.
    groups[1].append(&entries(1..900, 1)).unwrap();
    store.seal_segment().unwrap();
    groups[1].apply_snapshot(&snapshot(1, 2, &[1], "")).unwrap();
    for group in [&groups[0], &groups[2]] {
        group.append(&entries(1..2, 2)).unwrap();
    }

    let term_at = |index: u64| 2 + (index - 2) / PER_TABLE;
    for first in (2..).step_by(PER_TABLE as usize).take(TABLES as usize) {
        let run = entries(first..first + PER_TABLE + 9, term_at(first));
        groups.iter().for_each(|group| group.append(&run).unwrap());
        store.seal_segment().unwrap();
    }

    let end = 2 + TABLES * PER_TABLE;
    for group in &groups {
        for range in [2..end, 255..257, 256..257, 3000..3100] {
            let at = |index| entries(index..index + 1, term_at(index));
            let expected: Vec<_> = range.clone().flat_map(at).collect();
            assert!(group.read_entries(range, None).unwrap() == expected);
        }
    }

    let read = || drop(groups[1].read_entries(3000..3010, None).unwrap());
    let blocks = counted(PerfMetric::BlockReadCount, read);
    assert!((1..=6).contains(&blocks), "{blocks}");

    let read = || assert!(groups[1].metadata_with_prefix("").unwrap().is_empty());
    assert!(counted(PerfMetric::BlockReadCount, read) <= 2);
}
