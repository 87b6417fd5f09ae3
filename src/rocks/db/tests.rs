use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rocksdb::{DB, WriteBatch};

use super::Db;
use crate::config::{COLUMN_FAMILIES, RAFT_COLUMN_FAMILY, StoreOptions, SyncMarkerPolicy};
use crate::error::{Error, Reason, RocksOp};
use crate::files::fs::DATABASE_DIR;
use crate::files::sync_marker::{self, SyncMarker};
use crate::format::keys;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::options::NEW_SSTS_MAX;
use crate::rocks::records::{check_len, learn_put_tag};
use crate::rocks::segments::map::Span;
use crate::rocks::space::rewrite::{Rewrite, rewrite_of_run, size_of_ssts};
use crate::rocks::space::rule::Purpose;
use crate::rocks::wal::OwnWal;
use crate::rocks::wal::switch::WalSwitch;

#[test]
fn check_len_refuses_lengths_that_rocksdb_drops() {
    let check = |len: usize| check_len("key", len);
    assert!(check(u32::MAX as usize - 8).is_ok());
    let error = check(u32::MAX as usize - 7).unwrap_err();
    assert!(
        matches!(error, Error(Reason::TooLong { what: "key", .. })),
        "{error}"
    );
}

/// Returns a database with a family "rows" that RocksDB never compacts.
fn lagging(dir: &std::path::Path) -> Db {
    let options = StoreOptions::default()
        .with_memtable_bytes(64 << 10)
        .with_column_families(["rows"]);
    let db = Db::open(dir, &options).unwrap();
    let never = [("level0_file_num_compaction_trigger", "1000")];
    db.families
        .rocks
        .set_options_cf(&db.families.handle("rows").unwrap(), &never)
        .unwrap();
    db
}

fn fill_memtables(db: &Db) {
    for _ in 0..2 * NEW_SSTS_MAX {
        let mut row = WriteBatch::default();
        row.put_cf(&db.families.handle("rows").unwrap(), b"key", [7; 64 << 10]);
        let mut changes = BatchEncoder::of(row.data());
        db.records
            .put(&mut changes, keys::Meta::LastIndex.key(), b"")
            .unwrap();
        db.write(&[changes.finish()]).unwrap();
    }
}

/// A flush waited for compactions that could not run on a full disk.
#[test]
fn log_is_not_switched_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let (db, (sender, written)) = (lagging(dir.path()), mpsc::channel());
    thread::spawn(move || {
        fill_memtables(&db);
        drop(db);
        sender.send(()).unwrap();
    });
    let written = written.recv_timeout(Duration::from_secs(60));
    written.expect("a write waits for a compaction");
}

#[test]
fn states_keep_no_old_logs_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let db = lagging(dir.path());
    fill_memtables(&db);
    db.families
        .rocks
        .wait_for_compact(&Default::default())
        .unwrap();
    let logs = crate::rocks::wal::files::list(db.families.path()).unwrap();
    assert!(logs.len() <= 8, "{logs:?}");
}

/// With 12,000 range deletions in the memtable, a read took 23 ms.
#[test]
fn log_is_switched_after_many_range_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    let logs = || {
        let files = std::fs::read_dir(dir.path().join(DATABASE_DIR)).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".log")).max()
    };
    let first = logs();
    for count in 0..=WalSwitch::RANGE_DELETIONS_MAX {
        assert!(count > WalSwitch::RANGE_DELETIONS_MAX / 2 || logs() == first);
        let mut changes = BatchEncoder::default();
        db.records.delete_range(&mut changes, b"a", b"b").unwrap();
        db.write(&[changes.finish()]).unwrap();
    }
    assert!(logs() > first);
}

