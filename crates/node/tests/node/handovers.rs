//! Shutdowns of the leader, and configuration changes after which nodes are stopped.

use raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::MessageType;
use raft_rocks_node::ErrorKind::{Busy, InvalidInput, NotLeader};
use raft_rocks_node::{Outcome, RequestId, Role};

use crate::harness::counters::Place;
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, FIRST_PROPOSAL_INDEX, HEARTBEAT_TICKS, Load, Node, assert_refused};

fn small_writes_per_second(rate: u64) -> Load {
    let command_bytes = 2;
    Load::writes(rate, command_bytes)
}

/// Exchanges messages only until a request has ended. No time passes, so no election times out.
fn exchange_until_ended(cluster: &mut Cluster, request: RequestId) -> Outcome<(u64, u64)> {
    const EXCHANGES_MAX: usize = 30;
    let outcome = (0..EXCHANGES_MAX).find_map(|_| {
        cluster.exchange();
        cluster.outcome(request)
    });
    outcome.expect("an outcome")
}

/// Asserts that the cluster has a leader and applies a command, without any time passing.
fn assert_writes_at_once(cluster: &mut Cluster) {
    cluster.settle();
    let request = cluster.propose(cluster.leader().expect("a leader"));
    assert!(matches!(
        cluster.outcome(request),
        Some(Outcome::Applied(_))
    ));
}

#[test]
fn leader_hands_over_before_its_shutdown_and_finishes_its_proposals() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let proposal = cluster.node(1).propose("x").unwrap();

    let handover = cluster.node(1).hand_over().unwrap();
    assert_refused(cluster.node(1).propose("x"), Busy, "handing over");
    assert_eq!(
        exchange_until_ended(&mut cluster, handover),
        Outcome::HandedOver
    );
    cluster.stop(1);

    // The output of the command is its index and the new value of its counter.
    assert_eq!(
        cluster.outcome(proposal),
        Some(Outcome::Applied((FIRST_PROPOSAL_INDEX, 1)))
    );
    assert_writes_at_once(&mut cluster);
}

/// Node 2 has missed only two heartbeats, so it still counts as live and has all entries. The
/// leader must prefer node 3, which has responded more recently.
#[test]
fn handover_avoids_a_voter_that_has_just_stopped() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.stop(2);
    cluster.tick(&[1], 2 * HEARTBEAT_TICKS);

    cluster.node(1).hand_over().unwrap();
    cluster.settle();

    assert_eq!(cluster.leader(), Some(3));
}

/// A handover is refused if the node knows that it cannot succeed. If the successor fails
/// unnoticed, the handover ends as `Unknown`, and the old leader accepts writes again.
#[test]
fn handover_without_a_successor_is_refused_or_ends() {
    // A sole voter has no successor.
    assert_refused(
        Cluster::new(1, Place::Memory).node(1).hand_over(),
        InvalidInput,
        "another voter",
    );

    // Node 2 is not the leader, and node 4 is not a member.
    let mut cluster = Cluster::new(3, Place::Memory);
    assert_refused(cluster.node(2).hand_over(), NotLeader, "node 1");
    assert_refused(
        cluster.node(1).hand_over_to(4),
        InvalidInput,
        "another voter",
    );

    // The leader has not noticed that node 2 has stopped, so it begins the handover. It gives up
    // after an election timeout, which is one second.
    cluster.stop(2);
    let handover = cluster.node(1).hand_over_to(2).unwrap();
    cluster.wait_seconds(1);
    assert_eq!(cluster.outcome(handover), Some(Outcome::Unknown));

    // By now node 2 has been silent for so long that a second attempt is refused at once.
    assert_refused(cluster.node(1).hand_over_to(2), Busy, "no successor");
    assert_writes_at_once(&mut cluster);
}

/// The removed or demoted voters stop the moment the change is reported, and the rest must accept a
/// write without an election timeout.
///
/// Regression: the change was reported while the configuration was still joint, and a removed
/// leader did not hand over.
#[test]
fn nodes_can_be_stopped_as_soon_as_they_have_lost_their_votes() {
    // Each case has the number of voters, and the changes. `AddLearnerNode` demotes a voter.
    let cases: [(u64, &[(ConfChangeType, u64)]); 5] = [
        (3, &[(RemoveNode, 2), (RemoveNode, 3)]),
        (3, &[(RemoveNode, 1), (RemoveNode, 2)]),
        (3, &[(RemoveNode, 1)]),
        (2, &[(RemoveNode, 1)]),
        (2, &[(AddLearnerNode, 1)]),
    ];
    for (voters, changes) in cases {
        let mut cluster = Cluster::new(voters, Place::Memory);
        let change = cluster.begin_change(changes);
        let proposal = cluster.node(1).propose("x").unwrap();

        assert_eq!(
            exchange_until_ended(&mut cluster, change),
            Outcome::MembersChanged
        );
        changes.iter().for_each(|(_, id)| cluster.stop(*id));

        // The command follows the change in the log, and has raised its counter to 1.
        let index = FIRST_PROPOSAL_INDEX + 1;
        assert_eq!(
            cluster.outcome(proposal),
            Some(Outcome::Applied((index, 1)))
        );
        assert_writes_at_once(&mut cluster);
    }
}

