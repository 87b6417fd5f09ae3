//! Nodes with a waker, which keep working while their commands are synced.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::Wake;
use std::time::Duration;

use raft::eraftpb::MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
use raft_rocks_node::{ErrorKind, Outcome, Role};
use raft_rocks_testkit::{DEADLINE, Effort, brief_and_thorough, fail_wal_writes, until_blocking};

use crate::common::logging::warnings;
use crate::harness::counters::{PLACES, Place};
use crate::harness::link::LINK_KINDS;
use crate::harness::network::Links;
use crate::harness::setup::{KIB, MIB, Setup};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS, FIRST_PROPOSAL_INDEX, Load, Node, command};

const SLOW_SYNC: Duration = Duration::from_millis(300);
const ALL: [u64; 3] = [1, 2, 3];

fn setup(place: Place) -> Setup {
    Setup {
        has_waker: true,
        ..Setup::new(place)
    }
}

fn new_cluster(voters: u64) -> Cluster {
    Cluster::with(voters, setup(Place::Memory))
}

fn set_sync_time(cluster: &mut Cluster, ids: &[u64], time: Duration) {
    for id in ids {
        cluster.member(*id).sync_time = time;
    }
}

fn light_load() -> Load {
    Load::writes(50, 100)
}

struct Notifier(Sender<()>);

impl Wake for Notifier {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

/// Replaces the waker of a node, and returns the receiver of its wakes.
fn wakes_of(node: &mut Node) -> Receiver<()> {
    let (sender, wakes) = channel();
    node.set_waker(Arc::new(Notifier(sender)).into());
    wakes
}

#[test]
fn reads_and_heartbeats_go_on_while_no_acknowledgement_leaves() {
    for place in PLACES {
        let mut cluster = Cluster::with(3, setup(place));
        set_sync_time(&mut cluster, &ALL, Duration::MAX);
        let (sender, kinds) = channel();
        cluster.lose(move |envelope| sender.send(envelope.kind().unwrap()).is_err());

        let write = cluster.propose(1);
        for id in ALL.repeat(3) {
            let read = cluster.node(id).read();
            cluster.settle();
            assert_eq!(cluster.outcome(read), Some(Outcome::Readable));
            assert!(kinds.try_iter().all(|kind| kind != MsgAppendResponse));

            cluster.tick(&ALL, 2);
            let sent = Vec::from_iter(kinds.try_iter());
            assert!(sent.contains(&MsgHeartbeatResponse));
            assert!(!sent.contains(&MsgAppendResponse));
        }
        assert_eq!(cluster.outcome(write), None);

        set_sync_time(&mut cluster, &ALL, Duration::ZERO);
        cluster.settle();
        assert!(matches!(cluster.outcome(write), Some(Outcome::Applied(_))));
    }
}

#[test]
fn leader_counts_its_own_copy_only_when_it_is_durable() {
    let mut cluster = new_cluster(3);
    set_sync_time(&mut cluster, &[1, 3], Duration::MAX);

    cluster.propose(1);
    assert_eq!(cluster.follower(2).matched_index, FIRST_PROPOSAL_INDEX);
    assert!(cluster.node(1).status().commit_index < FIRST_PROPOSAL_INDEX);

    set_sync_time(&mut cluster, &[1], Duration::ZERO);
    cluster.settle();
    assert_eq!(cluster.count(1), 1);
}

#[test]
fn end_of_a_sync_wakes_the_newest_waker() {
    let mut cluster = new_cluster(1);
    let node = cluster.node(1);
    node.propose("x").unwrap();
    assert_eq!(node.handle_readies(drop).unwrap(), []);

    let wakes = wakes_of(node);
    assert!(wakes.try_recv().is_err());
    node.storage().sync().unwrap();
    wakes.try_recv().unwrap();

    // The caller has not acted on that wake, so its next waker gets one too.
    wakes_of(node).try_recv().unwrap();
    assert_eq!(node.handle_readies(drop).unwrap().len(), 1);
}

/// Another write fails while the follower's entry waits for its sync.
#[test]
fn failure_wakes_the_caller_and_stops_the_node_without_an_acknowledgement() {
    let mut cluster = new_cluster(2);
    set_sync_time(&mut cluster, &[2], Duration::MAX);
    cluster.propose(1);
    let node = cluster.node(2);
    let wakes = wakes_of(node);

    fail_wal_writes(node.storage().store()).unwrap();
    let batch = node.storage().batch().put_metadata("name", "value");
    batch.write_unsynced().unwrap_err();
    wakes.recv_timeout(DEADLINE).unwrap();

    let result = node.handle_readies(|envelope| panic!("sent {envelope:?}"));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Failed);
    assert_eq!(node.status().role, Role::Stopped);
}

