//! `RowMachine`s whose states take a large part of their disks.
//!
//! The sizes are those of `RAFT_ROCKS_FULL_SIZE=true`, which has the default options. Otherwise
//! they and the memtables are an eighth as large. The stores free space in the background, so the
//! ticks of these tests follow the real time.

mod slow_members;

use std::time::{Duration, Instant};

use fastrand::Rng;
use raft_rocks::StoreOptions;
use raft_rocks_node::{Context, ErrorKind, MachineResult, RowMachine};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::until_work_ends;

use crate::common::disks::{leave_free, run_rounds};
use crate::common::logging::warnings;
use crate::harness::setup::{KIB, MIB, is_full_size};
use crate::harness::{Cluster, TICK};

const FAMILY: &str = "map";
const ROW_BYTES: u64 = KIB;
const KEY_LEN: usize = 8;

fn mib(count: u64) -> u64 {
    if is_full_size() {
        count * MIB
    } else {
        count * MIB / 8
    }
}

/// A command is a sequence of rows.
struct Map;

impl RowMachine for Map {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        for row in command.chunks(ROW_BYTES as usize) {
            let (key, value) = row.split_at(KEY_LEN);
            context.put(FAMILY, key, value);
        }
        Ok(())
    }
}

/// Returns a command that writes noise to the rows with these numbers.
fn command_for(numbers: &[u64], random: &mut Rng) -> Vec<u8> {
    let mut command = vec![0; numbers.len() * ROW_BYTES as usize];
    random.fill(&mut command);
    for (row, number) in command.chunks_mut(ROW_BYTES as usize).zip(numbers) {
        row[..KEY_LEN].copy_from_slice(&number.reverse_bits().to_be_bytes());
    }
    command
}

struct Service {
    cluster: Cluster<Map>,
    random: Rng,
    last_tick: Instant,
    /// The longest time that a proposal and the calls of all nodes after it have taken.
    longest_round: Duration,
}

impl Service {
    /// Runs the nodes until `condition` holds.
    fn run_until(&mut self, name: &str, mut condition: impl FnMut(&mut Cluster<Map>) -> bool) {
        until_work_ends(name, || {
            let start = Instant::now();
            let holds = condition(&mut self.cluster);
            self.cluster.settle();
            if self.last_tick.elapsed() >= TICK {
                self.last_tick = Instant::now();
                self.cluster.skip_tick();
            }

            self.longest_round = self.longest_round.max(start.elapsed());
            assert!(
                self.cluster.errors().is_empty(),
                "{:?}",
                self.cluster.errors()
            );
            holds.then_some(())
        });
    }

    /// Writes noise to the first `bytes` of the rows, whose keys are scattered. Repeats each
    /// refused command.
    fn write(&mut self, bytes: u64) {
        let numbers = Vec::from_iter(0..bytes / ROW_BYTES);
        for numbers in numbers.chunks(128) {
            let command = command_for(numbers, &mut self.random);
            self.run_until("a proposal", |cluster| {
                match cluster.leading_node().propose(command.clone()) {
                    Ok(_) => true,
                    Err(error)
                        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::Busy) =>
                    {
                        false
                    }
                    Err(error) => panic!("{error}"),
                }
            });
        }
    }

    fn wait_until_applied(&mut self) {
        self.run_until("all nodes have applied the log", |cluster| {
            let last_index = cluster.leading_node().status().last_index;
            cluster
                .running()
                .into_iter()
                .all(|id| cluster.get(id).status().applied_index == last_index)
        });
    }
}

/// Runs a check on a group whose nodes each have a disk of 1 GiB, and passes that of node 1.
fn on_service(voters: u64, check: impl Fn(&mut Service, &Disk)) {
    on_disks_of(mib(1024), voters, check);
}

