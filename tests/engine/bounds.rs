//! Space, files and work follow the live data of a store, not its history or its other groups.

use std::path::Path;
use std::sync::Arc;

use crate::common::{
    append_mib, compact_keeping, conf_state, copy_live, database_dir, entries, entry_of_size,
    snapshot, snapshot_files, sst_corruption, table_bytes, tables, unsynced,
};
use raft_rocks::rocksdb::{self, DB};
use raft_rocks::{BulkWrite, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::{scratch, settle, until_blocking};

const FAMILY: &str = "application";

/// The approximate size of all logs of a test before it deletes entries.
const LOG_MIB: u64 = 32;

/// The number of entries that `append_mib` writes per MiB.
const ENTRIES_PER_MIB: u64 = 64;

/// A limit on the size of all SST files, in percent of `LOG_MIB`.
struct PercentLeft(u64);

/// The number of groups in a store. Their ids begin at 0.
struct Groups(u64);

fn options() -> StoreOptions {
    unsynced().with_column_families([FAMILY])
}

/// Returns a store with `LOG_MIB + 1` MiB of entries in term 1. The groups take turns to append 1
/// MiB, so an SST file can have entries of several groups.
fn filled(dir: &Path, Groups(groups): Groups) -> RaftStore {
    let store = RaftStore::open_or_create(dir, options()).unwrap();
    for id in (0..groups).cycle().take(LOG_MIB as usize + 1) {
        let group = store.group(id).unwrap();
        append_mib(&group, 1);
        group.batch().put(FAMILY, "key", "value").write().unwrap();
    }
    settle(&store);
    store
}

/// Waits until the SST files hold at most `percent` of `LOG_MIB`.
fn wait_for_tables(database: &Path, PercentLeft(percent): PercentLeft) {
    let bytes_max = (LOG_MIB << 20) * percent / 100;
    until_blocking("the space returns", || {
        (table_bytes(database) <= bytes_max).then_some(())
    });
}

/// Checks that the SST files shrink to `percent` of the log after `delete`, and that a kill then
/// loses nothing.
fn check_space_returns(Groups(groups): Groups, percent: PercentLeft, delete: impl Fn(&RaftStore)) {
    let dir = scratch().unwrap();
    let killed = scratch().unwrap();
    let store = filled(dir.path(), Groups(groups));

    delete(&store);
    let logs = |store: &RaftStore| -> Vec<_> {
        let groups = (0..groups).map(|id| store.group(id).unwrap());
        let logs = groups.map(|group| group.read_entries(group.log_range(), None).unwrap());
        logs.collect()
    };
    let before = logs(&store);

    wait_for_tables(&database_dir(dir.path()), percent);

    // A write after the space has returned, here to a new group, must survive the kill too.
    store.group(99).unwrap().append(&entries(1..3, 1)).unwrap();
    copy_live(&store, dir.path(), killed.path());
    let store = RaftStore::open_or_create(&killed, options()).unwrap();
    assert!(logs(&store) == before);
    assert_eq!(store.group(99).unwrap().log_range(), 1..3);
}

/// All but 10 entries are compacted. The SST files must shrink without any further write.
///
/// Regression: the SST files of a compacted log of 2 GiB stayed until another 64 MiB were written.
#[test]
fn space_returns_after_compaction() {
    check_space_returns(Groups(1), PercentLeft(5), |store| {
        compact_keeping(&store.group(0).unwrap(), 10)
    });
}

/// The log is compacted in steps of 8 entries (128 KiB), which are far smaller than an SST file.
#[test]
fn space_returns_after_compactions_of_few_entries() {
    check_space_returns(Groups(1), PercentLeft(5), |store| {
        let group = store.group(0).unwrap();
        for kept in (0..group.log_range().end).rev().step_by(8) {
            compact_keeping(&group, kept);
        }
    });
}

#[test]
fn space_returns_after_destroy() {
    check_space_returns(Groups(1), PercentLeft(5), |store| {
        store.destroy_group(0).unwrap()
    });
}

/// A received snapshot at index 700 has another term than the entry there, so it replaces the whole
/// log.
#[test]
fn space_returns_after_snapshot_install() {
    check_space_returns(Groups(1), PercentLeft(5), |store| {
        let group = store.group(0).unwrap();
        group
            .apply_snapshot(&snapshot(700, 2, &[1], "state"))
            .unwrap();
    });
}

/// Four entries of a newer term replace all entries from index 5 on.
#[test]
fn space_returns_after_truncation() {
    check_space_returns(Groups(1), PercentLeft(5), |store| {
        store.group(0).unwrap().append(&entries(5..9, 2)).unwrap();
    });
}

/// Half of 16 interleaved groups are compacted or destroyed, so the SST files must shrink to 60 %.
#[test]
fn space_returns_from_tables_that_groups_share() {
    check_space_returns(Groups(16), PercentLeft(60), |store| {
        for id in (0..16).step_by(4) {
            compact_keeping(&store.group(id).unwrap(), 1);
            store.destroy_group(id + 2).unwrap();
        }
    });
}

#[test]
fn space_returns_after_restart_without_opening_a_group() {
    let dir = scratch().unwrap();
    let store = filled(dir.path(), Groups(2));

    compact_keeping(&store.group(0).unwrap(), 10);
    store.destroy_group(1).unwrap();
    store.close().unwrap();

    let _store = RaftStore::open_or_create(&dir, options()).unwrap();
    wait_for_tables(&database_dir(dir.path()), PercentLeft(5));
}

/// A pinned reader holds a RocksDB snapshot while the only group is destroyed. All space must
/// return at the latest when the reader is dropped.
#[test]
fn space_returns_after_pinned_reader_is_dropped() {
    let dir = scratch().unwrap();
    let store = filled(dir.path(), Groups(1));
    let database = database_dir(dir.path());
    let reader = store.database().pinned();
    let old = tables(&database);

    // Keep the reader until the store has begun to reclaim the space.
    store.destroy_group(0).unwrap();
    until_blocking("a compaction", || {
        old.iter().any(|(path, _)| !path.exists()).then_some(())
    });

    drop(reader);
    wait_for_tables(&database, PercentLeft(5));
}

/// One group keeps a few entries in every SST file, another compacts its large log, and each backup
/// replaces the previous one. The store must still shrink.
///
/// Regression: a backup always linked the SST files, so no entry ever moved out of them.
#[test]
fn rolling_backups_leave_the_store_bounded() {
    let dir = scratch().unwrap();
    let backups = scratch().unwrap();
    let store = RaftStore::create(&dir, options().with_memtable_bytes(2 << 20)).unwrap();
    let [slow, sliding] = [1, 2].map(|id| store.group(id).unwrap());
    let backup = |round: u64| backups.path().join(round.to_string());

    for round in 1..=8 {
        for _ in 0..4 {
            let next = slow.log_range().end;
            slow.append(&entries(next..next + 1, 1)).unwrap();
            append_mib(&sliding, 1);
        }

        settle(&store);
        store.backup(backup(round)).unwrap();
        let _ = std::fs::remove_dir_all(backup(round - 1));
        compact_keeping(&sliding, 2 * ENTRIES_PER_MIB);
    }

    // Of the 32 MiB written, about 2 MiB are still live.
    wait_for_tables(&database_dir(dir.path()), PercentLeft(25));
}

/// One SST file holds 16 MiB of entries of group 0. To free a part of this file, the store has to
/// copy its live entries to a new one. It must do so only once half of the file is compacted.
///
/// Regression: an idle store copied three quarters of the log to free one quarter.
#[test]
fn group_zero_is_copied_only_if_half_of_the_input_is_deleted() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, options().with_memtable_bytes(32 << 20)).unwrap();
    let database = database_dir(dir.path());
    let log = store.group(0).unwrap();

    // The entries fit in one memtable, which the seal flushes to one SST file.
    append_mib(&log, 16);
    store.seal_segment().unwrap();

    let reclaim_until_sst_mib = |expected_mib: u64| {
        until_blocking("the expected size", || {
            // A request that can never be met makes the store reclaim all that it can.
            store
                .wait_for_space(BulkWrite::Entries, u64::MAX)
                .unwrap_err();
            (table_bytes(&database) >> 20 == expected_mib).then_some(())
        });
    };

    // Only 7 of the 16 MiB are compacted, so the file keeps its size.
    compact_keeping(&log, 9 * ENTRIES_PER_MIB);
    reclaim_until_sst_mib(16);

    // Now 9 of the 16 MiB are compacted, so the store copies the other 7 and deletes the file.
    compact_keeping(&log, 7 * ENTRIES_PER_MIB);
    reclaim_until_sst_mib(7);
}