/// A callback occupies the store's committer, so that the leader's write hangs.
#[test]
fn leader_with_a_hanging_write_falls_silent_after_an_election_timeout() {
    let mut cluster = new_cluster(3);
    set_sync_time(&mut cluster, &ALL, Duration::MAX);
    let storage = cluster.node(1).storage().clone();
    let (release, released) = channel::<()>();
    storage
        .batch()
        .submit(move |_| _ = released.recv())
        .unwrap();
    cluster.propose(1);
    cluster.tick(&[1], ELECTION_TICKS - 1);

    // The wait of the node counts as a further write of the store.
    let writes = storage.store().stats().writes;
    let storage = &storage;
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let is_waiting = || storage.store().stats().writes > writes;
            until_blocking("the node waits", || is_waiting().then_some(()));
            drop(release);
        });

        let assert_durable = || assert_eq!(storage.persisted_index(), FIRST_PROPOSAL_INDEX);
        cluster.node(1).tick();
        cluster
            .node(1)
            .handle_readies(|_| assert_durable())
            .unwrap();
        assert_durable();
    });
}

#[test]
fn unsynced_commands_take_at_most_half_of_the_write_queue() {
    let mut setup = setup(Place::Memory);
    setup.options.write_queue_bytes = MIB as usize;
    let mut cluster = Cluster::with(1, setup);
    let node = cluster.node(1);

    let mut most_unsynced = 0;
    for _ in 0..20 {
        node.propose(command(100 * KIB)).unwrap();
        node.handle_readies(drop).unwrap();
        let unsynced = node.status().last_index - node.storage().persisted_index();
        most_unsynced = unsynced.max(most_unsynced);
    }

    assert_eq!(most_unsynced, 5);
}

#[test]
fn node_that_is_dropped_with_pending_writes_restarts() {
    let mut cluster = new_cluster(1);
    cluster.node(1).propose("x").unwrap();
    assert_eq!(cluster.node(1).handle_readies(drop).unwrap(), []);

    cluster.start(1, Node::restart).unwrap();
    cluster.settle();

    assert_eq!(cluster.count(1), 1);
}

/// The leader's first sync never ends, and no node ticks.
#[test]
fn commands_during_a_sync_of_the_leader_are_sent_at_once() {
    let mut cluster = new_cluster(3);
    set_sync_time(&mut cluster, &[1], Duration::MAX);
    cluster.propose(1);
    cluster.take_traffic(2);

    for _ in 0..5 {
        cluster.propose(1);
    }

    assert_eq!(cluster.take_traffic(2).with_entries, 5);
    assert_eq!(cluster.count(2), 6);
    assert!(cluster.node(1).storage().persisted_index() < FIRST_PROPOSAL_INDEX);
}

#[test]
fn commands_before_one_call_share_a_message_during_a_sync() {
    let mut cluster = new_cluster(2);
    set_sync_time(&mut cluster, &[1], Duration::MAX);
    cluster.propose(1);
    cluster.take_traffic(2);

    for _ in 0..5 {
        cluster.node(1).propose("x").unwrap();
    }
    cluster.settle();

    assert_eq!(cluster.take_traffic(2).with_entries, 1);
    assert_eq!(cluster.follower(2).lag, 0);
}

/// The follower's responses to heartbeats overtake its acknowledgements, which is no sign of a loss.
fn follower_with_slow_syncs_is_sent_its_entries_at_most_twice(effort: Effort) {
    for kind in LINK_KINDS {
        for command_bytes in effort.first_or_all([4 * KIB, 32 * KIB]) {
            let mut cluster = new_cluster(3);
            cluster.network().links = Links {
                kind,
                ..Links::of(4 * MIB)
            };
            set_sync_time(&mut cluster, &[3], SLOW_SYNC);

            let commands = cluster.run(4, Load::writes(50, command_bytes)).applied;
            cluster.wait_until(|cluster| cluster.count(3) >= commands);

            let copies = cluster.take_traffic(3).bytes as f64 / (commands * command_bytes) as f64;
            println!("{kind:?}, {command_bytes} bytes: {copies:.2} copies");
            assert!(copies <= 2.0);
        }
    }
}
brief_and_thorough!(follower_with_slow_syncs_is_sent_its_entries_at_most_twice);

