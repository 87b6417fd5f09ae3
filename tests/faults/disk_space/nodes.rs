//! `DurableNode`s on small disks.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft_rocks::BulkWrite;
use raft_rocks::ErrorKind::{Failed, NotLeader, StorageFull};
use raft_rocks::node::Outcome;
use raft_rocks_testkit::until_blocking;

use super::{fits, options};
use crate::common::assert_refused;
use crate::common::deadline::LoopDeadline;
use crate::common::logging::warnings;
use crate::disk::Disk;
use crate::disk_full::run_rounds;
use crate::harness::counters::Place;
use crate::harness::setup::{KIB, MIB, Setup, is_full_size, scaled};
use crate::harness::{Cluster, Load, Node, command};

/// Runs a check on three nodes with a disk each, of which the first leads.
fn on_cluster(check: impl Fn(&mut Cluster, [&Disk; 3])) {
    // The snapshots need a file, and grow.
    let mut setup = Setup::new(Place::Memory);
    setup.ballast = |count| MIB + count.min(150) * 60 * KIB;
    setup.options = if is_full_size() {
        Default::default()
    } else {
        options()
    };

    let new_disk = || Disk::tmpfs(if is_full_size() { 256 * MIB } else { 56 * MIB });
    run_rounds("nodes", new_disk, |first, _| {
        let disks = [first, &new_disk().unwrap(), &new_disk().unwrap()];

        let mut cluster = Cluster::empty(setup.clone(), None);
        for (id, disk) in (1..).zip(disks) {
            cluster.member(id).dir = disk.store();
        }
        cluster.bootstrap(3);
        check(&mut cluster, disks);
    });
}

/// Advances the simulated clock, and gives the threads of the stores real time.
fn wait_until(cluster: &mut Cluster, condition: &str, holds: impl Fn(&mut Cluster) -> bool) {
    until_blocking(condition, || {
        let holds = holds(cluster);
        (0..5).for_each(|_| cluster.step());
        holds.then_some(())
    });
}

fn write(cluster: &mut Cluster, count: usize) {
    for _ in 0..count {
        wait_until(cluster, "a proposal", |cluster| {
            let leader = cluster.leader().unwrap();
            fits(cluster.node(leader).propose(command(256 * KIB)))
        });
    }
}

fn wait_for_counts(cluster: &mut Cluster, counts: [u64; 3]) {
    wait_until(cluster, "the counts", |cluster| {
        [1, 2, 3].map(|id| cluster.count(id)) == counts
    });
}

/// Leaves space for votes only, and waits until the stores have noticed.
fn fill(cluster: &mut Cluster, disks: [&Disk; 3], ids: &[u64]) {
    for &id in ids {
        let disk = disks[id as usize - 1];
        disk.make_room(disk.fill() - 2 * MIB);
        let store = cluster.node(id).storage().store();
        until_blocking("a refusal", || {
            store.check_space(BulkWrite::Entries, 1).err()
        });
    }
}

/// Three nodes apply 100 MiB of commands on small disks, and must compact their logs in time to
/// accept them all.
#[test]
fn nodes_compact_when_their_kept_entries_do_not_fit() {
    on_cluster(|cluster, _| {
        write(cluster, 400);
        wait_for_counts(cluster, [400; 3]);
    });
}

#[test]
fn full_nodes_refuse_proposals_but_elect_read_and_change_members() {
    on_cluster(|cluster, disks| {
        write(cluster, 1);
        fill(cluster, disks, &[1, 2, 3]);

        // The full nodes do not keep handing leadership to each other.
        assert_eq!(cluster.run(5, Load::writes(20, 100)).storage_full, 100);
        assert_eq!(cluster.node(1).status().term, 2);

        cluster.change(AddLearnerNode, 4);
        cluster.change(RemoveNode, 4);

        cluster.node(1).hand_over_to(2).unwrap();
        cluster.settle();
        let read = cluster.node(3).read();
        cluster.settle();
        assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
        assert!(!fits(cluster.node(2).propose("x")));

        disks.iter().for_each(|disk| disk.make_room(0));
        write(cluster, 1);
        wait_for_counts(cluster, [2; 3]);
    });
}

