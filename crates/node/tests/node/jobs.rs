//! Snapshots of frozen states, which a job writes while the node goes on.

use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks_node::ErrorKind::Failed;
use raft_rocks_testkit::until_blocking;

use crate::common::deadline::LoopDeadline;
use crate::common::{entry, hard_state, snapshot_files};
use crate::harness::counters::{PLACES, Place};
use crate::harness::setup::{MIB, Setup};
use crate::harness::{Cluster, Load, Node, assert_refused};

const KEPT_ENTRIES: u64 = 5;

/// Returns a cluster with short logs, whose snapshots need a file from the first command on.
fn freezing_cluster(voters: u64, place: Place) -> Cluster {
    let mut setup = Setup::new(place);
    setup.can_freeze = true;
    setup.ballast = |count| count.min(1) * MIB;
    setup.config.kept_entries = Some(KEPT_ENTRIES);
    Cluster::with(voters, setup)
}

/// Returns a cluster in which the tenth command has started a job on each node.
fn with_open_jobs(voters: u64) -> Cluster {
    let mut cluster = freezing_cluster(voters, Place::Memory);
    cluster.run(1, Load::writes(2 * KEPT_ENTRIES, 2));

    for id in 1..=voters {
        until_blocking("the file of the job", || {
            snapshot_files(&cluster.dir(id)).pop()
        });
    }
    cluster
}

/// The job for a learner stays open for three seconds. The learner must then continue from that
/// snapshot, although the log has outgrown its limit.
///
/// Regression: writes paused until the snapshot was complete.
#[test]
fn commands_commit_while_the_snapshot_for_a_learner_is_written() {
    for place in PLACES {
        let mut cluster = freezing_cluster(3, place);
        cluster.propose(1);
        cluster.start(4, Node::join).unwrap();
        cluster.change(AddLearnerNode, 4);

        cluster.run(3, Load::writes(20, 2));
        assert_eq!(cluster.count(1), 61);
        assert_eq!(cluster.node(1).machine().freezes, 1);
        assert_eq!(cluster.count(4), 0);

        assert!(cluster.finish_job(1));
        cluster.wait_seconds(1);
        assert_eq!(cluster.count(4), 61, "{place:?}");
    }
}

#[test]
fn snapshot_has_the_index_term_and_members_of_its_freeze() {
    let mut cluster = with_open_jobs(2);
    let frozen = cluster.node(1).status();

    cluster.propose(1);
    cluster.change(AddLearnerNode, 3);
    cluster.node(1).hand_over().unwrap();
    cluster.settle();
    cluster.finish_job(1);

    let stored = cluster.node(1).storage().snapshot_metadata().unwrap();
    assert_eq!(stored.index, frozen.applied_index);
    assert_eq!(stored.term, frozen.term);
    assert!(stored.get_conf_state().learners.is_empty());

    cluster.start(1, Node::restart).unwrap();
    assert_eq!(cluster.count(1), 11);
    assert_eq!(cluster.node(1).members().learners, [3]);
}

/// The test does not call `wait_for_snapshot`, so `handle_readies` has to collect the job.
#[test]
fn log_is_compacted_once_the_snapshot_is_stored_and_without_a_second_job() {
    let mut cluster = with_open_jobs(1);
    cluster.propose(1);
    assert_eq!(cluster.node(1).status().first_index, 2);

    cluster.node(1).machine().end_job(|_| Ok(()));
    until_blocking("a compaction", || {
        cluster.settle();
        (cluster.node(1).status().first_index > 2).then_some(())
    });

    assert_eq!(
        cluster.node(1).storage().log_range().count() as u64,
        KEPT_ENTRIES
    );
    assert_eq!(cluster.node(1).machine().freezes, 1);
}

#[test]
fn received_snapshot_wins_over_a_running_job() {
    let mut cluster = with_open_jobs(3);

    // Node 3 is away until the leader has compacted the entries that it lacks.
    cluster.cut_off(&[3]);
    cluster.run(20, Load::writes(1, 2));
    while cluster.finish_job(1) {
        cluster.step();
    }
    cluster.cut_off(&[]);
    cluster.wait_until(|cluster| cluster.count(3) == 30);

    assert_eq!(
        cluster.node(3).machine().restores,
        2,
        "the start and the snapshot"
    );
    assert!(cluster.finish_job(3));
    let [sent, received] = [1, 3].map(|id| cluster.node(id).storage().snapshot_metadata());
    assert_eq!(received, sent);
    assert_eq!(snapshot_files(&cluster.dir(3)).len(), 1);
}

