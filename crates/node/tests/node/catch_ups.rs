//! The members for which a leader keeps its log. `tests/faults/disk_space/rows/slow_members.rs` has
//! the cases with small disks.

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft::eraftpb::MessageType;

use crate::common::logging::warnings;
use crate::harness::counters::{PLACES, Place};
use crate::harness::setup::{KIB, MIB, Setup, scaled};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, Load, Node};

fn mib_per_second(mib: u64) -> Load {
    Load::writes(16 * mib, scaled(64 * KIB))
}

/// Regression: a new leader kept no entries for members that had not responded to it yet.
#[test]
fn former_leader_needs_no_snapshot_after_a_short_absence() {
    let mut cluster = Cluster::with(3, Setup::scaled(Place::Store, |_| scaled(63 * MIB)));
    cluster.run(1, mib_per_second(4));

    cluster.stop(1);
    cluster.run(10, mib_per_second(4));
    cluster.start(1, Node::restart).unwrap();
    cluster.wait_until(|cluster| cluster.count(1) == cluster.count(2));

    assert_eq!(cluster.take_traffic(1).snapshots, 0);
}

/// Stops a node for 30 seconds, in which it misses 40 MiB. That is more than twice `kept_bytes`.
/// Returns the number of snapshots that it gets at its return.
fn snapshots_after_long_absence(setup: Setup, id: u64) -> u64 {
    let mut cluster = Cluster::with(3, setup);
    cluster.run(1, mib_per_second(4));

    cluster.stop(id);
    cluster.wait_seconds(20);
    cluster.run(10, mib_per_second(4));
    cluster.start(id, Node::restart).unwrap();
    cluster.wait_until(|cluster| cluster.count(id) == cluster.count(2));

    cluster.take_traffic(id).snapshots
}

/// Regression: a member that was down for 16 election timeouts got the whole state again.
#[test]
fn follower_that_has_missed_less_than_the_state_gets_no_snapshot() {
    for place in PLACES {
        let setup = Setup::scaled(place, |_| scaled(63 * MIB));
        assert_eq!(snapshots_after_long_absence(setup, 3), 0, "{place:?}");
    }
}

/// The new leader does not know the log of this member, which never responds to it.
#[test]
fn former_leader_that_has_missed_less_than_the_state_gets_no_snapshot() {
    let setup = Setup::scaled(Place::Store, |_| scaled(63 * MIB));
    assert_eq!(snapshots_after_long_absence(setup, 1), 0);
}

/// The state has grown since its only snapshot, and the node cannot measure it.
#[test]
fn long_absence_costs_a_snapshot_if_the_size_of_the_state_is_unknown() {
    let setup = Setup::scaled(Place::File, |count| count.min(1) * scaled(63 * MIB));
    assert_eq!(snapshots_after_long_absence(setup, 3), 1);
}

#[test]
fn long_absence_costs_a_snapshot_beyond_the_kept_entries() {
    let mut setup = Setup::scaled(Place::Store, |_| scaled(63 * MIB));
    setup.config.kept_entries = Some(100);
    assert_eq!(snapshots_after_long_absence(setup, 3), 1);
}

/// The log may have the state's 100 MiB, the 16 MiB of `kept_bytes`, and the writes of a tick. One
/// MiB has 16 commands.
#[test]
fn member_that_never_returns_costs_a_log_of_the_size_of_the_state() {
    for id in [1, 3] {
        let mut cluster = Cluster::with(3, Setup::scaled(Place::Store, |_| scaled(100 * MIB)));
        cluster.stop(id);
        cluster.wait_seconds(20);
        let leader = cluster.leader().unwrap();

        let mut log_mibs = Vec::new();
        for _ in 0..40 {
            cluster.run(1, mib_per_second(4));
            log_mibs.push(cluster.node(leader).storage().log_range().count() / 16);
        }

        let (absence, later) = log_mibs.split_at(30);
        let longest = absence.iter().max().unwrap();
        assert!((90..=117).contains(longest), "{log_mibs:?}");
        assert!(later.iter().all(|mib| *mib <= 32), "{log_mibs:?}");
    }
}

