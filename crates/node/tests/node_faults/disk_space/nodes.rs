//! `DurableNode`s on small disks.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft_rocks::{BulkWrite, StoreOptions};
use raft_rocks_node::ErrorKind::{Failed, StorageFull};
use raft_rocks_node::{Envelope, Error, Outcome};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{until_blocking, until_work_ends};

use crate::common::deadline::LoopDeadline;
use crate::common::disks::{leave_free, run_rounds};
use crate::common::logging::warnings;
use crate::harness::counters::Place;
use crate::harness::setup::{KIB, MIB, Setup, is_full_size, scaled};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, Load, Node, assert_refused, command};

/// The term in which node 1 leads after the bootstrap. Each handover adds one.
const FIRST_TERM: u64 = 2;
const WRITES_PER_SECOND: u64 = 20;

/// Returns true after a success, and false after a refusal for lack of space. Panics otherwise.
#[track_caller]
fn fits<T>(result: Result<T, impl Into<Error>>) -> bool {
    let Err(error) = result else { return true };
    let error = error.into();
    assert!(
        error.kind() == StorageFull && error.is_storage_full(),
        "{error:?}"
    );
    false
}

fn light_load() -> Load {
    let command_bytes = 100;
    Load::writes(WRITES_PER_SECOND, command_bytes)
}

