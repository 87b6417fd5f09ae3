use std::ops::Range;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use rocksdb::{DB, WriteBatch};

use super::{Db, Kind};
use crate::config::{COLUMN_FAMILIES, RAFT_COLUMN_FAMILY, StoreOptions, SyncMarkerPolicy};
use crate::db::open::adoption::Adoption;
use crate::db::open::apply::open_or_create;
use crate::db::open::assemble::read_only_db;
use crate::db::open::contents::IfMissing;
use crate::db::own::Own;
use crate::db::own::segments::map::Span;
use crate::db::own::switch::WalSwitch;
use crate::db::own::upkeep::drops::drop_sst;
use crate::db::own::upkeep::entry_sst::entry_ssts;
use crate::db::own::upkeep::merges::rewrite_of_run;
use crate::db::own::upkeep::moves::{read_moved, write_moved};
use crate::db::reclaim::rewrite::{Rewrite, Rewriter, size_of_ssts, space_for_rewrite};
use crate::db::records::live_bytes::scan_live_bytes;
use crate::db::records::raw::learn_put_tag;
use crate::db::rocks::options::LEVEL_ZERO_SSTS_MAX;
use crate::db::space::rule::Purpose;
use crate::error::{Error, Reason, RocksOp};
use crate::files::paths::DATABASE_DIR;
use crate::files::sync_marker::{self, SyncMarker};
use crate::format::keys;
use crate::format::limits::check_len;
use crate::format::write_batch::BatchEncoder;

fn own(db: &Db) -> &Own {
    db.own().unwrap()
}

/// Makes all syncs use `marker` instead of the store's.
fn replace_marker(db: &Db, marker: SyncMarker) -> &SyncMarker {
    db.subsystems().wal.faulty_marker.get_or_init(|| marker)
}

/// A length must fit into 32 bits together with the 8 bytes that RocksDB appends to a key.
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
fn open_with_lagging_compactions(dir: &std::path::Path) -> Db {
    let options = StoreOptions::default()
        .with_memtable_bytes(64 << 10)
        .with_column_families(["rows"]);
    let db = open_or_create(dir, &options).unwrap();

    let never = [("level0_file_num_compaction_trigger", "1000")];
    db.rocks()
        .set_options_cf(&db.families().handle("rows").unwrap(), &never)
        .unwrap();
    db
}

/// Fills more memtables of "rows" than RocksDB would flush without a compaction. Each write also
/// changes a state.
fn fill_memtables(db: &Db) {
    for _ in 0..2 * LEVEL_ZERO_SSTS_MAX {
        let mut row = WriteBatch::default();
        row.put_cf(
            &db.families().handle("rows").unwrap(),
            b"key",
            [7; 64 << 10],
        );
        let mut changes = BatchEncoder::of(row.data());
        db.records()
            .put_by_key(&mut changes, keys::Meta::LastIndex.key(), b"")
            .unwrap();
        db.write(&[changes.finish()]).unwrap();
    }
}

/// A write must not start a flush that waits for compactions, because on a full disk that wait
/// would never end.
#[test]
fn log_is_not_switched_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_with_lagging_compactions(dir.path());
    let (sender, written) = mpsc::channel();

    thread::spawn(move || {
        fill_memtables(&db);
        drop(db);
        sender.send(()).unwrap();
    });

    let written = written.recv_timeout(Duration::from_secs(60));
    written.expect("a write waits for a compaction");
}

/// The states must still be flushed while another family lags, or they would keep all WALs alive.
#[test]
fn states_keep_no_old_logs_while_compactions_lag() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_with_lagging_compactions(dir.path());

    fill_memtables(&db);
    db.rocks().wait_for_compact(&Default::default()).unwrap();

    let wals = crate::rocksdb_files::wals::list(db.families().path()).unwrap();

    // The writes have filled 40 memtables. The bound allows for a few live and recycled WALs.
    assert!(wals.len() <= 8, "{wals:?}");
}

/// `RANGE_DELETIONS_MAX` range deletions cause a flush and a new WAL, although they are far too
/// small to fill the memtable. They would slow down reads: one took 23 ms with 12,000 of them.
#[test]
fn log_is_switched_after_many_range_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
    let newest_wal = || {
        let files = std::fs::read_dir(dir.path().join(DATABASE_DIR)).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".log")).max()
    };
    let first_wal = newest_wal();

    for count in 0..=WalSwitch::RANGE_DELETIONS_MAX {
        let may_have_switched = count > WalSwitch::RANGE_DELETIONS_MAX / 2;
        assert!(may_have_switched || newest_wal() == first_wal);

        let mut changes = BatchEncoder::default();
        db.records()
            .delete_key_range(&mut changes, b"a", b"b")
            .unwrap();
        db.write(&[changes.finish()]).unwrap();
    }

    assert!(newest_wal() > first_wal);
}

