//! Groups, application data, and databases of the application.

use std::sync::Arc;

use crate::common::{self, conf_state, entries, hard_state, snapshot, snapshot_files, unsynced};
use raft::Storage;
use raft_rocks::internal::Reason;
use raft_rocks::rocksdb::{self, DB, PrefixRange};
use raft_rocks::{Error, RaftMachineStorage, RaftStore, StoreOptions};

const GROUPS: [u64; 5] = [0, 1, 2, 1 << 40, u64::MAX];

fn with_family(name: &str) -> StoreOptions {
    let mut options = unsynced();
    options.column_families = vec![name.to_owned()];
    options
}

#[test]
fn groups_are_independent_and_listed() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(store.groups().unwrap(), [0_u64; 0]);

    // The groups get logs of different lengths, and vote for their own id. Group 0 votes for node
    // 1, because 0 means no vote.
    for (nth, id) in GROUPS.into_iter().enumerate() {
        let group = store.group(id).unwrap();
        assert_eq!(group.last_index().unwrap(), 0, "group {id} is not empty");
        group.append(&entries(1..3 + nth as u64, 1)).unwrap();
        group.set_hard_state(&hard_state(1, id.max(1), 1)).unwrap();
    }

    drop(store);
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(store.groups().unwrap(), GROUPS);
    for (nth, id) in GROUPS.into_iter().enumerate() {
        let group = store.group(id).unwrap();
        assert_eq!(group.group_id(), id);
        assert_eq!(group.last_index().unwrap(), 2 + nth as u64);
        assert_eq!(group.hard_state().vote, id.max(1));
    }
}

/// Small rows must take less than three times their own size in the memtable.
#[test]
fn rows_of_the_application_take_little_memory_beside_their_bytes() {
    const ROWS: u64 = 10_000;
    const ROW_BYTES: u64 = 40;
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), with_family("rows")).unwrap();

    let mut batch = storage.batch();
    for number in 0..ROWS {
        // A key of 5 + 35 digits and an empty value add up to `ROW_BYTES`.
        batch = batch.put("rows", format!("{number:05}{:035}", 0), "");
    }
    batch.write().unwrap();

    let database = storage.store().raw_database();
    let family = database.cf_handle("rows").unwrap();
    let used = database.property_int_value_cf(&family, "rocksdb.cur-size-active-mem-table");
    let used = used.unwrap().unwrap();
    assert!(used < 3 * ROWS * ROW_BYTES, "{used} bytes for {ROWS} rows");
}

#[test]
fn unwritten_group_is_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    store.group(7).unwrap().append(&[]).unwrap();
    assert_eq!(store.groups().unwrap(), [0_u64; 0]);
}

#[test]
fn handles_of_a_group_share_its_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let one = store.group(3).unwrap();
    let other = store.group(3).unwrap();

    one.append(&entries(1..5, 1)).unwrap();
    assert_eq!(other.last_index().unwrap(), 4);
}

#[test]
fn destroyed_group_is_deleted_and_its_handles_fail() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    for id in GROUPS {
        let group = store.group(id).unwrap();
        group.append(&entries(1..100, 1)).unwrap();
        // A snapshot of more than 64 KiB is stored in a file.
        group
            .create_snapshot(50, &conf_state(&[1]), &[1; 100_000])
            .unwrap();
    }

    for id in [0, 1 << 40, u64::MAX] {
        let held = store.group(id).unwrap();
        store.destroy_group(id).unwrap();
        assert!(matches!(
            held.append(&entries(100..101, 1)),
            Err(Error(Reason::GroupDestroyed { .. }))
        ));
        assert!(matches!(
            held.read_entries(1..5, None),
            Err(Error(Reason::GroupDestroyed { .. }))
        ));
    }

    assert_eq!(store.groups().unwrap(), [1, 2]);
    assert_eq!(snapshot_files(dir.path()).len(), 2);

    // Destroying a group that never existed is no error.
    store.destroy_group(77).unwrap();

    // The id of a destroyed group can be used again, and the new group starts empty.
    let recreated = store.group(0).unwrap();
    assert_eq!(recreated.log_range().start, 1);
    assert_eq!(recreated.last_index().unwrap(), 0);
    assert_eq!(recreated.hard_state().term, 0);
    recreated.append(&entries(1..3, 1)).unwrap();

    drop((recreated, store));
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(store.groups().unwrap(), [0, 1, 2]);
    assert_eq!(store.group(0).unwrap().last_index().unwrap(), 2);
}

