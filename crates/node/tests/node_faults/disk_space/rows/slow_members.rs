//! Leaders whose disks are too small for everything that their slow or absent members need.

use std::fs::File;
use std::io::Write;

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft_rocks::{BulkWrite, RaftStore};
use raft_rocks_node::{DurableNode, Envelope};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::{settle, until_blocking};

use super::{FAMILY, Map, ROW_BYTES, Service, command_for, mib, on_disks_of, on_service};
use crate::common::disks::leave_free;
use crate::common::logging::{lines, warnings};
use crate::harness::ELECTION_TICKS;
use crate::harness::network::Links;
use crate::harness::setup::{MBIT, MIB};
use crate::harness::wire::Inspect;

const TICKS_PER_SECOND: u64 = ELECTION_TICKS as u64;

/// Overwrites random rows at a fixed rate.
struct Load {
    state_bytes: u64,
    bytes_per_second: u64,
}

impl Load {
    /// Proposes one command per tick, and returns the number of refusals. Time is simulated, so the
    /// test waits for the store's background work, which keeps up with the real rate.
    fn run(&self, service: &mut Service, seconds: u64) -> u64 {
        let rows = self.bytes_per_second / TICKS_PER_SECOND / ROW_BYTES;
        let mut refusals = 0;
        for _ in 0..seconds * TICKS_PER_SECOND {
            let random = &mut service.random;
            let numbers = (0..rows).map(|_| random.u64(..self.state_bytes / ROW_BYTES));
            let command = command_for(&Vec::from_iter(numbers), random);

            let leader = service.cluster.node(1);
            let store = leader.storage().store().clone();

            let no_reclaiming = pause_between_rounds(&store, command.len() as u64);
            if let Err(error) = leader.propose(command) {
                assert!(error.is_storage_full(), "{error}");
                println!("{error}");
                refusals += 1;
            }
            drop(no_reclaiming);

            service.cluster.skip_tick();
            settle(&store);
            store.wait_for_reclaiming();
        }
        refusals
    }
}

/// Pauses the reclaimer at a moment when its unfinished work does not keep a command from fitting.
///
/// The reclaimer also starts work by the real clock, so a pause can fall between a flush or copy and
/// the deletion that follows it. The store completes such work here, but compacts no log.
fn pause_between_rounds(store: &RaftStore, command_bytes: u64) -> impl Sized {
    let pause = store.pause_reclaiming();
    settle(store);
    if store.would_accept(BulkWrite::Proposal, 2 * command_bytes) {
        return pause;
    }
    drop(pause);

    let reclaim = store.reclaim();
    until_blocking("the reclaimer", || reclaim.is_finished().then_some(()));

    let pause = store.pause_reclaiming();
    settle(store);
    pause
}

fn add_learner(service: &mut Service, id: u64, mbit: u64) {
    let cluster = &mut service.cluster;
    cluster.network().links = Links::of(mib(mbit * MBIT) / MIB);
    cluster.network().distant.push(id);

    cluster.start_with(id, |storage, mut config| {
        config.in_flight_bytes = mib(8);
        config.raft.max_size_per_msg = mib(1) / 4;
        DurableNode::join(storage, config, Map)
    });
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, id)])
        .unwrap();
}

fn count_lines(lines: &[String], words: &str) -> usize {
    lines.iter().filter(|line| line.contains(words)).count()
}

/// The disk has the documented size. The learner would need 105 seconds for its snapshot.
///
/// Regression: the leader refused writes, and then finished the useless transfer.
#[test]
fn slow_learner_is_given_up_before_a_write_is_refused() {
    on_disks_of(mib(1012), 1, |service, _| {
        let load = Load {
            state_bytes: mib(100),
            bytes_per_second: mib(6),
        };
        service.write(load.state_bytes);
        add_learner(service, 2, 8);

        let lines = warnings(|| assert_eq!(load.run(service, 120), 0));

        println!("{lines:#?}");
        assert!(count_lines(&lines, "gives up node 2") > 0);
        assert_eq!(service.cluster.node(2).status().applied_index, 0);

        service.cluster.network().links = Links::default();
        service.wait_until_applied();
    });
}