/// Reopens one store with different options, and checks the size of its reserve: the file that sets
/// disk space aside for an open on a full disk.
#[test]
fn reserve_follows_the_memtable_unless_it_is_set() {
    let dir = scratch().unwrap();
    let reserve_mib = |options: StoreOptions| {
        let store = RaftStore::open_or_create(&dir, options).unwrap();
        store.disk_usage().unwrap().reserve_bytes >> 20
    };
    let with_memtable_mib = |mib: usize| StoreOptions::default().with_memtable_bytes(mib << 20);

    // The default is two memtables plus a margin of an eighth of a memtable, but at least 2 MiB.
    assert_eq!(reserve_mib(with_memtable_mib(1)), 2 + 2);
    assert_eq!(reserve_mib(with_memtable_mib(24)), 2 * 24 + 3);
    assert_eq!(reserve_mib(with_memtable_mib(4)), 2 * 4 + 2);

    // The reserve is replaced by a sparse file, whose space the next open must allocate.
    std::fs::File::create(dir.path().join("reserve"))
        .unwrap()
        .set_len(10 << 20)
        .unwrap();

    // An explicit size overrides the default.
    let with_reserve_mib = |mib: u64| with_memtable_mib(1).with_reserve_bytes(mib << 20);
    assert_eq!(reserve_mib(with_reserve_mib(10)), 10);
    assert_eq!(reserve_mib(with_reserve_mib(3)), 3);

    // A size that does not fit on the disk leaves the previous reserve, and 0 deletes it.
    assert_eq!(reserve_mib(with_reserve_mib(1 << 40)), 3);
    assert_eq!(reserve_mib(with_reserve_mib(0)), 0);
}

