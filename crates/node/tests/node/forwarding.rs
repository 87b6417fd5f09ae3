//! Commands that a follower proposes, with lost, repeated and overtaken messages.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft::eraftpb::MessageType::{MsgAppend, MsgAppendResponse};
use raft_rocks_node::ErrorKind::{Busy, InvalidInput, NotLeader, Rejected, StorageFull};
use raft_rocks_node::{Envelope, ErrorKind, Outcome, RequestId, Result, Role};
use raft_rocks_testkit::envelope::{Forward, Refusal};

use crate::harness::counters::{PLACES, Place};
use crate::harness::link::LinkKind;
use crate::harness::network::Links;
use crate::harness::setup::{KIB, MBIT, MIB, Setup};
use crate::harness::wire::Inspect;
use crate::harness::{
    Cluster, ELECTION_TICKS, FIRST_PROPOSAL_INDEX, HEARTBEAT_TICKS, Node, TICK, assert_refused,
    command,
};
use crate::heap::peak_bytes;

const ALL: [u64; 3] = [1, 2, 3];
/// The outcome of the first command: its index, and the new value of its counter.
const FIRST_APPLIED: Option<Outcome<(u64, u64)>> =
    Some(Outcome::Applied((FIRST_PROPOSAL_INDEX, 1)));

/// Proposes a command on node 2, and returns its forward instead of sending it.
fn intercept(cluster: &mut Cluster, command: &str) -> (RequestId, Envelope) {
    let request = cluster.node(2).propose(command).unwrap();
    let [forward] = cluster.output(2).try_into().unwrap();
    (request, forward)
}

fn deliver(cluster: &mut Cluster, envelope: &Envelope) {
    cluster.network().put_back(envelope.clone());
    cluster.settle();
}

/// Passes a forward to node 1, and asserts that it neither appends nor sends anything.
#[track_caller]
fn assert_ignored(cluster: &mut Cluster, forward: &Envelope) {
    cluster.node(1).step(forward.clone()).unwrap();
    let status = cluster.node(1).status();

    assert_eq!(cluster.output(1), []);
    assert_eq!(status.last_index, status.commit_index);
}

#[track_caller]
fn assert_is_refusal(cluster: &Cluster, request: RequestId, kind: ErrorKind, reason: &str) {
    let outcome = cluster.outcome(request);
    let Some(Outcome::Refused(refusal)) = &outcome else {
        panic!("the outcome is {outcome:?}");
    };

    assert_eq!(refusal.kind(), kind, "{refusal}");
    assert!(refusal.to_string().contains(reason), "{refusal}");
}

fn altered_forward(envelope: &Envelope, change: impl FnOnce(&mut Forward)) -> Result<Envelope> {
    envelope.altered(|wire| change(wire.header.forward.as_mut().unwrap()))
}

fn altered_refusal(envelope: &Envelope, change: impl FnOnce(&mut Refusal)) -> Result<Envelope> {
    envelope.altered(|wire| change(wire.header.refusal.as_mut().unwrap()))
}

/// Stops node 1, and lets the others elect a successor without a tick.
fn kill_leader(cluster: &mut Cluster) {
    cluster.stop(1);
    cluster.lose(|_| false);
    for id in [2, 3] {
        cluster.node(id).report_dead(1);
    }
    cluster.settle();
}

#[test]
fn follower_and_learner_have_applied_their_command_at_its_outcome() {
    for place in PLACES {
        let mut cluster = Cluster::new(2, place);
        cluster.start(3, Node::join).unwrap();
        cluster.change(AddLearnerNode, 3);

        for (id, count) in [(2, 1), (3, 2)] {
            let request = cluster.node(id).propose("x").unwrap();
            while cluster.outcome(request).is_none() {
                assert!(cluster.exchange() || cluster.outcome(request).is_some());
            }

            let index = cluster.node(id).status().applied_index;
            let expected = Outcome::Applied((index, count));
            assert_eq!(cluster.outcome(request), Some(expected));
            assert_eq!(cluster.count(id), count);
        }
    }
}