/// The store's encoder and RocksDB's `WriteBatch` produce the same bytes for the same changes.
#[test]
fn batches_equal_those_of_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let rocks = DB::open_cf(&options, dir.path(), ["default", "other"]).unwrap();

    // RocksDB encodes changes of the default family without the id of the family.
    for family in ["default", "other"] {
        let tag = learn_put_tag(&rocks, family).unwrap();
        let handle = rocks.cf_handle(family).unwrap();
        let mut changes = BatchEncoder::default();
        let mut rocksdb_batch = WriteBatch::default();

        // Lengths are varints: 127 is the last with one byte, and 70,000 needs three.
        for len in [0, 1, 127, 128, 300, 70_000] {
            let key = vec![b'k'; len / 7];
            let value = vec![b'v'; len];
            let copy = |out: &mut Vec<u8>| {
                out.extend_from_slice(&value);
                Ok(())
            };
            changes.put(&tag.with_key(&key), len, copy).unwrap();
            rocksdb_batch.put_cf(&handle, &key, &value);

            let mut single = WriteBatch::default();
            single.delete_range_cf(&handle, b"a", b"b");
            changes.append(single.data());
            rocksdb_batch.delete_range_cf(&handle, b"a", b"b");
        }

        assert_eq!(changes.finish().bytes(), rocksdb_batch.data(), "{family}");
    }
}

/// The sync marker must not advance after a failed sync. A read-only database stands in for a
/// broken disk, because its syncs fail.
#[test]
fn failed_sync_is_not_recorded() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_or_create(dir.path(), &StoreOptions::default()).unwrap());
    let path = dir.path().join(DATABASE_DIR);
    let read_only = rocksdb::Options::default();
    let rocks = DB::open_cf_for_read_only(&read_only, path, COLUMN_FAMILIES, false);
    let db = read_only_db(rocks.unwrap()).unwrap();

    // A read-only database has no sync marker. Give it a new one at sequence number 0, which a
    // successful sync would advance.
    let other = tempfile::tempdir().unwrap();
    let policy = SyncMarkerPolicy::Strict;
    replace_marker(
        &db,
        SyncMarker::create(other.path(), [0; 16], policy).unwrap(),
    );
    assert!(db.rocks().latest_sequence_number() > 0);

    assert!(matches!(
        db.sync(),
        Err(Error(Reason::Rocks {
            op: RocksOp::Sync,
            ..
        }))
    ));

    let (record, _) = sync_marker::read(other.path()).unwrap().unwrap();
    assert_eq!(record.sequence, 0);
}

