//! The starts of nodes on stores that other nodes use, and with snapshots of any bytes.

use std::io::{Read, Write};

use raft_rocks::{RaftStore, SnapshotReference, StateIndex, raft_config};
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, StateMachine,
};
use raft_rocks_testkit::scratch;

use crate::common::sole_voter::start;
use crate::common::unsynced;
use crate::harness::foreign::IN_MEMORY;
use crate::harness::{Cluster, assert_refused};

const FAMILY: &str = "register";
const KEY: &str = "value";

/// A machine with one row in the store. A command replaces its value, which is also its snapshot.
struct Register;

impl StateMachine for Register {
    type Output = ();

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        Ok(context.get(FAMILY, KEY)?.is_some())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, KEY, command);
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        let value = context.get(FAMILY, KEY)?.unwrap_or_default();
        Ok(out.write_all(&value)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let mut value = Vec::new();
        snapshot.read_to_end(&mut value)?;
        context.put(FAMILY, KEY, value);
        Ok(())
    }
}

fn value(cluster: &Cluster<Register>, id: u64) -> Vec<u8> {
    cluster.rows(id, FAMILY).remove(0).1.into()
}

/// The reference has the index and the term of the snapshot that the joining node gets.
///
/// Regression: a value that began like an export stopped each node that joined.
#[test]
fn node_joins_and_restarts_whatever_the_bytes_of_the_snapshot() {
    let reference = SnapshotReference {
        index: 4,
        term: 2,
        ..SnapshotReference::default()
    };

    for command in [b"RRROWS is my value".to_vec(), reference.to_bytes()] {
        let mut cluster = Cluster::with_families(&[FAMILY]);
        cluster.bootstrap_with(1, || Register);
        cluster.apply(command.clone());

        cluster.join_with(2, Register);
        assert_eq!(value(&cluster, 2), command);
        let received = cluster.node(2).storage().snapshot_metadata().unwrap();
        assert_eq!((received.index, received.term), (4, 2));

        cluster.apply("later");
        cluster.restart_with(2, Register);
        cluster.wait_seconds(1);
        assert_eq!(value(&cluster, 2), b"later", "{:?}", cluster.errors());
    }
}

/// Regression: the second start took the requests for snapshots away from the first node.
#[test]
fn group_with_a_running_node_refuses_each_start_and_still_serves_snapshots() {
    let mut cluster = Cluster::with_families(&[FAMILY]);
    cluster.bootstrap_with(1, || Register);
    cluster.apply("value");
    let storage = cluster.node(1).storage().clone();
    let config = cluster.setup.config.clone();
    let mut forced = config.clone();
    forced.cluster = "forced".to_owned();

    let advice = "has a running node";
    let restarted = DurableNode::restart(storage.clone(), config.clone(), Register);
    assert_refused(restarted, InvalidInput, advice);
    let replaced = DurableNode::force_new_cluster(storage.clone(), forced, Register, 0);
    assert_refused(replaced, InvalidInput, advice);
    let plain = start(&storage, &raft_config(1), StateIndex::Store);
    assert_refused(plain, InvalidInput, advice);

    cluster.join_with(2, Register);
    assert_eq!(value(&cluster, 2), b"value");

    cluster.stop(1);
    DurableNode::restart(storage, config, Register).unwrap();
}

#[test]
fn adoption_refuses_the_store_of_another_member() {
    let dir = scratch().unwrap();
    let options = unsynced().with_column_families([FAMILY]);
    let storage = RaftStore::create(&dir, options).unwrap().group(0).unwrap();
    storage.bootstrap(([1, 2], []), b"value").unwrap();
    start(&storage, &raft_config(1), StateIndex::Memory(1)).unwrap();
    let adopt = |id| DurableNode::adopt(storage.clone(), NodeConfig::new("test", id), Register);

    assert_refused(adopt(2), InvalidInput, "belongs to node 1");
    adopt(1).unwrap();
}

#[test]
fn restart_of_10_000_unchanged_groups_takes_no_write_and_no_sync() {
    const GROUPS: std::ops::Range<u64> = 0..10_000;
    let dir = scratch().unwrap();
    let config = || NodeConfig::new("test", 1);
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    for group in GROUPS {
        let storage = store.group(group).unwrap();
        DurableNode::bootstrap(storage, config(), IN_MEMORY, &[1, 2, 3]).unwrap();
    }
    store.close().unwrap();

    let store = RaftStore::open(&dir, Default::default()).unwrap();
    for group in GROUPS {
        DurableNode::restart(store.group(group).unwrap(), config(), IN_MEMORY).unwrap();
    }

    let stats = store.stats();
    assert_eq!((stats.writes, stats.syncs), (0, 0));
}
