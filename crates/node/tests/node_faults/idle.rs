//! The cost of the ticks of idle nodes that share their stores.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_node::{Context, DurableNode, MachineResult, NodeConfig, RowMachine, StateMachine};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::skip;
use raft_rocks_testkit::{count_system_calls, scratch, small_files, until_blocking};
use tempfile::TempDir;

use crate::common::disks::{leave_free, run_rounds};
use crate::heap;

const FAMILY: &str = "rows";

/// Three election timeouts, so that the work which is due once in each of them counts.
const TICKS: usize = 60;

/// A machine in memory, whose snapshot is large enough to be a file.
#[derive(Default)]
struct Ballast;

impl StateMachine for Ballast {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(&vec![0; 70_000])?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        std::io::copy(snapshot, &mut std::io::sink())?;
        Ok(())
    }
}

/// Each command becomes a row.
#[derive(Default)]
struct Rows;

impl RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, command, command);
        Ok(())
    }
}

/// Groups whose members with the same id share a store. The first member of each group leads.
struct Groups<M: StateMachine> {
    groups: Vec<Vec<DurableNode<M>>>,
    _root: TempDir,
}

impl<M: StateMachine + Default> Groups<M> {
    /// Returns groups that have applied a command, and have been idle since.
    fn new(count: u64, voters: u64) -> Self {
        let root = scratch().unwrap();
        let ids = Vec::from_iter(1..=voters);
        let stores = Vec::from_iter(ids.iter().map(|id| {
            let options = small_files().with_column_families([FAMILY]);
            RaftStore::create(root.path().join(id.to_string()), options).unwrap()
        }));

        let mut groups = Vec::new();
        for group in 0..count {
            let mut members = Vec::from_iter(stores.iter().zip(&ids).map(|(store, id)| {
                let storage = store.group(group).unwrap();
                let config = NodeConfig::new("idle", *id);
                DurableNode::bootstrap(storage, config, M::default(), &ids).unwrap()
            }));
            members[0].campaign();
            settle(&mut members);
            members[0].propose("x").unwrap();
            settle(&mut members);
            groups.push(members);
        }

        let mut groups = Groups {
            groups,
            _root: root,
        };
        groups.run(TICKS);
        groups
    }

    fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            for members in &mut self.groups {
                members.iter_mut().for_each(DurableNode::tick);
                settle(members);
            }
        }
    }

    fn assert_first_members_lead(&self) {
        for members in &self.groups {
            assert!(members.iter().all(|node| node.leader() == Some(1)));
        }
    }
}

/// Delivers the messages of a group until it has none. Those for stopped members are lost.
fn settle<M: StateMachine>(members: &mut [DurableNode<M>]) {
    loop {
        let mut sent = Vec::new();
        for node in members.iter_mut() {
            node.handle_readies(|envelope| sent.push(envelope)).unwrap();
        }
        if sent.is_empty() {
            return;
        }

        for envelope in sent {
            if let Some(node) = members.get_mut(envelope.to() as usize - 1) {
                node.step(envelope).unwrap();
            }
        }
    }
}

#[track_caller]
fn assert_no_system_calls<M: StateMachine + Default>(groups: &mut Groups<M>)
where
    Groups<M>: Send,
{
    match count_system_calls(|| groups.run(TICKS)) {
        Ok(counts) => assert_eq!(counts, BTreeMap::new(), "the counts by number"),
        Err(error) => skip("counting system calls needs seccomp", error),
    }
    groups.assert_first_members_lead();
}

/// Regression: each node measured the disk in each tick, and listed the files of all groups once
/// per election timeout.
#[test]
fn idle_leaders_and_followers_make_no_system_call() {
    for (count, voters) in [(1, 1), (1, 3), (40, 3)] {
        assert_no_system_calls(&mut Groups::<Ballast>::new(count, voters));
    }
    assert_no_system_calls(&mut Groups::<Rows>::new(1, 3));
}

/// The leaders keep an entry for the stopped member, as long as they have the space. They first
/// wait for that member, and then only spare its entries.
#[test]
fn idle_leaders_with_a_stopped_member_make_no_system_call() {
    let mut groups = Groups::<Ballast>::new(3, 3);
    for members in &mut groups.groups {
        members.pop();
        members[0].propose("x").unwrap();
        settle(members);
    }

    for _ in 0..7 {
        assert_no_system_calls(&mut groups);
    }
}

/// The leader checks its space for an eighth of the entries that only the stopped member needs. The
/// store answers such a check without a measurement only below 1 MiB.
#[test]
fn idle_leader_that_keeps_many_bytes_for_a_stopped_member_makes_no_system_call() {
    let mut groups = Groups::<Ballast>::new(1, 3);
    let members = &mut groups.groups[0];
    members.pop();
    for _ in 0..9 {
        members[0].propose(vec![1; 1 << 20]).unwrap();
        settle(members);
    }
    groups.run(TICKS);

    assert_no_system_calls(&mut groups);
}

/// A copy of the members would allocate, and so would each question to RocksDB.
#[test]
fn idle_tick_allocates_only_if_heartbeats_are_due() {
    fn check<M: StateMachine + Default>(mut groups: Groups<M>) {
        let allocating_ticks = (0..TICKS).filter(|_| heap::peak_bytes(|| groups.run(1)) > 0);

        // By default, a leader sends heartbeats in every second tick.
        assert!(allocating_ticks.count() <= TICKS / 2);
        groups.assert_first_members_lead();
    }

    check(Groups::<Ballast>::new(2, 3));
    check(Groups::<Rows>::new(1, 3));
}

/// No node writes, and none asks for a measurement.
#[test]
fn idle_node_notices_that_another_program_has_filled_its_disk() {
    let new_disk = || Disk::tmpfs(64 << 20);
    run_rounds("idle", new_disk, |disk, _| {
        let storage = RaftMachineStorage::create(disk.store(), small_files()).unwrap();
        let config = NodeConfig::new("idle", 1);
        let mut members = [DurableNode::bootstrap(storage, config, Ballast, &[1]).unwrap()];
        let mut is_full_after_tick = || {
            members[0].tick();
            settle(&mut members);
            members[0].status().is_disk_full
        };
        assert!(!is_full_after_tick());

        leave_free(disk, 2 << 20);
        until_blocking("a full disk", || is_full_after_tick().then_some(()));

        disk.make_room(0);
        until_blocking("free space", || (!is_full_after_tick()).then_some(()));
    });
}