/// Several threads sync at once. Only the first meets the failure; the others find the store
/// poisoned.
#[test]
fn concurrent_syncs_do_not_repeat_a_failed_one() {
    const THREADS: usize = 8;

    // Repeat the race, because its course depends on the scheduler.
    for _ in 0..10 {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default().with_reserve_bytes(0);
        let db = open_or_create(dir.path(), &options).unwrap();
        db.wal().break_sync_marker(dir.path());

        // The first sync has to wait for the disk, so that the other threads arrive meanwhile.
        db.rocks().put("key", vec![7; 1 << 20]).unwrap();

        let start = std::sync::Barrier::new(THREADS);
        let sync = || {
            start.wait();
            db.sync().unwrap_err()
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

/// The thread of the sync marker fails to sync its file. The next write must be refused with that
/// cause, although no sync of the WAL has reported the failure.
#[test]
fn failed_background_sync_of_marker_poisons_without_another_sync() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
    let unsyncable = SyncMarker::unsyncable(SyncMarkerPolicy::Background).unwrap();
    let marker = replace_marker(&db, unsyncable);

    // Give the marker's thread a new sequence number to sync.
    marker.record(1).unwrap();
    let cause = raft_rocks_testkit::until_blocking("the sync fails", || marker.check().err());

    let error = db.write(&[BatchEncoder::default().finish()]).unwrap_err();
    assert!(matches!(error, Error(Reason::Poisoned { .. })), "{error}");
    assert!(error.to_string().contains(&cause.to_string()), "{error}");
}

/// A sync cannot write the sync marker, whose file is open only for reading. All later syncs and
/// writes are refused, and a refused sync still reports the original error of the system.
#[test]
fn failed_write_of_sync_marker_poisons() {
    for policy in [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict] {
        let dir = tempfile::tempdir().unwrap();
        let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
        replace_marker(&db, SyncMarker::read_only(dir.path(), policy).unwrap());

        let error = db.sync().unwrap_err();
        assert!(
            matches!(error, Error(Reason::SyncMarker { op: "write", .. })),
            "{error}"
        );

        assert!(matches!(db.sync(), Err(Error(Reason::Poisoned { .. }))));

        let errno = |error: Error| error.io_error().unwrap().raw_os_error().unwrap();
        assert_eq!(errno(db.sync().unwrap_err()), errno(error));

        let nothing = BatchEncoder::default().finish();
        assert!(matches!(
            db.write(&[nothing]),
            Err(Error(Reason::Poisoned { .. }))
        ));
    }
}

/// Writes a record and leaves it unsynced.
fn write_unsynced(db: &Db) {
    let mut changes = BatchEncoder::default();
    db.records()
        .put_by_key(&mut changes, b"key", b"value")
        .unwrap();
    db.write(&[changes.finish()]).unwrap();
}

/// Writes a record, and returns whether all earlier writes had been synced before it.
fn write_follows_sync(db: &Db) -> bool {
    let before = db.rocks().latest_sequence_number();
    write_unsynced(db);
    db.synced().unwrap().sequence == before
}

/// A manual compaction begins with a flush, which starts a new WAL without a sync of the old one.
/// Until that flush, each write first syncs the earlier writes. If the store flushes too, writers
/// cannot recognise the compaction's flush, and sync until the compaction ends.
#[test]
fn writes_follow_syncs_until_compaction_has_flushed() {
    for has_other_flush in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
        write_unsynced(&db);

        // The compaction has not announced its flush yet.
        assert!(!write_follows_sync(&db));

        let compaction = || {
            // After the announcement, every write syncs. A seal is a flush by the store itself.
            if has_other_flush {
                db.seal().unwrap();
            }
            assert!((0..3).all(|_| write_follows_sync(&db)));

            // This stands for the compaction's flush. The write that notices it still syncs.
            db.rocks().flush().unwrap();
            assert!(write_follows_sync(&db));
            assert_eq!(write_follows_sync(&db), has_other_flush);
            Ok(())
        };
        let flusher = &own(&db).writer.flusher;
        flusher
            .with_one_flush(RAFT_COLUMN_FAMILY, compaction)
            .unwrap();

        // The end of the compaction syncs its last write, and ends the syncs in both cases.
        assert!(write_follows_sync(&db));
        assert!(!write_follows_sync(&db));
    }
}

/// The size and the purpose of a rewrite account for overlapping SST files, for readers that still
/// see deleted records, and for hard links that keep the old files on the disk.
#[test]
fn estimates_include_pinned_linked_and_overlapping_tables() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();

    // Write three SST files. The key range of the third overlaps those of the other two.
    for keys in [["/a", "/c"], ["b", "d"], ["/b", "c"]] {
        for key in keys {
            db.rocks().put(key, "").unwrap();
        }
        db.rocks().flush().unwrap();
    }

    // The files overlap, so a merge of any file grows to include them all.
    let ssts = db.subsystems().families.live_ssts().unwrap();
    for run in ssts.chunks(1) {
        let keys = rewrite_of_run(run, &ssts).unwrap().keys;
        assert_eq!(keys, Some((b"/a".to_vec(), b"d".to_vec())));
    }

    // Normally, a rewrite copies only the live bytes and frees space.
    let live_bytes = 10;
    let rewrite = Rewrite::of_family(RAFT_COLUMN_FAMILY, live_bytes);
    assert_eq!(
        space_for_rewrite(own(&db), &rewrite).unwrap(),
        (Purpose::Reclaim, live_bytes)
    );

    // With a pinned reader, it may copy everything.
    let pinned = db.rocks().snapshot();
    let all = size_of_ssts(&ssts);
    assert_eq!(
        space_for_rewrite(own(&db), &rewrite).unwrap(),
        (Purpose::Optional, all)
    );
    drop(pinned);

    // With hard links to the files, as in a backup, it frees nothing.
    for name in ssts.iter().map(|sst| &sst.name[1..]) {
        std::fs::hard_link(db.families().path().join(name), dir.path().join(name)).unwrap();
    }
    assert_eq!(
        space_for_rewrite(own(&db), &rewrite).unwrap(),
        (Purpose::Optional, live_bytes)
    );
}

/// The rewrite of a borrowed database needs space for all live records, because its owner may use
/// universal compaction, which copies them all before it deletes an SST file.
#[test]
fn only_the_own_database_is_rewritten_in_parts() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let options = StoreOptions::default();
    let live = 20 << 30;

    // An own database needs space for one part of the 20 GiB: `COMPACTION_BYTES_MAX`, or 2 GiB.
    let db = open_or_create(dir.path(), &options).unwrap();
    let rewrite = Rewrite::of_family(RAFT_COLUMN_FAMILY, live);
    assert_eq!(
        space_for_rewrite(own(&db), &rewrite).unwrap(),
        (Purpose::Reclaim, 2 << 30)
    );

    // A borrowed database needs space for all 20 GiB.
    let mut rocks = rocksdb::Options::default();
    rocks.create_if_missing(true);
    let rocks = rocksdb::DB::open_cf(&rocks, other.path(), [RAFT_COLUMN_FAMILY]).unwrap();
    let adoption = Adoption::begin(
        rocks.into(),
        RAFT_COLUMN_FAMILY,
        &options,
        IfMissing::Create,
    );
    let Kind::Borrowed(borrowed) = adoption.unwrap().finish().kind else {
        panic!("the database is not borrowed");
    };
    assert_eq!(
        space_for_rewrite(&borrowed, &rewrite).unwrap(),
        (Purpose::Reclaim, live)
    );
}