#[test]
fn application_data_and_applied_index_are_one_write() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), with_family("kv")).unwrap();
    storage.append(&entries(1..5, 1)).unwrap();

    storage
        .batch()
        .put("kv", "x", "1")
        .put("kv", "y", "2")
        .set_applied(2)
        .write()
        .unwrap();
    storage
        .batch()
        .delete("kv", "y")
        .set_applied(3)
        .write()
        .unwrap();

    // Index 9 is after the end of the log, so the row of this batch must not be written either.
    let refused = storage
        .batch()
        .put("kv", "x", "lost")
        .set_applied(9)
        .write();
    assert!(matches!(
        refused,
        Err(Error(Reason::Unavailable { index: 9, last: 4 }))
    ));
    drop(storage);

    // The options need not name an existing column family.
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let db = storage.store().database();
    assert_eq!(db.get("kv", "x").unwrap().unwrap(), b"1");
    assert_eq!(db.get("kv", "y").unwrap(), None);
    assert_eq!(storage.applied_index(), 3);
    // An applied entry is committed, so `set_applied` has raised the commit index too.
    assert_eq!(storage.hard_state().commit, 3);
}

#[test]
fn application_cannot_write_to_the_raft_family() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();

    let raft_family = storage
        .batch()
        .put("default", "/raft/hard_state", "x")
        .write()
        .unwrap_err();
    assert!(
        matches!(&raft_family, Error(Reason::ColumnFamily { family }) if family == "default"),
        "{raft_family}"
    );

    let missing = storage.batch().put("kv", "k", "v").write().unwrap_err();
    assert!(
        matches!(&missing, Error(Reason::ColumnFamily { family }) if family == "kv"),
        "{missing}"
    );
}

/// Opens a database of the application with the column families `raft` and `mine`.
fn foreign_database(dir: &std::path::Path) -> Arc<DB> {
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // With a prefix extractor and its filter, a plain seek can skip keys with another prefix. The
    // store must find all its records nevertheless.
    options.set_prefix_extractor(rocksdb::SliceTransform::create_fixed_prefix(15));
    options.set_memtable_prefix_bloom_ratio(0.2);
    let families = ["raft", "mine"].map(|name| (name, options.clone()));
    Arc::new(DB::open_cf_with_opts(&options, dir, families).unwrap())
}

/// The store uses the family `raft` of the application's database; a family that does not exist is
/// refused. Each group appends 99 entries, applies and compacts 40, and writes one row to the
/// family `mine`. All of this must survive a reopen.
#[test]
fn store_works_in_a_family_of_the_application() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("application");
    let db = foreign_database(&path);

    let missing =
        RaftStore::open_or_create_with_db(Arc::clone(&db), "nope", unsynced()).unwrap_err();
    assert!(
        matches!(
            missing,
            Error(Reason::InvalidArgument {
                field: "column_family",
                ..
            })
        ),
        "{missing}"
    );

    let store = RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();
    for id in GROUPS {
        let group = store.group(id).unwrap();
        group.append(&entries(1..100, 1)).unwrap();
        group
            .batch()
            .put("mine", id.to_be_bytes(), "state")
            .set_applied(40)
            .write()
            .unwrap();
        group
            .create_snapshot(40, &conf_state(&[1]), &[5; 100_000])
            .unwrap();
        group.compact(41).unwrap();
    }
    assert_eq!(store.groups().unwrap(), GROUPS);
    drop((store, db));

    let db = foreign_database(&path);
    let store = RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();
    assert_eq!(store.groups().unwrap(), GROUPS);
    for id in GROUPS {
        let group = store.group(id).unwrap();
        assert_eq!(group.log_range().start, 41);
        assert_eq!(group.last_index().unwrap(), 99);
        assert_eq!(group.applied_index(), 40);
        assert_eq!(group.read_entries(41..100, None).unwrap().len(), 100 - 41);
    }
    assert_eq!(
        db.iterator_cf(&db.cf_handle("mine").unwrap(), rocksdb::IteratorMode::Start)
            .count(),
        GROUPS.len()
    );
}

