//! The backups, rebuilds and batches of a machine whose data is outside of the store.

mod histories;

use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft_rocks::{RaftStore, SnapshotRequest};
use raft_rocks_node::ErrorKind::{Busy, Failed, InvalidInput};
use raft_rocks_node::{Context, MachineResult, MachineTester, StateMachine};

use crate::harness::counters::{Machine, Place};
use crate::harness::{Cluster, Node, assert_refused, force_new_cluster};

/// Returns a sole voter with five commands, which has neither a snapshot nor an entry.
fn compacted() -> Cluster {
    let mut cluster = Cluster::new(1, Place::File);
    cluster.keep_entries(0);
    write(&mut cluster, 5);
    assert_eq!(cluster.node(1).status().snapshot_index, 0);
    cluster
}

fn write(cluster: &mut Cluster, count: u64) {
    for _ in 0..count {
        cluster.propose(1);
    }
}

#[test]
fn backup_keeps_its_snapshot_and_entries_until_it_is_dropped() {
    let mut cluster = compacted();
    let dir = cluster.root.path().join("backup");

    let backup = cluster.node(1).begin_backup();
    assert_refused(backup.write(&dir), Busy, "is_ready");
    write(&mut cluster, 20);
    backup.write(&dir).unwrap();

    drop(backup);
    write(&mut cluster, 1);
    assert_eq!(cluster.node(1).status().snapshot_index, 0);

    RaftStore::restore(dir, cluster.dir(2)).unwrap();
    cluster.setup.config.cluster = "next".into();
    cluster.start(2, force_new_cluster).unwrap();
    assert_eq!(cluster.count(2), 25);
}

#[test]
fn backup_of_the_store_is_complete_only_with_the_snapshot_of_a_begun_backup() {
    let mut cluster = compacted();
    let store = cluster.node(1).storage().store().clone();
    let [alone, begun] = ["alone", "begun"].map(|name| cluster.root.path().join(name));

    assert_eq!(store.backup(alone).unwrap().incomplete_groups, [0]);

    let _backup = cluster.node(1).begin_backup();
    write(&mut cluster, 20);
    assert!(store.backup(begun).unwrap().is_complete());
}

/// Regression: the node kept trying to store that snapshot, and each attempt filled its disk.
#[test]
fn abandoned_backup_causes_no_snapshot() {
    let mut cluster = compacted();

    drop(cluster.node(1).begin_backup());
    cluster.wait_seconds(1);

    assert_eq!(cluster.node(1).status().snapshot_index, 0);
}

/// Returns a sole voter with 11 commands, whose stored applied index is far beyond its snapshot.
/// Between the two, a learner has come and gone, and another one has come.
fn with_old_snapshot() -> Cluster {
    let mut cluster = Cluster::new(1, Place::File);
    write(&mut cluster, 1);
    cluster.node(1).request_snapshot();
    cluster.settle();

    for (action, id) in [(AddLearnerNode, 2), (RemoveNode, 2), (AddLearnerNode, 3)] {
        write(&mut cluster, 3);
        cluster.change(action, id);
    }
    write(&mut cluster, 1);

    let node = cluster.node(1);
    let applied_index = node.status().applied_index;
    let storage = node.storage();
    storage
        .set_applied_and_conf_state(applied_index, node.members())
        .unwrap();
    cluster.stop(1);
    cluster.member(1).lose_data();
    cluster
}

#[test]
fn start_rebuilds_lost_data_without_repeating_a_change_of_the_members() {
    for place in [Place::File, Place::UnsyncedFile] {
        let mut cluster = with_old_snapshot();
        cluster.setup.place = place;

        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.count(1), 11);
        assert_eq!(cluster.node(1).members().learners, [3]);

        // The rebuilt data must be durable before its entries go.
        let storage = cluster.node(1).storage().clone();
        storage.compact(storage.applied_index() + 1).unwrap();
        drop(storage);
        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.count(1), 11, "{place:?}");
    }
}

#[test]
fn rebuild_can_be_repeated_after_a_crash_at_each_index() {
    let last_index = with_old_snapshot().storage(1).applied_index();

    for crash_index in 3..=last_index {
        let mut cluster = with_old_snapshot();
        let crashing = |storage, config, mut machine: Machine| {
            machine.on_change = Box::new(move |index| assert!(index < crash_index));
            Node::restart(storage, config, machine)
        };
        let start = catch_unwind(AssertUnwindSafe(|| cluster.start(1, crashing)));
        assert!(!matches!(start, Ok(Ok(()))));

        cluster.start(1, Node::restart).unwrap();
        assert_eq!(cluster.count(1), 11, "after a crash at {crash_index}");
    }
}

#[test]
fn data_that_snapshot_and_log_cannot_rebuild_is_refused_unchanged() {
    let mut cluster = with_old_snapshot();
    let storage = cluster.storage(1);
    let producer = |_: SnapshotRequest| {};
    storage.set_snapshot_producer(Some(Arc::new(producer)));
    storage.compact(storage.applied_index()).unwrap();
    drop(storage);

    assert_refused(cluster.start(1, Node::restart), InvalidInput, "no snapshot");
    assert_eq!(cluster.member(1).machine().index, 0);
}

/// Counts its commands, but adds them to the count only at the end of their batch. The command
/// `fail` makes that end fail.
#[derive(Default)]
struct Batches {
    count: u64,
    open_count: u64,
    must_fail: bool,
}

impl StateMachine for Batches {
    /// The count, which wrongly lacks the earlier commands of the batch.
    type Output = u64;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<u64> {
        self.must_fail |= command == b"fail";
        self.open_count += 1;
        Ok(self.count)
    }

    fn end_batch(&mut self, _: &Context) -> MachineResult<()> {
        if self.must_fail {
            return Err("as commanded".into());
        }
        self.count += std::mem::take(&mut self.open_count);
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(write!(out, "{}", self.count)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.count = std::io::read_to_string(snapshot)?.parse()?;
        Ok(())
    }
}

#[test]
fn failure_at_the_end_of_a_batch_reports_none_of_its_commands() {
    let mut cluster = Cluster::with_families(&[]);
    cluster.bootstrap_with(1, Batches::default);
    let node = cluster.node(1);
    let applied_index = node.status().applied_index;

    node.propose("x").unwrap();
    node.propose("fail").unwrap();
    cluster.settle();

    assert!(cluster.shared.outcomes.borrow().is_empty());
    assert_refused(
        cluster.node(1).handle_readies(drop),
        Failed,
        "end the batch",
    );
    assert_eq!(cluster.node(1).status().applied_index, applied_index);
}

#[test]
fn tester_finds_a_machine_that_depends_on_its_batches() {
    let result = MachineTester::check(Batches::default, &["x"; 4], |machine, _| Ok(machine.count));

    assert_refused(
        result,
        InvalidInput,
        "batches of 2 commands, the output of command 2",
    );
}
