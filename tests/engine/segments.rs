//! Segments are the SST files that hold entries. The store *seals* a segment by flushing the
//! memtable, *moves* the live entries out of a mostly dead segment, and *drops* a dead one to free
//! its disk space. Corruption of a segment must affect only the groups in it.

use std::path::{Path, PathBuf};

use crate::common::{
    self, append_mib, churn, compact_keeping, conf_state, copy_live, database_dir, entries, entry,
    entry_of_size, hard_state, noise, snapshot, sst_corruption, table_bytes, tamper, unsynced,
};
use raft_rocks::internal::record;
use raft_rocks::internal::{STATE_COLUMN_FAMILY, ScrubPosition};
use raft_rocks::{MemoryBudget, RaftStore, StoreOptions, VerifyOnOpen, keys};
use raft_rocks_testkit::{GROUP_ZERO_FAMILY, SEGMENT_FAMILY, scratch, settle, until_blocking};

const MIB: u64 = 1 << 20;

fn options() -> StoreOptions {
    unsynced().with_entry_cache_bytes(0)
}

fn seal(store: &RaftStore) {
    store.seal_segment().unwrap();
    settle(store);
}

/// Returns the tables of a family, oldest first.
fn tables_of(store: &RaftStore, family: &str) -> Vec<PathBuf> {
    let mut files = store.raw_database().live_files().unwrap();
    files.retain(|file| file.column_family_name == family);
    files.sort_by_key(|file| file.name.clone());
    files
        .iter()
        .map(|file| store.database().path().join(&file.name[1..]))
        .collect()
}

/// Changes the bit at this distance from the start of a file, or from its end if that is negative.
fn flip(path: &Path, offset: isize) {
    let mut bytes = std::fs::read(path).unwrap();
    let at = offset.rem_euclid(bytes.len() as isize) as usize;
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

/// Returns the number of compactions that have copied tables of entries since the open.
fn copies(dir: &Path) -> usize {
    let events = std::fs::read_to_string(database_dir(dir).join("LOG")).unwrap();
    let is_of_entries = |line: &&str| {
        [GROUP_ZERO_FAMILY, SEGMENT_FAMILY]
            .iter()
            .any(|of| line.contains(of))
    };
    events
        .lines()
        .filter(is_of_entries)
        .filter(|line| line.contains("] Compacting "))
        .count()
}

/// Makes the store free all the disk space that it can. No disk can hold the requested reserve, so
/// the store is short of space, and reclaims it before the close returns.
fn reclaim_all(dir: &Path) {
    RaftStore::open_or_create(dir, options().with_reserve_bytes(1 << 60))
        .unwrap()
        .close()
        .unwrap();
}

/// Two groups append 16 MiB each, and keep the last 4 MiB. The store must seal 15 times and drop 24
/// SST files, without a move or a RocksDB compaction.
#[test]
fn sliding_logs_return_their_space_without_a_copy() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options().with_memtable_bytes(2500 << 10)).unwrap();

    for round in 0..16 {
        for group in [0, 1].map(|id| store.group(id).unwrap()) {
            append_mib(&group, 1);
            // One MiB is 64 entries.
            compact_keeping(&group, 64 * (round + 1).min(4));
        }
        // Releasing a RocksDB snapshot must not start a compaction of the last level either.
        drop(store.database().pinned());
    }

    // A memtable holds one round, so all rounds but the last are sealed. The 12 compacted rounds
    // have two files each, because group 0 has its own column family.
    until_blocking("the drops", || {
        let [sealed, moved, dropped] = churn::counts(&store);
        (sealed == 15 && moved == 0 && dropped == 24).then_some(())
    });
    store.close().unwrap();

    assert_eq!(table_bytes(&database_dir(dir.path())) / MIB, 2 * 4);
    assert_eq!(copies(dir.path()), 0);
}

/// Entries that are compacted while they are still in the memtable are not flushed.
#[test]
fn short_logs_reach_no_table() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options()).unwrap();

    for group in [0, 1].map(|id| store.group(id).unwrap()) {
        append_mib(&group, 1);
        compact_keeping(&group, 1);
    }
    seal(&store);

    // Of the 2 MiB, only one entry of 16 KiB per group is left, plus the small records.
    assert!(table_bytes(&database_dir(dir.path())) < 64 << 10);
}