/// Returns three voters with a state of 100 MiB, whose leader has just added the learner 4.
fn with_new_learner(prepare: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::with(3, Setup::scaled(Place::Store, |_| scaled(100 * MIB)));
    cluster.run(1, mib_per_second(4));
    prepare(&mut cluster);
    cluster.change(AddLearnerNode, 4);
    cluster
}

/// Writes 80 MiB, and asserts that the leader's log stays within twice `kept_bytes`. Then starts the
/// absent member, which must catch up with one snapshot.
#[track_caller]
fn assert_released(cluster: &mut Cluster, id: u64) {
    for _ in 0..20 {
        cluster.run(1, mib_per_second(4));
        let log_mib = cluster.node(1).storage().log_range().count() / 16;
        assert!(log_mib <= 32, "the log has {log_mib} MiB");
    }

    cluster.lose(|_| false);
    cluster.take_traffic(id);
    let has_store = cluster.dir(id).exists();
    let start = if has_store { Node::restart } else { Node::join };
    cluster.start(id, start).unwrap();
    cluster.wait_until(|cluster| cluster.count(id) == cluster.count(1));
    assert!(cluster.take_traffic(id).snapshot_bytes < scaled(150 * MIB));
}

/// Regression: the leader kept a log of the size of the state for it.
#[test]
fn log_is_not_kept_for_a_learner_that_has_never_run() {
    let mut cluster = with_new_learner(|_| {});

    assert_released(&mut cluster, 4);
}

#[test]
fn log_is_not_kept_for_a_learner_that_has_answered_only_heartbeats() {
    let mut cluster = with_new_learner(|cluster| {
        cluster.start(4, Node::join).unwrap();
        cluster.lose(|envelope| {
            envelope.to() == 4 && envelope.kind() != Some(MessageType::MsgHeartbeat)
        });
    });
    assert!(cluster.follower(4).is_live);

    cluster.stop(4);
    cluster.wait_seconds(20);

    assert_released(&mut cluster, 4);
}

/// Regression: the leader took the abandoned snapshot for delivered, and spared the whole log.
#[test]
fn log_is_not_kept_for_a_learner_that_has_died_during_its_first_snapshot() {
    let mut cluster = with_new_learner(|cluster| {
        cluster.start(4, Node::join).unwrap();
        cluster.lose(Inspect::is_chunk);
    });
    cluster.wait_until(|cluster| cluster.follower(4).awaits_snapshot);

    cluster.stop(4);
    cluster.wait_seconds(20);

    assert_released(&mut cluster, 4);
}

#[test]
fn log_is_not_kept_for_a_voter_that_has_died_during_a_snapshot() {
    let mut cluster = Cluster::with(3, Setup::scaled(Place::Store, |_| scaled(100 * MIB)));
    cluster.stop(3);
    cluster.wait_seconds(20);
    cluster.run(35, mib_per_second(4));
    cluster.lose(Inspect::is_chunk);
    cluster.start(3, Node::restart).unwrap();
    cluster.wait_until(|cluster| cluster.follower(3).awaits_snapshot);

    cluster.stop(3);
    cluster.wait_seconds(20);

    assert_released(&mut cluster, 3);
}

#[test]
fn added_learner_that_has_caught_up_gets_no_snapshot_after_a_long_absence() {
    let mut cluster = with_new_learner(|cluster| cluster.start(4, Node::join).unwrap());
    cluster.wait_until(|cluster| cluster.follower(4).is_caught_up);
    cluster.take_traffic(4);

    cluster.stop(4);
    cluster.wait_seconds(20);
    cluster.run(10, mib_per_second(4));
    cluster.start(4, Node::restart).unwrap();
    cluster.wait_until(|cluster| cluster.count(4) == cluster.count(1));

    assert_eq!(cluster.take_traffic(4).snapshots, 0);
}

/// Lets node 2 receive a snapshot, and cuts it off before it can acknowledge that.
fn begin_restore(cluster: &mut Cluster) {
    let restores = cluster.node(2).machine().restores;
    cluster.lose(|envelope| {
        envelope.message().is_some_and(|message| {
            message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject
        })
    });
    cluster.cut_off(&[]);
    cluster.wait_until(|cluster| cluster.node(2).machine().restores > restores);

    cluster.cut_off(&[2]);
    cluster.lose(|_| false);
}