/// Only the leader's disk is full. After one handover, at least 360 of 400 writes must be applied.
///
/// Regression: the leader kept its role, and refused all writes.
#[test]
fn full_leader_hands_over_once() {
    on_cluster(|cluster, disks| {
        write(cluster, 1);
        fill(cluster, disks, &[1]);

        let tally = cluster.run(20, Load::writes(20, 100));

        println!("{tally:?}");
        assert!(tally.applied >= 360 && tally.unknown == 0);
        assert_eq!(cluster.node(2).status().term, 3);
        assert!(cluster.node(1).status().is_disk_full);
    });
}

/// Nodes 1 and 2 are full, so node 3 must take over. It refuses proposals, because no majority can
/// store them.
#[test]
fn full_leader_does_not_hand_over_to_a_full_voter() {
    on_cluster(|cluster, disks| {
        fill(cluster, disks, &[1, 2]);

        let tally = cluster.run(10, Load::writes(20, 100));

        assert_eq!(tally.storage_full, 200, "{tally:?}");
        assert_eq!(cluster.node(3).status().term, 3);
        assert_refused(cluster.node(3).propose("x"), StorageFull, "[1, 2]");
    });
}

/// Regression: each heartbeat response released another message of entries, which the follower
/// dropped.
#[test]
fn full_follower_gets_few_entries_and_snapshots_but_answers_heartbeats() {
    on_cluster(|cluster, disks| {
        fill(cluster, disks, &[3]);

        // The second round compacts the leader's log.
        for commands in [8, 192] {
            write(cluster, commands);
            cluster.take_traffic(3);
            cluster.wait(10);

            let traffic = cluster.take_traffic(3);
            println!("{traffic:?}");
            assert!(traffic.with_entries <= 10 && traffic.snapshots <= 1);
        }

        let follower = &cluster.node(1).status().followers[1];
        assert!(follower.is_live && follower.is_disk_full);
        wait_for_counts(cluster, [200, 200, 0]);

        disks[2].make_room(0);
        wait_for_counts(cluster, [200; 3]);
    });
}

/// Two disks fill after their nodes have accepted entries, but before they have written their
/// Readies.
///
/// Regression: the store refused these Readies, and their nodes ignored all messages until space
/// returned.
#[test]
fn accepted_entries_are_written_although_the_disk_has_filled_since() {
    on_cluster(|cluster, disks| {
        let request = cluster.node(1).propose("x").unwrap();
        cluster.exchange();
        cluster.node(1).propose("x").unwrap();
        fill(cluster, disks, &[1, 2]);

        cluster.wait(2);

        assert_eq!(cluster.outcome(request), Some(Outcome::Applied((3, 1))));
        assert_refused(cluster.node(1).propose("x"), NotLeader, "node 3");

        disks[..2].iter().for_each(|disk| disk.make_room(0));
        wait_for_counts(cluster, [2; 3]);
    });
}

/// Runs a check in which node 2 joins a large state in the store, on a disk of this size.
fn on_joining_node(disk_bytes: u64, check: impl Fn(&mut Cluster, &Disk)) {
    run_rounds(
        "join",
        || Disk::tmpfs(scaled(disk_bytes)),
        |disk, _| {
            let mut cluster = Cluster::with(1, Setup::scaled(Place::Store, |_| scaled(400 * MIB)));
            cluster.propose(1);
            cluster.member(2).dir = disk.store();
            cluster.start(2, Node::join).unwrap();
            cluster
                .node(1)
                .change_members(&[(AddLearnerNode, 2)])
                .unwrap();
            check(&mut cluster, disk);
        },
    );
}

/// A node joins a state of 400 MiB (at full scale). It must drop the snapshot on a disk of
/// 1,024 MiB, and restore it on one of 1,500 MiB.
///
/// Regression: the file fitted, but the restore poisoned the store, which then did not open.
#[test]
fn snapshot_is_dropped_unless_its_restore_fits() {
    for (disk_bytes, count) in [(1024 * MIB, 0), (1500 * MIB, 1)] {
        on_joining_node(disk_bytes, |cluster, _| {
            cluster.wait(1);

            assert_eq!(cluster.take_traffic(2).snapshots, 1);
            cluster.start(2, Node::restart).unwrap();
            assert_eq!(cluster.count(2), count);
        });
    }
}