fn on_disks_of(disk_bytes: u64, voters: u64, check: impl Fn(&mut Service, &Disk)) {
    let new_disk = || Disk::tmpfs(disk_bytes);
    run_rounds("rows", new_disk, |first, seed| {
        let others = Vec::from_iter((2..=voters).map(|_| new_disk().unwrap()));
        let mut cluster = Cluster::with_families(&[FAMILY]);
        for (id, disk) in (1..).zip([first].into_iter().chain(&others)) {
            cluster.member(id).dir = disk.store();
        }
        cluster.setup.options = StoreOptions::default().with_column_families([FAMILY]);
        if !is_full_size() {
            cluster.setup.options.memtable_bytes = Some(mib(64) as _);
            cluster.setup.config.kept_bytes = mib(16);
        }
        cluster.bootstrap_with(voters, || Map);

        let mut service = Service {
            cluster,
            random: Rng::with_seed(seed),
            last_tick: Instant::now(),
            longest_round: Duration::ZERO,
        };
        check(&mut service, first);
    });
}

/// Node 3 misses 40 MiB of writes, which the leader deletes from its log. It must restore a single
/// snapshot, and then accept entries.
fn check_return_of_a_member(service: &mut Service, state_bytes: u64) {
    service.write(state_bytes);
    service.wait_until_applied();

    service.cluster.stop(3);
    service.cluster.wait_seconds(17);
    service.write(mib(40));
    service.cluster.leading_node().compact_all().unwrap();
    service.cluster.restart_with(3, Map);
    service.wait_until_applied();
    service.write(mib(40));
    service.wait_until_applied();

    let cluster = &service.cluster;
    assert!(cluster.rows(3, FAMILY) == cluster.rows(1, FAMILY));
    assert!(
        (state_bytes..state_bytes / 10 * 11).contains(&cluster.snapshot_bytes()),
        "{}",
        cluster.snapshot_bytes()
    );
}

/// The guide asks for three times the rows, twice the log of 32 MiB, and 648 MiB. A restore must
/// not need the further space that the guide adds for dead rows.
///
/// Regression: the snapshot of the guide's machine was too large for such a disk.
#[test]
fn returning_member_restores_on_a_disk_of_the_documented_size() {
    on_disks_of(mib(3 * 100 + 2 * 32 + 648), 3, |service, _| {
        check_return_of_a_member(service, mib(100));
    });
}

/// The state has 220 MiB, or `RAFT_ROCKS_STATE_MIB`.
///
/// Regression: it dropped each snapshot, although two thirds of its disk were free.
#[test]
fn returning_member_restores_a_fifth_of_its_disk() {
    let state_bytes = mib(var("RAFT_ROCKS_STATE_MIB").unwrap_or(220));
    on_service(3, |service, _| {
        check_return_of_a_member(service, state_bytes);
    });
}

#[test]
fn node_warns_before_its_state_is_too_large_to_restore() {
    on_service(1, |service, _| {
        for (state_mib, is_too_large) in [(100, false), (330, true)] {
            let lines = warnings(|| {
                service.write(mib(state_mib));
                service.cluster.wait_seconds(1);
            });

            let has_warned = lines
                .iter()
                .any(|line| line.contains("too large to restore"));
            assert_eq!(has_warned, is_too_large);
            assert_eq!(
                service.cluster.node(1).status().is_state_too_large,
                is_too_large
            );
        }
    });
}

/// Regression: the space of each compaction counted twice, and calls blocked for up to ten seconds.
#[test]
fn overwrites_of_a_third_of_the_disk_need_no_snapshot_or_handover() {
    on_service(3, |service, _| {
        let term = service.cluster.node(1).leading_term();

        for _ in 0..3 {
            service.write(mib(300));
        }
        service.wait_until_applied();

        println!("the longest round took {:?}", service.longest_round);
        assert_eq!(service.cluster.snapshot_bytes(), 0);
        assert_eq!(service.cluster.node(1).leading_term(), term);
    });
}

/// The store cannot free space during the test. A refusal must then cost only half of the log.
#[test]
fn refused_proposal_takes_one_step_of_compaction() {
    on_service(1, |service, disk| {
        service.write(mib(24));
        let node = service.cluster.node(1);
        let store = node.storage().store().clone();
        let _no_reclaiming = store.pause_reclaiming();
        let entries = node.storage().log_range().count();

        leave_free(disk, MIB);
        assert!(
            node.propose(vec![0; 2 * MIB as usize])
                .unwrap_err()
                .is_storage_full()
        );

        let kept_entries = node.storage().log_range().count();
        assert!(
            (entries / 3..=entries / 2).contains(&kept_entries),
            "{kept_entries} of {entries}"
        );
    });
}
