//! Elections after timeouts and partitions, and the durability of their votes.

use raft::eraftpb::ConfChangeType::RemoveNode;
use raft::eraftpb::MessageType::{MsgRequestVote, MsgRequestVoteResponse, MsgTimeoutNow};
use raft_rocks_node::Role;

use crate::harness::counters::Place;
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS, HEARTBEAT_TICKS};

const ALL: [u64; 3] = [1, 2, 3];

/// Asserts that all nodes know this leader and term.
#[track_caller]
fn assert_led_by(cluster: &mut Cluster, leader: u64, term: u64) {
    for id in ALL {
        let status = cluster.node(id).status();
        assert_eq!((status.leader, status.term), (Some(leader), term));
    }
}

#[test]
fn isolated_leader_steps_down_and_later_follows_its_successor() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.tick(&ALL, 3 * ELECTION_TICKS);
    assert_led_by(&mut cluster, 1, 2);

    cluster.cut_off(&[1]);
    cluster.tick(&ALL, 3 * ELECTION_TICKS);
    assert_eq!(cluster.node(1).leader(), None);

    cluster.cut_off(&[]);
    cluster.tick(&ALL, HEARTBEAT_TICKS);
    assert_led_by(&mut cluster, 2, 3);
}

/// Pre-votes keep the term of node 3, and the nodes that hear their leader ignore its campaign.
#[test]
fn isolated_follower_does_not_disturb_the_leader_at_its_return() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    cluster.tick(&ALL, 4 * ELECTION_TICKS);
    assert_eq!(cluster.node(3).status().role, Role::Candidate);

    cluster.cut_off(&[]);
    cluster.node(3).campaign();
    cluster.settle();
    cluster.tick(&ALL, HEARTBEAT_TICKS);

    assert_led_by(&mut cluster, 1, 2);
}

#[test]
fn votes_and_their_requests_leave_after_a_sync() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.node(1).hand_over_to(2).unwrap();
    cluster.exchange();

    for (id, kind) in [(2, MsgRequestVote), (1, MsgRequestVoteResponse)] {
        let storage = cluster.node(id).storage().clone();
        let syncs = storage.store().stats().syncs;
        let mut sent = Vec::new();
        let send = |envelope| {
            assert!(storage.store().stats().syncs > syncs);
            assert_eq!(storage.hard_state().vote, 2);
            sent.push(envelope);
        };
        cluster.node(id).handle_readies(send).unwrap();

        let envelope = sent.remove(0);
        assert_eq!(envelope.kind(), Some(kind));
        cluster.node(envelope.to()).step(envelope).unwrap();
    }
    assert_eq!(cluster.leader(), Some(2));
}

/// Stops node 1, and reports that to these nodes.
fn kill_leader(cluster: &mut Cluster, informed: &[u64]) {
    cluster.stop(1);
    for id in informed {
        cluster.node(*id).report_dead(1);
    }
    cluster.settle();
}

#[test]
fn dead_leader_is_replaced_without_a_tick() {
    let mut cluster = Cluster::new(5, Place::Memory);

    kill_leader(&mut cluster, &[5, 4, 3, 2]);

    assert_eq!(cluster.node(2).leading_term(), Some(3));
}

#[test]
fn voter_with_a_late_report_answers_the_request_that_it_has_kept() {
    let mut cluster = Cluster::new(3, Place::Memory);
    kill_leader(&mut cluster, &[2]);
    assert_eq!(cluster.leader(), None);

    cluster.node(3).report_dead(1);
    cluster.settle();

    assert_eq!(cluster.node(2).leading_term(), Some(3));
}

/// The last heartbeat of the leader reaches node 3 between its pre-vote and the request for its
/// vote, as it can on a second connection. The end of that connection causes a second report.
#[test]
fn request_for_a_vote_is_kept_too() {
    let mut cluster = Cluster::new(3, Place::Memory);
    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let mut heartbeats = cluster.output(1).into_iter();
    let late_heartbeat = heartbeats.find(|envelope| envelope.to() == 3).unwrap();
    cluster.stop(1);
    cluster.node(2).report_dead(1);
    cluster.node(3).report_dead(1);
    while cluster.node(2).status().term == 2 {
        cluster.exchange();
    }

    cluster.node(3).step(late_heartbeat).unwrap();
    cluster.settle();
    cluster.node(3).report_dead(1);
    cluster.settle();

    assert_eq!(cluster.node(2).leading_term(), Some(3));
}