/// Lets time pass, and returns whether the leader still has the entries after node 2's snapshot.
fn is_log_kept_after(cluster: &mut Cluster, seconds: u64) -> bool {
    cluster.wait_seconds(seconds);
    cluster.propose(1);
    cluster.node(1).status().first_index <= cluster.node(2).status().last_index + 1
}

/// Regression: the leader waited indefinitely for a member that had died during its restore.
#[test]
fn wait_for_a_restore_is_bounded_and_doubles_after_a_late_return() {
    let mut setup = Setup::new(Place::Memory);
    setup.ballast = |_| MIB;
    setup.config.kept_entries = Some(0);
    let mut cluster = Cluster::with(1, setup);
    cluster.start(2, Node::join).unwrap();
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 2)])
        .unwrap();

    for limit in [128, 256] {
        begin_restore(&mut cluster);
        assert!(is_log_kept_after(&mut cluster, limit - 2));
        assert!(!is_log_kept_after(&mut cluster, 4));
    }
}

/// Returns a cluster whose node 3 gets heartbeats but no data. Its log is limited to 8 MiB, which
/// [`run_until_given_up`] writes in two seconds.
fn with_slow_voter() -> Cluster {
    let mut setup = Setup::scaled(Place::Store, |_| scaled(MIB));
    setup.config.kept_bytes = scaled(MIB);
    let cluster = Cluster::with(3, setup);
    cluster.lose(|envelope| {
        envelope.to() == 3 && (envelope.is_chunk() || !envelope.entries().is_empty())
    });
    cluster
}

/// Returns the seconds until the leader logs that it gives node 3 up.
fn run_until_given_up(cluster: &mut Cluster) -> u64 {
    for seconds in 1..60 {
        let lines = warnings(|| {
            cluster.run(1, mib_per_second(4));
        });
        if lines.iter().any(|line| line.contains("gives up node 3")) {
            return seconds;
        }
    }
    panic!("the leader has not given up the member");
}

/// Regression: a transfer ran to its end although the log no longer continued its snapshot.
#[test]
fn overtaken_transfer_ends_and_is_repeated_after_growing_pauses() {
    let mut cluster = with_slow_voter();
    run_until_given_up(&mut cluster);
    run_until_given_up(&mut cluster);

    for pause in [2, 4, 8] {
        cluster.take_traffic(3);
        cluster.run(pause - 1, mib_per_second(4));
        let traffic = cluster.take_traffic(3);
        assert_eq!(traffic.snapshots + traffic.snapshot_bytes, 0);

        assert!(run_until_given_up(&mut cluster) <= 4);
    }
}

#[test]
fn pause_ends_with_the_load() {
    let mut cluster = with_slow_voter();
    (0..4).for_each(|_| _ = run_until_given_up(&mut cluster));
    cluster.lose(|_| false);

    cluster.wait_seconds(2);

    assert_eq!(cluster.count(3), cluster.count(1));
}

#[test]
fn paused_voter_catches_up_when_the_majority_needs_it() {
    let mut cluster = with_slow_voter();
    (0..4).for_each(|_| _ = run_until_given_up(&mut cluster));
    cluster.lose(|_| false);

    // The leader accepts proposals for half a second, so it is not idle yet at the end.
    cluster.stop(2);
    cluster.run(1, mib_per_second(1));
    cluster.tick(&[1, 3], 6);

    assert_eq!(cluster.count(3), cluster.count(1));
}

/// The transport reports no loss, as when the port of a hanging node is still open.
#[test]
fn log_is_not_kept_for_a_silent_follower() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.kept_entries = Some(1);
    let mut cluster = Cluster::with(3, setup);
    cluster.cut_off(&[3]);
    cluster.wait_seconds(30);

    for _ in 0..5 {
        cluster.propose(1);
    }
    assert!(cluster.node(1).storage().log_range().count() <= 2);

    cluster.cut_off(&[]);
    cluster.wait_until(|cluster| cluster.count(3) == 5);
    assert_eq!(cluster.take_traffic(3).snapshots, 1);
}