#[test]
fn batches_equal_those_of_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let rocks = DB::open_cf(&options, dir.path(), ["default", "other"]).unwrap();
    for family in ["default", "other"] {
        let tag = learn_put_tag(&rocks, family).unwrap();
        let handle = rocks.cf_handle(family).unwrap();
        let (mut changes, mut theirs) = (BatchEncoder::default(), WriteBatch::default());
        for len in [0, 1, 127, 128, 300, 70_000] {
            let (key, value) = (vec![b'k'; len / 7], vec![b'v'; len]);
            let copy = |out: &mut Vec<u8>| {
                out.extend_from_slice(&value);
                Ok(())
            };
            changes.put(&tag.with_key(&key), len, copy).unwrap();
            theirs.put_cf(&handle, &key, &value);
            let mut single = WriteBatch::default();
            single.delete_range_cf(&handle, b"a", b"b");
            changes.append(single.data());
            theirs.delete_range_cf(&handle, b"a", b"b");
        }
        assert_eq!(changes.finish().bytes(), theirs.data(), "{family}");
    }
}

/// A database that was opened for reading fails to sync, like a broken disk.
#[test]
fn failed_sync_is_not_recorded() {
    let dir = tempfile::tempdir().unwrap();
    drop(Db::open(dir.path(), &StoreOptions::default()).unwrap());
    let path = dir.path().join(DATABASE_DIR);
    let read_only = rocksdb::Options::default();
    let rocks = DB::open_cf_for_read_only(&read_only, path, COLUMN_FAMILIES, false);
    let mut db = Db::read_only(rocks.unwrap()).unwrap();
    let other = tempfile::tempdir().unwrap();
    let policy = SyncMarkerPolicy::Strict;
    db.wal.own = Some(OwnWal {
        dir: other.path().to_owned(),
        switch: WalSwitch::new(&StoreOptions::default()),
        marker: SyncMarker::create(other.path(), [0; 16], policy).unwrap(),
        length: Default::default(),
    });
    assert!(db.families.rocks.latest_sequence_number() > 0);
    assert!(matches!(
        db.wal.sync(),
        Err(Error(Reason::Rocks {
            op: RocksOp::Sync,
            ..
        }))
    ));
    let (record, _) = sync_marker::read(other.path()).unwrap().unwrap();
    assert_eq!(record.sequence, 0);
}

#[test]
fn concurrent_syncs_do_not_repeat_a_failed_one() {
    const THREADS: usize = 8;
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default().with_reserve_bytes(0);
        let mut db = Db::open(dir.path(), &options).unwrap();
        db.wal.break_sync_marker(dir.path());
        // The first sync has to wait for the disk, so that the other threads arrive meanwhile.
        db.families.rocks.put("key", vec![7; 1 << 20]).unwrap();
        let start = std::sync::Barrier::new(THREADS);
        let sync = || {
            start.wait();
            db.wal.sync().unwrap_err()
        };
        let errors = std::thread::scope(|scope| {
            let threads = [(); THREADS].map(|()| scope.spawn(sync));
            threads.map(|thread| thread.join().unwrap())
        });
        let refusals = errors
            .iter()
            .filter(|e| matches!(e.0, Reason::Poisoned { .. }));
        assert_eq!(refusals.count(), THREADS - 1, "{errors:?}");
    }
}

#[test]
fn failed_background_sync_of_marker_poisons_without_another_sync() {
    let dir = tempfile::tempdir().unwrap();
    let mut db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    let marker = &mut db.wal.own.as_mut().unwrap().marker;
    *marker = SyncMarker::unsyncable(SyncMarkerPolicy::Background).unwrap();
    marker.record(1).unwrap();
    let cause = raft_rocks_testkit::until_blocking("the sync fails", || marker.check().err());
    let error = db.write(&[BatchEncoder::default().finish()]).unwrap_err();
    assert!(matches!(error, Error(Reason::Poisoned { .. })), "{error}");
    assert!(error.to_string().contains(&cause.to_string()), "{error}");
}