/// An option of the application's database, and how to set it.
type Case = (&'static str, fn(&mut rocksdb::Options));

/// The application's column family has an option under which RocksDB would reorder, hide or delete
/// records. The error must name the option, although the family's name needs escaping in the
/// `OPTIONS` file.
#[test]
fn open_refuses_options_that_lose_records() {
    const FAMILY: &str = "raft:1#\\";
    let cases: [Case; 4] = [
        ("comparator", |options| {
            options.set_comparator(c"reverse", Box::new(|a, b| b.cmp(a)));
        }),
        ("table_factory", |options| {
            options.set_plain_table_factory(&rocksdb::PlainTableFactoryOptions {
                user_key_length: 0,
                bloom_bits_per_key: 10,
                hash_table_ratio: 0.75,
                index_sparseness: 16,
                huge_page_tlb_size: 0,
                encoding_type: rocksdb::KeyEncodingType::Plain,
                full_scan_mode: false,
                store_index_in_file: false,
            });
            options.set_prefix_extractor(rocksdb::SliceTransform::create_fixed_prefix(4));
        }),
        ("compaction_style", |options| {
            options.set_compaction_style(rocksdb::DBCompactionStyle::Fifo);
        }),
        ("compaction_filter", |options| {
            options.set_compaction_filter(c"drops", |_, _, _| rocksdb::CompactionDecision::Remove);
        }),
    ];

    for (name, set) in cases {
        let dir = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        set(&mut options);
        let open = || {
            let families = [(FAMILY, options.clone())];
            DB::open_cf_with_opts(&options, dir.path(), families).unwrap()
        };
        let db = Arc::new(open());

        let error =
            RaftStore::open_or_create_with_db(Arc::clone(&db), FAMILY, unsynced()).unwrap_err();
        let Error(Reason::InvalidArgument {
            field: "column_family",
            reason,
        }) = &error
        else {
            panic!("{name}: {error}");
        };
        assert!(reason.contains(name), "{error}");

        // Nothing was written, and the database can still be opened.
        assert_eq!(db.latest_sequence_number(), 0, "{name}");
        drop(db);
        drop(open());
    }
}

#[test]
fn open_refuses_a_family_with_other_data() {
    let dir = tempfile::tempdir().unwrap();
    let db = foreign_database(dir.path());
    db.put_cf(&db.cf_handle("mine").unwrap(), "foreign key", "value")
        .unwrap();

    let error = RaftStore::open_or_create_with_db(Arc::clone(&db), "mine", unsynced()).unwrap_err();
    let Error(Reason::Corruption { found, .. }) = &error else {
        panic!("{error}");
    };
    assert!(found.contains("foreign key"), "{error}");
}

/// Four groups replace their entries from index 150 on. Reads must return the same log whether the
/// cache holds none, some or all of the entries.
#[test]
fn reads_are_independent_of_the_cache_budget() {
    for budget in [0, 10_000, 1 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let mut options = unsynced();
        options.entry_cache_bytes = Some(budget);
        let store = RaftStore::open_or_create(dir.path(), options).unwrap();
        for id in 0..4 {
            store
                .group(id)
                .unwrap()
                .append(&entries(1..200, 1))
                .unwrap();
        }

        for id in 0..4 {
            let group = store.group(id).unwrap();
            group.append(&entries(150..180, 2)).unwrap();
            let mut expected = entries(1..150, 1);
            expected.extend(entries(150..180, 2));
            assert_eq!(
                group.read_entries(1..180, None).unwrap(),
                expected,
                "budget {budget}"
            );
            // Entry 170 is at position 169, because the log starts at index 1.
            assert_eq!(group.read_entries(170..180, None).unwrap(), expected[169..]);
        }
    }
}

/// One thread replaces tails, compacts and installs snapshots. A concurrent reader must see the log
/// before or after each write, never a mixture.
#[test]
fn readers_see_whole_states_during_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.entry_cache_bytes = Some(0);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries(1..50, 1)).unwrap();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| replace_tails(&storage));
        while !writer.is_finished() {
            read_whole_log(&storage);
        }
    });
}

