//! The column families of a store's own database.

mod borrowed;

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

/// The store's column families, in this order: `default` (format, snapshots and metadata), the
/// states (small records such as the hard state), the entries of group 0, and all other entries.
const FAMILIES: &[&str] = raft_rocks::COLUMN_FAMILIES;

/// Returns a store in which group 1 has entries 1 to 3 and a snapshot file. Group 2 has only voted,
/// for node 3 in term 7.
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

    // The store has the groups 1 and 2. Its four families hold, in this order:
    // - the format record and the snapshot;
    // - five state records per group, one that locates the entries of group 1, and one with the
    //   progress of that group;
    // - nothing, because this family is for the entries of group 0;
    // - the three entries of group 1.
    let key_counts: Vec<_> = FAMILIES
        .iter()
        .map(|family| keys_in(&store, family).len())
        .collect();
    assert_eq!(key_counts, [2, 12, 0, 3]);

    store.destroy_group(1).unwrap();

    // Only the format record and the five states of group 2 remain.
    assert_eq!(keys_in(&store, "default"), ["/format"]);
    assert!(keys_in(&store, raft_rocks_testkit::SEGMENT_FAMILY).is_empty());
    let states = keys_in(&store, STATE_COLUMN_FAMILY);
    assert_eq!(states.len(), 5);
    assert!(states.iter().all(|key| key.starts_with("/group/2/")));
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

    // The copy also serves the lists of groups, and includes a group that is created later.
    store.group(3).unwrap().append(&entries(1..9, 1)).unwrap();
    assert_eq!(store.groups().unwrap(), [1, 2, 3]);
    let sizes = store.largest_groups(9).unwrap();
    assert!(
        sizes
            .iter()
            .any(|size| size.group == 3 && size.entries == 8)
    );
}

/// The scrub verifies the column families by reading them. The memtable of the states is unsorted,
/// so each read has to sort it. Once it has more than 4,096 records, the scrub must skip this
/// family if it has read it recently.
#[test]
fn scrub_does_not_sort_many_states_in_each_pass() {
    let dir = scratch().unwrap();
    make_store(dir.path()).close().unwrap();
    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();

    let from = ScrubPosition {
        family: STATE_COLUMN_FAMILY.to_owned(),
        key: Vec::new(),
    };
    let bytes_max = 1;
    // `None` means that the pass has reached its end.
    let scrub = || assert_eq!(store.scrub(&from, bytes_max).unwrap(), None);
    let reads_states = || counted(PerfMetric::BlockReadCount, scrub) > 0;

    // While the memtable is small, even two passes in a row both read the states.
    assert!(reads_states());
    assert!(reads_states());

    // Group 2 is in term 7. Each vote in a later term adds to the memtable, which ends up with more
    // than 4,096 records.
    let two = store.group(2).unwrap();
    for term in 8..4200 {
        two.set_hard_state(&hard_state(term, 3, 0)).unwrap();
    }
    assert!(!reads_states());
}

/// One of the store's column families is dropped through RocksDB. The open must report corruption
/// instead of creating the family again: with an empty family of the states, for example, group 2
/// would forget its vote and could vote twice in a term.
#[test]
fn open_refuses_a_database_without_the_family_of_the_states() {
    // Skip the first family, `default`, which RocksDB cannot drop.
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

    // Flip a bit in an SST file of the states. RocksDB reports file names with a leading slash.
    let tables = tamper(dir.path(), |db| db.live_files().unwrap());
    let table = tables
        .iter()
        .find(|file| file.column_family_name == STATE_COLUMN_FAMILY);
    let path = database_dir(dir.path()).join(&table.unwrap().name[1..]);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    std::fs::write(path, bytes).unwrap();

    assert!(
        RaftStore::open_or_create(&dir, unsynced())
            .unwrap_err()
            .is_corruption()
    );

    // The read-only view of the tools still opens, and reports why the store does not.
    let view = View::open(dir.path(), None, copies.path()).unwrap();
    assert!(view.refusal().is_some_and(Error::is_corruption));
}

/// All state records of group 1 are deleted, but its entries and snapshot remain. The store must
/// treat the group as corrupt rather than new, and must not delete its snapshot file.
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

