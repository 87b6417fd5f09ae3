//! The obvious calls lose nothing: they do the right thing, or are refused.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use raft::Storage as _;
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{ErrorKind, RaftMachineStorage, RaftStore, Result, StoreOptions};
use raft_rocks_testkit::{Effort, brief_and_thorough, scratch, small_files};

use crate::common::{
    append_mib, assert_refused, conf_state, copy_live, entries, entry_of_size, hard_state, snapshot,
};

/// `open` gets an empty and a missing directory. It must recommend `create`, and write nothing.
///
/// Regression: after the loss of its directory, a node started on a new store and had forgotten its
/// vote.
#[test]
fn open_never_creates_a_store() {
    let root = scratch().unwrap();
    for dir in [root.path(), &root.path().join("missing")] {
        assert_refused(
            RaftStore::open(dir, small_files()),
            ErrorKind::NotFound,
            "`create`",
        );
        let opened = RaftMachineStorage::open(dir, small_files());
        assert_refused(opened, ErrorKind::NotFound, "`create`");
    }
    assert_eq!(root.path().read_dir().unwrap().count(), 0);
}

/// An interrupted first start must be able to call `create` again. Once any group has a vote, an
/// entry, members or a snapshot, `create` must be refused and leave this state unchanged.
#[test]
fn create_can_be_repeated_until_a_group_has_raft_state() {
    let writes: [fn(&RaftMachineStorage) -> Result<()>; 4] = [
        |group| group.set_hard_state(&hard_state(3, 2, 0)),
        |group| group.append(&entries(1..2, 1)),
        |group| group.initialize_with_conf_state(([1], [])),
        |group| group.apply_snapshot(&snapshot(5, 2, &[1], "state")),
    ];
    let state =
        |group: RaftMachineStorage| (group.hard_state(), group.conf_state(), group.log_range());

    for (id, write) in (0..).zip(writes) {
        let dir = scratch().unwrap();
        let create = || RaftMachineStorage::create(&dir, small_files());

        // Neither an empty store nor metadata counts as Raft state.
        create().unwrap();
        create()
            .unwrap()
            .batch()
            .put_metadata("node", "1")
            .write()
            .unwrap();

        let group = create().unwrap().store().group(id).unwrap();
        write(&group).unwrap();
        let before = state(group);

        assert_refused(create(), ErrorKind::AlreadyExists, "`open`");
        assert_refused(
            RaftStore::create(&dir, small_files()),
            ErrorKind::AlreadyExists,
            "`open`",
        );
        let store = RaftStore::open(&dir, small_files()).unwrap();
        assert_eq!(state(store.group(id).unwrap()), before);
    }
}

#[test]
fn constructors_for_a_borrowed_database_name_each_other() {
    let dir = scratch().unwrap();
    let mut options = Options::default();
    options.create_if_missing(true);
    let db = Arc::new(DB::open_cf(&options, dir.path().join("db"), ["default"]).unwrap());
    let open = || RaftStore::open_with_db(Arc::clone(&db), "default", small_files());
    let create = || RaftStore::create_with_db(Arc::clone(&db), "default", small_files());

    // Without a store, the open recommends the creation and writes nothing.
    assert_refused(open(), ErrorKind::NotFound, "`create_with_db`");
    assert_eq!(db.latest_sequence_number(), 0);

    // The creation refuses a column family that has keys of the application.
    db.put("key", "value").unwrap();
    assert_refused(create(), ErrorKind::InvalidInput, "empty column family");
    db.delete("key").unwrap();

    // The creation can be repeated until a group has voted. After that it recommends the open.
    create().unwrap();
    let vote = hard_state(3, 2, 0);
    create()
        .unwrap()
        .group(4)
        .unwrap()
        .set_hard_state(&vote)
        .unwrap();

    assert_refused(create(), ErrorKind::AlreadyExists, "`open_with_db`");
    assert_eq!(open().unwrap().group(4).unwrap().hard_state(), vote);
}

/// The leader sends snapshots as references, but the follower does not fetch their data. It
/// must refuse the snapshot, and store nothing.
///
/// Regression: the follower stored the reference as its state, and acknowledged the snapshot.
#[test]
fn store_refuses_a_snapshot_reference_without_its_file() {
    let dir = scratch().unwrap();
    let leader = RaftMachineStorage::create(dir.path().join("1"), small_files()).unwrap();
    let leader = leader.with_snapshot_references();
    leader.bootstrap(([1, 2], []), b"state").unwrap();
    let follower = RaftMachineStorage::create(dir.path().join("2"), small_files()).unwrap();

    let applied = follower.apply_snapshot(&leader.snapshot(0, 2).unwrap());
    assert_refused(applied, ErrorKind::InvalidInput, "is not staged");
    // A group gets its creation id with its first record.
    assert_eq!(follower.creation_id(), None);
}

/// A snapshot file is staged in the store `other`. The store `own` must refuse it, both as a
/// received snapshot and as one that it creates.
///
/// Regression: the record named a file in the other store's directory, so the next open reported
/// corruption.
#[test]
fn store_refuses_a_snapshot_that_another_store_has_staged() {
    let dir = scratch().unwrap();
    let create = |name| RaftMachineStorage::create(dir.path().join(name), small_files()).unwrap();
    let [own, other] = ["1", "2"].map(create);
    own.append(&entries(1..4, 1)).unwrap();

    let stage = || {
        let mut writer = other.stage_snapshot(3, 1, &conf_state(&[1])).unwrap();
        writer.write_all(b"state").unwrap();
        writer.finish().unwrap()
    };

    let received = snapshot(3, 1, &[1], stage().reference().to_bytes());
    let batch = own
        .batch()
        .apply_snapshot(&received)
        .staged_snapshot(stage());
    for result in [batch.write(), own.create_snapshot_from(stage())] {
        assert_refused(result, ErrorKind::InvalidInput, "another store");
    }
    assert_eq!(own.snapshot_metadata(), None);
}