/// Runs a check on three nodes with a disk each, of which the first leads.
fn on_cluster(check: impl Fn(&mut Cluster, [&Disk; 3])) {
    // The state has 1 MiB, so its snapshots need a file. It grows to about 10 MiB during the first
    // 150 commands.
    let mut setup = Setup::new(Place::Memory);
    setup.ballast = |count| MIB + count.min(150) * 60 * KIB;
    setup.options = if is_full_size() {
        Default::default()
    } else {
        StoreOptions::default().with_memtable_bytes(4 << 20)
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

/// Runs the cluster until `holds` returns true. Each round advances the simulated clock by a tick
/// (five steps), and gives the threads of the stores real time.
fn wait_until(cluster: &mut Cluster, condition: &str, holds: impl Fn(&mut Cluster) -> bool) {
    until_work_ends(condition, || {
        let holds = holds(cluster);
        (0..5).for_each(|_| cluster.step());
        holds.then_some(())
    });
}

/// Proposes `count` commands of 256 KiB, and repeats each until the leader has the space for it.
fn write(cluster: &mut Cluster, count: usize) {
    for _ in 0..count {
        wait_until(cluster, "a proposal", |cluster| {
            let leader = cluster.leader().unwrap();
            fits(cluster.node(leader).propose(command(256 * KIB)))
        });
    }
}

/// Waits until nodes 1, 2 and 3 have applied these numbers of commands.
fn wait_for_counts(cluster: &mut Cluster, counts: [u64; 3]) {
    wait_until(cluster, "the counts", |cluster| {
        [1, 2, 3].map(|id| cluster.count(id)) == counts
    });
}

/// Fills the disks of the nodes `ids` so that votes fit but entries do not, and waits until their
/// stores have noticed.
fn fill(cluster: &mut Cluster, disks: [&Disk; 3], ids: &[u64]) {
    for &id in ids {
        let disk = disks[id as usize - 1];
        leave_free(disk, 2 * MIB);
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

/// All three disks are full. Only proposals may fail, and they must succeed again with free space.
#[test]
fn full_nodes_refuse_proposals_but_elect_read_and_change_members() {
    on_cluster(|cluster, disks| {
        write(cluster, 1);
        fill(cluster, disks, &[1, 2, 3]);

        // Every proposal is refused, and the full nodes do not hand leadership to each other.
        let seconds = 5;
        let tally = cluster.run(seconds, light_load());
        assert_eq!(tally.storage_full, seconds * WRITES_PER_SECOND);
        assert_eq!(cluster.node(1).status().term, FIRST_TERM);

        // Configuration changes succeed.
        cluster.change(AddLearnerNode, 4);
        cluster.change(RemoveNode, 4);

        // An election and a read succeed, but the new leader refuses proposals too.
        cluster.node(1).hand_over_to(2).unwrap();
        cluster.settle();
        let read = cluster.node(3).read();
        cluster.settle();
        assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
        assert!(!fits(cluster.node(2).propose("x")));

        // With free space, all nodes apply a second command.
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

        let seconds = 20;
        let tally = cluster.run(seconds, light_load());

        println!("{tally:?}");
        assert!(tally.applied >= 360);
        assert_eq!(tally.unknown, 0);
        assert_eq!(cluster.node(2).status().term, FIRST_TERM + 1);
        assert!(cluster.node(1).status().is_disk_full);
    });
}

/// Nodes 1 and 2 are full, so node 3 must take over. It refuses proposals, because no majority can
/// store them.
#[test]
fn full_leader_does_not_hand_over_to_a_full_voter() {
    on_cluster(|cluster, disks| {
        fill(cluster, disks, &[1, 2]);

        let seconds = 10;
        let tally = cluster.run(seconds, light_load());

        assert_eq!(tally.storage_full, seconds * WRITES_PER_SECOND, "{tally:?}");
        assert_eq!(cluster.node(3).status().term, FIRST_TERM + 1);
        // The error names the full nodes.
        assert_refused(cluster.node(3).propose("x"), StorageFull, "[1, 2]");
    });
}

/// Only follower 3 is full. In ten seconds, it may get at most ten messages with entries and one
/// snapshot. The leader must see it as live, and it must catch up once it has space.
///
/// Regression: each heartbeat response released another message of entries, which the follower
/// dropped.
#[test]
fn full_follower_gets_few_entries_and_snapshots_but_answers_heartbeats() {
    on_cluster(|cluster, disks| {
        fill(cluster, disks, &[3]);

        // After 8 commands, the follower lacks entries. After all 200, the leader has compacted its
        // log, so the follower needs a snapshot.
        for commands in [8, 192] {
            write(cluster, commands);
            // Reset the counts of messages.
            cluster.take_traffic(3);
            cluster.wait_seconds(10);

            let traffic = cluster.take_traffic(3);
            println!("{traffic:?}");
            assert!(traffic.with_entries <= 10);
            assert!(traffic.snapshots <= 1);
        }

        let follower = &cluster.node(1).status().followers[1];
        assert!(follower.is_live && follower.is_disk_full);
        wait_for_counts(cluster, [200, 200, 0]);

        disks[2].make_room(0);
        wait_for_counts(cluster, [200; 3]);
    });
}

/// Two disks fill after their nodes have accepted entries, but before they have written their
/// Readies. The nodes must still write these entries, so that both proposals are applied.
///
/// Regression: the store refused these Readies, and their nodes ignored all messages until space
/// returned.
#[test]
fn accepted_entries_are_written_although_the_disk_has_filled_since() {
    on_cluster(|cluster, disks| {
        // After one exchange, the followers have the first entry but have not written it. The
        // leader has not written the second one.
        let request = cluster.node(1).propose("x").unwrap();
        cluster.exchange();
        cluster.node(1).propose("x").unwrap();
        fill(cluster, disks, &[1, 2]);

        cluster.wait_seconds(2);

        // The output is the command's index and the new count. Index 3 follows the bootstrap
        // snapshot and the leader's empty entry.
        assert_eq!(cluster.outcome(request), Some(Outcome::Applied((3, 1))));
        // The full leader has handed over to the only node with space.
        assert_eq!(cluster.leader(), Some(3));
        assert_refused(
            cluster.node(1).propose("x"),
            StorageFull,
            "its disk is full",
        );

        disks[..2].iter().for_each(|disk| disk.make_room(0));
        wait_for_counts(cluster, [2; 3]);
    });
}

/// A callback occupies the store's committer, so that the leader's commands stay in its queue.
#[test]
fn unwritten_commands_of_a_node_with_a_waker_count_as_used_space() {
    on_cluster(|cluster, _| {
        let node = cluster.node(1);
        let storage = node.storage().clone();
        let free_mib = || {
            let has_space =
                |mib: &u64| fits(storage.store().check_space(BulkWrite::Snapshot, mib * MIB));
            (1..).take_while(has_space).count()
        };
        let free_before = free_mib();

        let (_release, released) = std::sync::mpsc::channel::<()>();
        storage
            .batch()
            .submit(move |_| _ = released.recv())
            .unwrap();
        until_blocking("the callback runs", || {
            (storage.store().stats().queued_writes == 0).then_some(())
        });
        node.set_waker(std::task::Waker::noop().clone());
        node.propose(command(3 * MIB)).unwrap();
        node.handle_readies(drop).unwrap();

        assert_eq!(storage.store().stats().queued_writes, 1);
        assert!(free_mib() <= free_before - 2);
    });
}

/// Runs a check in which node 2 has just been proposed as a learner, and has a disk of
/// `disk_bytes`. The state has one command and 400 MiB, and is kept in the store. Both sizes are
/// [`scaled`].
///
/// The node accepts the snapshot only with space for three times its size, or 1,200 MiB: for the
/// file, the restored rows, and RocksDB's compaction of these rows.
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
    // The node needs three times the snapshot's size. `count` is 1 if it has restored the state.
    for (disk_bytes, count) in [(1024 * MIB, 0), (1500 * MIB, 1)] {
        on_joining_node(disk_bytes, |cluster, _| {
            cluster.wait_seconds(1);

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
        // The snapshot file is written, but its 400 MiB of rows no longer fit.
        leave_free(disk, scaled(380 * MIB));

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
        // Less than the 1,200 MiB that the node needs to accept the snapshot.
        leave_free(disk, scaled(800 * MIB));

        cluster.wait_seconds(40);

        // The pauses after the refusals last 4, 16 and 64 seconds, so the fourth attempt is not
        // due.
        assert_eq!(cluster.take_traffic(2).snapshots, 3);
        assert!(cluster.node(1).status().followers[0].is_disk_full);

        disk.make_room(0);
        cluster.wait_seconds(2);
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

                let lines = warnings(|| cluster.wait_seconds(30));

                // A single voter tries at once, and again after pauses of 4 and 16 seconds.
                let attempts = lines
                    .iter()
                    .filter(|line| line.contains("cannot be stored"));
                assert_eq!(attempts.count(), if voters == 1 { 3 } else { 1 });
                assert!(cluster.node(1).status().is_disk_full);

                // A single voter keeps leading, and the learner stays empty. With two voters,
                // node 2 takes over, and sends the learner the state with its one command.
                assert_eq!(cluster.leader(), Some(voters));
                assert_eq!(cluster.count(3), voters - 1);
            },
        );
    }
}

/// A job's snapshot is as large as the disk. The node must go on, and pause before the next job.
#[test]
fn job_without_space_is_postponed() {
    run_rounds(
        "job",
        || Disk::tmpfs(48 * MIB),
        |disk, _| {
            let mut setup = Setup::new(Place::Memory);
            setup.ballast = |count| count * 48 * MIB;
            setup.can_freeze = true;
            let mut cluster = Cluster::empty(setup, None);
            cluster.member(1).dir = disk.store();
            cluster.bootstrap(1);
            cluster.propose(1);
            cluster.start(2, Node::join).unwrap();
            cluster.change(AddLearnerNode, 2);

            assert!(cluster.finish_job(1));
            cluster.wait_seconds(3);

            assert!(cluster.node(1).status().is_disk_full);
            assert_eq!(cluster.node(1).machine().freezes, 1);
        },
    );
}

/// Another program takes disk space during a transfer, so that either the file or its restore no
/// longer fits. The node must drop the snapshot without stopping.
#[test]
fn transfer_that_loses_its_space_is_repeated() {
    for free_bytes in [300 * MIB, 780 * MIB] {
        on_joining_node(2048 * MIB, |cluster, disk| {
            cluster.lose(Envelope::is_chunk);
            cluster.wait_until(|cluster| cluster.take_traffic(2).snapshot_bytes > 0);
            leave_free(disk, scaled(free_bytes));
            cluster.lose(|_| false);

            cluster.wait_until(|cluster| cluster.follower(2).is_disk_full);
            assert_eq!(cluster.count(2), 0);

            disk.make_room(0);
            wait_until(cluster, "the restore", |cluster| cluster.count(2) == 1);
        });
    }
}

/// Sixty short commands each write a row of 1 MiB, but only 40 MiB are free. The node must fail
/// early enough that its store still opens, and apply all commands once space is freed.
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
            leave_free(disk, 40 * MIB);
            for _ in 0..60 {
                cluster.node(1).propose("large").unwrap();
            }

            // With a waker, only the call after the sync applies the commands.
            let node = cluster.node(1);
            let result = node.handle_readies(drop).and_then(|_| {
                node.storage().sync().unwrap();
                node.handle_readies(drop)
            });
            assert_stopped_by_full_disk(result.unwrap_err());
            cluster.stop(1);
            // The store opens although no space has been freed.
            cluster.storage(1).close().unwrap();

            disk.make_room(0);
            cluster.start(1, Node::restart).unwrap();
            cluster.settle();
            assert_eq!(cluster.count(1), 60);
        },
    );
}