#[test]
fn records_outside_the_segments_are_measured_by_a_scan() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
    db.rocks().put("kept", vec![7; 100_000]).unwrap();
    db.rocks().put("lost", vec![7; 200_000]).unwrap();
    db.rocks().flush().unwrap();
    db.rocks().delete("lost").unwrap();

    // Only the 100 kB of "kept" count. The division hides the keys and the format record.
    let subsystems = db.subsystems();
    let live_bytes = scan_live_bytes(
        &subsystems.raw,
        &subsystems.closing,
        RAFT_COLUMN_FAMILY,
        b"",
        None,
    );
    assert_eq!(live_bytes.unwrap() / 1000, 100);
}

#[test]
fn rewrite_syncs_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let db = open_or_create(dir.path(), &StoreOptions::default()).unwrap();
    write_unsynced(&db);

    own(&db)
        .rewrite(&Rewrite::of_family(RAFT_COLUMN_FAMILY, 0))
        .unwrap();

    assert!(write_follows_sync(&db));
}

/// Writes the same record at each of these indexes.
fn put_entries(db: &Db, group: u64, indexes: Range<u64>, record: &[u8]) {
    let mut changes = BatchEncoder::default();
    let first = indexes.start;
    let records = indexes.map(|_| record);
    db.records()
        .put_entries(&mut changes, group, first, records)
        .unwrap();
    db.write(&[changes.finish()]).unwrap();
}

fn delete_entries(db: &Db, group: u64, indexes: Range<u64>) {
    let mut changes = BatchEncoder::default();
    db.layout()
        .delete_entries(&mut changes, group, indexes, 0)
        .unwrap();
    db.write(&[changes.finish()]).unwrap();
}

/// Returns a database with the entries 1 to 9 of a group in a single SST file.
fn with_sealed_entries(dir: &std::path::Path, group: u64) -> Db {
    let db = open_or_create(dir, &StoreOptions::default().with_reserve_bytes(0)).unwrap();
    put_entries(&db, group, 1..10, b"old");
    db.seal().unwrap();

    // Wait until the file has left level 0, from which RocksDB cannot drop it.
    db.rocks().wait_for_compact(&Default::default()).unwrap();
    db
}

#[test]
fn table_is_dropped_only_after_its_last_deletion_is_durable() {
    // Group 0 has another column family and key layout than all other groups.
    for group in [0, 1] {
        let dir = tempfile::tempdir().unwrap();
        let db = with_sealed_entries(dir.path(), group);
        let sst = entry_ssts(own(&db)).unwrap().remove(0);

        // Entry 9 is still live.
        delete_entries(&db, group, 1..9);
        assert!(!drop_sst(own(&db), &sst).unwrap());

        // The deletion is not synced, so the drop has to sync it.
        delete_entries(&db, group, 9..10);
        assert!(drop_sst(own(&db), &sst).unwrap());

        // A further write finds all earlier ones synced, including the deletion.
        assert!(write_follows_sync(&db));
    }
}

#[test]
fn move_leaves_out_entries_that_have_changed_since_their_read() {
    let group = 1;
    let dir = tempfile::tempdir().unwrap();
    let db = with_sealed_entries(dir.path(), group);
    let segments = &own(&db).segments;
    let extents = segments.map.lock().live_in(&Span::Segments(1..=1));

    // Between the read and the write of the move, all entries but 3 and 4 are deleted or replaced.
    let step = read_moved(own(&db), &mut extents.into_iter()).unwrap();
    delete_entries(&db, group, 1..3);
    delete_entries(&db, group, 5..10);
    put_entries(&db, group, 5..7, b"new");
    write_moved(own(&db), &step).unwrap();

    // Entries 3 and 4 have moved, so the old file has no live entry left.
    assert!(drop_sst(own(&db), &entry_ssts(own(&db)).unwrap()[0]).unwrap());
    let records = (1..10).map(|index| {
        db.records()
            .get_by_key(&keys::entry(group, index))
            .unwrap()
            .unwrap_or(b"-".to_vec())
    });

    // The result lists the entries 1 to 9, with "-" for an absent one. The move has neither
    // restored a deleted entry nor overwritten the new entries 5 and 6.
    assert_eq!(records.flatten().collect::<Vec<_>>(), b"--oldoldnewnew---");
}