/// Creates a store in which group `id` has an entry after its last index, and group 2 a long log.
/// Returns the key of the surplus entry, as errors print it.
fn store_with_a_wrong_last_index(dir: &Path, id: u64) -> String {
    let store = RaftStore::open_or_create(dir, options()).unwrap();
    store.group(id).unwrap().append(&entries(1..10, 1)).unwrap();
    append_mib(&store.group(2).unwrap(), 6);
    store.close().unwrap();

    let key = keys::entry(id, 10);
    tamper(dir, |db| {
        let mut value = Vec::new();
        record::encode_entry(id, &entry(10, 1, "x"), &mut value).unwrap();
        db.put(&key, value).unwrap();
    });
    keys::display(&key)
}

/// A group has an entry after its recorded last index. Reclaiming space while the group is not open
/// must keep this entry, so that the group's open still reports the corruption.
#[test]
fn entries_after_a_wrong_last_index_are_kept_and_reported() {
    for id in [0, 1] {
        let dir = scratch().unwrap();
        let key = store_with_a_wrong_last_index(dir.path(), id);

        // Compacting the long log of group 2 gives the store space to reclaim.
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        compact_keeping(&store.group(2).unwrap(), 0);
        settle(&store);
        store.close().unwrap();
        reclaim_all(dir.path());

        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        let error = store.group(id).expect_err("the entry is gone");
        assert!(error.to_string().contains(&key), "{error}");
    }
}

/// The SST file with the surplus entry is unreadable while the store opens, and intact afterwards.
/// The open of the group must repeat the read, and find the entry.
#[test]
fn wrong_last_index_is_reported_after_a_failed_read_at_the_open_of_the_store() {
    let dir = scratch().unwrap();
    let key = store_with_a_wrong_last_index(dir.path(), 1);
    let store = RaftStore::open_or_create(&dir, options()).unwrap();
    settle(&store);
    let table = tables_of(&store, SEGMENT_FAMILY).pop().unwrap();
    store.close().unwrap();

    // Byte 10 is in the first data block. The second flip restores it.
    flip(&table, 10);
    let store = RaftStore::open_or_create(&dir, options()).unwrap();
    settle(&store);
    flip(&table, 10);

    let error = store.group(1).expect_err("the read was not repeated");
    assert!(error.to_string().contains(&key), "{error}");
}

/// Entries from index 5 on are replaced after their segment was sealed. Old and new entries have
/// the same term, so only the segment map tells them apart. Reads must return the new entries, in
/// the running store and after a kill.
#[test]
fn replaced_entries_are_not_read_from_an_older_segment() {
    for id in [0, 1] {
        let dir = scratch().unwrap();
        let killed = scratch().unwrap();
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        let group = store.group(id).unwrap();
        group.append(&entries(1..20, 1)).unwrap();
        seal(&store);

        let new: Vec<_> = (5..9).map(|index| entry(index, 1, "new")).collect();
        group.batch().truncate(5).append(&new[..2]).write().unwrap();
        group.append(&new[2..]).unwrap();
        copy_live(&store, dir.path(), killed.path());

        for group in [
            group,
            RaftStore::open_or_create(&killed, options())
                .unwrap()
                .group(id)
                .unwrap(),
        ] {
            let read = group.read_entries(group.log_range(), None).unwrap();
            assert_eq!(read, [entries(1..5, 1), new.clone()].concat());
        }
    }
}

/// One thread writes until the store has moved the live entries out of 20 segments. Meanwhile,
/// every read of the group that owns these entries must succeed.
#[test]
fn reads_find_entries_while_they_move() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options().with_memtable_bytes(64 << 10)).unwrap();
    let kept = store.group(churn::KEPT).unwrap();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            until_blocking("many moves", || {
                (0..8).for_each(|_| churn::step(&store).unwrap());
                (store.stats().segments_moved >= 20).then_some(())
            });
        });
        while !writer.is_finished() {
            kept.read_entries(kept.log_range(), None).unwrap();
        }
    });

    let steps = churn::step_count(&store).unwrap();
    drop((kept, store));

    let reopened = RaftStore::open_or_create(&dir, options()).unwrap();
    assert!(churn::is_intact(&reopened, steps).unwrap());
}

/// An idle group shares its first segment with a group that is filled and destroyed three times.
/// Its entries must move out once, and then stay where they are.
#[test]
fn idle_log_moves_once() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options()).unwrap();
    append_mib(&store.group(1).unwrap(), 1);

    for turn in 1..=3 {
        append_mib(&store.group(2).unwrap(), 2);
        seal(&store);
        store.destroy_group(2).unwrap();
        until_blocking("a drop", || {
            (store.stats().segments_dropped == turn).then_some(())
        });
    }

    assert_eq!(store.stats().segments_moved, 1);

    // The MiB of the idle group consists of 64 entries.
    let idle = store.group(1).unwrap();
    assert_eq!(idle.read_entries(1..65, None).unwrap().len(), 64);
}