/// Asserts that the error names the full disk, and invites no further call of the stopped node.
fn assert_stopped_by_full_disk(error: raft_rocks_node::Error) {
    assert!(error.is_storage_full(), "{error}");
    assert!(!error.is_retryable(), "{error}");
    assert_refused(Err::<(), _>(error), Failed, "disk");
}

/// The state has outgrown the space that the store keeps for a snapshot. The only voter cannot hand
/// over, so it has to give up the entries that it keeps for its stopped learner.
#[test]
fn absent_member_loses_its_entries_if_a_snapshot_does_not_fit() {
    let ballast = |count| scaled(if count == 0 { 63 * MIB } else { 4096 * MIB });
    let new_disk = || Disk::tmpfs(scaled(2048 * MIB));
    run_rounds("nodes", new_disk, |disk, _| {
        let mut cluster = Cluster::empty(Setup::scaled(Place::Store, ballast), None);
        cluster.member(1).dir = disk.store();
        cluster.bootstrap(1);
        cluster.start(2, Node::join).unwrap();
        cluster.change(AddLearnerNode, 2);
        cluster.wait_seconds(2);
        let missed_index = cluster.node(2).status().last_index + 1;

        cluster.stop(2);
        cluster.wait_seconds(17);
        cluster.run(10, Load::writes(64, scaled(64 * KIB)));
        assert!(cluster.node(1).status().first_index <= missed_index);

        cluster.node(1).request_snapshot();
        cluster.wait_seconds(1);
        assert!(cluster.node(1).status().first_index > missed_index);
    });
}