/// Writes a state, begins its transfer to a slow learner, and overwrites `rounds` times 100 MiB of
/// it. Returns the index of the first entry that the learner needs, after the store has freed all
/// that it can.
fn outrun_learner(service: &mut Service, state_bytes: u64, rounds: u64) -> u64 {
    service.write(state_bytes);
    service.cluster.node(1).compact_all().unwrap();
    add_learner(service, 2, 1);
    service.run_until("the transfer", |cluster| cluster.snapshot_bytes() > 0);

    let needed_index = service.cluster.node(1).status().last_index + 1;
    (0..rounds).for_each(|_| service.write(mib(100)));

    let store = service.cluster.node(1).storage().store().clone();
    store.seal_segment().unwrap();
    store.compact_family(FAMILY).unwrap();
    let reclaim = store.reclaim();
    until_blocking("the reclaimer", || reclaim.is_finished().then_some(()));
    needed_index
}

/// Another program leaves enough space, and then less than the next compaction of the rows would
/// reserve.
#[test]
fn slow_learner_is_given_up_unless_a_compaction_of_the_rows_fits_too() {
    on_disks_of(mib(2048), 1, |service, disk| {
        let needed_index = outrun_learner(service, mib(200), 1);
        let store = service.cluster.node(1).storage().store().clone();

        for (space_mib, is_kept) in [(200, true), (30, false)] {
            leave_space_for_proposals(service, disk, mib(space_mib));
            for _ in 0..2 * ELECTION_TICKS {
                service.cluster.skip_tick();
                settle(&store);
                store.wait_for_reclaiming();
                assert!(!service.cluster.node(1).status().is_disk_full);
            }

            let first_index = service.cluster.node(1).status().first_index;
            assert_eq!(first_index <= needed_index, is_kept, "{space_mib} MiB");
        }
    });
}

/// The store's reclaimer is paused, so a leader that waits for it keeps the entries.
#[test]
fn slow_learner_is_given_up_at_once_if_its_entries_exceed_the_state() {
    on_disks_of(mib(2048), 1, |service, disk| {
        let needed_index = outrun_learner(service, mib(100), 3);
        service.cluster.wait_seconds(2);
        assert!(service.cluster.node(1).status().first_index <= needed_index);

        leave_space_for_proposals(service, disk, mib(30));
        let store = service.cluster.node(1).storage().store().clone();
        let _paused = store.pause_reclaiming();
        for _ in 0..ELECTION_TICKS {
            service.cluster.skip_tick();
        }

        assert!(service.cluster.node(1).status().first_index > needed_index);
    });
}

/// Writes a state, and stops node 3 for so long that the leader gives it up. Returns the index of
/// the first entry that it misses.
fn stop_third_node(service: &mut Service, state_bytes: u64) -> u64 {
    service.write(state_bytes);
    service.wait_until_applied();
    let missed_index = service.cluster.node(3).status().last_index + 1;

    service.cluster.stop(3);
    let store = service.cluster.node(1).storage().store().clone();
    settle(&store);
    store.wait_for_reclaiming();
    service.cluster.wait_seconds(17);
    missed_index
}

/// Regression: a member that had missed 40 MiB got all rows again.
#[test]
fn returning_member_gets_entries_that_are_smaller_than_the_rows() {
    on_disks_of(mib(2048), 3, |service, _| {
        stop_third_node(service, mib(100));
        service.write(mib(40));

        service.cluster.restart_with(3, Map);
        service.wait_until_applied();

        let cluster = &service.cluster;
        assert_eq!(cluster.snapshot_bytes(), 0);
        assert!(cluster.rows(3, FAMILY) == cluster.rows(1, FAMILY));
    });
}

/// The leader's disk has space for the load, but not for a log of the size of the state. The load
/// overwrites few rows, so that only the log grows.
#[test]
fn absent_member_loses_its_entries_before_a_write_is_refused() {
    on_disks_of(mib(3072), 3, |service, disk| {
        let missed_index = stop_third_node(service, mib(500));
        leave_space_for_proposals(service, disk, mib(300));
        let load = Load {
            state_bytes: mib(1),
            bytes_per_second: mib(16),
        };

        assert_eq!(load.run(service, 3), 0);
        assert!(service.cluster.node(1).status().first_index <= missed_index);

        assert_eq!(load.run(service, 25), 0);
        assert!(service.cluster.node(1).status().first_index > missed_index);
    });
}

