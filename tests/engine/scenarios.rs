//! Scenarios that storage layers under raft-rs often get wrong. Those with failing I/O or a full
//! disk are in `tests/faults/`; docs/store/testing.md lists all.

pub mod cluster;
mod crash_states;

use std::cell::Cell;

use crate::common::{self, entries, entry, hard_state, snapshot, tamper, unsynced, wal_files};
use cluster::{Cluster, Node, count};
use raft::Storage;
use raft::eraftpb::ConfChangeType;
use raft_rocks::internal::Reason;
use raft_rocks::{Error, FsyncPolicy, RaftMachineStorage, RaftStore, keys};

/// A follower loses its newest WAL, and with it acknowledged entries and votes. Its open is
/// refused, and a new node replaces it.
#[test]
fn scenario_1_follower_without_acknowledged_entries_is_replaced() {
    let mut cluster = Cluster::new(&[1, 2, 3]);
    cluster.leader();
    cluster.increment(20);

    let follower = *cluster
        .nodes
        .iter()
        .find(|(_, node)| !node.is_leader())
        .unwrap()
        .0;
    cluster.stop(follower);
    let newest = wal_files(&cluster.dir(follower)).pop().unwrap();
    std::fs::remove_file(newest).unwrap();

    let refused = cluster.start(follower, &[]).unwrap_err();
    assert!(
        matches!(refused, Error(Reason::AcknowledgedWritesLost { .. })),
        "{refused}"
    );
    assert!(refused.is_fatal() && !refused.is_retryable());

    // As the error advises, the follower is removed, and a node with a new id joins.
    cluster.change(ConfChangeType::RemoveNode, follower);
    cluster.change(ConfChangeType::AddLearnerNode, 4);
    cluster.leader().snapshot();
    cluster.start(4, &[]).unwrap();
    cluster.until("the new node catches up", |c| {
        count(&c.nodes[&4].storage) == 20
    });

    cluster.change(ConfChangeType::AddNode, 4);
    cluster.increment(5);
    cluster.until("all nodes have the same count", |c| {
        c.nodes.values().all(|node| count(&node.storage) == 25)
    });
}

/// A log with a missing entry would serve wrong entries, or cause a panic much later.
#[test]
fn scenario_2_open_refuses_a_hole_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..31, 1)).unwrap();
    storage.close().unwrap();

    tamper(dir.path(), |rocks| {
        rocks.delete(keys::entry(0, 17)).unwrap();
        rocks.flush_wal(true).unwrap();
    });

    let refused = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap_err();
    assert!(
        matches!(&refused, Error(Reason::Corruption { key, .. }) if key == "/raft/entry/17"),
        "{refused}"
    );
}

fn group(store: &RaftStore) -> RaftMachineStorage {
    store.group(0).unwrap()
}

/// One write replaces entries 1 to 140 by a snapshot at 100 and four new entries. After a crash at
/// any point, the log, states and snapshot files must be either all old or all new.
#[test]
fn scenario_5_crash_during_snapshot_install_leaves_the_old_or_the_new_log() {
    // The numbers of crash states that have recovered the old log and the new log.
    let old = Cell::new(0);
    let new = Cell::new(0);
    let before = |store: &RaftStore| {
        let storage = group(store);
        let batch = storage.batch().set_hard_state(&hard_state(1, 2, 20));
        // Some entries lie after the index of the snapshot, and must not survive it.
        batch
            .append(&entries(1..141, 1))
            .set_applied(15)
            .write()
            .unwrap();
        storage
            .create_snapshot(10, &common::conf_state(&[1, 2, 3]), b"old")
            .unwrap();
    };

    let installed = snapshot(100, 7, &[1, 2, 3], vec![5; 200_000]);
    let install = |store: &RaftStore| {
        let storage = group(store);
        // Further entries in the same write.
        let batch = storage.batch().apply_snapshot(&installed);
        batch.append(&entries(101..105, 7)).write().unwrap();
    };

    crash_states::each(&unsynced(), before, install, |dir| {
        let storage = RaftMachineStorage::open_or_create(dir, unsynced()).unwrap();
        let range = storage.log_range();
        let first = range.start;
        let last = range.end - 1;
        let applied = storage.applied_index();
        assert!(
            first <= applied + 1 && applied <= last,
            "{first} {applied} {last}"
        );

        let files = common::snapshot_files(dir).len();
        let metadata = storage.snapshot_metadata().unwrap();
        if metadata.index == 10 {
            assert_eq!(first..=last, 1..=140);
            assert_eq!(applied, 15);
            // The old snapshot is small enough to be stored in the database.
            assert_eq!(files, 0);
            assert_eq!(storage.hard_state(), hard_state(1, 2, 20));
            old.set(old.get() + 1);
        } else {
            assert_eq!(first..=last, 101..=104);
            assert_eq!(applied, 100);
            assert_eq!(files, 1);
            // The snapshot raises the term and the commit index. The new term has no vote yet.
            assert_eq!(storage.hard_state(), hard_state(7, 0, 100));
            assert_eq!(storage.term_at(100).unwrap(), 7);
            new.set(new.get() + 1);
        }

        let read = storage.read_entries(range, None).unwrap();
        assert_eq!(read.len() as u64, last + 1 - first, "missing entries");
    });

    // Both outcomes must have occurred. Only a complete write gives the new log, so that is rare.
    assert!(old.get() > 10 && new.get() > 0, "{old:?} {new:?}");
}