/// All data of 1,500 small groups is live, so reclaiming must keep every SST file.
///
/// Regression: estimates of ranges counted the blocks between groups as dead, and the store rewrote
/// itself after each start.
#[test]
fn store_of_many_idle_groups_is_not_rewritten() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options()).unwrap();

    // The groups take turns to append three entries each. A third of them also get a snapshot,
    // which is small enough to be stored in the database.
    for (index, id) in (1..=3).flat_map(|index| (0..1_500).map(move |id| (index, id))) {
        let group = store.group(id).unwrap();
        group.append(&[entry_of_size(index, 1, 4 << 10)]).unwrap();
        if index == 3 && id < 500 {
            group
                .create_snapshot(1, &conf_state(&[1]), &[7; 32 << 10])
                .unwrap();
        }
    }
    seal(&store);
    store.close().unwrap();

    let before = common::tables(&database_dir(dir.path()));
    reclaim_all(dir.path());
    assert!(before.iter().all(|(path, _)| path.exists()));
}

/// The compacted and the live entries differ widely in size, so an average would mislead. The
/// reported size must be within 100,000 bytes of the live data.
#[test]
fn size_of_a_compacted_log_with_mixed_entries_is_known() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options()).unwrap();
    for (id, per_write) in [(0, 1), (1, 1), (2, 1000)] {
        // The number and the size of the compacted entries, and of the kept ones.
        for (dead, kept) in [
            ((1, 900_000), (10, 100)),
            ((20, 100), (1, 900_000)),
            ((200, 4000), (500, 10)),
        ] {
            let group = store.group(id).unwrap();
            let sizes = [dead, kept]
                .into_iter()
                .flat_map(|(count, size)| vec![size; count]);
            let log: Vec<_> = (1..)
                .zip(sizes)
                .map(|(index, size)| entry_of_size(index, 1, size))
                .collect();

            log.chunks(per_write)
                .for_each(|write| group.append(write).unwrap());
            let (kept_count, kept_size) = kept;
            compact_keeping(&group, kept_count as u64);

            let found = store.largest_groups(1).unwrap()[0].sst_bytes;
            assert!(
                found.abs_diff((kept_count * kept_size) as u64) < 100_000,
                "{found} bytes for {kept:?}"
            );
            store.destroy_group(id).unwrap();
        }
    }
}

/// A compaction deletes 499 small entries, and keeps one of 3 MiB. The reported size must be 3 MiB
/// to the KiB, before and after a reopen.
#[test]
fn size_of_a_log_with_one_large_entry_is_known() {
    let dir = scratch().unwrap();
    for is_new in [true, false] {
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        if is_new {
            let group = store.group(1).unwrap();
            group
                .append(&[entries(1..500, 1), vec![entry_of_size(500, 1, 3 << 20)]].concat())
                .unwrap();
            compact_keeping(&group, 1);
        }

        let size_kib = store.largest_groups(1).unwrap()[0].sst_bytes / 1024;
        assert_eq!(size_kib, 3 * 1024);
    }
}

/// A scrub finds a corrupt SST file of the states. The store must replace it from its copy in
/// memory, at the latest in its next clean close.
///
/// Regression: no group opened after a restart.
#[test]
fn running_store_replaces_a_corrupt_table_of_the_states() {
    for is_closed in [true, false] {
        let dir = scratch().unwrap();
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        (0..9).for_each(|_| churn::step(&store).unwrap());
        store
            .group(2)
            .unwrap()
            .set_hard_state(&hard_state(7, 3, 0))
            .unwrap();
        seal(&store);

        let table = tables_of(&store, STATE_COLUMN_FAMILY).remove(0);
        flip(&table, 100);
        assert!(store.scrub(&ScrubPosition::default(), u64::MAX).is_err());

        churn::step(&store).unwrap();
        if is_closed {
            store.close().unwrap();
        } else {
            drop(store);
        }

        // A dropped store has not replaced the file yet, so the following close must do that.
        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        assert_eq!(sst_corruption(&store).is_empty(), is_closed);
        store.close().unwrap();

        let store = RaftStore::open_or_create(&dir, options()).unwrap();
        assert!(churn::is_intact(&store, 10).unwrap());
        assert!(sst_corruption(&store).is_empty());
        assert!(!table.exists());
        assert_eq!(store.group(2).unwrap().hard_state(), hard_state(7, 3, 0));
    }
}

