//! The batches, restores and unit tests of state machines.

use std::cell::Cell;
use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::{RaftMachineStorage, RaftStore, SnapshotReference};
use raft_rocks_node::ErrorKind::{Corruption, Failed, InvalidInput};
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, MachineTester, NodeConfig, Outcome,
    StateMachine,
};

use crate::common::deadline::LoopDeadline;
use crate::common::{snapshot_files, unsynced};
use crate::harness::counters::{BALLAST_FAMILY, FAMILY, Place, ROW_BYTES};
use crate::harness::setup::{MIB, Setup, scaled};
use crate::harness::{Cluster, Node, assert_refused, force_new_cluster};
use crate::heap::peak_bytes;

/// A machine whose data is rows in the store.
///
/// Each command adds a row, which is empty unless the command is `large`. The command `scan` then
/// counts the stored rows, and `fail` returns an error. A restore adds a row of 1 MiB for each byte
/// of the snapshot, and ignores errors in reading it.
struct Rows;

impl StateMachine for Rows {
    /// The number of rows in a scan, if the command is `scan`.
    type Output = usize;

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        Ok(context.stored()?.scan(FAMILY, ..)?.next().is_some())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<usize> {
        let value = if command == b"large" {
            vec![7; MIB as usize]
        } else {
            Vec::new()
        };
        context.put(FAMILY, context.index().to_be_bytes(), value);
        match command {
            b"scan" => Ok(context.stored()?.scan(FAMILY, ..)?.count()),
            b"fail" => Err(format!("{:?}", context.stored()?).into()),
            _ => Ok(0),
        }
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    /// Also asserts that `get` sees each restored row at once, while scans see none of them.
    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let before = context.stored()?.scan(FAMILY, ..)?.count();
        for key in std::io::read_to_string(snapshot)
            .unwrap_or_default()
            .bytes()
        {
            context.put(FAMILY, [key], vec![7; MIB as usize]);
            assert!(context.get(FAMILY, [key])?.is_some());
            assert_eq!(context.stored()?.scan(FAMILY, ..)?.count(), before);
        }
        Ok(())
    }
}

/// Returns a sole voter that has proposed `commands`, from index 3 on. Its next `handle_readies`
/// applies them as one batch.
fn node_of_rows(cluster: &mut Cluster, commands: &[&str]) -> DurableNode<Rows> {
    let config = cluster.member(1).config();
    let mut node = DurableNode::bootstrap(cluster.storage(1), config, Rows, &[1]).unwrap();
    node.handle_readies(drop).unwrap();
    for command in commands {
        node.propose(*command).unwrap();
    }
    node
}

#[test]
fn scan_sees_the_earlier_commands_of_its_batch_but_not_its_own() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let mut node = node_of_rows(&mut cluster, &["put", "put", "scan", "scan"]);

    let outcomes = node.handle_readies(drop).unwrap();

    // A `put` returns 0. Each scan counts one row for each command before it.
    let outcomes = Vec::from_iter(outcomes.into_iter().map(|(_, outcome)| outcome));
    assert_eq!(outcomes, [0, 0, 2, 3].map(Outcome::Applied));
}

/// The commands have the indexes 3 to 6, and the third one fails. The store must have only the rows
/// of the first two, and the applied index of the second.
#[test]
fn failed_command_leaves_the_data_at_the_applied_index() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let mut node = node_of_rows(&mut cluster, &["put", "put", "fail", "put"]);

    assert_refused(node.handle_readies(drop), Failed, "at index 5");

    let database = node.storage().store().database();
    assert_eq!(database.scan(FAMILY, ..).unwrap().count(), 2);
    assert_eq!(node.storage().applied_index(), 4);
}

/// One batch of 40 commands adds 40 MiB of rows. The heap must stay well below this size.
#[test]
fn small_commands_with_large_changes_are_written_in_parts() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let mut node = node_of_rows(&mut cluster, &["large"; 40]);

    let peak = peak_bytes(|| assert_eq!(node.handle_readies(drop).unwrap().len(), 40));

    assert!(peak < 24 * MIB, "{peak}");
}

/// A restore of ten rows of 1 MiB is written in several parts. `Rows::restore` asserts that its
/// scans see none of them.
#[test]
fn restore_scans_the_data_from_before_its_parts() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let mut tester = MachineTester::with_storage(Rows, cluster.storage(1));

    tester.restore(b"0123456789").unwrap();

    assert_eq!(tester.apply("scan").unwrap(), 10);
}

#[test]
fn tester_names_a_missing_store_and_a_wrong_location() {
    // The machine keeps its data in the store, but the tester has none.
    assert_refused(
        MachineTester::new(Rows).apply("put"),
        InvalidInput,
        "with_storage",
    );

    // The machine writes to the store, but reports that its data is in memory.
    let mut cluster = Cluster::without_nodes(Place::Store);
    let mut machine = cluster.member(1).machine();
    machine.wrong_location = Some(DataLocation::Memory);
    let mut tester = MachineTester::with_storage(machine, cluster.storage(1));
    assert_refused(tester.apply("x"), Failed, "DataLocation::Store");
}

/// The snapshot file is cut in half. `Rows::restore` ignores the failed read and returns `Ok`, so
/// the node itself has to notice the corruption.
#[test]
fn corrupt_snapshot_fails_a_start_although_the_machine_ignores_the_error() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    let storage = cluster.storage(1);
    storage.bootstrap(([1], []), &[7; 100_000]).unwrap();
    let dir = cluster.dir(1);
    let file = dir.join("snapshots").join(&snapshot_files(&dir)[0]);
    std::fs::write(&file, &std::fs::read(&file).unwrap()[..50_000]).unwrap();

    let adopted = DurableNode::adopt(storage, cluster.member(1).config(), Rows);

    assert_refused(adopted, Corruption, ".snap");
}

