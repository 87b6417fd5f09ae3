//! Full disks. A failed write is not acknowledged. The store opens on the full disk, votes and
//! compacts, and continues when there is free space.
//!
//! `RAFT_ROCKS_FULL_ROUNDS` sets the number of rounds per file system (1), `RAFT_ROCKS_SEED`
//! repeats a run, and `RAFT_ROCKS_FULL_MEMTABLE` sets the size of memtable and reserve, with a disk
//! of twelve times as much. Needs root, loop devices, ext4, and btrfs for quotas.

use std::os::unix::fs::MetadataExt;

use crate::common::environment::{seed, skip, var};
use crate::common::groups::Group;
use crate::common::workload::{Expected, Workload};
use crate::common::{conf_state, entry, hard_state, report};
use crate::disk::{Disk, FileSystem};
use raft::Storage;
use raft_rocks::{Error, RaftMachineStorage, RaftStore, StoreOptions};

const GROUPS: u64 = 3;

fn memtable_bytes() -> Option<u64> {
    var("RAFT_ROCKS_FULL_MEMTABLE")
}

fn reserve_bytes() -> u64 {
    memtable_bytes().unwrap_or(4 << 20)
}

fn disk_bytes() -> u64 {
    memtable_bytes().map_or(64 << 20, |bytes| 12 * bytes)
}

fn options(memtable: usize) -> StoreOptions {
    let mut options = StoreOptions::default();
    options.memtable_bytes = memtable_bytes().map_or(memtable, |bytes| bytes as usize);
    options.reserve_bytes = reserve_bytes();
    options
}

/// Returns the disk space of the reserve.
fn reserved(disk: &Disk) -> u64 {
    let file = std::fs::metadata(disk.store().join("reserve"));
    file.map_or(0, |file| file.blocks() * 512)
}

fn groups(seed: u64) -> Vec<Group> {
    // No snapshot files: they can fail without harm, before the log is full.
    let workload = |id: u64| Workload::new(seed ^ (id << 32), false);
    (0..GROUPS).map(|id| Group::new(id, workload(id))).collect()
}

/// Writes until the disk is full, and returns the number of acknowledged writes per group.
fn write_until_full(store: &RaftStore, seed: u64) -> Vec<u64> {
    let mut groups = groups(seed);
    let mut acknowledged = vec![0; groups.len()];
    loop {
        for (n, group) in groups.iter_mut().enumerate() {
            let storage = store.group(group.id).unwrap();
            let last = storage.last_index().unwrap();
            let op = group.workload.next();
            if let Err(e) = op.perform(&storage) {
                assert!(e.is_fatal(), "{e}");
                assert_eq!(
                    storage.last_index().unwrap(),
                    last,
                    "memory changed before disk"
                );
                check_poisoned(store);
                return acknowledged;
            }
            acknowledged[n] += 1;
        }
    }
}

fn check_poisoned(store: &RaftStore) {
    let poisoned = |result: raft_rocks::Result<()>| matches!(result, Err(Error::Poisoned { .. }));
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
        let place = group.check(store, acknowledged, 1).unwrap().unwrap();
        assert!(place.done >= acknowledged, "group {}: lost", group.id);
        vote_and_compact(&store.group(group.id).unwrap());
    }
}

fn contents(store: &RaftStore) -> Vec<Expected> {
    let found = |id| Expected::found_in(&store.group(id).unwrap());
    (0..GROUPS).map(found).collect()
}

/// Fills the disk, opens the store on it, and frees space again.
fn live(disk: &Disk, seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let options = options([64 << 10, 512 << 10, 1 << 20][random.usize(..3)]);
    let open = || RaftStore::open(disk.store(), options.clone());

    let store = open().unwrap();
    assert!(reserved(disk) >= reserve_bytes());
    let filled = disk.fill();
    disk.make_room(filled - random.u64(..reserve_bytes() / 2 * 3));
    let acknowledged = write_until_full(&store, seed);
    drop(store);

    disk.fill();
    assert!(
        reserved(disk) >= reserve_bytes(),
        "the reserve was deleted too early"
    );
    let store = open().unwrap();
    // On btrfs the recovered logs free several times their length, which restores the reserve.
    assert!(
        reserved(disk) == 0 || disk.has_quota(),
        "the open kept the reserve"
    );
    check_vote_and_compact(&store, seed, acknowledged);
    let before = contents(&store);
    drop(store);

    let fill_and_open = |_| {
        disk.fill();
        open().err()
    };
    let error = (0..4).find_map(fill_and_open).expect("no end of reserves");
    match &error {
        Error::NoSpace { needed, free, .. } => assert!(free < needed, "{error}"),
        _ => panic!("{error:?}"),
    }
    assert!(error.is_retryable());

    disk.make_room(0);
    let store = open().unwrap();
    assert!(
        reserved(disk) >= reserve_bytes(),
        "the reserve was not restored"
    );
    assert_eq!(contents(&store), before);
    for group in 0..GROUPS {
        let storage = store.group(group).unwrap();
        let (next, term) = (storage.log_range().end, storage.hard_state().term);
        storage.append(&[entry(next, term, "after")]).unwrap();
    }
    store.close().unwrap();
}