/// A log of at most 4 MiB slides through memtables of 2 MiB, while the application's writes keep
/// RocksDB compacting. In 101 of 120 rounds, the log may use at most twice its size plus eight
/// memtables.
///
/// Regression: only one SST file of the log left level 0 per compaction of the application's
/// family.
#[test]
fn compactions_of_the_application_do_not_delay_drops() {
    let live_mib_max = 4;
    let memtable_mib = 2;

    let mut sizes = log_mib_next_to_application_writes();

    // Ignore the 19 largest sizes, because the space returns in the background and can lag.
    sizes.sort_unstable();
    assert!(
        sizes[100] <= 2 * live_mib_max + 8 * memtable_mib,
        "{sizes:?} MiB"
    );
}

/// Returns the log's disk usage in MiB after each of 120 rounds. A round appends 1 MiB, puts about
/// 1 MB under random keys of the application, and compacts the log to at most 3 MiB.
fn log_mib_next_to_application_writes() -> Vec<u64> {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, options().with_memtable_bytes(2 << 20)).unwrap();
    let log = store.group(1).unwrap();
    let mut sizes = Vec::new();
    let mut random = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());

    for round in 0..120 {
        append_mib(&log, 1);
        let put = |batch, _| {
            raft_rocks::Batch::put(batch, FAMILY, random.u64(..).to_be_bytes(), [7; 1000])
        };
        (0..1000).fold(log.batch(), put).write().unwrap();
        compact_keeping(&log, ENTRIES_PER_MIB * round.min(3));
        sizes.push(store.disk_usage().unwrap().log_bytes >> 20);
    }

    sizes
}