/// Regression: such a leader kept the lead, and its group fell to 27 writes per second.
#[test]
fn leader_with_a_slow_disk_hands_over_and_says_why() {
    for load in [light_load(), Load::writes(2, 100)] {
        let mut cluster = new_cluster(3);
        set_sync_time(&mut cluster, &[1], SLOW_SYNC);
        set_sync_time(&mut cluster, &[2], Duration::from_millis(10));

        let lines = warnings(|| assert_eq!(cluster.run(5, load).unknown, 0));

        assert_eq!(cluster.leader(), Some(3));
        assert!(
            matches!(&lines[..], [line] if line.contains("slow disk")),
            "{lines:?}"
        );
    }
}

/// Regression: the longest syncs counted least, and the handover took nine election timeouts.
#[test]
fn leader_hands_over_after_two_syncs_that_block_it() {
    let mut cluster = new_cluster(3);
    set_sync_time(&mut cluster, &[1], Duration::MAX);

    for _ in 0..2 {
        assert_eq!(cluster.leader(), Some(1));
        cluster.propose(1);
        cluster.tick(&ALL, ELECTION_TICKS);
    }

    assert_ne!(cluster.leader(), Some(1));
}

fn lead_stays_if_all_disks_are_slow(effort: Effort) {
    for millis in effort.first_or_all([700, 300, 90, 40]) {
        let mut cluster = new_cluster(3);
        let term = cluster.node(1).leading_term();
        set_sync_time(&mut cluster, &ALL, Duration::from_millis(millis));

        assert!(cluster.run(10, light_load()).applied > 0);

        assert_eq!(cluster.node(1).leading_term(), term);
    }
}
brief_and_thorough!(lead_stays_if_all_disks_are_slow);

#[test]
fn lead_stays_after_single_slow_syncs() {
    let mut cluster = new_cluster(3);
    let term = cluster.node(1).leading_term();

    for _ in 0..5 {
        set_sync_time(&mut cluster, &[1], Duration::from_millis(950));
        cluster.run(1, light_load());
        set_sync_time(&mut cluster, &[1], Duration::ZERO);
        cluster.run(1, light_load());
    }

    assert_eq!(cluster.node(1).leading_term(), term);
}

/// Both followers have the whole log at the time of the request.
#[test]
fn requested_handover_prefers_the_voter_that_acknowledges_soonest() {
    for (slow, fast) in [(2, 3), (3, 2)] {
        let mut cluster = new_cluster(3);
        set_sync_time(&mut cluster, &[slow], Duration::from_millis(20));
        cluster.propose(1);
        cluster.wait_seconds(1);

        cluster.node(1).hand_over().unwrap();
        cluster.wait_seconds(1);

        assert_eq!(cluster.leader(), Some(fast));
    }
}

/// Regression: the wait for a sync counted as overload, and half of the writes were refused.
#[test]
fn equally_slow_disks_refuse_no_writes() {
    for voters in [&ALL[..1], &ALL] {
        for millis in [300, 700] {
            let mut cluster = new_cluster(voters.len() as u64);
            set_sync_time(&mut cluster, voters, Duration::from_millis(millis));

            let tally = cluster.run(5, light_load());

            assert_eq!(tally.busy, 0, "{voters:?}, {millis} ms");
            assert_eq!(tally.unknown, 0);
        }
    }
}

/// The leader is always in a sync, and the load stays far below the limit of uncommitted bytes.
#[test]
fn slow_links_refuse_writes_during_slow_syncs() {
    let mut cluster = new_cluster(3);
    cluster.network().links = Links::of(256 * KIB);
    set_sync_time(&mut cluster, &ALL, SLOW_SYNC);

    let tally = cluster.run(6, Load::writes(50, 10 * KIB));

    assert!(tally.busy > 0);
    assert!(tally.applied > 0);
    assert_eq!(tally.unknown, 0);
}

#[test]
fn status_shows_the_wait_of_the_oldest_unsynced_write() {
    let mut cluster = new_cluster(1);
    set_sync_time(&mut cluster, &[1], Duration::MAX);
    for ticks in [0, 3, 6] {
        cluster.tick(&[1], 3);
        cluster.propose(1);
        assert_eq!(cluster.node(1).status().write_wait_ticks, ticks);
    }

    cluster.node(1).storage().sync().unwrap();

    assert_eq!(cluster.node(1).status().write_wait_ticks, 0);
}

/// Only a machine in the store writes an applied index, which takes the commit index along.
#[test]
fn commit_index_is_stored_wherever_the_machine_keeps_its_data() {
    for place in [Place::Memory, Place::Store, Place::File] {
        let mut cluster = Cluster::with(3, setup(place));

        cluster.propose(1);

        for id in ALL {
            let stored = cluster.node(id).storage().hard_state().commit;
            assert_eq!(stored, FIRST_PROPOSAL_INDEX, "node {id}, {place:?}");
        }
    }
}
