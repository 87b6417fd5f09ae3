use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rocksdb::{DB, WriteBatch};

use super::Db;
use super::space::{Rewrite, rewrite_of_run, size_of_tables};
use super::tables::{check_len, learn_put_tag};
use super::wal::OwnWal;
use super::wal_switch::WalSwitch;
use crate::config::{RAFT_COLUMN_FAMILY, STATE_COLUMN_FAMILY, StoreOptions, SyncMarkerPolicy};
use crate::error::{Error, RocksOp};
use crate::files::fs::DATABASE_DIR;
use crate::files::sync_marker::{self, SyncMarker};
use crate::format::keys;
use crate::format::write_batch::{self, BatchEncoder};
use crate::rocks::compatibility;
use crate::rocks::options::LevelZero;

#[test]
fn check_len_refuses_lengths_that_rocksdb_drops() {
    let check = |len: usize| check_len("key", len);
    assert!(check(u32::MAX as usize - 8).is_ok());
    let error = check(u32::MAX as usize - 7).unwrap_err();
    assert!(
        matches!(error, Error::TooLong { what: "key", .. }),
        "{error}"
    );
}

/// A flush waited for compactions that could not run on a full disk.
#[test]
fn log_is_not_switched_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = StoreOptions::default();
    options.memtable_bytes = 1 << 10;
    let db = Db::open(dir.path(), &options).unwrap();
    let never = [("level0_file_num_compaction_trigger", "1000")];
    let handle = db.families.rocks.cf_handle(RAFT_COLUMN_FAMILY).unwrap();
    db.families.rocks.set_options_cf(&handle, &never).unwrap();
    let (sender, written) = mpsc::channel();
    thread::spawn(move || {
        for _ in 0..2 * LevelZero::default().tables_max {
            let mut changes = BatchEncoder::default();
            db.tables.put(&mut changes, b"key", &[7; 2 << 10]).unwrap();
            db.write(&[changes.finish()]).unwrap();
        }
        sender.send(()).unwrap();
    });
    let written = written.recv_timeout(Duration::from_secs(60));
    written.expect("a write waits for a compaction");
}

#[test]
fn states_keep_no_old_logs_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::default().with_memtable_bytes(64 << 10);
    let mut db = Db::open(dir.path(), &options).unwrap();
    // As if the log had too many tables.
    db.wal.level_zero.tables_max = 0;
    for _ in 0..40 {
        let mut changes = BatchEncoder::default();
        db.tables.put(&mut changes, b"key", &[7; 64 << 10]).unwrap();
        db.tables
            .put(&mut changes, keys::Meta::LastIndex.key(), b"")
            .unwrap();
        db.write(&[changes.finish()]).unwrap();
    }
    db.families
        .rocks
        .wait_for_compact(&Default::default())
        .unwrap();
    let logs = crate::rocks::live_logs::list(db.families.path()).unwrap();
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
        db.tables.delete_range(&mut changes, b"a", b"b").unwrap();
        db.write(&[changes.finish()]).unwrap();
    }
    assert!(logs() > first);
}

#[test]
fn changes_of_a_key_are_found_in_batches_of_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    let other = db.families.handle(STATE_COLUMN_FAMILY).unwrap();
    let may_change = |add: &dyn Fn(&mut WriteBatch)| {
        let mut batch = WriteBatch::default();
        batch.put("a", [b'k'; 300]);
        batch.delete("l");
        batch.delete_range("a", "k");
        batch.put_cf(&other, "k", "");
        batch.delete_cf(&other, "k");
        batch.delete_range_cf(&other, "a", "z");
        add(&mut batch);
        assert!(write_batch::may_change(
            &batch.data()[..batch.size_in_bytes() - 1],
            b"k"
        ));
        write_batch::may_change(batch.data(), b"k")
    };
    assert!(!may_change(&|_| {}));
    assert!(may_change(&|batch| batch.put("k", "")));
    assert!(may_change(&|batch| batch.delete("k")));
    assert!(may_change(&|batch| batch.delete_range("k", "l")));
    assert!(may_change(&|batch| batch.merge("unknown", "")));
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
    let rocks = DB::open_cf_for_read_only(&read_only, path, [STATE_COLUMN_FAMILY], false);
    let mut db = Db::read_only(rocks.unwrap()).unwrap();
    let other = tempfile::tempdir().unwrap();
    let policy = SyncMarkerPolicy::Strict;
    db.wal.own = Some(OwnWal {
        dir: other.path().to_owned(),
        switch: WalSwitch::new(&StoreOptions::default()),
        marker: SyncMarker::create(other.path(), [0; 16], policy).unwrap(),
        statistics: None,
    });
    assert!(db.families.rocks.latest_sequence_number() > 0);
    assert!(matches!(
        db.wal.sync(),
        Err(Error::Rocks {
            op: RocksOp::Sync,
            ..
        })
    ));
    let (record, _) = sync_marker::read(other.path()).unwrap().unwrap();
    assert_eq!(record.sequence, 0);
}