#[test]
fn space_returns_in_database_of_the_application() {
    let disable_auto_compactions = false;
    space_returns_with_db(disable_auto_compactions);
}

/// The application has switched off RocksDB's compactions, so 32 SST files pile up. Their space
/// must still return when the log is compacted.
///
/// Regression: with 19 SST files or more, the store waited for compactions that never came.
#[test]
fn space_returns_in_database_without_automatic_compactions() {
    let disable_auto_compactions = true;
    space_returns_with_db(disable_auto_compactions);
}

/// Flushes a log MiB by MiB in a database of the application, compacts it, and checks that the SST
/// files shrink.
fn space_returns_with_db(disable_auto_compactions: bool) {
    let dir = scratch().unwrap();
    let path = database_dir(dir.path());
    let mut rocks = rocksdb::Options::default();
    rocks.set_disable_auto_compactions(disable_auto_compactions);
    // RocksDB preallocates a WAL of this size.
    rocks.set_max_total_wal_size(4 << 20);
    rocks.create_if_missing(true);
    rocks.create_missing_column_families(true);
    rocks.set_compression_type(rocksdb::DBCompressionType::None);

    let db = Arc::new(DB::open_cf_with_opts(&rocks, &path, [("raft", rocks.clone())]).unwrap());
    let flush = || db.flush_cf(&db.cf_handle("raft").unwrap()).unwrap();
    let store = RaftStore::open_or_create_with_db(Arc::clone(&db), "raft", unsynced()).unwrap();

    for _ in 0..LOG_MIB {
        append_mib(&store.group(3).unwrap(), 1);
        flush();
    }

    compact_keeping(&store.group(3).unwrap(), 10);
    wait_for_tables(&path, PercentLeft(5));

    append_mib(&store.group(3).unwrap(), 1);
    store.close().unwrap();

    // The closed store must leave the database able to flush, and keep no reference to it.
    flush();
    assert_eq!(Arc::strong_count(&db), 1);
}

/// An SST file is corrupted among entries that are then compacted. The store must find the
/// corruption before it rewrites the file, because RocksDB refuses all writes once a compaction has
/// met a corrupt block.
#[test]
fn corruption_in_deleted_entries_does_not_stop_writes() {
    use std::os::unix::fs::FileExt;
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options().with_memtable_bytes(16 << 20)).unwrap();
    append_mib(&store.group(0).unwrap(), 8);
    store.seal_segment().unwrap();

    // The largest SST file is the one with the entries.
    let tables = tables(&database_dir(dir.path())).into_iter();
    let (path, len) = tables.max_by_key(|(_, len)| *len).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"corrupt!", len / 2).unwrap();

    let group = store.group(0).unwrap();
    compact_keeping(&group, 10);
    until_blocking("the corruption is found", || sst_corruption(&store).pop());

    // Writes must still succeed, even enough of them to need a flush.
    append_mib(&group, LOG_MIB);
}