/// The runtime reports each of the two streams of a dead leader. The second report must not make a
/// node that has voted ask for the next term, while its candidate still waits for a sync.
#[test]
fn repeated_report_starts_no_failover_in_the_next_term() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MsgRequestVoteResponse);
    kill_leader(&mut cluster, &[2, 3]);
    assert_eq!(cluster.node(3).status().term, 3);

    cluster.node(3).report_dead(1);
    cluster.tick(&[3], ELECTION_TICKS / 2);

    assert_eq!(cluster.node(3).status().term, 3);
}

#[test]
fn lost_request_is_repeated_at_the_next_tick() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[2]);
    kill_leader(&mut cluster, &[2, 3]);
    cluster.cut_off(&[]);

    cluster.tick(&[2], 1);

    assert_eq!(cluster.node(2).leading_term(), Some(3));
}

/// Node 2 lacks the last entry, and so cannot win.
#[test]
fn voter_with_a_shorter_log_passes_its_turn() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[2]);
    cluster.propose(1);
    cluster.cut_off(&[]);

    kill_leader(&mut cluster, &[2, 3]);

    assert_eq!(cluster.node(3).leading_term(), Some(3));
}

/// Node 2 has no report.
#[test]
fn second_voter_campaigns_two_ticks_after_its_report() {
    let mut cluster = Cluster::new(5, Place::Memory);
    kill_leader(&mut cluster, &[3, 4, 5]);

    cluster.tick(&[3], 1);
    assert_eq!(cluster.leader(), None);

    cluster.tick(&[3], 1);
    assert_eq!(cluster.node(3).leading_term(), Some(3));
}

/// Node 2 would otherwise give way to the old request of node 3, which has a leader again by then.
#[test]
fn request_is_kept_only_for_a_turn() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.node(3).campaign();
    cluster.settle();
    cluster.tick(&ALL, 2 * HEARTBEAT_TICKS);

    kill_leader(&mut cluster, &[2, 3]);

    assert_eq!(cluster.node(2).leading_term(), Some(3));
}

#[test]
fn failover_ends_after_an_election_timeout() {
    let mut cluster = Cluster::new(3, Place::Memory);
    kill_leader(&mut cluster, &[2]);
    cluster.tick(&[2], ELECTION_TICKS - 1);
    assert!(cluster.take_traffic(3).messages >= ELECTION_TICKS as u64);

    // Only the ordinary timeout asks once more.
    cluster.tick(&[2], ELECTION_TICKS);
    assert_eq!(cluster.take_traffic(3).messages, 1);
}

#[test]
fn wrong_report_of_one_follower_changes_no_term() {
    let mut cluster = Cluster::new(3, Place::Memory);

    for (reporter, reported) in [(2, 1), (3, 1), (1, 1), (2, 3), (2, 0)] {
        cluster.node(reporter).report_dead(reported);
        cluster.settle();
        cluster.tick(&ALL, HEARTBEAT_TICKS);
        assert_led_by(&mut cluster, 1, 2);

        // The heartbeat has ended the campaign.
        cluster.take_traffic(1);
        cluster.tick(&[reporter], 1);
        assert_eq!(cluster.take_traffic(1).messages, 0);
        cluster.tick(&[1], HEARTBEAT_TICKS + 1);
    }
}

/// Regression: a sole voter that had forgotten its former leader took a late message of that leader
/// for another history, and stopped.
#[test]
fn sole_voter_accepts_a_late_message_of_its_dead_leader() {
    let mut cluster = Cluster::new(2, Place::Memory);
    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let late_heartbeat = cluster.output(1).pop().unwrap();

    cluster.lose_kind(MsgTimeoutNow);
    cluster.change(RemoveNode, 1);
    cluster.stop(1);
    cluster.node(2).report_dead(1);
    cluster.node(2).step(late_heartbeat).unwrap();

    assert!(cluster.node(2).status().disputed.is_empty());
    cluster.tick(&[2], 2 * ELECTION_TICKS);
    assert_eq!(cluster.node(2).leader(), Some(2));
}
