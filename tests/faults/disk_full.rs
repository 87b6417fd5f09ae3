//! Disks that another program or a quota fills. A failed write is not acknowledged. The store opens
//! on the full disk, votes and compacts, and continues when there is free space.
//!
//! The *reserve* makes this possible: a file that only occupies space. The store deletes it when it
//! needs that space, and creates it again when the disk has enough.
//!
//! `RAFT_ROCKS_FULL_ROUNDS` sets the number of rounds per file system (1), and `RAFT_ROCKS_SEED`
//! repeats a run. Needs root, loop devices, ext4, and btrfs for quotas.

mod progress;
mod released_fixtures;

use std::os::unix::fs::MetadataExt;

use raft::Storage;
use raft::eraftpb::Entry;
use raft_rocks::internal::Reason;
use raft_rocks::{BulkWrite, Error, ErrorKind, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{Effort, brief_and_thorough, settle, until_blocking, until_work_ends};

use crate::common::disks::{leave_free, run_rounds};
use crate::common::groups::Group;
use crate::common::workload::{Expected, Workload};
use crate::common::{
    append_mib, compact_keeping, conf_state, database_dir, entry, entry_of_size, hard_state, noise,
    table_bytes,
};

const GROUPS: u64 = 3;
const FAMILY: &str = "application";
/// `append_mib` and `next_mib` use entries of 16 KiB.
const ENTRIES_PER_MIB: u64 = 64;
/// A group may have one write more than was acknowledged: the failed one.
const UNDER_WAY_MAX: u64 = 1;

/// The sizes of memtables and reserve. Small ones fill the disk at more different moments.
#[derive(Clone, Copy, Debug)]
enum Sizes {
    Small,
    Default,
}

impl Sizes {
    /// Returns the options of a store. Only `Small` uses `small_memtable`, which is in bytes.
    fn options(self, small_memtable: usize) -> StoreOptions {
        let options = StoreOptions::default().with_column_families([FAMILY]);
        match self {
            Sizes::Small => options
                .with_memtable_bytes(small_memtable)
                .with_reserve_bytes(4 << 20),
            Sizes::Default => options,
        }
    }

    fn reserve_bytes(self) -> u64 {
        // With a column family, the default is two memtables of 64 MiB and an eighth of one.
        self.options(0).reserve_bytes.unwrap_or(136 << 20)
    }

    fn disk_bytes(self) -> u64 {
        match self {
            Sizes::Small => 64 << 20,
            // The store creates the reserve only if twice its size is free, here in addition to a
            // preallocated WAL and the SST files of three memtables.
            Sizes::Default => 768 << 20,
        }
    }
}

/// Returns the disk space of the reserve.
pub fn reserved(disk: &Disk) -> u64 {
    let file = std::fs::metadata(disk.store().join("reserve"));
    file.map_or(0, |file| file.blocks() * 512)
}

fn groups(seed: u64) -> Vec<Group> {
    // No snapshot files: their writes could fail without harm before a write to the WAL does.
    let workload = |id: u64| Workload::new(seed ^ (id << 32), false);
    (0..GROUPS).map(|id| Group::new(id, workload(id))).collect()
}

/// Writes until the store is poisoned, and returns the number of acknowledged writes per group. The
/// application's family fills the disk, because the store refuses entries before they could.
fn write_until_full(store: &RaftStore, sizes: Sizes, seed: u64) -> Vec<u64> {
    let mut groups = groups(seed);
    let mut acknowledged = vec![0; groups.len()];
    let mut is_refused = false;

    for round in 0u64.. {
        let bulk = store.group(GROUPS).unwrap();
        let value = noise(sizes.reserve_bytes() as usize / 512);
        if let Err(e) = bulk.batch().put(FAMILY, round.to_be_bytes(), value).write() {
            assert!(e.is_fatal() && e.is_storage_full(), "{e}");
            break;
        }

        for (group, count) in groups.iter_mut().zip(&mut acknowledged) {
            // A workload cannot continue after a failed write, because its later writes build on
            // that one. Only the application's writes go on.
            if is_refused {
                break;
            }
            let storage = store.group(group.id).unwrap();
            let last = storage.last_index().unwrap();
            match group.workload.next().perform(&storage) {
                Ok(()) => *count += 1,
                Err(e) => {
                    assert!(e.is_storage_full(), "{e}");
                    assert_eq!(
                        storage.last_index().unwrap(),
                        last,
                        "memory changed before disk"
                    );
                    is_refused = true;
                }
            }
        }
    }

    check_poisoned(store);
    acknowledged
}

/// Checks that a sync and a vote in each group all fail with the error of a filled disk.
fn check_poisoned(store: &RaftStore) {
    let poisoned =
        |result: raft_rocks::Result<()>| matches!(result, Err(Error(Reason::DiskFilled { .. })));
    assert!(poisoned(store.sync()));
    for group in 0..GROUPS {
        let storage = store.group(group).unwrap();
        assert!(poisoned(storage.set_hard_state(&hard_state(1 << 40, 1, 0))));
    }
}

/// Votes, and compacts the log up to the commit index.
fn vote_and_compact(storage: &RaftMachineStorage) {
    let mut vote = storage.hard_state();
    vote.term += 1;
    vote.vote = 2;
    storage.set_hard_state(&vote).unwrap();

    let commit = vote.commit;
    let of_snapshot = storage
        .snapshot_metadata()
        .map_or(0, |snapshot| snapshot.index);
    if commit > of_snapshot {
        let voters = conf_state(&[1, 2, 3]);
        storage.create_snapshot(commit, &voters, &[7; 5]).unwrap();
        storage.compact(commit + 1).unwrap();
        assert_eq!(storage.log_range().start, commit + 1);
    }
    assert_eq!(storage.hard_state(), vote);
}

/// Checks that each group has its acknowledged writes, and can vote and compact.
fn check_vote_and_compact(store: &RaftStore, seed: u64, acknowledged: Vec<u64>) {
    for (mut group, acknowledged) in groups(seed).into_iter().zip(acknowledged) {
        let place = group
            .check(store, acknowledged, UNDER_WAY_MAX)
            .unwrap()
            .unwrap();
        assert!(place.done >= acknowledged, "group {}: lost", group.id);
        vote_and_compact(&store.group(group.id).unwrap());
    }
}

fn contents(store: &RaftStore) -> Vec<Expected> {
    let found = |id| Expected::found_in(&store.group(id).unwrap());
    (0..GROUPS).map(found).collect()
}

/// Fills the disk and opens the store until that is refused. The first opens may succeed with space
/// that they free themselves. They delete the reserve and unfinished tables, and RocksDB 11.8
/// overwrites its text log if a quota refuses to rename that file.
fn fill_until_open_is_refused(disk: &Disk, options: &StoreOptions) {
    let fill_and_open = |_| {
        disk.fill();
        RaftStore::open_or_create(disk.store(), options.clone()).err()
    };
    let error = (0..4).find_map(fill_and_open).expect("no open was refused");
    match &error {
        Error(Reason::NoSpace { needed, free, .. }) => assert!(free < needed, "{error}"),
        _ => panic!("{error:?}"),
    }
    assert!(error.is_retryable());
}

/// Takes a store through a full disk: failed writes, an open that uses the reserve, a refused open,
/// and the return of free space. No acknowledged write may be lost.
fn fill_and_recover(disk: &Disk, sizes: Sizes, seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let options = sizes.options([64 << 10, 512 << 10, 1 << 20][random.usize(..3)]);
    let open = || RaftStore::open_or_create(disk.store(), options.clone());

    // Leave a random amount of up to 1.5 reserves free, and write until the store is poisoned.
    let store = open().unwrap();
    assert!(reserved(disk) >= sizes.reserve_bytes());
    let filled = disk.fill();
    disk.make_room(filled.saturating_sub(random.u64(..sizes.reserve_bytes() / 2 * 3)));
    let acknowledged = write_until_full(&store, sizes, seed);
    drop(store);

    // On the full disk, the open deletes the reserve, whose space suffices to vote and compact.
    disk.fill();
    assert!(
        reserved(disk) >= sizes.reserve_bytes(),
        "the reserve was deleted too early"
    );
    let store = open().unwrap();
    // On btrfs the recovered WALs free several times their length, which restores the reserve.
    assert!(
        reserved(disk) == 0 || disk.has_quota(),
        "the open kept the reserve"
    );
    check_vote_and_compact(&store, seed, acknowledged);
    let before = contents(&store);
    drop(store);

    // If the space of the reserve is taken too, the store cannot open.
    fill_until_open_is_refused(disk, &options);

    // With free space, the store has its reserve and its data again, and accepts entries.
    disk.make_room(0);
    let store = open().unwrap();
    assert!(
        reserved(disk) >= sizes.reserve_bytes(),
        "the reserve was not restored"
    );
    assert_eq!(contents(&store), before);

    for group in 0..GROUPS {
        let storage = store.group(group).unwrap();
        let next = storage.log_range().end;
        let term = storage.hard_state().term;
        storage.append(&[entry(next, term, "after")]).unwrap();
    }
    store.close().unwrap();
}

/// Runs `check` with the small and with the default sizes, and passes it a new disk and a seed.
fn on_both_sizes(
    name: &str,
    disk: impl Fn(Sizes) -> Result<Disk, String>,
    check: impl Fn(&Disk, Sizes, u64),
) {
    for sizes in [Sizes::Small, Sizes::Default] {
        let name = format!("{name}, {sizes:?}");
        run_rounds(&name, || disk(sizes), |disk, seed| check(disk, sizes, seed));
    }
}

/// Runs a check on a disk with free space that the store may not use.
fn on_quota(check: impl Fn(&Disk, Sizes, u64)) {
    if !FileSystem::Btrfs.is_in_kernel() {
        return skip("quotas need btrfs", "the kernel lacks it");
    }
    on_both_sizes("quota", |sizes| Disk::with_quota(sizes.disk_bytes()), check);
}

/// Writes fail on a full ext4. The store must reopen there with its acknowledged writes, vote and
/// compact, and accept entries when space is freed.
#[test]
fn store_recovers_from_a_full_ext4() {
    on_both_sizes(
        "ext4",
        |sizes| Disk::new(FileSystem::Ext4, sizes.disk_bytes()),
        fill_and_recover,
    );
}

/// Writes fail on a full tmpfs. The store must reopen there with its acknowledged writes, vote and
/// compact, and accept entries when space is freed.
#[test]
fn store_recovers_from_a_full_tmpfs() {
    on_both_sizes(
        "tmpfs",
        |sizes| Disk::tmpfs(sizes.disk_bytes()),
        fill_and_recover,
    );
}

/// Writes fail at a quota, although `statvfs` shows free space. The store must reopen with its
/// acknowledged writes, vote and compact, and accept entries when space is freed.
#[test]
fn store_recovers_from_a_full_quota() {
    on_quota(fill_and_recover);
}

/// A reserve of 16 MiB may reduce the free quota by less than 24 MiB.
///
/// Regression: the reserve was allocated at twice its size and then truncated, which frees nothing
/// on btrfs.
#[test]
fn reserve_takes_only_its_size_of_a_quota() {
    const RESERVE_BYTES: u64 = 16 << 20;
    if !FileSystem::Btrfs.is_in_kernel() {
        return skip("quotas need btrfs", "the kernel lacks it");
    }

    let check = |disk: &Disk, _| {
        // Measure the free quota without and with a reserve, by filling it.
        let [without, with] = [0, RESERVE_BYTES].map(|bytes| {
            let options = Sizes::Small.options(64 << 10).with_reserve_bytes(bytes);
            drop(RaftStore::open_or_create(disk.store(), options).unwrap());
            assert!(reserved(disk) >= bytes);
            let free = disk.fill();
            disk.make_room(0);
            free
        });
        assert!(without < with + RESERVE_BYTES * 3 / 2, "{without}, {with}");
    };

    run_rounds("reserve", || Disk::with_quota(64 << 20), check);
}

/// Without a reserve, the store refuses to open on a full disk. Once space is freed, it must have
/// all acknowledged writes.
#[test]
fn full_disk_without_a_reserve_loses_nothing() {
    let check = |disk: &Disk, sizes: Sizes, seed| {
        let mut options = sizes.options(64 << 10);
        options.reserve_bytes = Some(0);
        let store = RaftStore::open_or_create(disk.store(), options.clone()).unwrap();
        assert_eq!(reserved(disk), 0);

        let filled = disk.fill();
        disk.make_room(filled - (1 << 20));
        let acknowledged = write_until_full(&store, sizes, seed);
        drop(store);

        if disk.has_quota() {
            fill_until_open_is_refused(disk, &options);
        } else {
            disk.fill();
            let error = RaftStore::open_or_create(disk.store(), options.clone()).unwrap_err();
            assert!(matches!(error, Error(Reason::NoSpace { .. })), "{error:?}");
        }

        disk.make_room(0);
        let store = RaftStore::open_or_create(disk.store(), options).unwrap();
        for (mut group, acknowledged) in groups(seed).into_iter().zip(acknowledged) {
            let place = group
                .check(&store, acknowledged, UNDER_WAY_MAX)
                .unwrap()
                .unwrap();
            assert!(place.done >= acknowledged, "group {}: lost", group.id);
        }
    };

    on_both_sizes(
        "ext4",
        |sizes| Disk::new(FileSystem::Ext4, sizes.disk_bytes()),
        check,
    );
    on_quota(check);
}

/// An open on a full disk deletes the reserve. After space is freed and the log compacted, the
/// reserve must return without another open.
#[test]
fn compaction_restores_the_reserve() {
    let check = |disk: &Disk, sizes: Sizes, _| {
        let open = || RaftStore::open_or_create(disk.store(), sizes.options(64 << 10)).unwrap();
        drop(open());
        disk.fill();
        let store = open();
        assert_eq!(reserved(disk), 0);

        let storage = store.group(0).unwrap();
        storage
            .append(&[entry(1, 1, "one"), entry(2, 1, "two")])
            .unwrap();
        let voters = conf_state(&[1]);
        storage.set_hard_state(&hard_state(1, 1, 2)).unwrap();
        storage.create_snapshot(1, &voters, b"state").unwrap();
        assert_eq!(reserved(disk), 0, "restored on a full disk");

        disk.make_room(0);
        storage.compact(2).unwrap();
        until_blocking("the reserve returns", || {
            (reserved(disk) >= sizes.reserve_bytes()).then_some(())
        });
    };

    on_both_sizes(
        "ext4",
        |sizes| Disk::new(FileSystem::Ext4, sizes.disk_bytes()),
        check,
    );
}

/// A new store finds just enough free space for its reserve, and must leave that space for writes.
#[test]
fn nearly_full_disk_gets_no_reserve() {
    let check = |disk: &Disk, sizes: Sizes, _| {
        let filled = disk.fill();
        disk.make_room(filled - sizes.reserve_bytes());

        let store = RaftStore::open_or_create(disk.store(), sizes.options(64 << 10)).unwrap();
        assert_eq!(reserved(disk), 0);
        store
            .group(0)
            .unwrap()
            .append(&[entry(1, 1, "one")])
            .unwrap();
    };

    on_both_sizes("tmpfs", |sizes| Disk::tmpfs(sizes.disk_bytes()), check);
    on_quota(check);
}

/// Only the separate disk of the WALs fills up. The open must use the reserve on that disk, and
/// keep the one next to the database.
#[test]
fn store_recovers_from_a_full_disk_of_its_logs() {
    let check = |disk: &Disk, sizes: Sizes, seed| {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let options = sizes.options(1 << 20).with_wal_dir(disk.store());
        let open = || RaftStore::open_or_create(dir.path(), options.clone()).unwrap();
        let store = open();
        let reserve = raft_rocks::tools::wal_dir(dir.path())
            .unwrap()
            .join("reserve");

        disk.fill();
        let acknowledged = write_until_full(&store, sizes, seed);
        drop(store);

        disk.fill();
        assert!(reserve.exists());
        let store = open();
        assert!(!reserve.exists());
        assert!(dir.path().join("reserve").exists());
        check_vote_and_compact(&store, seed, acknowledged);
        let before = contents(&store);
        drop(store);

        disk.make_room(0);
        assert_eq!(contents(&open()), before);
        assert!(reserve.exists(), "the reserve was not restored");
    };

    on_both_sizes(
        "logs",
        |sizes| Disk::new(FileSystem::Ext4, sizes.disk_bytes()),
        check,
    );
}

/// Runs a check with a store of default options that has a log of `mib` MiB, on a full disk.
fn on_long_log(mib: u64, check: impl Fn(&Disk, RaftStore)) {
    let disk = || Disk::new(FileSystem::Ext4, 1 << 30);
    run_rounds("long log", disk, |disk, _| {
        let store = open_default(disk);
        // Let each flush end before the next WAL begins, so that the last WAL is a recycled one.
        for _ in 0..mib {
            append_mib(&store.group(0).unwrap(), 1);
            settle(&store);
        }
        disk.fill();
        check(disk, store);
    });
}

fn open_default(disk: &Disk) -> RaftStore {
    RaftStore::open_or_create(disk.store(), StoreOptions::default()).unwrap()
}

/// Reopens the store on a completely full disk, which makes the open delete the reserve.
fn reopen_full(disk: &Disk, store: RaftStore) -> RaftStore {
    drop(store);
    disk.fill();
    open_default(disk)
}

/// Returns whether the SST files have shrunk to less than 10 MiB in total.
fn has_space_returned(disk: &Disk) -> bool {
    table_bytes(&database_dir(&disk.store())) < 10 << 20
}

/// A store opens on a full disk, and then compacts and appends 300 times. No write may fail, and
/// the space of the old log and the reserve must return. With a log of 250 MiB, the open writes an
/// SST file that could make RocksDB copy the whole log.
///
/// Regression: the new WAL preallocated the space of the deleted reserve, and the compaction freed
/// nothing.
#[test]
fn full_disk_is_left_by_compacting() {
    for mib in [270, 250] {
        on_long_log(mib, |disk, store| {
            let store = reopen_full(disk, store);
            let storage = store.group(0).unwrap();

            for _ in 0..300 {
                compact_keeping(&storage, 0);
                append_mib(&storage, 1);
            }

            until_work_ends("space and reserve return", || {
                (has_space_returned(disk) && reserved(disk) > 0).then_some(())
            });
        });
    }
}

/// Appends entries to group 0.
type Append = fn(&RaftStore, &[Entry]) -> raft_rocks::Result<()>;

/// Appends entries to group 0 with a blocking call.
fn append_blocking(store: &RaftStore, entries: &[Entry]) -> raft_rocks::Result<()> {
    store.group(0)?.append(entries)
}

/// The three ways to append: a blocking call, a submitted batch, and a batch of the whole store.
const APPENDS: [Append; 3] = [
    append_blocking,
    |store, entries| store.group(0)?.batch().append(entries).submit(drop),
    |store, entries| {
        let group = store.group(0)?;
        store.batch().push(group.batch().append(entries)).write()
    },
];

/// Returns 1 MiB of entries that continue the log of group 0.
fn next_mib(store: &RaftStore) -> Vec<Entry> {
    let next = store.group(0).unwrap().log_range().end;
    let entries = (next..next + ENTRIES_PER_MIB).map(|index| entry_of_size(index, 1, 16 << 10));
    entries.collect()
}

/// Appends to group 0 until the store refuses for lack of space, and returns the end of the log.
/// Checks that the refusal neither poisons the store nor changes the log.
fn append_until_refused(store: &RaftStore, append: Append) -> u64 {
    loop {
        let entries = next_mib(store);
        assert!(
            entries[0].index < 1024 * ENTRIES_PER_MIB,
            "1 GiB was accepted"
        );
        if let Err(error) = append(store, &entries) {
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
            store.sync().unwrap();
            assert_eq!(store.group(0).unwrap().log_range().end, entries[0].index);
            return entries[0].index;
        }
    }
}

/// A store on a full disk appends until it is refused and reopens, ten times. Each open must
/// succeed, and find all accepted entries.
///
/// Regression: a node that only restarted after each error filled the space of the reserve with
/// entries, and then did not open.
fn entries_leave_the_space_that_the_next_open_needs(effort: Effort) {
    for append in effort.first_or_all(APPENDS) {
        on_long_log(200, |disk, store| {
            let mut store = reopen_full(disk, store);

            for _ in 0..10 {
                let end = append_until_refused(&store, append);
                drop(store);
                store = open_default(disk);
                assert_eq!(store.group(0).unwrap().log_range(), 1..end);
            }

            // The full store can still vote and compact, and then accepts entries again.
            append_until_refused(&store, append);
            let storage = store.group(0).unwrap();
            storage.set_hard_state(&hard_state(1, 2, 0)).unwrap();
            compact_keeping(&storage, ENTRIES_PER_MIB);

            until_blocking("the reserve", || (reserved(disk) > 0).then_some(()));
            append_mib(&storage, 70);
        });
    }
}
brief_and_thorough!(entries_leave_the_space_that_the_next_open_needs);

/// Groups 1 and 2 share their SST files, and group 0 takes all the space it can get over ten
/// restarts. Compacting group 2 must still free 100 MiB.
///
/// Regression: restarts left too little space to move the entries of an idle group, so the
/// compaction of another freed nothing.
#[test]
fn entries_leave_the_space_that_a_move_needs() {
    let disk = || Disk::new(FileSystem::Ext4, 1 << 30);
    run_rounds("idle group", disk, |disk, _| {
        let mut store = open_default(disk);
        // Interleave 80 MiB of group 1 with 120 MiB of group 2.
        for _ in 0..40 {
            append_mib(&store.group(1).unwrap(), 2);
            append_mib(&store.group(2).unwrap(), 3);
        }

        store = reopen_full(disk, store);
        for _ in 0..10 {
            append_until_refused(&store, append_blocking);
            drop(store);
            store = open_default(disk);
        }

        let tables = || table_bytes(&database_dir(&disk.store()));
        let before = tables();
        compact_keeping(&store.group(2).unwrap(), 0);
        until_work_ends("the moves", || {
            (tables() + (100 << 20) < before).then_some(())
        });
        until_blocking("an append", || {
            append_blocking(&store, &next_mib(&store)).ok()
        });
    });
}

/// All entries are still in the memtable when the disk is full. A compaction must free space,
/// although no SST file can be dropped and no further entry triggers a flush.
#[test]
fn compaction_of_unflushed_entries_ends_the_refusal() {
    on_long_log(0, |disk, store| {
        let store = reopen_full(disk, store);
        let storage = store.group(0).unwrap();

        for _ in 0..5 {
            append_until_refused(&store, append_blocking);
            compact_keeping(&storage, 0);
            until_blocking("an append", || storage.append(&next_mib(&store)).ok());
        }
    });
}

/// The memtable has 12 MiB of entries, and only 8 MiB are free. After a compaction to 1 MiB,
/// appends must resume.
///
/// Regression: the store counted the deleted entries toward the flush, and never flushed.
#[test]
fn deleted_entries_need_no_space_for_their_flush() {
    for group in [0, 1] {
        on_long_log(0, |disk, store| {
            let store = reopen_full(disk, store);
            // Enough for the entries, but not for the reserve.
            leave_free(disk, 70 << 20);

            let storage = store.group(group).unwrap();
            append_mib(&storage, 12);
            leave_free(disk, 8 << 20);

            append_until_refused(&store, append_blocking);
            compact_keeping(&storage, ENTRIES_PER_MIB);
            until_blocking("an append", || {
                append_blocking(&store, &next_mib(&store)).ok()
            });
        });
    }
}

/// Entries fill a disk of 72 MiB, on which the store creates no reserve. After a compaction, the
/// store must accept another 25 MiB without a reopen.
///
/// Regression: a recycled WAL kept its space, so the refusal lasted until the next open.
#[test]
fn compaction_ends_the_refusal_on_a_disk_too_small_for_the_reserve() {
    let disk = || Disk::new(FileSystem::Ext4, 72 << 20);
    run_rounds("small disk", disk, |disk, _| {
        let store = open_default(disk);
        assert_eq!(reserved(disk), 0);
        let storage = store.group(0).unwrap();

        for _ in 0..2 {
            append_until_refused(&store, append_blocking);
            compact_keeping(&storage, 0);
            for _ in 0..25 {
                until_blocking("an append", || storage.append(&next_mib(&store)).ok());
            }
        }
    });
}

/// With 14 MiB free on the separate disk of the WALs, 50 MiB of appends succeed. With 3 MiB free,
/// they are refused, and the store still reopens.
#[test]
fn entries_leave_space_on_the_disk_of_the_logs() {
    let disk = || Disk::new(FileSystem::Ext4, 512 << 20);
    run_rounds("logs", disk, |disk, _| {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let options = StoreOptions::default().with_wal_dir(disk.store());
        let open = || RaftStore::open_or_create(dir.path(), options.clone()).unwrap();
        drop(open());
        disk.fill();
        let store = open();

        // Less than a memtable suffices, because the store flushes early to delete its WAL.
        leave_free(disk, 14 << 20);
        append_mib(&store.group(0).unwrap(), 50);
        store.seal_segment().unwrap();
        settle(&store);

        leave_free(disk, 3 << 20);
        let end = append_until_refused(&store, append_blocking);

        drop(store);
        assert_eq!(open().group(0).unwrap().log_range(), 1..end);
    });
}

/// A group with a log of 200 MiB is destroyed on a full disk. By the end of the close, the store
/// must have freed that space and restored the reserve.
#[test]
fn full_disk_is_left_by_destroying_a_group_before_the_close() {
    on_long_log(200, |disk, store| {
        let store = reopen_full(disk, store);

        store.destroy_group(0).unwrap();
        store.close().unwrap();

        assert!(has_space_returned(disk));
        assert!(reserved(disk) > 0);
    });
}

/// An orphaned SST file has taken the space of the reserve on a full disk, as can happen after
/// killed opens. The next open must delete the file before it recovers.
#[test]
fn open_frees_the_tables_of_killed_opens_before_it_needs_their_space() {
    on_long_log(10, |disk, store| {
        drop(store);
        let orphan = database_dir(&disk.store()).join("000900.sst");
        std::fs::rename(disk.store().join("reserve"), orphan).unwrap();
        disk.fill();

        let storage = open_default(disk).group(0).unwrap();
        assert_eq!(storage.log_range(), 1..10 * ENTRIES_PER_MIB + 1);
        vote_and_compact(&storage);
    });
}

/// The reserve is enlarged for a write of 64 MiB, as docs/store/sizing.md advises. An open on a
/// full disk must then be able to flush the whole WAL.
#[test]
fn enlarged_reserve_covers_a_write_larger_than_a_memtable() {
    const WRITE_MIB: u64 = 64;
    // Twice the log, plus 648 MiB for eight memtables of 64 MiB and the reserve of 136 MiB.
    let disk = || Disk::new(FileSystem::Ext4, (2 * (15 + WRITE_MIB) + 648) << 20);
    run_rounds("large write", disk, |disk, _| {
        let options = StoreOptions::default().with_reserve_bytes(136 << 20);
        let open = || RaftMachineStorage::open_or_create(disk.store(), options.clone()).unwrap();

        let storage = open();
        // Almost fill the memtable of 16 MiB before the large write.
        append_mib(&storage, 15);
        let next = storage.log_range().end;
        let entries = (next..next + WRITE_MIB).map(|index| entry_of_size(index, 1, 1 << 20));
        storage.append(&entries.collect::<Vec<_>>()).unwrap();

        drop(storage);
        disk.fill();
        let storage = open();
        assert_eq!(storage.log_range(), 1..next + WRITE_MIB);

        compact_keeping(&storage, 0);
        until_blocking("space returns", || has_space_returned(disk).then_some(()));
    });
}

/// After writes of up to a memtable (16 MiB), each SST file must fit twice into the reserve,
/// because an open may have to flush two WALs.
///
/// Regression: each WAL exceeded the memtable by a write.
#[test]
fn default_reserve_covers_two_wals_of_writes_up_to_a_memtable() {
    let disk = || Disk::new(FileSystem::Ext4, 512 << 20);
    run_rounds("large writes", disk, |disk, _| {
        let storage = open_default(disk).group(0).unwrap();
        // Each write fits into a memtable, but no two of the large ones fit together.
        for (index, kib) in (1..).zip([12_000, 12_000, 1, 15_000, 15_000, 400, 16_384]) {
            storage
                .append(&[entry_of_size(index, 1, kib << 10)])
                .unwrap();
        }
        storage.store().seal_segment().unwrap();

        for (_, len) in crate::common::tables(&database_dir(&disk.store())) {
            // An open also needs 1 MiB for the MANIFEST and other small files.
            assert!(2 * len + (1 << 20) <= reserved(disk), "{len}");
        }
    });
}

/// The disk fills while the store is open. A compaction must free the space of the log, so that
/// appends succeed again. The store can write the compaction, because a recycled WAL has its space
/// already.
#[test]
fn full_disk_is_left_without_a_restart() {
    on_long_log(200, |disk, store| {
        let storage = store.group(0).unwrap();

        compact_keeping(&storage, 0);
        until_work_ends("space and reserve return", || {
            (has_space_returned(disk) && reserved(disk) > 0).then_some(())
        });

        append_mib(&storage, 70);
    });
}

/// The test keeps the SST files open, so their space returns only some time after their deletion.
///
/// Regression: the store tried to restore the reserve only once, when the space was not free yet.
#[test]
fn reserve_returns_when_deleted_tables_are_closed_later() {
    on_long_log(200, |disk, store| {
        let files = std::fs::read_dir(database_dir(&disk.store())).unwrap();
        let open = files.map(|file| std::fs::File::open(file.unwrap().path()).unwrap());
        let open: Vec<_> = open.collect();

        compact_keeping(&store.group(0).unwrap(), 0);
        until_blocking("space returns", || has_space_returned(disk).then_some(()));
        append_mib(&store.group(0).unwrap(), 1);
        assert_eq!(reserved(disk), 0);

        drop(open);
        until_blocking("the reserve", || (reserved(disk) > 0).then_some(()));
    });
}

/// An open on a full disk deletes the reserve. When another program frees space, the idle store
/// must restore the reserve by itself.
#[test]
fn reserve_returns_when_other_files_are_deleted() {
    on_long_log(200, |disk, store| {
        let _store = reopen_full(disk, store);
        assert_eq!(reserved(disk), 0);

        std::fs::remove_file(disk.filling()).unwrap();
        until_blocking("the reserve", || (reserved(disk) > 0).then_some(()));
    });
}

/// An SST file of 24 MiB has 11 MiB of live entries, whose copy does not fit on the full disk. The
/// rewrite must wait until space is freed.
#[test]
fn tables_are_not_compacted_until_the_disk_has_room() {
    let disk = || Disk::new(FileSystem::Ext4, 192 << 20);
    run_rounds("no room", disk, |disk, _| {
        let open =
            || RaftStore::open_or_create(disk.store(), Sizes::Small.options(1 << 20)).unwrap();
        // One SST file has all entries, so only a rewrite of that file can free space.
        let large =
            RaftStore::open_or_create(disk.store(), Sizes::Small.options(32 << 20)).unwrap();
        append_mib(&large.group(0).unwrap(), 24);
        large.seal_segment().unwrap();
        settle(&large);
        large.close().unwrap();

        disk.fill();
        let storage = open().group(0).unwrap();
        compact_keeping(&storage, 11 * ENTRIES_PER_MIB);
        storage.close().unwrap();

        // A rewrite is a compaction by RocksDB, which its text log would mention.
        let database = database_dir(&disk.store());
        let events = || std::fs::read_to_string(database.join("LOG")).unwrap();
        assert!(!events().contains("compaction_started"));

        let _store = open();
        disk.make_room(0);
        until_work_ends("RocksDB compacts again", || {
            let is_resumed = events().contains("disable_auto_compactions: false");
            (is_resumed && table_bytes(&database) < 13 << 20).then_some(())
        });
    });
}

/// Only 4 MiB of a quota are free, which `statvfs` does not show. An open that asks for a reserve
/// of 8 MiB must keep the old one of 2 MiB, and a compaction of the log must start no rewrite.
///
/// Regression: the attempt to enlarge the reserve lost the old one, and a rewrite poisoned the
/// store.
#[test]
fn quota_stops_a_larger_reserve_and_a_rewrite_without_harm() {
    run_rounds(
        "quota",
        || Disk::with_quota(96 << 20),
        |disk, _| {
            let open = |reserve_bytes| {
                let options = Sizes::Small
                    .options(1 << 20)
                    .with_reserve_bytes(reserve_bytes);
                RaftStore::open_or_create(disk.store(), options)
                    .unwrap()
                    .group(0)
                    .unwrap()
            };

            let storage = open(2 << 20);
            append_mib(&storage, 20);
            // Compact all families now, so that RocksDB has no reason of its own to compact later.
            for &family in raft_rocks::COLUMN_FAMILIES {
                let store = storage.store();
                let all = None::<&[u8]>;
                let db = store.raw_database();
                db.compact_range_cf(&db.cf_handle(family).unwrap(), all, all);
            }
            storage.close().unwrap();

            leave_free(disk, 4 << 20);
            let storage = open(8 << 20);
            assert!(reserved(disk) >= 2 << 20);

            compact_keeping(&storage, 9 * ENTRIES_PER_MIB);
            storage.close().unwrap();

            let events = std::fs::read_to_string(database_dir(&disk.store()).join("LOG"));
            let events = events.unwrap();
            let compaction = events
                .lines()
                .find(|line| line.contains("compaction_started"));
            assert_eq!(compaction, None);
        },
    );
}

const REWRITE_RESERVE_BYTES: u64 = 16 << 20;

/// Compacts a log of `log_mib` to 4 MiB while 3 MiB are free, so that a rewrite would need the
/// reserve.
fn compact_without_room(disk: &Disk, log_mib: u64) -> RaftMachineStorage {
    let open = |memtable_bytes| {
        let options = Sizes::Small
            .options(memtable_bytes)
            .with_reserve_bytes(REWRITE_RESERVE_BYTES);
        RaftMachineStorage::open_or_create(disk.store(), options).unwrap()
    };
    // One SST file has all entries, so only a rewrite of that file can free space.
    let storage = open(32 << 20);
    append_mib(&storage, log_mib);
    storage.store().seal_segment().unwrap();
    settle(storage.store());
    storage.close().unwrap();

    let storage = open(1 << 20);
    settle(storage.store());
    leave_free(disk, 3 << 20);
    compact_keeping(&storage, 4 * ENTRIES_PER_MIB);
    storage
}

/// A rewrite that fits only into the space of the reserve must wait.
///
/// Regression: it deleted the reserve, and later writes took the space that the next open needed.
#[test]
fn rewrite_never_uses_the_reserve() {
    let check = |disk: &Disk, _| {
        let storage = compact_without_room(disk, 28);

        // A request that can never be met makes the store reclaim all that it can.
        storage
            .store()
            .wait_for_space(BulkWrite::Entries, u64::MAX)
            .unwrap_err();
        assert!(reserved(disk) >= REWRITE_RESERVE_BYTES);
        assert!(!has_space_returned(disk));

        disk.make_room(0);
        until_work_ends("the rewrite", || has_space_returned(disk).then_some(()));
        storage.close().unwrap();
    };

    run_rounds("tmpfs", || Disk::tmpfs(192 << 20), check);
    run_rounds("quota", || Disk::with_quota(128 << 20), check);
}

/// Appends twice the size of the disk to 16 logs, and keeps compacting them to `live_mib` in total.
/// No append may be refused.
fn slide(options: &StoreOptions, live_mib: u64, disk_mib: u64) {
    run_rounds(
        "sliding",
        || Disk::new(FileSystem::Ext4, disk_mib << 20),
        |disk, _| {
            // The number of entries of 64 KiB in each of the 16 logs.
            let kept = (live_mib << 20) / 16 / (64 << 10);
            for _restart in 0..2 {
                let store = RaftStore::open_or_create(disk.store(), options.clone()).unwrap();
                for id in (0..16).cycle().take(16 * disk_mib as usize) {
                    let group = store.group(id).unwrap();
                    let index = group.log_range().end;
                    group.append(&[entry_of_size(index, 1, 64 << 10)]).unwrap();
                    // Compact a tenth of a log at a time. Adding the id staggers the groups.
                    if index > kept && (index + id).is_multiple_of(kept / 10) {
                        compact_keeping(&group, kept - kept / 10);
                    }
                }
                // The default reserve has 34 MiB.
                assert!(reserved(disk) >= options.reserve_bytes.unwrap_or(34 << 20));
            }
        },
    );
}

/// The disk has the size that docs/store/sizing.md asks for: twice the logs, eight memtables
/// and the reserve.
#[test]
fn sliding_logs_fit_the_documented_disk() {
    let live_mib = 20;
    let disk_mib = 2 * live_mib + 8 * 2 + 4;
    slide(&Sizes::Small.options(2 << 20), live_mib, disk_mib);
}

/// The disk has twice the size of the logs, plus 162 MiB for eight memtables and the reserve.
///
/// Regression: logs that took 37 % of a disk filled it.
#[test]
#[ignore = "writes 9 GiB; `make fullsize` runs it"]
fn sliding_logs_fit_the_documented_disk_with_default_sizes() {
    let options = StoreOptions::default();
    let live_mib = 1100;
    let disk_mib = 2 * live_mib + 162;
    slide(&options, live_mib, disk_mib);
}

/// With logs of only 10 MiB, this checks the fixed part of the rule: 162 MiB for eight memtables
/// and the reserve.
#[test]
fn short_sliding_logs_fit_the_documented_disk_with_default_sizes() {
    let live_mib = 10;
    let disk_mib = 2 * live_mib + 162;
    slide(&StoreOptions::default(), live_mib, disk_mib);
}

/// The store extends a new WAL ahead of its records, so 50 appends may see at most six different
/// file lengths.
#[test]
fn new_log_is_longer_than_its_records() {
    run_rounds(
        "length",
        || Disk::new(FileSystem::Ext4, 64 << 20),
        |disk, _| {
            let open = || {
                RaftMachineStorage::open_or_create(disk.store(), Sizes::Small.options(4 << 20))
                    .unwrap()
            };
            let storage = open();
            let mut lengths = std::collections::BTreeSet::new();

            for index in 1..=50 {
                storage
                    .append(&[entry_of_size(index, 1, 16 << 10)])
                    .unwrap();
                lengths.insert(storage.store().disk_usage().unwrap().wal_bytes);
            }

            assert!(lengths.len() <= 6, "{lengths:?}");
            drop(storage);
            assert_eq!(open().log_range(), 1..51);
        },
    );
}