/// Replaces the uncommitted end of the log in each round, with the round as the term. Some rounds
/// also compact the log or install a snapshot.
fn replace_tails(storage: &RaftMachineStorage) {
    for round in 2..400u64 {
        // The remainders only vary the start and the length of the new entries.
        let from = storage.hard_state().commit + 1 + round % 40;
        storage
            .append(&entries(from..from + 50 + round % 20, round))
            .unwrap();
        if round % 7 == 0 {
            storage
                .create_snapshot(from, &conf_state(&[1]), b"")
                .unwrap();
            storage.compact(from - 1).unwrap();
        }
        if round % 50 == 0 {
            let at = storage.last_index().unwrap() + 5;
            storage
                .apply_snapshot(&snapshot(at, round, &[1], ""))
                .unwrap();
            storage.append(&entries(at + 1..at + 50, round)).unwrap();
        }
    }
}

/// Reads the log, and asserts that its indexes are consecutive and its terms never decrease.
fn read_whole_log(storage: &RaftMachineStorage) {
    let range = storage.log_range();
    match storage.read_entries(range.clone(), None) {
        Ok(entries) => {
            assert!(
                entries
                    .iter()
                    .enumerate()
                    .all(|(nth, e)| e.index == range.start + nth as u64)
            );
            assert!(
                entries.is_sorted_by_key(|e| e.term),
                "a mixture of two logs"
            );
        }
        // The log changed between the two calls.
        Err(Error(Reason::Compacted { .. } | Reason::Unavailable { .. })) => {}
        Err(e) => panic!("{e}"),
    }
}

/// Two stores use different column families of one database. The second must start empty, and keep
/// the snapshot file of the first.
///
/// Regression: two stores in one database shared a snapshot directory and deleted each other's
/// files.
#[test]
fn families_of_a_database_are_separate_stores() {
    let dir = tempfile::tempdir().unwrap();
    let db = foreign_database(&dir.path().join("application"));
    let mut options = unsynced();
    options.snapshot_inline_bytes_max = 0;
    let open = |family| RaftStore::open_or_create_with_db(Arc::clone(&db), family, options.clone());

    let one = open("raft").unwrap().group(0).unwrap();
    one.append(&entries(1..10, 1)).unwrap();
    one.create_snapshot(5, &conf_state(&[1]), b"state").unwrap();

    let two = open("mine").unwrap().group(0).unwrap();
    assert_eq!(two.last_index().unwrap(), 0);
    assert!(one.open_snapshot().unwrap().is_some());

    // A family that is in use cannot be opened again, whatever the snapshot directory.
    let mut with_other_dir = options.clone();
    with_other_dir.snapshot_dir = Some(dir.path().join("other"));
    let other_dir =
        RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", with_other_dir).unwrap_err();
    assert!(
        matches!(other_dir, Error(Reason::Locked { .. })),
        "another snapshot directory: {other_dir}"
    );

    let again = open("raft").unwrap_err();
    assert!(
        matches!(again, Error(Reason::Locked { .. })),
        "the same family: {again}"
    );
}

/// Appends of other groups evict the entries of group 0 from the cache while they are read. Each
/// read must still return all 5,000 entries.
///
/// Regression: a read reported corruption if the cache shrank between its steps.
#[test]
fn readers_see_the_whole_log_while_the_cache_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.entry_cache_bytes = Some(1 << 20);
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let group = store.group(0).unwrap();
    let log: Vec<_> = (1..5001)
        .map(|index| common::entry_of_size(index, 1, 100))
        .collect();
    log.chunks(20).for_each(|run| group.append(run).unwrap());

    let displace = |id| store.group(id).unwrap().append(&log[..20]).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..300).for_each(displace));
        while !writer.is_finished() {
            assert_eq!(group.read_entries(1..5001, None).unwrap().len(), 5000);
        }
    });
}