/// Lets node 1, the leader of two voters, commit its own removal. The network loses each message
/// that would tell node 2 of this commit. Returns the cluster and the pending change.
fn remove_leader_without_its_commit() -> (Cluster, RequestId) {
    let mut cluster = Cluster::new(2, Place::Memory);
    let change = cluster.begin_change(&[(RemoveNode, 1)]);
    let index = cluster.node(1).status().last_index;
    cluster.lose(move |envelope| envelope.commit() >= index);
    cluster.settle();
    (cluster, change)
}

#[test]
fn removed_leader_waits_until_the_others_know_of_the_commit() {
    let (mut cluster, change) = remove_leader_without_its_commit();
    assert_eq!(cluster.outcome(change), None);
    assert_refused(cluster.node(1).propose("x"), Busy, "handing over");

    // The next heartbeat brings the commit to node 2. Only the request to campaign is lost now, so
    // node 2 will have to elect itself after node 1 has stopped.
    cluster.lose(|envelope| envelope.kind() == Some(MessageType::MsgTimeoutNow));
    cluster.tick(&[1], HEARTBEAT_TICKS);
    assert_eq!(cluster.outcome(change), Some(Outcome::MembersChanged));
    assert_eq!(cluster.node(1).status().role, Role::NonMember);
    cluster.stop(1);

    // Node 2 campaigns within two seconds, and then accepts writes.
    let seconds = 3;
    let tally = cluster.run(seconds, small_writes_per_second(10));
    assert!(tally.applied > 0);
}

#[test]
fn removal_that_the_others_do_not_confirm_is_unknown() {
    let (mut cluster, change) = remove_leader_without_its_commit();

    // The leader waits for the confirmation for two election timeouts, which are two seconds.
    cluster.wait_seconds(3);

    assert_eq!(cluster.outcome(change), Some(Outcome::Unknown));
}

/// Node 2 learns that the leader's removal is committed. It must sync this commit before it
/// responds, because the leader may be gone for good after the response.
#[test]
fn follower_syncs_the_commit_of_a_change_before_it_reports_it() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.begin_change(&[(RemoveNode, 1)]);

    // The entry reaches node 2, its acknowledgement node 1, and the commit index node 2.
    (0..3).for_each(|_| assert!(cluster.exchange()));
    let store = cluster.node(2).storage().store().clone();
    let before = store.stats().syncs;

    // For each response, record its commit index and the number of syncs that precede it.
    let mut reports = Vec::new();
    cluster.output_to(2, |envelope| {
        reports.push((envelope.commit(), store.stats().syncs - before));
    });

    assert_eq!(reports, [(FIRST_PROPOSAL_INDEX, 1)]);
}

/// Node 4 joins as a learner. Node 3 is cut off, so it misses ten writes and begins to campaign.
#[test]
fn status_shows_roles_indexes_and_lags() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.start(4, Node::join).unwrap();
    cluster.change(AddLearnerNode, 4);
    cluster.cut_off(&[3]);

    let seconds = 2;
    cluster.run(seconds, small_writes_per_second(5));

    let roles = [1, 2, 3, 4].map(|id| cluster.node(id).status().role);
    assert_eq!(
        roles,
        [Role::Leader, Role::Follower, Role::Candidate, Role::Learner]
    );

    // The log has the leader's empty entry at index 2, the change, and the ten writes.
    let status = cluster.node(1).status();
    let last_index = FIRST_PROPOSAL_INDEX + 10;
    assert_eq!(status.first_index, 2);
    assert_eq!(status.last_index, last_index);
    assert_eq!(status.commit_index, last_index);
    assert_eq!(status.applied_index, last_index);

    let followers = status
        .followers
        .iter()
        .map(|follower| (follower.id, follower.lag, follower.is_live));
    assert_eq!(
        Vec::from_iter(followers),
        [(2, 0, true), (3, 10, false), (4, 0, true)]
    );

    // Only a leader reports followers.
    assert_eq!(cluster.node(2).status().followers, []);
}

/// Regression: node 2 was still a learner when it was told to campaign. It discarded the request,
/// and the group refused proposals for an election timeout.
#[test]
fn handover_succeeds_if_it_overtakes_the_commit_of_a_promotion() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.change(AddLearnerNode, 2);

    let promotion_index = cluster.node(1).status().last_index + 1;
    cluster.lose(move |sent| sent.to() == 2 && sent.commit() >= promotion_index);
    cluster.node(1).change_members(&[(AddNode, 2)]).unwrap();
    cluster.settle();

    cluster.node(1).hand_over_to(2).unwrap();
    cluster.settle();
    assert_eq!(cluster.node(2).status().role, Role::Learner);

    cluster.lose(|sent| sent.kind() == Some(MessageType::MsgTimeoutNow));
    cluster.tick(&[1], HEARTBEAT_TICKS);
    assert_eq!(cluster.leader(), Some(2));
}
