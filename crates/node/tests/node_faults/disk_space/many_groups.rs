//! Many groups whose rows share a small disk.

use std::io::{Read, Write};

use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_node::ErrorKind::StorageFull;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, Host, HostConfig, HostEvent, MachineResult, NodeConfig,
    Outcome, StateMachine,
};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{settle, until_blocking};

use crate::common::disks::run_rounds;
use crate::common::noise;
use crate::harness::ELECTION_TICKS;
use crate::harness::own_machines::Rows;
use crate::harness::setup::{CLUSTER, KIB, MIB};

const FAMILY: &str = "rows";
const GROUPS: u64 = 64;
const DISK_BYTES: u64 = 328 * MIB;
const ROW_BYTES: u64 = 512 * KIB;
/// The rows of all groups together, which take 96 MiB.
const ROWS: u64 = 192;

/// Each command is the key of a large row.
const LARGE_ROWS: Rows = Rows {
    family: FAMILY,
    apply: |key, context| {
        context.put(FAMILY, key, noise(ROW_BYTES as usize));
        Ok(())
    },
};

/// The same rows, of a machine that does not declare them. No test needs its snapshots.
struct OwnKeys;

impl StateMachine for OwnKeys {
    type Output = ();

    fn apply(&mut self, key: &[u8], context: &mut Context) -> MachineResult<()> {
        (LARGE_ROWS.apply)(key, context)
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(false)
    }
}

fn on_store(check: impl Fn(RaftStore)) {
    run_rounds(
        "many groups",
        || Disk::tmpfs(DISK_BYTES),
        |disk, _| {
            let options = StoreOptions::default().with_memtable_bytes(4 << 20);
            check(RaftStore::create(disk.store(), options.with_column_families([FAMILY])).unwrap());
        },
    );
}

fn wait_until_measured(store: &RaftStore) {
    store.seal_segment().unwrap();
    settle(store);
    until_blocking("the measurement of the rows", || {
        let space = store.recent_space();
        let has_rows = space.application_bytes >= ROWS * ROW_BYTES;
        (has_rows && space.capacity_bytes <= DISK_BYTES).then_some(())
    });
}

/// Divides the rows among lone nodes, and returns how many find their state too large to restore.
fn count_too_large(store: &RaftStore, groups: u64) -> usize {
    let mut nodes = Vec::new();
    for group in 0..groups {
        let storage = store.group(group).unwrap();
        let config = NodeConfig::new(CLUSTER, 1);
        let mut node = DurableNode::bootstrap(storage, config, OwnKeys, &[1]).unwrap();
        for row in 0..ROWS / groups {
            node.propose(format!("{group}/{row}")).unwrap();
            node.handle_readies(drop).unwrap();
        }
        nodes.push(node);
    }

    wait_until_measured(store);
    for node in &mut nodes {
        (0..2 * ELECTION_TICKS).for_each(|_| node.tick());
    }
    nodes
        .iter()
        .filter(|node| node.status().is_state_too_large)
        .count()
}

/// Regression: each group took the rows of all for its own.
#[test]
fn small_states_of_many_groups_are_not_too_large_to_restore() {
    on_store(|store| assert_eq!(count_too_large(&store, GROUPS), 0));
    on_store(|store| assert_eq!(count_too_large(&store, 1), 1));
}

/// The rows of group 0 take less than half of the disk, but a restore needs their export too.
#[test]
fn only_the_large_group_of_a_host_is_too_large_to_restore() {
    on_store(|store| {
        let mut host = Host::open(store, HostConfig::new(CLUSTER), |_| Ok(LARGE_ROWS)).unwrap();
        host.bootstrap(0..GROUPS, 1, &[1]).unwrap();
        let large_rows = 280;
        let groups = (1..GROUPS)
            .step_by(8)
            .chain(std::iter::repeat_n(0, large_rows));
        for (row, group) in groups.enumerate() {
            until_blocking("space for a row", || {
                host.node(group).unwrap().propose(row.to_string()).ok()
            });
            host.handle_readies(drop).unwrap();
        }

        wait_until_measured(host.store());
        (0..2 * ELECTION_TICKS).for_each(|_| host.tick());

        let is_too_large = |group: &u64| host.get(*group).unwrap().status().is_state_too_large;
        assert_eq!(Vec::from_iter(host.groups().filter(is_too_large)), [0]);
    });
}

/// Each command fits on the disk, and all together do not.
#[test]
fn host_refuses_the_commands_of_a_round_before_they_fill_its_disk() {
    on_store(|store| {
        // The machines keep nothing, so only the logs grow.
        let new_machine = |_| Ok(Rows::idle(FAMILY));
        let mut host = Host::open(store, HostConfig::new(CLUSTER), new_machine).unwrap();
        host.bootstrap(0..2 * GROUPS, 1, &[1]).unwrap();
        host.handle_readies(drop).unwrap();

        let command = noise(3 << 20);
        let mut accepted = 0;
        for group in 0..2 * GROUPS {
            match host.node(group).unwrap().propose(command.clone()) {
                Ok(_) => accepted += 1,
                Err(error) => assert_eq!(error.kind(), StorageFull, "{error}"),
            }
        }

        let events = host.handle_readies(drop).unwrap();
        let is_applied = |event: &HostEvent<()>| {
            matches!(
                event,
                HostEvent::Ended {
                    outcome: Outcome::Applied(()),
                    ..
                }
            )
        };
        assert!(events.iter().all(is_applied), "{events:?}");
        assert_eq!(events.len(), accepted);
        assert!(accepted > 0);
    });
}