#[test]
fn waiting_commands_share_forwards_that_fit_in_an_envelope() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.envelope_bytes_max = 4 * KIB;
    let largest = command(setup.config.command_bytes_max());
    let mut cluster = Cluster::with(2, setup);
    cluster.network().links.message_bytes_max = Some(4 * KIB);
    cluster.take_traffic(1);

    for _ in 0..100 {
        cluster.node(2).propose("x").unwrap();
    }
    cluster.node(2).propose(largest).unwrap();
    cluster.settle();

    assert_eq!(cluster.count(2), 101);
    assert_eq!(cluster.take_traffic(1).with_entries, 6);
}

#[test]
fn repeated_forward_is_applied_once_even_after_a_restart_of_its_proposer() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "x");
    deliver(&mut cluster, &forward);
    assert_eq!(cluster.outcome(request), FIRST_APPLIED);
    assert_ignored(&mut cluster, &forward);

    cluster.start(2, Node::restart).unwrap();
    cluster.tick(&[1], HEARTBEAT_TICKS);
    cluster.propose(2);

    assert_ignored(&mut cluster, &forward);
    assert_eq!(cluster.count(1), 2);
}

/// Both starts of node 2 use the number 1, and the command of the first start arrives first.
#[test]
fn restarted_proposer_does_not_take_the_outcomes_of_its_former_start() {
    for former_command in ["x", "refused"] {
        let mut cluster = Cluster::new(3, Place::Memory);
        let (_, former) = intercept(&mut cluster, former_command);
        cluster.start(2, Node::restart).unwrap();
        cluster.tick(&[1], HEARTBEAT_TICKS);
        let (request, forward) = intercept(&mut cluster, "y");

        deliver(&mut cluster, &former);
        assert_eq!(cluster.outcome(request), None);

        deliver(&mut cluster, &forward);
        let index = cluster.node(1).status().last_index;
        assert_eq!(cluster.outcome(request), Some(Outcome::Applied((index, 1))));
    }
}

#[test]
fn leader_ignores_a_forward_for_its_earlier_term() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "x");

    for (leader, successor) in [(1, 3), (3, 1)] {
        cluster.node(leader).hand_over_to(successor).unwrap();
        cluster.settle();
    }

    assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));
    assert_eq!(cluster.leader(), Some(1));
    assert_ignored(&mut cluster, &forward);
}

#[test]
fn removed_member_cannot_forward_commands() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (_, forward) = intercept(&mut cluster, "x");

    cluster.change(RemoveNode, 2);

    assert_ignored(&mut cluster, &forward);
    assert_refused(cluster.node(2).propose("x"), Busy, "was removed");
}

#[test]
fn overtaken_command_is_dropped_and_never_applied() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (overtaken, forward) = intercept(&mut cluster, "x");

    let later = cluster.propose(2);

    assert_eq!(cluster.outcome(later), FIRST_APPLIED);
    assert_eq!(cluster.outcome(overtaken), Some(Outcome::Dropped));
    assert_ignored(&mut cluster, &forward);
}

#[test]
fn fence_drops_a_lost_command_and_one_whose_refusal_is_lost() {
    for (command, is_delivered) in [("x", false), ("refused", true)] {
        let mut cluster = Cluster::new(3, Place::Memory);
        cluster.lose(|envelope| envelope.wire().header.refusal.is_some());
        let (request, forward) = intercept(&mut cluster, command);
        if is_delivered {
            deliver(&mut cluster, &forward);
        }

        cluster.tick(&ALL, HEARTBEAT_TICKS);
        assert_eq!(cluster.outcome(request), None);

        cluster.tick(&ALL, 1);
        assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));
        assert_ignored(&mut cluster, &forward);

        // No machine has seen the fence, and no further one follows.
        cluster.tick(&ALL, ELECTION_TICKS);
        assert_eq!(ALL.map(|id| cluster.count(id)), [0; 3]);
        assert_eq!(cluster.node(1).status().last_index, FIRST_PROPOSAL_INDEX);
    }
}