/// Each of 400 writes fills the memtable and adds a higher application key. RocksDB merges only SST
/// files that overlap, so the store must merge these.
///
/// Regression: each flush left a file and a descriptor.
#[test]
fn rising_keys_leave_few_tables_and_a_short_manifest() {
    let dir = scratch().unwrap();
    let options = options().with_memtable_bytes(64 << 10);
    let store = RaftStore::open_or_create(&dir, options.clone()).unwrap();
    let group = store.group(0).unwrap();

    for index in 1..=400u64 {
        let entries = [entry_of_size(index, 1, 64 << 10)];
        let batch = group.batch().append(&entries);
        batch.put(FAMILY, index.to_be_bytes(), "v").write().unwrap();
        compact_keeping(&group, 0);

        // RocksDB's limit of the MANIFEST grows with the files that wait for a merge.
        if index.is_multiple_of(20) {
            settle(&store);
        }
    }

    // The limit of 50 is far below the 400 files that one file per flush would leave.
    let database = database_dir(dir.path());
    until_blocking("few tables", || {
        (tables(&database).len() < 50).then_some(())
    });
    #[cfg(target_os = "linux")]
    until_blocking("few descriptors", || {
        let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let open = open.filter_map(|file| file.path().read_link().ok());
        (open.filter(|file| file.starts_with(&dir)).count() < 50).then_some(())
    });

    // Each flush adds to the MANIFEST, which must stay short too. `CURRENT` contains its name.
    drop((group, store));
    let manifest = std::fs::read_to_string(database.join("CURRENT")).unwrap();
    let len = database.join(manifest.trim()).metadata().unwrap().len();
    assert!(len < 150 << 10, "a MANIFEST of {len} bytes");

    let store = RaftStore::open_or_create(&dir, options).unwrap();
    assert_eq!(store.database().scan(FAMILY, ..).unwrap().count(), 400);
}

/// Each open writes SST files, a MANIFEST, a WAL, an info log and an OPTIONS file. After 60 opens,
/// less than one file per open may remain.
#[test]
fn restarts_leave_few_files() {
    let dir = scratch().unwrap();
    for id in 1..=60u64 {
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        let group = store.group(id).unwrap();
        let entries = entries(1..2, 1);
        let batch = group.batch().append(&entries);
        batch.put(FAMILY, id.to_be_bytes(), "v").write().unwrap();
        settle(&store);
    }

    let files = std::fs::read_dir(database_dir(dir.path())).unwrap().count();
    assert!(files < 60, "{files} files");
}

/// While 20 groups are opened or destroyed, inotify must see only one listing of the snapshot
/// directory.
///
/// Regression: opening 4,000 groups took 52 s: each listed the snapshot files of all.
#[cfg(target_os = "linux")]
#[test]
fn groups_are_opened_and_destroyed_without_listing_snapshot_files() {
    use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
    let dir = scratch().unwrap();
    let open =
        || RaftStore::open_or_create(&dir, crate::common::with_snapshot_files(unsynced())).unwrap();
    let store = open();
    for group in (0..20).map(|id| store.group(id).unwrap()) {
        group.append(&entries(1..3, 1)).unwrap();
        group
            .create_snapshot(1, &conf_state(&[1]), b"state")
            .unwrap();
    }
    store.close().unwrap();

    let watch = Inotify::init(InitFlags::IN_NONBLOCK).unwrap();
    let path = dir.path().join("snapshots");
    watch.add_watch(&path, AddWatchFlags::IN_ACCESS).unwrap();

    let store = open();
    for id in 0..20 {
        // Half of the groups are open when they are destroyed.
        if id % 2 == 0 {
            store.group(id).unwrap();
        }
        store.destroy_group(id).unwrap();
    }

    // An event without a file name is an access to the directory itself, which is a listing.
    let events = std::iter::from_fn(|| watch.read_events().ok()).flatten();
    assert_eq!(events.filter(|event| event.name.is_none()).count(), 1);
    assert!(snapshot_files(dir.path()).is_empty());
}

/// The open of a store with a WAL of 8 MiB reads about 16 MiB: once for the store's check, and once
/// for RocksDB's recovery.
#[cfg(target_os = "linux")]
#[test]
fn open_after_a_crash_reads_the_log_twice() {
    let dir = scratch().unwrap();
    // Two rounds, because the first WAL differs: it also has the format record.
    (0..2).for_each(|_| crash_and_count_reads(dir.path()));
}