#[test]
fn failed_write_of_sync_marker_poisons() {
    for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
        let dir = tempfile::tempdir().unwrap();
        let mut db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        db.wal.own.as_mut().unwrap().marker = SyncMarker::read_only(dir.path(), policy).unwrap();
        let error = db.wal.sync().unwrap_err();
        assert!(
            matches!(error, Error::SyncMarker { op: "write", .. }),
            "{error}"
        );
        assert!(matches!(db.wal.sync(), Err(Error::Poisoned { .. })));
        let nothing = BatchEncoder::default().finish();
        assert!(matches!(db.write(&[nothing]), Err(Error::Poisoned { .. })));
    }
}

/// Writes a record, and returns whether all earlier ones were synced before.
fn write_follows_sync(db: &Db) -> bool {
    let before = db.families.rocks.latest_sequence_number();
    let mut changes = BatchEncoder::default();
    db.tables.put(&mut changes, b"key", b"value").unwrap();
    db.write(&[changes.finish()]).unwrap();
    db.wal.synced().unwrap().sequence == before
}

#[test]
fn writes_follow_syncs_until_compaction_has_flushed() {
    for has_other_flush in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        write_follows_sync(&db);
        let running = db.space.compactions.start(None);
        assert!(!write_follows_sync(&db));
        db.wal.await_flush(RAFT_COLUMN_FAMILY).unwrap();
        if has_other_flush {
            db.wal
                .switch_wal(&db.wal.own.as_ref().unwrap().switch)
                .unwrap();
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
    assert!(matches!(db.with_flushes(|| Ok(())), Err(Error::Io { .. })));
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
    let (tables, rewrite) = (db.families.tables().unwrap(), db.space.rewrite_of_logs(10));
    for run in tables.chunks(1) {
        let keys = rewrite_of_run(run, &tables).unwrap().keys;
        assert_eq!(keys, Some((b"/a".to_vec(), b"d".to_vec())));
    }
    assert_eq!(estimate(&db, &rewrite), Some((10, true)));
    let pinned = db.families.rocks.snapshot();
    let all = size_of_tables(&tables);
    assert_eq!(estimate(&db, &rewrite), Some((all, false)));
    drop(pinned);
    for name in tables.iter().map(|table| &table.name[1..]) {
        std::fs::hard_link(db.families.path().join(name), dir.path().join(name)).unwrap();
    }
    assert_eq!(estimate(&db, &rewrite), None);
}

fn estimate(db: &Db, rewrite: &Rewrite) -> Option<(u64, bool)> {
    let found = db.space.estimate(rewrite).unwrap();
    found.map(|found| (found.output_bytes, found.frees_space))
}

/// Universal compaction copies all live records before it deletes a table.
#[test]
fn only_the_own_database_is_rewritten_in_parts() {
    let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (options, live) = (StoreOptions::default(), 20 << 30);
    let db = Db::open(own.path(), &options).unwrap();
    let rewrite = db.space.rewrite_of_logs(live);
    assert_eq!(estimate(&db, &rewrite), Some((8 << 30, true)));
    let mut rocks = rocksdb::Options::default();
    rocks.create_if_missing(true);
    let rocks = rocksdb::DB::open_cf(&rocks, other.path(), [RAFT_COLUMN_FAMILY]).unwrap();
    let db = Db::with_db(
        rocks.into(),
        RAFT_COLUMN_FAMILY,
        &options,
        crate::rocks::contents::IfMissing::Create,
    )
    .unwrap();
    assert_eq!(estimate(&db, &rewrite), Some((live, true)));
}

#[test]
fn tables_are_measured_by_range_or_by_a_scan() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    db.families.rocks.put("kept", vec![7; 100_000]).unwrap();
    db.families.rocks.put("lost", vec![7; 200_000]).unwrap();
    db.families.rocks.flush().unwrap();
    db.families.rocks.delete("lost").unwrap();
    assert_eq!(db.scan_live_bytes(b"", None).unwrap() / 1000, 100);
    match db.families.table_bytes_in(b"lost".to_vec()..b"m".to_vec()) {
        Some(bytes) => assert_eq!(bytes / 10_000, 20),
        None => assert!(compatibility::VERSION.starts_with("10.")),
    }
}

#[test]
fn rewrite_syncs_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
    write_follows_sync(&db);
    db.space
        .rewrite(&db.wal, &db.space.rewrite_of_logs(0))
        .unwrap();
    assert!(write_follows_sync(&db));
}