#[test]
fn lost_fence_is_repeated_at_each_heartbeat_until_the_timeout() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.lose(Envelope::is_forward);
    let request = cluster.propose(2);
    cluster.take_traffic(1);

    assert_eq!(cluster.wait_for_outcome(request), Outcome::Unknown);

    let fences = cluster.take_traffic(1).with_entries as usize;
    assert_eq!(fences, 4 * ELECTION_TICKS / HEARTBEAT_TICKS - 1);
}

/// The command takes over six ticks on its link. With a stream for each message, a fence overtakes it.
#[test]
fn large_command_passes_a_slow_link_despite_its_fences() {
    for (kind, expected_attempts) in [(LinkKind::Ordered, 1), (LinkKind::Streams, 3)] {
        let mut cluster = Cluster::new(2, Place::Memory);
        cluster.network().links = Links {
            kind,
            ..Links::of(10 * MBIT)
        };

        let attempts = (1..10).find(|_| {
            let request = cluster.node(2).propose(command(400_000)).unwrap();
            let outcome = cluster.wait_for_outcome(request);
            cluster.wait_seconds(1);
            outcome != Outcome::Dropped
        });

        assert_eq!(attempts, Some(expected_attempts), "{kind:?}");
        assert_eq!(cluster.count(2), 1);
    }
}

/// The leader is busy with a handover, which then fails.
#[test]
fn refusal_is_final_for_its_number() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "x");
    cluster.cut_off(&[3]);
    cluster.node(1).hand_over_to(3).unwrap();

    deliver(&mut cluster, &forward);
    assert_is_refusal(&cluster, request, Busy, "handing over");

    cluster.tick(&[1], ELECTION_TICKS);
    assert_ignored(&mut cluster, &forward);
    let repeated = cluster.propose(2);
    assert_eq!(cluster.outcome(repeated), FIRST_APPLIED);
}

/// The leader has replicated the command to node 3, and forgets that decision in its restart.
#[test]
fn restarted_leader_does_not_refuse_a_command_that_it_has_appended() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "x");
    cluster.lose(|envelope| envelope.to() == 2);
    deliver(&mut cluster, &forward);

    cluster.start(1, Node::restart).unwrap();
    cluster.node(1).step(forward).unwrap();
    assert_eq!(cluster.output(1), []);

    cluster.lose(|_| false);
    assert_eq!(Some(cluster.wait_for_outcome(request)), FIRST_APPLIED);
}

/// The first command has reached the followers, and the second only the leader.
#[test]
fn commands_have_known_outcomes_after_a_crash_of_the_leader() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MsgAppendResponse);
    let replicated = cluster.propose(3);
    cluster.lose_kind(MsgAppend);
    let lost = cluster.propose(3);

    kill_leader(&mut cluster);

    assert_eq!(cluster.outcome(replicated), FIRST_APPLIED);
    assert_eq!(cluster.outcome(lost), Some(Outcome::Dropped));
}

#[test]
fn proposer_that_becomes_the_leader_finds_its_forwarded_command() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MsgAppendResponse);
    let request = cluster.propose(2);

    kill_leader(&mut cluster);

    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(cluster.outcome(request), FIRST_APPLIED);
}

/// Node 2 gets the first command in a snapshot, and the second one as an entry after it.
#[test]
fn command_that_a_snapshot_may_contain_is_unknown_instead_of_dropped() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.kept_entries = Some(0);
    setup.config.kept_bytes = 0;
    let mut cluster = Cluster::with(3, setup);
    let (skipped, first) = intercept(&mut cluster, "x");
    let (later, second) = intercept(&mut cluster, "y");

    cluster.lose(|envelope| envelope.to() == 2);
    deliver(&mut cluster, &first);
    while cluster.node(1).status().first_index <= FIRST_PROPOSAL_INDEX {
        cluster.propose(1);
        cluster.tick(&[1], 1);
    }
    cluster.lose(|_| false);
    cluster.tick(&[1], 2 * ELECTION_TICKS);
    assert_eq!(cluster.node(2).machine().restores, 2);

    deliver(&mut cluster, &second);

    assert_eq!(cluster.outcome(skipped), Some(Outcome::Unknown));
    assert!(matches!(cluster.outcome(later), Some(Outcome::Applied(_))));
}