#[test]
fn failed_write_of_sync_marker_poisons() {
    for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
        let dir = tempfile::tempdir().unwrap();
        let mut db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        db.wal.own.as_mut().unwrap().marker = SyncMarker::read_only(dir.path(), policy).unwrap();
        let error = db.wal.sync().unwrap_err();
        assert!(
            matches!(error, Error(Reason::SyncMarker { op: "write", .. })),
            "{error}"
        );
        assert!(matches!(db.wal.sync(), Err(Error(Reason::Poisoned { .. }))));
        let nothing = BatchEncoder::default().finish();
        assert!(matches!(
            db.write(&[nothing]),
            Err(Error(Reason::Poisoned { .. }))
        ));
    }
}

/// Writes a record, and returns whether all earlier ones were synced before.
fn write_follows_sync(db: &Db) -> bool {
    let before = db.families.rocks.latest_sequence_number();
    let mut changes = BatchEncoder::default();
    db.records.put(&mut changes, b"key", b"value").unwrap();
    db.write(&[changes.finish()]).unwrap();
    db.wal.synced().unwrap().sequence == before
}

#[test]
fn writes_follow_syncs_until_compaction_has_flushed() {
    for has_other_flush in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        write_follows_sync(&db);
        let running = db.space.compactions.start();
        assert!(!write_follows_sync(&db));
        db.wal.await_flush(RAFT_COLUMN_FAMILY).unwrap();
        if has_other_flush {
            db.wal.seal().unwrap();
        }
        assert!((0..3).all(|_| write_follows_sync(&db)));
        db.families.rocks.flush().unwrap();
        assert!(write_follows_sync(&db));
        assert_eq!(write_follows_sync(&db), has_other_flush);
        drop(running);
        assert!(!write_follows_sync(&db));
    }
}

#[test]
fn writes_follow_syncs_throughout_a_call_that_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    write_follows_sync(&db);
    let call = || {
        for _ in 0..3 {
            assert!(write_follows_sync(&db) && write_follows_sync(&db));
            db.families.rocks.flush().unwrap();
        }
        Ok(())
    };
    db.with_flushes(call).unwrap();
    assert!(write_follows_sync(&db));
    assert!(!write_follows_sync(&db));
}

#[test]
fn nearly_full_disk_refuses_a_call_that_flushes() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::default().with_reserve_bytes(1 << 60);
    let db = Db::open(dir.path(), &options).unwrap();
    let mut snapshots = crate::files::snapshot::SnapshotDir::unlocked(dir.path().into());
    db.space.start(&db.wal, &mut snapshots).unwrap();
    assert!(matches!(
        db.with_flushes(|| Ok(())),
        Err(Error(Reason::Io { .. }))
    ));
    db.wal.check_poison().unwrap();
}

#[test]
fn estimates_include_pinned_linked_and_overlapping_tables() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    for keys in [["/a", "/c"], ["b", "d"], ["/b", "c"]] {
        keys.iter()
            .for_each(|key| db.families.rocks.put(key, "").unwrap());
        db.families.rocks.flush().unwrap();
    }
    let (tables, rewrite) = (
        db.families.live_ssts().unwrap(),
        Rewrite::of_family(RAFT_COLUMN_FAMILY, 10),
    );
    for run in tables.chunks(1) {
        let keys = rewrite_of_run(run, &tables).unwrap().keys;
        assert_eq!(keys, Some((b"/a".to_vec(), b"d".to_vec())));
    }
    assert_eq!(db.estimate(&rewrite).unwrap(), (Purpose::Reclaim, 10));
    let pinned = db.families.rocks.snapshot();
    let all = size_of_ssts(&tables);
    assert_eq!(db.estimate(&rewrite).unwrap(), (Purpose::Optional, all));
    drop(pinned);
    for name in tables.iter().map(|table| &table.name[1..]) {
        std::fs::hard_link(db.families.path().join(name), dir.path().join(name)).unwrap();
    }
    assert_eq!(db.estimate(&rewrite).unwrap(), (Purpose::Optional, 10));
}