/// Creates the groups 1 to 100 with the entries 1 to 8. The first 99 groups share a segment.
/// Returns the SST file of the second segment, which has only group 100.
fn make_hundred_groups(dir: &Path) -> PathBuf {
    let store = RaftStore::open_or_create(dir, options()).unwrap();
    for id in 1..=100 {
        store.group(id).unwrap().append(&entries(1..9, 1)).unwrap();
        if id >= 99 {
            seal(&store);
        }
    }
    tables_of(&store, SEGMENT_FAMILY).remove(1)
}

/// The corrupt segment has only entries of group 100. The other 99 groups must open, and destroying
/// group 100 must remove the file and the report of its corruption.
#[test]
fn corrupt_segment_refuses_only_its_groups_and_ends_with_them() {
    let dir = scratch().unwrap();
    let table = make_hundred_groups(dir.path());
    flip(&table, 100);

    let store = RaftStore::open_or_create(&dir, options()).unwrap();
    let error = store.group(100).unwrap_err();
    assert!(
        error.is_corruption() && error.to_string().contains("of group 100"),
        "{error}"
    );
    (1..100).for_each(|id| assert_eq!(store.group(id).unwrap().log_range(), 1..9));

    store.destroy_group(100).unwrap();
    until_blocking("the corruption ends", || {
        (!table.exists() && sst_corruption(&store).is_empty()).then_some(())
    });
}

/// The segment of group 100 is deleted, or the magic number at its end is corrupt. The open must
/// fail, and name the entries that the file held.
#[test]
fn lost_segment_is_reported_with_its_groups_and_indexes() {
    let losses: [fn(&Path); 2] = [
        |table| std::fs::remove_file(table).unwrap(),
        |table| flip(table, -3),
    ];

    for lose in losses {
        let dir = scratch().unwrap();
        lose(&make_hundred_groups(dir.path()));

        let error = RaftStore::open_or_create(&dir, options()).unwrap_err();
        assert!(
            error.is_corruption() && error.to_string().contains("1..9 of group 100"),
            "{error}"
        );
    }
}

/// The segment map stores which segment has which entries, in records called extents. The extent of
/// group 100 is overwritten with that of group 99. The open must name the record, and keep the
/// segment of group 100.
#[test]
fn corrupt_record_of_the_map_is_refused() {
    let dir = scratch().unwrap();
    let table = make_hundred_groups(dir.path());
    tamper(dir.path(), |db| {
        let states = db.cf_handle(STATE_COLUMN_FAMILY).unwrap();
        let other = db.get_cf(&states, keys::extent(99, 1)).unwrap().unwrap();
        db.put_cf(&states, keys::extent(100, 1), other).unwrap();
    });

    let error = RaftStore::open_or_create(&dir, options()).unwrap_err();
    assert!(
        error.is_corruption() && error.to_string().contains("/extent/100/1") && table.exists(),
        "{error}"
    );
}

/// Two segments become mostly dead. The first is corrupt in a live entry and must stay. The second
/// is corrupt only in dead entries, and must be moved and dropped.
#[test]
fn corrupt_live_entry_keeps_only_its_own_segment() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options()).unwrap();

    // Each segment begins with a few entries of group 1 or 2, followed by 2 MiB of group 3.
    for id in [1, 2] {
        store.group(id).unwrap().append(&entries(1..9, 1)).unwrap();
        append_mib(&store.group(3).unwrap(), 2);
        seal(&store);
    }

    let tables = tables_of(&store, SEGMENT_FAMILY);
    flip(&tables[0], 100);
    // This offset is among the entries of group 3, which is destroyed next.
    flip(&tables[1], 1 << 20);

    store.destroy_group(3).unwrap();
    until_blocking("the other moves", || {
        (!tables[1].exists() && !sst_corruption(&store).is_empty()).then_some(())
    });

    assert!(tables[0].exists());
    assert_eq!(
        store.group(2).unwrap().read_entries(1..9, None).unwrap(),
        entries(1..9, 1)
    );

    // The store still accepts writes.
    append_mib(&store.group(3).unwrap(), 1);
}