/// Returns the size of the large state, which is the same after any number of commands.
fn state_bytes(_: u64) -> u64 {
    scaled(400 * MIB)
}

/// The end of the restore on the node that receives a snapshot.
#[derive(Clone, Copy, PartialEq)]
enum Restore {
    Completes,
    /// The machine panics after three quarters of the rows.
    Panics,
}

/// Returns a cluster in which node 2 has received a large snapshot that contains one command. Node
/// 2 restores it in its next Ready.
fn receive_large_snapshot(restore: Restore) -> Cluster {
    let mut cluster = Cluster::with(1, Setup::scaled(Place::Store, state_bytes));
    cluster.propose(1);
    let rows_left = Cell::new(state_bytes(0) / ROW_BYTES * 3 / 4);
    let joined = cluster.start(2, |storage, config, mut machine| {
        if restore == Restore::Panics {
            machine.on_change = Box::new(move |_| {
                rows_left.set(rows_left.get().checked_sub(1).expect("a planned panic"))
            });
        }
        Node::join(storage, config, machine)
    });
    joined.unwrap();

    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 2)])
        .unwrap();
    let deadline = LoopDeadline::start("node 2 receives a snapshot");
    while cluster.node(2).raw().snap().is_none() {
        deadline.check();
        cluster.node(1).tick();
        cluster.exchange();
    }
    cluster
}

/// Returns the size of the rows that restores have written to a node's store.
fn stored_bytes(node: &Node) -> u64 {
    let database = node.storage().store().database();
    database.scan(BALLAST_FAMILY, ..).unwrap().count() as u64 * ROW_BYTES
}

/// A received snapshot must reach the store in writes of about 4 MiB. A restart must then find the
/// data there, and not restore it again.
///
/// Regression: the restore was one write, and each start of an idle node repeated it.
#[test]
fn snapshot_is_restored_to_the_store_in_parts_and_once() {
    let mut cluster = receive_large_snapshot(Restore::Completes);
    let store = cluster.node(2).storage().store().clone();
    let before = store.stats().batches;

    let peak = peak_bytes(|| cluster.settle());

    let writes = store.stats().batches - before;
    println!("{writes} writes, and {} MiB of heap", peak / MIB);
    assert!(writes >= state_bytes(0) / (4 * MIB));
    drop(store);

    // Check the sender too, because it also has a snapshot at its applied index.
    for id in [1, 2] {
        cluster.start(id, Node::restart).unwrap();
        assert_eq!(cluster.node(id).machine().restores, 0);
        assert_eq!(stored_bytes(cluster.node(id)), state_bytes(0));
    }
}

/// The machine panics after three quarters of a restore. Both a restart and a cluster forced
/// from a backup of that moment must end with the whole state.
#[test]
fn interrupted_restore_is_repeated_by_each_start_also_from_a_backup() {
    let mut cluster = receive_large_snapshot(Restore::Panics);
    catch_unwind(AssertUnwindSafe(|| cluster.settle())).unwrap_err();

    // The store, and thus the backup, has only a part of the state.
    assert!((1..state_bytes(0)).contains(&stored_bytes(cluster.node(2))));
    let backup = cluster.root.path().join("backup");
    cluster.node(2).storage().store().backup(&backup).unwrap();

    cluster.start(2, Node::restart).unwrap();
    RaftStore::restore(&backup, cluster.dir(3)).unwrap();
    cluster.setup.config.cluster = "new".to_owned();
    cluster.start(3, force_new_cluster).unwrap();

    for id in [2, 3] {
        assert_eq!(cluster.count(id), 1);
        assert_eq!(stored_bytes(cluster.node(id)), state_bytes(0));
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the ledger is unreadable")]
struct LedgerError(#[source] std::io::Error);

/// A machine whose commands all fail with an error that has a source.
struct BrokenLedger;

impl StateMachine for BrokenLedger {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Err(LedgerError(std::io::Error::other("bad sector")).into())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

#[test]
fn error_of_the_machine_keeps_its_type_and_each_cause_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
    let config = NodeConfig::new("ledger", 1);
    let mut node = DurableNode::bootstrap(storage, config, BrokenLedger, &[1]).unwrap();

    node.propose("deposit").unwrap();
    let error = node.handle_readies(drop).unwrap_err();
    assert!(error.machine_error().unwrap().is::<LedgerError>());

    let first: &dyn std::error::Error = &error;
    let chain = std::iter::successors(Some(first), |error| error.source());
    let report: String = chain.map(ToString::to_string).collect();
    for cause in ["the ledger is unreadable", "bad sector"] {
        assert_eq!(report.matches(cause).count(), 1, "{report}");
    }
}

/// A machine whose snapshot is its last command.
struct Register(Vec<u8>);

impl StateMachine for Register {
    type Output = ();

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<()> {
        self.0 = command.to_vec();
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(&self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();
        snapshot.read_to_end(&mut self.0)?;
        Ok(())
    }
}

/// Regression: with such a state, no node could join, and no cluster could be forced.
#[test]
fn state_may_have_the_form_of_a_snapshot_reference() {
    let state = SnapshotReference::default().to_bytes();
    let mut cluster = Cluster::with_families(&[]);
    cluster.bootstrap_with(1, || Register(state.clone()));

    cluster.join_with(2, Register(Vec::new()));
    assert_eq!(cluster.node(2).machine().0, state);

    let (storage, mut config) = cluster.open(1);
    config.cluster = "forced".to_owned();
    let forced = DurableNode::force_new_cluster(storage, config, Register(Vec::new()), 100);
    assert_eq!(forced.unwrap().machine().0, state);
}