#[test]
fn drop_of_the_node_ends_its_job_and_frees_the_store() {
    let mut cluster = with_open_jobs(1);

    // The job goes on until a write fails.
    cluster.node(1).machine().end_job(|out| {
        let deadline = LoopDeadline::start("the job is cancelled");
        loop {
            deadline.check();
            out.write_all(b" ")?;
            out.flush()?;
        }
    });
    let deadline = LoopDeadline::start("the node is dropped");
    cluster.stop(1);
    deadline.check();

    assert!(snapshot_files(&cluster.dir(1)).is_empty());
    cluster.storage(1).close().unwrap();
}

#[test]
fn kill_during_a_job_leaves_no_file_and_loses_no_command() {
    let mut cluster = with_open_jobs(1);
    cluster.member(1).crash();
    assert_eq!(snapshot_files(&cluster.dir(1)).len(), 1);

    cluster.start(1, Node::restart).unwrap();

    assert!(snapshot_files(&cluster.dir(1)).is_empty());
    cluster.settle();
    assert_eq!(cluster.count(1), 10);
}

#[test]
fn error_of_a_job_stops_the_node() {
    let mut cluster = with_open_jobs(1);
    let node = cluster.node(1);

    node.machine().end_job(|_| Err("a planned failure".into()));
    let error = until_blocking("the failure", || node.handle_readies(drop).err());

    assert_eq!(
        error.machine_error().unwrap().to_string(),
        "a planned failure"
    );
    assert_refused(node.propose("x"), Failed, "create a snapshot");
    assert!(snapshot_files(&cluster.dir(1)).is_empty());
}

#[test]
fn panic_of_a_job_reaches_the_caller_and_stops_the_node() {
    let mut cluster = with_open_jobs(1);
    let node = cluster.node(1);

    node.machine().end_job(|_| panic!("a planned panic"));
    let panic = catch_unwind(AssertUnwindSafe(|| node.wait_for_snapshot())).unwrap_err();

    assert_eq!(panic.downcast_ref(), Some(&"a planned panic"));
    assert_refused(node.handle_readies(drop), Failed, "panic");
    assert!(snapshot_files(&cluster.dir(1)).is_empty());
}

/// While an imported log has entry 1, a joining node would get that log without the first members.
#[test]
fn first_entry_of_an_adopted_log_is_deleted_without_a_job() {
    let mut cluster = freezing_cluster(0, Place::Memory);
    let imported = cluster.storage(1);
    imported.initialize_with_conf_state(([1], [])).unwrap();
    imported.append(&[entry(1, 1, "x")]).unwrap();
    imported.set_hard_state(&hard_state(1, 1, 1)).unwrap();
    drop(imported);

    cluster.start(1, Node::adopt).unwrap();
    cluster.settle();

    assert_eq!(cluster.node(1).status().first_index, 2);
}

#[test]
fn requested_snapshot_is_created_unless_the_stored_one_is_current() {
    for place in PLACES {
        let mut cluster = Cluster::new(1, place);
        cluster.propose(1);
        assert_eq!(cluster.node(1).status().snapshot_index, 1);

        cluster.node(1).request_snapshot();
        cluster.output(1);
        let status = cluster.node(1).status();
        assert_eq!(status.snapshot_index, status.applied_index);

        cluster.node(1).request_snapshot();
        cluster.propose(1);
        assert_eq!(
            cluster.node(1).status().snapshot_index,
            status.snapshot_index
        );
    }
}

#[test]
fn request_during_an_older_job_starts_another_one() {
    let mut cluster = with_open_jobs(1);
    cluster.propose(1);
    cluster.node(1).request_snapshot();

    for _ in 0..2 {
        cluster.tick(&[1], 1);
        assert!(cluster.finish_job(1));
    }

    let status = cluster.node(1).status();
    assert_eq!(status.snapshot_index, status.applied_index);
}

/// The log outgrows its limit during the job, and data in the store needs no snapshot.
#[test]
fn status_shows_a_requested_snapshot_before_a_compaction_discards_it() {
    let mut cluster = freezing_cluster(1, Place::Store);
    let index = cluster.node(1).status().applied_index;
    cluster.node(1).request_snapshot();
    cluster.settle();
    cluster.run(1, Load::writes(4 * KEPT_ENTRIES, 2));

    assert!(cluster.finish_job(1));
    assert_eq!(cluster.node(1).status().snapshot_index, index);

    cluster.tick(&[1], 2);
    assert_eq!(cluster.node(1).status().snapshot_index, 0);
    assert_eq!(cluster.node(1).machine().freezes, 1);
}