/// One write replaces entries 10 to 140 by three entries of term 2. After a crash at any point, the
/// log must end at 140 or at 12, without old entries after the new ones.
#[test]
fn scenario_6_crash_during_conflict_truncation_restores_no_old_entries() {
    // The numbers of crash states that have recovered the old log and the new log.
    let old = Cell::new(0);
    let new = Cell::new(0);
    let before = |store: &RaftStore| {
        let batch = group(store);
        let batch = batch.batch().set_hard_state(&hard_state(1, 1, 5));
        batch.append(&entries(1..141, 1)).write().unwrap();
    };

    // This write removes so many entries that the store deletes them as a range.
    let conflict = |store: &RaftStore| {
        let storage = group(store);
        let batch = storage.batch().set_hard_state(&hard_state(2, 2, 5));
        batch.append(&entries(10..13, 2)).write().unwrap();
    };

    crash_states::each(&unsynced(), before, conflict, |dir| {
        let storage = RaftMachineStorage::open_or_create(dir, unsynced()).unwrap();
        let last = storage.last_index().unwrap();
        let (expected, terms) = match last {
            140 => (
                hard_state(1, 1, 5),
                (10..=140).map(|_| 1).collect::<Vec<_>>(),
            ),
            12 => (hard_state(2, 2, 5), vec![2; 3]),
            other => panic!("unexpected last index {other}"),
        };
        assert_eq!(storage.hard_state(), expected);
        let read = storage.read_entries(10..last + 1, None).unwrap();
        assert_eq!(read.iter().map(|e| e.term).collect::<Vec<_>>(), terms);

        // Appending must not reveal old entries either.
        storage.append(&[entry(last + 1, 3, "next")]).unwrap();
        assert_eq!(storage.last_index().unwrap(), last + 1);
        assert!(storage.read_entries(last + 2..last + 3, None).is_err());

        let seen = if last == 140 { &old } else { &new };
        seen.set(seen.get() + 1);
    });

    // Both outcomes must have occurred. Only a complete write gives the new log, so that is rare.
    assert!(old.get() > 5 && new.get() > 0, "{old:?} {new:?}");
}

/// A single node applies 12 increments, each in one write with its applied index. After a crash at
/// any point and a restart, each increment in the log must be counted exactly once.
#[test]
fn scenario_7_crash_while_applying_repeats_no_entry() {
    const INCREMENTS: u64 = 12;
    let before = |store: &RaftStore| {
        group(store)
            .initialize_with_conf_state((vec![1], vec![]))
            .unwrap();
    };

    let live = |store: &RaftStore| {
        let mut node = Node::on(1, group(store));
        node.campaign();
        node.handle_readies();
        for _ in 0..INCREMENTS {
            node.increment();
            node.handle_readies();
        }
        assert_eq!(count(&node.storage), INCREMENTS);
    };

    // The number of all crash states, and of those with increments that are not yet applied.
    let states = Cell::new(0);
    let partly = Cell::new(0);
    let mut options = cluster::options();
    options.fsync = FsyncPolicy::Never;

    crash_states::each(&options, before, live, |dir| {
        let mut node = Node::open(1, dir, &[], options.clone()).unwrap();
        let applied = node.storage.applied_index();
        let counted = count(&node.storage);
        assert_eq!(
            counted,
            applied.saturating_sub(1),
            "the leader's first entry is empty"
        );

        let accepted = node.storage.last_index().unwrap();
        node.campaign();
        node.handle_readies();
        // The new leader commits all entries of the log, each applied once.
        assert_eq!(count(&node.storage), accepted.saturating_sub(1));

        states.set(states.get() + 1);
        partly.set(partly.get() + u64::from(counted + 1 < accepted));
    });

    assert!(
        states.get() > 20 && partly.get() > 5,
        "{states:?} {partly:?}"
    );
}