/// A directory that the store creates for data is accessible only to its owner. Parent directories
/// and those that existed before have the mode that the umask gives them.
#[test]
fn new_data_directories_are_private_and_others_keep_their_mode() {
    let root = scratch().unwrap();
    let at = |name: &str| root.path().join(name);
    let mode = |name| at(name).metadata().unwrap().permissions().mode() & 0o777;
    for name in ["existing", "scratch", "mounted-backup"] {
        fs::create_dir(at(name)).unwrap();
    }
    let by_umask = mode("existing");

    let options = small_files()
        .with_wal_dir(at("wals"))
        .with_snapshot_dir(at("snapshots"));
    let store = RaftStore::create(at("parent/store"), options).unwrap();
    store.backup(at("backups/first")).unwrap();
    store.backup(at("mounted-backup")).unwrap();
    RaftStore::restore(at("backups/first"), at("restored")).unwrap();
    RaftStore::create(at("existing"), small_files()).unwrap();
    let _view = raft_rocks::tools::View::open(&at("existing"), None, &at("scratch")).unwrap();

    let private = "parent/store wals snapshots backups/first mounted-backup/db restored \
                   existing/db existing/snapshots scratch/db";
    for name in private.split(' ') {
        assert_eq!(mode(name), 0o700, "{name}");
    }
    for name in ["parent", "backups", "existing", "mounted-backup"] {
        assert_eq!(mode(name), by_umask, "{name}");
    }
}

/// With default options, 18 MiB of entries fill a memtable only in the store without application
/// families. The reserve grows with the memtable.
#[test]
fn only_a_store_with_application_families_has_large_memtables() {
    // The memtable has 16 MiB without application families, and 64 MiB with them. The reserve is
    // two memtables and an eighth. A full memtable seals one segment.
    for (families, reserve_mib, segments) in [(vec![], 34, 1), (vec!["rows"], 136, 0)] {
        let dir = scratch().unwrap();
        let options = StoreOptions::default().with_column_families(families);
        let group = RaftMachineStorage::create(&dir, options).unwrap();
        append_mib(&group, 18);
        assert_eq!(group.store().stats().segments_sealed, segments);
        assert_eq!(
            dir.path().join("reserve").metadata().unwrap().len(),
            reserve_mib << 20
        );
    }
}

/// One append has 64 MiB, four times the default memtable, either as a single entry or as 4,096
/// entries. Both the running store and a killed copy must return it, and accept a further entry.
fn write_of_four_memtables_succeeds_and_survives_a_kill(effort: Effort) {
    for (id, count) in effort.first_or_all([(0, 1), (1, 4096)]) {
        let dir = scratch().unwrap();
        let killed = scratch().unwrap();
        let store = RaftStore::create(&dir, StoreOptions::default()).unwrap();
        let large = (1..=count).map(|index| entry_of_size(index, 1, (64 << 20) / count as usize));
        let large = Vec::from_iter(large);

        store.group(id).unwrap().append(&large).unwrap();
        copy_live(&store, dir.path(), killed.path());

        for store in [
            store,
            RaftStore::open(&killed, StoreOptions::default()).unwrap(),
        ] {
            let group = store.group(id).unwrap();
            group.append(&entries(count + 1..count + 2, 1)).unwrap();
            assert!(group.read_entries(1..count + 1, None).unwrap() == large);
        }
    }
}
brief_and_thorough!(write_of_four_memtables_succeeds_and_survives_a_kill);

#[test]
fn borrowed_database_refuses_the_options_that_it_cannot_honour() {
    use raft_rocks::{ErrorKind, MemoryBudget, StoreOptions, SyncMarkerPolicy};

    let dir = tempfile::tempdir().unwrap();
    let db = crate::common::application_database(&dir.path().join("db"), &["raft", "kv"]);
    let create = |options| RaftStore::create_with_db(Arc::clone(&db), "raft", options);
    let defaults = StoreOptions::default;

    for (field, options) in [
        (
            "sync_marker",
            defaults().with_sync_marker(SyncMarkerPolicy::Strict),
        ),
        ("wal_dir", defaults().with_wal_dir(dir.path().join("wals"))),
        (
            "memory",
            defaults().with_memory(MemoryBudget::new(1 << 20, 0)),
        ),
        ("reserve_bytes", defaults().with_reserve_bytes(1)),
        (
            "column_families",
            defaults().with_column_families(["kv", "missing"]),
        ),
    ] {
        crate::common::assert_refused(create(options), ErrorKind::InvalidInput, field);
    }
    assert_eq!(db.latest_sequence_number(), 0, "nothing was written");

    // The defaults are accepted, and so are a disabled reserve and a family that exists.
    create(defaults()).unwrap();
    create(
        defaults()
            .with_reserve_bytes(0)
            .with_column_families(["kv"]),
    )
    .unwrap();
}