#[test]
fn proposer_refuses_commands_beyond_its_window() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.in_flight_bytes = 100 * KIB;
    let mut cluster = Cluster::with(2, setup);

    for (len, expected_count) in [(10 * KIB, 10), (2, 1249)] {
        let node = cluster.node(2);
        let count = (0..2 * expected_count)
            .take_while(|_| node.propose(command(len)).is_ok())
            .count();
        assert_eq!(count, expected_count);
        assert_refused(node.propose("x"), Busy, "in_flight_bytes");

        cluster.settle();
    }
}

/// No follower gets entries, so the commands of node 2 wait on the leader.
#[test]
fn forwarded_commands_count_towards_the_load_of_the_leader() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MsgAppend);
    cluster.propose(2);

    cluster.tick(&[1], ELECTION_TICKS / 2 + 1);

    assert_refused(cluster.node(1).propose("x"), Busy, "oldest proposal");
    let request = cluster.propose(3);
    assert_is_refusal(&cluster, request, Busy, "oldest proposal");
}

/// A faulty member ignores its window, and sends 100 MiB of commands.
#[test]
fn flood_of_forwards_takes_bounded_memory_on_the_leader() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.raft.max_uncommitted_size = MIB;
    let mut cluster = Cluster::with(3, setup);
    let (_, forward) = intercept(&mut cluster, "x");

    // The reasons alternate, so that no two refusals can share a message.
    let flood = |first: u64| {
        let pair = [b"refused".to_vec(), command(2 * KIB)];
        let flood = altered_forward(&forward, |forward| {
            forward.first_number = first;
            forward.commands = pair.iter().cycle().take(100).cloned().collect();
        });
        flood.unwrap()
    };
    let leader = cluster.node(1);
    let bytes = peak_bytes(|| {
        for first in (1..100_000).step_by(100) {
            leader.step(flood(first)).unwrap();
        }
    });

    assert!(bytes < 4 * MIB, "{bytes}");
    assert!(leader.status().last_index > 500);
}

#[test]
fn leader_gives_up_its_term_instead_of_forgetting_a_start() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (_, forward) = intercept(&mut cluster, "x");
    deliver(&mut cluster, &forward);
    let (_, refused) = intercept(&mut cluster, "refused");

    for start in 1..=4096 {
        assert_eq!(cluster.node(1).status().role, Role::Leader);
        assert_ignored(&mut cluster, &forward);

        let foreign = altered_forward(&refused, |forward| forward.start.low ^= start);
        cluster.node(1).step(foreign.unwrap()).unwrap();
        cluster.output(1);
    }

    assert_eq!(cluster.node(1).status().role, Role::Follower);
    cluster.wait_until(|cluster| cluster.node(2).propose("x").is_ok() && cluster.count(2) > 1);
}

#[test]
fn leader_refuses_the_commands_of_a_lagging_member() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose(|envelope| envelope.to() == 2 && envelope.kind() == Some(MsgAppend));
    cluster.propose(1);
    cluster.tick(&ALL, ELECTION_TICKS);
    cluster.take_traffic(2);

    let requests = [(); 3].map(|()| cluster.node(2).propose("x").unwrap());
    cluster.settle();

    for request in requests {
        assert_is_refusal(&cluster, request, Busy, "has not caught up");
    }
    assert_eq!(cluster.take_traffic(2).messages, 1);
}

/// The disk has filled between the proposal and its forward, which reports the space.
#[test]
fn leader_refuses_the_commands_of_a_full_member() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "x");

    let full = forward.altered(|wire| wire.header.space_for = 0).unwrap();
    deliver(&mut cluster, &full);

    assert_is_refusal(&cluster, request, StorageFull, "its disk is full");
}

#[test]
fn node_without_a_leader_or_a_snapshot_refuses_at_once() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.start(3, Node::join).unwrap();
    assert_refused(cluster.node(3).propose("x"), NotLeader, "election");

    cluster.lose(Envelope::is_snapshot);
    cluster.change(AddLearnerNode, 3);
    assert_refused(cluster.node(3).propose("x"), Busy, "first snapshot");
}