/// The hold of a backup would let the log fill the disk.
#[test]
fn backup_of_external_data_fails_instead_of_the_writes() {
    let new_disk = || Disk::tmpfs(scaled(2048 * MIB));
    run_rounds("nodes", new_disk, |disk, _| {
        let mut cluster = Cluster::empty(Setup::scaled(Place::File, |_| 0), None);
        cluster.member(1).dir = disk.store();
        cluster.bootstrap(1);
        let backup = cluster.node(1).begin_backup();
        cluster.wait_seconds(1);
        assert!(backup.is_ready().unwrap());

        while backup.is_ready().is_ok() {
            let count = cluster.count(1);
            cluster.run(1, Load::writes(256, scaled(MIB)));
            assert!(cluster.count(1) > count || backup.is_ready().is_err());
        }

        let dir = cluster.root.path().join("backup");
        assert_refused(backup.write(&dir), StorageFull, "begin a new one");
        assert!(!dir.exists());
    });
}

#[test]
fn backup_fails_if_its_snapshot_does_not_fit_and_a_later_one_succeeds() {
    let new_disk = || Disk::tmpfs(scaled(2048 * MIB));
    run_rounds("nodes", new_disk, |disk, _| {
        let ballast = |count| scaled(if count == 1 { 4096 * MIB } else { 0 });
        let mut cluster = Cluster::empty(Setup::scaled(Place::File, ballast), None);
        cluster.member(1).dir = disk.store();
        cluster.setup.config.kept_entries = Some(0);
        cluster.bootstrap(1);
        cluster.propose(1);

        let backup = cluster.node(1).begin_backup();
        cluster.wait_until(|_| backup.is_ready().is_err());

        // The state shrinks, so a retry fits although no space has returned.
        cluster.propose(1);
        cluster.wait_seconds(20);
        assert_eq!(cluster.node(1).status().snapshot_index, 0);

        let backup = cluster.node(1).begin_backup();
        cluster.node(1).tick();
        cluster.wait_until(|_| backup.is_ready().unwrap());
    });
}

/// Regression: the snapshot of a finished backup kept the disk full until a restart.
#[test]
fn full_node_deletes_the_snapshot_of_a_finished_backup() {
    let new_disk = || Disk::tmpfs(scaled(2048 * MIB));
    run_rounds("nodes", new_disk, |disk, _| {
        let ballast = |count: u64| count.min(1) * scaled(256 * MIB);
        let mut cluster = Cluster::empty(Setup::scaled(Place::File, ballast), None);
        cluster.member(1).dir = disk.store();
        cluster.bootstrap(1);
        cluster.propose(1);
        let backup = cluster.node(1).begin_backup();
        cluster.node(1).request_snapshot();
        cluster.wait_seconds(1);

        leave_free(disk, scaled(128 * MIB));
        cluster.wait_until(|cluster| cluster.node(1).status().is_disk_full);
        cluster.wait_seconds(20);
        assert!(backup.is_ready().unwrap());

        drop(backup);
        until_blocking("the deletion", || {
            cluster.wait_seconds(1);
            (cluster.node(1).status().snapshot_index == 0).then_some(())
        });

        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.count(1), 1);
    });
}