/// Another program takes disk space after a joining node has accepted a snapshot. The node must
/// stop and refuse to restart until the space is back.
#[test]
fn restore_that_loses_its_space_stops_the_node_and_is_repeated() {
    on_joining_node(2048 * MIB, |cluster, disk| {
        let deadline = LoopDeadline::start("node 2 receives a snapshot");
        while cluster.node(2).raw().snap().is_none() {
            deadline.check();
            cluster.node(1).tick();
            cluster.exchange();
        }
        disk.make_room(disk.fill() - scaled(780 * MIB));

        assert_stopped_by_full_disk(cluster.node(2).handle_readies(drop).unwrap_err());
        assert_refused(cluster.node(2).handle_readies(drop), Failed, "stopped");
        for _ in 0..3 {
            assert_refused(cluster.start(2, Node::restart), StorageFull, "disk");
        }

        disk.make_room(0);
        cluster.start(2, Node::restart).unwrap();
        assert_eq!(cluster.count(2), 1);
    });
}

/// A follower has space for entries, but not for the snapshot that it needs. It may get only three
/// snapshots in 40 seconds.
///
/// Regression: the follower reported free space, so it got the snapshot again and again.
#[test]
fn follower_that_drops_a_snapshot_is_full_until_that_fits() {
    on_joining_node(2048 * MIB, |cluster, disk| {
        disk.make_room(disk.fill() - scaled(800 * MIB));

        cluster.wait(40);

        assert_eq!(cluster.take_traffic(2).snapshots, 3);
        assert!(cluster.node(1).status().followers[0].is_disk_full);

        disk.make_room(0);
        cluster.wait(2);
        assert_eq!(cluster.count(2), 1);
    });
}

/// A learner needs a snapshot as large as the leader's disk. A single voter tries three times in 30
/// seconds; with a second voter, the leader hands over after one attempt.
///
/// Regression: an attempt each second blocked the leader.
#[test]
fn leader_without_space_for_a_snapshot_pauses_or_hands_over() {
    for voters in [1, 2] {
        run_rounds(
            "leader",
            || Disk::tmpfs(48 * MIB),
            |disk, _| {
                let mut setup = Setup::new(Place::Memory);
                setup.ballast = |count| count * 48 * MIB;
                let mut cluster = Cluster::empty(setup, None);
                cluster.member(1).dir = disk.store();
                cluster.bootstrap(voters);
                cluster.propose(1);

                cluster.start(3, Node::join).unwrap();
                cluster
                    .node(1)
                    .change_members(&[(AddLearnerNode, 3)])
                    .unwrap();

                let lines = warnings(|| cluster.wait(30));

                let attempts = lines
                    .iter()
                    .filter(|line| line.contains("cannot be stored"));
                assert_eq!(attempts.count(), if voters == 1 { 3 } else { 1 });
                assert!(cluster.node(1).status().is_disk_full);
                assert_eq!(
                    (cluster.leader(), cluster.count(3)),
                    (Some(voters), voters - 1)
                );
            },
        );
    }
}

/// Sixty short commands write more data than the free 40 MiB.
///
/// Regression: only the bytes of the commands were checked, so their changes took the space for the
/// next open.
#[test]
fn changes_that_outgrow_the_disk_leave_a_store_that_opens() {
    run_rounds(
        "changes",
        || Disk::tmpfs(160 * MIB),
        |disk, _| {
            let mut cluster = Cluster::empty(Setup::new(Place::Store), None);
            cluster.member(1).dir = disk.store();
            cluster.bootstrap(1);
            disk.make_room(disk.fill() - 40 * MIB);
            for _ in 0..60 {
                cluster.node(1).propose("large").unwrap();
            }

            assert_stopped_by_full_disk(cluster.node(1).handle_readies(drop).unwrap_err());
            cluster.stop(1);
            cluster.storage(1).close().unwrap();

            disk.make_room(0);
            cluster.start(1, Node::restart).unwrap();
            cluster.settle();
            assert_eq!(cluster.count(1), 60);
        },
    );
}

/// Asserts that the error names the full disk, and invites no further call of the stopped node.
fn assert_stopped_by_full_disk(error: raft_rocks::Error) {
    assert!(error.is_storage_full(), "{error}");
    assert!(!error.is_retryable(), "{error}");
    assert_refused(Err::<(), _>(error), Failed, "disk");
}