#[test]
fn command_that_the_check_refuses_or_panics_at_ends_alone() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let bad_commands = [
        ("refused", Rejected, "as commanded"),
        ("panicking", Rejected, "has panicked: as commanded"),
        ("emptied", InvalidInput, "empty"),
        ("inflated", InvalidInput, "fit in an envelope"),
    ];

    for (command, kind, reason) in bad_commands {
        assert_refused(cluster.node(1).propose(command), kind, reason);

        let [before, bad, after] = ["x", command, "x"].map(|c| cluster.node(2).propose(c).unwrap());
        cluster.settle();

        assert_is_refusal(&cluster, bad, kind, reason);
        for good in [before, after] {
            assert!(matches!(cluster.outcome(good), Some(Outcome::Applied(_))));
        }
    }
}

#[test]
fn all_nodes_apply_a_command_as_the_check_of_the_leader_has_changed_it() {
    let mut cluster = Cluster::new(2, Place::Memory);

    for (id, count) in [(1, 1), (2, 2)] {
        cluster.node(id).propose("renamed").unwrap();
        cluster.settle();

        for member in cluster.members.values() {
            let (_, counters) = member.running.as_ref().unwrap().data();
            assert_eq!(counters, [("new-name".to_owned(), count)].into());
        }
    }
}

#[test]
fn proposer_learns_of_its_commit_despite_skip_bcast_commit() {
    let mut setup = Setup::new(Place::Memory);
    setup.config.raft.skip_bcast_commit = true;
    let mut cluster = Cluster::with(3, setup);

    let request = cluster.propose(2);

    assert_eq!(cluster.outcome(request), FIRST_APPLIED);
    assert_eq!(cluster.count(3), 0);
}

#[test]
fn proposer_applies_its_command_during_a_sync_of_the_leader() {
    let mut setup = Setup::new(Place::Memory);
    setup.has_waker = true;
    let mut cluster = Cluster::with(3, setup);
    cluster.member(1).sync_time = 10 * TICK;

    let request = cluster.propose(2);

    assert_eq!(cluster.outcome(request), FIRST_APPLIED);
    assert_eq!(cluster.count(1), 0);
    assert_eq!(cluster.node(1).status().commit_index, FIRST_PROPOSAL_INDEX);
}

#[test]
fn malformed_forwards_and_refusals_are_refused() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let (_, forward) = intercept(&mut cluster, "refused");
    cluster.node(1).step(forward.clone()).unwrap();
    let refusal = cluster.output(1).remove(0);

    let forward_faults: [fn(&mut Forward); 4] = [
        |forward| forward.route.term = 0,
        |forward| forward.route.from = 0,
        |forward| forward.commands.clear(),
        |forward| forward.first_number = u64::MAX,
    ];
    for fault in forward_faults {
        assert_refused(altered_forward(&forward, fault), InvalidInput, "transport");
    }

    let refusal_faults: [fn(&mut Refusal); 3] = [
        |refusal| refusal.route.term = 0,
        |refusal| refusal.route.from = 0,
        |refusal| refusal.first_number = refusal.last_number + 1,
    ];
    for fault in refusal_faults {
        assert_refused(altered_refusal(&refusal, fault), InvalidInput, "transport");
    }
}

#[test]
fn refusal_of_another_term_start_or_number_ends_no_command() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let (request, forward) = intercept(&mut cluster, "refused");
    cluster.node(1).step(forward).unwrap();
    let refusal = cluster.output(1).remove(0);

    let faults: [fn(&mut Refusal); 3] = [
        |refusal| refusal.route.term += 1,
        |refusal| refusal.start.low ^= 1,
        |refusal| [refusal.first_number, refusal.last_number] = [u64::MAX - 1, u64::MAX],
    ];
    for fault in faults {
        deliver(&mut cluster, &altered_refusal(&refusal, fault).unwrap());
        assert_eq!(cluster.outcome(request), None);
    }

    let unknown_kind = altered_refusal(&refusal, |refusal| refusal.kind_code = u32::MAX);
    deliver(&mut cluster, &unknown_kind.unwrap());
    assert_is_refusal(&cluster, request, Busy, "as commanded");
}