/// The application opens a store's own database with RocksDB, and passes it to
/// `open_or_create_with_db`. The call must be refused without a write. Such a store would bypass
/// the sync marker, and could vote twice because it would not read the family of the states.
#[test]
fn own_database_of_a_store_cannot_be_borrowed() {
    let dir = scratch().unwrap();
    drop(make_store(dir.path()));
    let options = Options::default();
    let path = database_dir(dir.path());

    // One handle has only `default`. The other has all families, and a new one of the application.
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

    // In key order, the range covers entry 3 and all later keys of group 1, and the keys of group 2
    // before `last_index`.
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

    // The visitor stops after `count` keys. With 6, the scan reaches its end first.
    for count in 1..=6 {
        let mut found = Vec::new();
        let visit = |key: &[u8], _: &[u8]| {
            found.push(keys::display(key));
            Ok(match found.len() == count {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            })
        };

        // These bounds include all keys that begin with `/group/`.
        view.scan(b"/g", b"/h", visit).unwrap();
        assert_eq!(found, expected[..count.min(expected.len())]);
    }
}

/// After the store has reclaimed the space of a compacted log, the memtable of the states must be
/// empty. Unflushed states would keep the WAL with the deleted entries alive.
#[test]
fn rewrite_flushes_the_states() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, unsynced().with_memtable_bytes(16 << 20)).unwrap();
    append_mib(&store.group(0).unwrap(), 8);

    // The close flushes the entries to an SST file, which the compaction below leaves almost
    // unused.
    store.close().unwrap();

    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();
    compact_keeping(&store.group(0).unwrap(), 1);

    until_blocking("the space returns", || {
        (store.disk_usage().unwrap().log_bytes < 1 << 20).then_some(())
    });
    let unflushed = "rocksdb.num-entries-active-mem-table";
    assert_eq!(property(&store, STATE_COLUMN_FAMILY, unflushed), 0);
}

/// The logs of three groups are spread over 30 segments (SST files of entries), which also contain
/// outdated versions of entries. Reads must return the latest version of each entry, and a short
/// read may load only a few blocks instead of one per segment.
#[test]
fn reads_skip_the_segments_without_their_entries() {
    const SEGMENTS: u64 = 30;
    const ENTRIES_PER_SEGMENT: u64 = 200;
    const REPLACED_TAIL: u64 = 9;

    // The memtable is so large that only `seal_segment` ends a segment. Without caches, each read
    // has to load its blocks from the files.
    let dir = scratch().unwrap();
    let options = || {
        unsynced()
            .with_memtable_bytes(64 << 20)
            .with_block_cache_bytes(0)
    };
    let store = RaftStore::open_or_create(&dir, options().with_entry_cache_bytes(0)).unwrap();
    let groups = [0, 1, 2].map(|id| store.group(id).unwrap());

    // Give group 1 a segment of outdated entries: a snapshot at index 1 of term 2 discards them.
    groups[1].append(&entries(1..900, 1)).unwrap();
    store.seal_segment().unwrap();
    groups[1].apply_snapshot(&snapshot(1, 2, &[1], "")).unwrap();

    // The other groups get an entry instead, so that all three logs continue at index 2.
    for group in [&groups[0], &groups[2]] {
        group.append(&entries(1..2, 2)).unwrap();
    }

    // Each segment has its own term, from term 2 on. It ends with a tail of extra entries, which
    // the first entries of the next segment replace.
    let term_at = |index: u64| 2 + (index - 2) / ENTRIES_PER_SEGMENT;
    for segment in 0..SEGMENTS {
        let first = 2 + segment * ENTRIES_PER_SEGMENT;
        let tail_end = first + ENTRIES_PER_SEGMENT + REPLACED_TAIL;
        let run = entries(first..tail_end, term_at(first));
        groups.iter().for_each(|group| group.append(&run).unwrap());
        store.seal_segment().unwrap();
    }

    // Read all segments, two ranges at index 256, where the last byte of the key wraps around, and
    // a range across the start of a segment at index 3002.
    let end = 2 + SEGMENTS * ENTRIES_PER_SEGMENT;
    for group in &groups {
        for range in [2..end, 255..257, 256..257, 3000..3100] {
            let at = |index| entries(index..index + 1, term_at(index));
            let expected: Vec<_> = range.clone().flat_map(at).collect();
            assert!(group.read_entries(range, None).unwrap() == expected);
        }
    }

    // These ten entries lie in two segments. A search of all segments would load 30 blocks or more.
    let read = || drop(groups[1].read_entries(3000..3010, None).unwrap());
    let blocks = counted(PerfMetric::BlockReadCount, read);
    assert!((1..=6).contains(&blocks), "{blocks}");

    // A scan of the group's metadata must not search the segments either.
    let read = || assert!(groups[1].metadata_with_prefix("").unwrap().is_empty());
    assert!(counted(PerfMetric::BlockReadCount, read) <= 2);
}