/// Universal compaction copies all live records before it deletes an SST file.
#[test]
fn only_the_own_database_is_rewritten_in_parts() {
    let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (options, live) = (StoreOptions::default(), 20 << 30);
    let db = Db::open(own.path(), &options).unwrap();
    let rewrite = Rewrite::of_family(RAFT_COLUMN_FAMILY, live);
    assert_eq!(db.estimate(&rewrite).unwrap(), (Purpose::Reclaim, 2 << 30));
    let mut rocks = rocksdb::Options::default();
    rocks.create_if_missing(true);
    let rocks = rocksdb::DB::open_cf(&rocks, other.path(), [RAFT_COLUMN_FAMILY]).unwrap();
    let db = Db::with_db(
        rocks.into(),
        RAFT_COLUMN_FAMILY,
        &options,
        crate::rocks::open::contents::IfMissing::Create,
    )
    .unwrap();
    assert_eq!(db.estimate(&rewrite).unwrap(), (Purpose::Reclaim, live));
}

#[test]
fn records_outside_the_segments_are_measured_by_a_scan() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    db.families.rocks.put("kept", vec![7; 100_000]).unwrap();
    db.families.rocks.put("lost", vec![7; 200_000]).unwrap();
    db.families.rocks.flush().unwrap();
    db.families.rocks.delete("lost").unwrap();
    assert_eq!(db.scan_live_bytes(b"", None).unwrap() / 1000, 100);
}

#[test]
fn rewrite_syncs_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    write_follows_sync(&db);
    db.rewrite(&Rewrite::of_family(RAFT_COLUMN_FAMILY, 0))
        .unwrap();
    assert!(write_follows_sync(&db));
}

/// Writes `count` entries with this record, or deletes them.
fn change_entries(db: &Db, group: u64, first: u64, count: u64, record: Option<&[u8]>) {
    let mut changes = BatchEncoder::default();
    match record {
        Some(record) => db
            .records
            .put_entries(&mut changes, group, first, (0..count).map(|_| record))
            .unwrap(),
        None => db
            .records
            .delete_entries(&mut changes, group, first..first + count, 0)
            .unwrap(),
    }
    db.write(&[changes.finish()]).unwrap();
}

/// Returns a database whose only SST file of entries has those from 1 to 9 of a group.
fn with_sealed_entries(dir: &std::path::Path, group: u64) -> Db {
    let db = Db::open(dir, &StoreOptions::default().with_reserve_bytes(0)).unwrap();
    change_entries(&db, group, 1, 9, Some(b"old"));
    db.wal.seal().unwrap();
    db.families
        .rocks
        .wait_for_compact(&Default::default())
        .unwrap();
    db
}

#[test]
fn table_is_dropped_only_after_its_last_deletion_is_durable() {
    for group in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let db = with_sealed_entries(dir.path(), group);
        let table = db.entry_ssts().unwrap().remove(0);
        change_entries(&db, group, 1, 8, None);
        assert!(!db.drop_sst(&table).unwrap());
        change_entries(&db, group, 9, 1, None);
        assert!(db.drop_sst(&table).unwrap());
        assert!(write_follows_sync(&db));
    }
}

#[test]
fn move_leaves_out_entries_that_have_changed_since_their_read() {
    let dir = tempfile::tempdir().unwrap();
    let db = with_sealed_entries(dir.path(), 1);
    let extents = db
        .records
        .segments
        .as_ref()
        .unwrap()
        .map
        .lock()
        .live_in(&Span::Segments(1..=1));
    let step = db.read_moved(&mut extents.into_iter()).unwrap();
    change_entries(&db, 1, 1, 2, None);
    change_entries(&db, 1, 5, 5, None);
    change_entries(&db, 1, 5, 2, Some(b"new"));
    db.write_moved(&step).unwrap();
    assert!(db.drop_sst(&db.entry_ssts().unwrap()[0]).unwrap());
    let records = (1..10).map(|index| {
        db.records
            .get(&keys::entry(1, index))
            .unwrap()
            .unwrap_or(b"-".to_vec())
    });
    assert_eq!(records.flatten().collect::<Vec<_>>(), b"--oldoldnewnew---");
}