#[cfg(target_os = "linux")]
fn crash_and_count_reads(dir: &std::path::Path) {
    // The default open of the store would also read the SST file of the previous round.
    let options = unsynced()
        .with_memtable_bytes(64 << 20)
        .with_verify(raft_rocks::VerifyOnOpen::Full);
    let storage = RaftMachineStorage::open_or_create(dir, options.clone()).unwrap();
    append_mib(&storage, 8);
    let log = storage.log_range();
    crate::common::stop_without_flush(storage);

    let before = crate::common::bytes_read();
    let store = RaftStore::open_or_create(dir, options).unwrap();
    let mib = (crate::common::bytes_read() - before) >> 20;

    assert!((16..20).contains(&mib), "{mib} MiB were read");
    assert_eq!(store.group(0).unwrap().log_range(), log);
}

/// Opening and reading 2,000 small groups must read less than 20 times the size of the SST files.
///
/// Regression: opening 20,000 groups read 10 GiB of 6 MiB of tables: each scan read 256 KiB ahead.
#[cfg(target_os = "linux")]
#[test]
fn opening_all_groups_reads_the_tables_a_few_times() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();
    for id in 0..2_000 {
        store.group(id).unwrap().append(&entries(1..4, 1)).unwrap();
    }
    store.close().unwrap();

    let before = crate::common::bytes_read();
    let store = RaftStore::open_or_create(&dir, unsynced()).unwrap();
    for id in store.groups().unwrap() {
        store.group(id).unwrap().read_entries(1..4, None).unwrap();
    }

    let times = (crate::common::bytes_read() - before) / table_bytes(&database_dir(dir.path()));
    assert!(times < 20, "the tables were read {times} times");
}

/// Writes 2 GiB of entries with the default options, and then destroys each group or compacts it to
/// 10 entries. The SST files must shrink to about the size of those entries. Prints how long that
/// takes, for 1 and for 256 groups.
#[test]
#[ignore = "writes 8 GiB; `make fullsize` runs it"]
fn space_of_2_gib_returns_with_default_sizes() {
    const TOTAL_MIB: usize = 2048;

    for (groups, is_destroyed) in [(1, false), (1, true), (256, false), (256, true)] {
        let dir = scratch().unwrap();
        let store = RaftStore::open_or_create(&dir, StoreOptions::default()).unwrap();
        for id in (0..groups).cycle().take(TOTAL_MIB) {
            append_mib(&store.group(id).unwrap(), 1);
        }
        settle(&store);

        for id in 0..groups {
            if is_destroyed {
                store.destroy_group(id).unwrap();
            } else {
                compact_keeping(&store.group(id).unwrap(), 10);
            }
        }

        // A compacted group keeps 10 entries of 16 KiB, which is just under 1/6 MiB. The other 4
        // MiB are a tolerance.
        let left_mib_max = 4 + groups / 6;
        let start = std::time::Instant::now();
        let left = until_blocking("the space returns", || {
            let mib = table_bytes(&database_dir(dir.path())) >> 20;
            (mib <= left_mib_max).then_some(mib)
        });
        let took = start.elapsed();
        eprintln!("{groups} groups, destroyed: {is_destroyed}: {left} MiB after {took:?}");
    }
}

/// A WAL of 3 MiB is recovered with memtables of 256 KiB, as can happen when a tool opens a store
/// with default options. The result must be one SST file, or RocksDB would have to merge the parts.
#[test]
fn recovery_with_smaller_memtables_keeps_a_segment_in_one_sst_file() {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    (1..=3).for_each(|id| append_mib(&store.group(id).unwrap(), 1));

    // Unlike `close`, a drop leaves the entries in the WAL.
    drop(store);

    let _store = RaftStore::open(&dir, unsynced().with_memtable_bytes(256 << 10)).unwrap();
    assert!(
        tables(&database_dir(dir.path()))
            .iter()
            .any(|(_, len)| *len > 3 << 20)
    );
}