fn on(name: &str, disk: impl Fn() -> Result<Disk, String>, check: impl Fn(&Disk, u64)) {
    let seed = seed();
    let rounds = var("RAFT_ROCKS_FULL_ROUNDS").unwrap_or(1);
    for round in 0..rounds {
        report::progress(round, rounds);
        match disk() {
            Ok(disk) => check(&disk, seed.wrapping_add(round)),
            Err(error) => return skip("a full disk needs root and loop devices", &error),
        }
    }
    // A violation has ended the test before.
    report::figures(&[("disk_full_runs", rounds), ("disk_full_violations", 0)]);
    eprintln!("{name}: disk_full_runs={rounds} disk_full_violations=0");
}

/// Runs a check on a disk with free space that the store may not use.
fn on_quota(check: impl Fn(&Disk, u64)) {
    if !FileSystem::Btrfs.is_in_kernel() {
        return eprintln!("NOT RUN: quotas need btrfs, which this kernel lacks");
    }
    on("quota", || Disk::with_quota(disk_bytes()), check);
}

#[test]
fn store_recovers_from_a_full_ext4() {
    on("ext4", || Disk::new(FileSystem::Ext4, disk_bytes()), live);
}

#[test]
fn store_recovers_from_a_full_tmpfs() {
    on("tmpfs", || Disk::tmpfs(disk_bytes()), live);
}

#[test]
fn store_recovers_from_a_full_quota() {
    on_quota(live);
}

/// Without a reserve the store opens only after space is freed.
#[test]
fn full_disk_without_a_reserve_loses_nothing() {
    let check = |disk: &Disk, seed| {
        let mut options = options(64 << 10);
        options.reserve_bytes = 0;
        let store = RaftStore::open(disk.store(), options.clone()).unwrap();
        assert_eq!(reserved(disk), 0);
        let filled = disk.fill();
        disk.make_room(filled - (1 << 20));
        let acknowledged = write_until_full(&store, seed);
        drop(store);
        disk.fill();
        let error = RaftStore::open(disk.store(), options.clone()).unwrap_err();
        assert!(matches!(error, Error::NoSpace { .. }), "{error:?}");
        disk.make_room(0);
        let store = RaftStore::open(disk.store(), options).unwrap();
        for (mut group, acknowledged) in groups(seed).into_iter().zip(acknowledged) {
            let place = group.check(&store, acknowledged, 1).unwrap().unwrap();
            assert!(place.done >= acknowledged, "group {}: lost", group.id);
        }
    };
    on("ext4", || Disk::new(FileSystem::Ext4, disk_bytes()), check);
    on_quota(check);
}

/// A running store restores its reserve, too.
#[test]
fn compaction_restores_the_reserve() {
    let check = |disk: &Disk, _| {
        let open = || RaftStore::open(disk.store(), options(64 << 10)).unwrap();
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
        disk.make_room(0);
        assert_eq!(reserved(disk), 0, "restored before the compaction");
        storage.compact(2).unwrap();
        assert!(reserved(disk) >= reserve_bytes());
    };
    on("ext4", || Disk::new(FileSystem::Ext4, disk_bytes()), check);
}

/// The reserve must not take the last free space.
#[test]
fn nearly_full_disk_gets_no_reserve() {
    let check = |disk: &Disk, _| {
        let filled = disk.fill();
        disk.make_room(filled - reserve_bytes());
        let store = RaftStore::open(disk.store(), options(64 << 10)).unwrap();
        assert_eq!(reserved(disk), 0);
        store
            .group(0)
            .unwrap()
            .append(&[entry(1, 1, "one")])
            .unwrap();
    };
    on("tmpfs", || Disk::tmpfs(disk_bytes()), check);
    on_quota(check);
}

#[test]
fn store_recovers_from_a_full_disk_of_its_logs() {
    let check = |disk: &Disk, seed| {
        let dir = raft_rocks_testkit::scratch().unwrap();
        let options = options(1 << 20).with_wal_dir(disk.store());
        let open = || RaftStore::open(dir.path(), options.clone()).unwrap();
        let store = open();
        let reserve = raft_rocks::tools::wal_dir(dir.path())
            .unwrap()
            .join("reserve");
        disk.fill();
        let acknowledged = write_until_full(&store, seed);
        drop(store);

        disk.fill();
        assert!(reserve.exists());
        let store = open();
        assert!(!reserve.exists() && dir.path().join("reserve").exists());
        check_vote_and_compact(&store, seed, acknowledged);
        let before = contents(&store);
        drop(store);

        disk.make_room(0);
        assert_eq!(contents(&open()), before);
        assert!(reserve.exists(), "the reserve was not restored");
    };
    on("logs", || Disk::new(FileSystem::Ext4, disk_bytes()), check);
}