/// The application writes 3,000 rows of 16 KiB (47 MiB) while its compactions lag. Under a memtable
/// budget of 1 MiB, the memtables must never exceed 2 MiB.
///
/// Regression: the memtable of the application grew to 96 MiB while its compactions lagged.
#[test]
fn writes_wait_for_compactions_within_a_memory_budget() {
    let dir = scratch().unwrap();
    let budget = MemoryBudget::new(MIB, 1 << 20);
    let mut options = options()
        .with_memtable_bytes(64 << 20)
        .with_column_families(["rows"]);
    options.memory = Some(budget.clone());
    let store = RaftStore::open_or_create(&dir, options).unwrap();
    let db = store.raw_database();
    // Compactions begin only when a flush would wait for them.
    db.set_options_cf(
        &db.cf_handle("rows").unwrap(),
        &[("level0_file_num_compaction_trigger", "19")],
    )
    .unwrap();

    for number in 0..3_000u64 {
        // Sixteen groups take turns to append their next entry.
        let group = store.group(number % 16).unwrap();
        let entries = entries(number / 16 + 1..number / 16 + 2, 1);
        group
            .batch()
            .append(&entries)
            .put("rows", number.to_le_bytes(), noise(16 << 10))
            .write()
            .unwrap();
        let used = budget.usage().memtable_bytes;
        assert!(used <= 2 * MIB, "{used} bytes after {number} writes");
    }
}

/// Opening 600 interleaved groups in random order may read at most three times the size of the SST
/// files.
///
/// Regression: the open of each group read a block of every file.
#[cfg(target_os = "linux")]
#[test]
fn quick_open_of_many_groups_reads_little() {
    let dir = scratch().unwrap();
    let mut ids = Vec::from_iter(0..600);
    let store = RaftStore::open_or_create(&dir, options().with_memtable_bytes(1 << 20)).unwrap();

    // Each group gets 12 entries, of which 6 are applied.
    for index in 1..=12 {
        for group in ids.iter().map(|id| store.group(*id).unwrap()) {
            let entries = [entry_of_size(index, 1, 1 << 10)];
            group
                .batch()
                .append(&entries)
                .set_applied(index.min(6))
                .write()
                .unwrap();
        }
    }
    store.close().unwrap();

    fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed()).shuffle(&mut ids);
    let before = common::bytes_read();
    // Small groups share blocks, so the result depends on the block cache. Use the size that a
    // store with default memtables has.
    let cached = options().with_block_cache_bytes(32 << 20);
    let store = RaftStore::open_or_create(&dir, cached.with_verify(VerifyOnOpen::Quick)).unwrap();
    ids.iter()
        .for_each(|id| assert_eq!(store.group(*id).unwrap().log_range(), 1..13));

    let read = common::bytes_read() - before;
    let size = table_bytes(&database_dir(dir.path()));
    assert!(read <= 3 * size, "{read} of {size} bytes");
}

/// A group installs a snapshot, appends and compacts, 100 times. Each round may leave at most two
/// tombstones, which are RocksDB's records of deletions.
///
/// Regression: the tombstones overlapped, so the memory for their fragments grew quadratically.
#[test]
fn installations_between_compactions_leave_few_tombstones() {
    let dir = scratch().unwrap();
    let store = RaftStore::open_or_create(&dir, options().with_memtable_bytes(64 << 20)).unwrap();
    let group = store.group(1).unwrap();
    let mut readers = Vec::new();

    for index in (1..=100).map(|round| round * 100) {
        group.apply_snapshot(&snapshot(index, 1, &[1], "")).unwrap();
        group.append(&entries(index + 1..index + 30, 1)).unwrap();
        compact_keeping(&group, 10);
        // A pinned reader keeps the flush from discarding the tombstones of this round.
        readers.push(store.database().pinned());
    }
    seal(&store);

    let tables = store.raw_database().live_files().unwrap();
    let of_log = tables
        .iter()
        .filter(|table| table.column_family_name != STATE_COLUMN_FAMILY);
    let tombstones: u64 = of_log.map(|table| table.num_deletions).sum();
    assert!((100..=200).contains(&tombstones), "{tombstones}");
}

/// Under a memory budget of 2 MiB, even full segments are small files. After 32 MiB of appends, no
/// file may have reached 2 MiB, because that would show a merge.
///
/// Regression: the store merged them, which wrote each entry a third time.
#[test]
fn full_segments_of_a_small_budget_are_not_merged() {
    let dir = scratch().unwrap();
    let options = StoreOptions::default().with_memory(MemoryBudget::new(2 << 20, 1 << 20));
    let store = RaftStore::create(&dir, options.clone()).unwrap();
    let log = store.group(1).unwrap();
    for index in 1..=1024 {
        log.append(&[entry_of_size(index, 1, 32 << 10)]).unwrap();
    }

    // A close waits for the merges that are due.
    drop(log);
    store.close().unwrap();

    let store = RaftStore::open(&dir, options).unwrap();
    let files = store.raw_database().live_files().unwrap();
    assert!(files.iter().all(|file| file.size < 2 << 20), "{files:?}");
}