/// Another program fills the leader's disk, on which proposals still fit.
#[test]
fn absent_member_loses_its_entries_unless_as_much_space_is_left() {
    on_disks_of(mib(2048), 3, |service, disk| {
        let missed_index = stop_third_node(service, mib(100));
        service.write(mib(60));

        for (space_mib, is_kept) in [(90, true), (30, false)] {
            leave_space_for_proposals(service, disk, mib(space_mib));
            service.cluster.wait_seconds(1);

            let status = service.cluster.node(1).status();
            assert_eq!(status.first_index <= missed_index, is_kept);
            assert!(!status.is_disk_full);
        }
    });
}

/// Fills the leader's disk until a proposal of `bytes` just fails to fit.
fn leave_space_for_proposals(service: &mut Service, disk: &Disk, bytes: u64) {
    let store = service.cluster.node(1).storage().store().clone();
    settle(&store);
    store.wait_for_reclaiming();

    let mut options = File::options();
    let mut filling = options
        .create(true)
        .append(true)
        .open(disk.filling())
        .unwrap();
    let piece = vec![0; mib(4) as usize];
    while store.would_accept(BulkWrite::Proposal, bytes) {
        filling.write_all(&piece).unwrap();
    }
}

/// Regression: the second learner's snapshot replaced that of the first, which stayed open. Writes
/// paused, and both transfers were repeated.
#[test]
fn second_learner_waits_if_two_snapshots_do_not_fit() {
    on_service(1, |service, _| {
        let load = Load {
            state_bytes: mib(250),
            bytes_per_second: mib(2),
        };
        service.write(load.state_bytes);

        let mut refusals = 0;
        let lines = lines(log::Level::Debug, || {
            add_learner(service, 2, 100);
            refusals += load.run(service, 2);
            add_learner(service, 3, 100);
            refusals += load.run(service, 60);
        });

        println!("writes were refused in {refusals} ticks");
        assert_eq!(count_lines(&lines, "sends the snapshot"), 2);
        assert!(refusals < TICKS_PER_SECOND);
        let followers = service.cluster.node(1).status().followers;
        assert!(followers.iter().all(|follower| follower.is_caught_up));
    });
}

/// Node 2 responds to heartbeats. It either requests nothing, as with a full disk, or repeats its
/// requests in vain.
///
/// Regression: its snapshot stayed open, and the second learner waited without limit.
#[test]
fn stalled_transfer_does_not_hold_up_another() {
    for is_lost in [Envelope::is_snapshot, Envelope::is_chunk] {
        on_service(1, |service, _| {
            service.write(mib(250));
            settle(service.cluster.node(1).storage().store());
            service
                .cluster
                .lose(move |envelope| envelope.to() == 2 && is_lost(envelope));
            let load = Load {
                state_bytes: mib(250),
                bytes_per_second: mib(1),
            };

            add_learner(service, 2, 1000);
            load.run(service, 2);
            add_learner(service, 3, 1000);
            load.run(service, 15);
            assert!(service.cluster.node(3).status().applied_index > 0);

            service.cluster.network().loses = None;
            service.cluster.wait_seconds(20);
            service.wait_until_applied();
        });
    }
}

/// Node 3 responds to heartbeats, but lags. A full leader may give it up only while node 2 is live.
#[test]
fn full_leader_keeps_the_entries_that_its_majority_needs() {
    for is_needed in [true, false] {
        on_service(3, |service, disk| {
            service.cluster.lose(|envelope| {
                envelope.to() == 3 && (!envelope.entries().is_empty() || envelope.is_snapshot())
            });
            let needed_index = service.cluster.node(3).status().last_index + 1;
            service.write(mib(8));
            if is_needed {
                service.cluster.stop(2);
            }
            service.cluster.wait_seconds(2);

            let store = service.cluster.node(1).storage().store().clone();
            leave_free(disk, 2 * MIB);
            until_blocking("a refusal", || {
                store.check_space(BulkWrite::Entries, 1).err()
            });
            for _ in 0..ELECTION_TICKS - 1 {
                service.cluster.skip_tick();
                store.wait_for_reclaiming();
            }

            let first_index = service.cluster.node(1).status().first_index;
            assert_eq!(first_index <= needed_index, is_needed);
        });
    }
}