#[test]
fn destroy_group_ignores_files_it_cannot_delete() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let held = store.group(5).unwrap();
    held.append(&entries(1..10, 1)).unwrap();
    // The name is that of a snapshot file of group 5, but a directory cannot be deleted as a file.
    std::fs::create_dir(dir.path().join("snapshots/0000000000000005-1-1-9.snap")).unwrap();

    store.destroy_group(5).unwrap();
    assert!(matches!(
        held.append(&entries(10..11, 1)),
        Err(Error(Reason::GroupDestroyed { group: 5 }))
    ));
    assert!(store.groups().unwrap().is_empty());
    assert_eq!(store.group(5).unwrap().last_index().unwrap(), 0);
}

#[test]
fn store_reopens_right_after_close() {
    let dir = tempfile::tempdir().unwrap();
    for round in 0..20 {
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        let next = storage.log_range().end;
        assert_eq!(next, 1 + round);
        let append = entries(next..next + 1, 1);

        // Neither the callback nor the fetching thread keeps the store open.
        let batch = storage.batch().append(&append);
        batch.submit(|result| result.unwrap()).unwrap();
        storage.set_async_fetch(Some(Arc::new(|_| {}))).unwrap();
        storage.close().unwrap();
    }
}

/// `close` fails while other handles exist, and its error counts them. Even a staged snapshot alone
/// keeps the store locked.
#[test]
fn close_names_open_handles_and_staged_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let open = || RaftStore::open_or_create(dir.path(), unsynced());
    let left = |closed: raft_rocks::Result<()>| match closed.unwrap_err() {
        Error(Reason::StillOpen {
            stores,
            groups,
            snapshots,
        }) => (stores, groups, snapshots),
        other => panic!("{other}"),
    };

    let store = open().unwrap();
    let one = store.group(1).unwrap();
    let two = store.group(2).unwrap();
    let staged = one.stage_snapshot(1, 1, &conf_state(&[1])).unwrap();

    // The counts are (store handles, group handles, staged snapshots). A failed `close` still
    // consumes its own handle.
    assert_eq!(left(store.clone().close()), (1, 2, 1));
    assert_eq!(left(two.close()), (1, 1, 1));
    drop(one);
    assert_eq!(left(store.close()), (0, 0, 1));
    assert!(matches!(open(), Err(Error(Reason::Locked { .. }))));

    drop(staged);
    open().unwrap().close().unwrap();
}

/// The row `a3` is written after two readers were created. Only the reader that is not pinned may
/// see it.
#[test]
fn pinned_reader_sees_one_moment() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), with_family("kv")).unwrap();
    let put = |key: &str| storage.batch().put("kv", key, key).write().unwrap();
    ["a1", "a2", "b1"].into_iter().for_each(put);

    let now = storage.store().database();
    let pinned = storage.store().database().pinned();
    put("a3");
    let keys = |rows: &mut dyn Iterator<Item = raft_rocks::Result<raft_rocks::Row>>| {
        let keys = rows.map(|row| String::from_utf8(row.unwrap().0.into()).unwrap());
        keys.collect::<Vec<_>>()
    };

    assert_eq!(
        keys(&mut now.scan("kv", PrefixRange("a")).unwrap()),
        ["a1", "a2", "a3"]
    );
    assert_eq!(
        keys(&mut pinned.scan("kv", PrefixRange("a")).unwrap()),
        ["a1", "a2"]
    );
    assert_eq!(keys(&mut pinned.scan("kv", "a2".."b1").unwrap()), ["a2"]);
    assert_eq!(pinned.get("kv", "a3").unwrap(), None);
    assert!(now.get("missing", "a3").is_err());
}

#[test]
fn read_names_a_range_that_ends_before_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(&dir, unsynced()).unwrap();
    storage.append(&entries(1..12, 1)).unwrap();

    let read = storage.read_entries(std::ops::Range { start: 8, end: 6 }, None);
    assert!(
        matches!(
            read,
            Err(Error(Reason::InvalidArgument { field: "range", .. }))
        ),
        "{read:?}"
    );
}
