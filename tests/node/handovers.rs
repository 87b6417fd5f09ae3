//! Shutdowns of the leader, and configuration changes after which nodes are stopped.

use raft::eraftpb::ConfChangeType::{self, AddLearnerNode, RemoveNode};
use raft::eraftpb::MessageType;
use raft_rocks::ErrorKind::{Busy, InvalidInput, NotLeader};
use raft_rocks::node::{Outcome, RequestId, Role};

use crate::common::assert_refused;
use crate::harness::counters::Place;
use crate::harness::{Cluster, Load, Node};

/// Exchanges messages only until a request has ended. No time passes, so no election times out.
fn exchange_until_ended(cluster: &mut Cluster, request: RequestId) -> Outcome<(u64, u64)> {
    let outcome = (0..30).find_map(|_| {
        cluster.exchange();
        cluster.outcome(request)
    });
    outcome.expect("an outcome")
}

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

    assert_eq!(cluster.outcome(proposal), Some(Outcome::Applied((3, 1))));
    assert_writes_at_once(&mut cluster);
}

#[test]
fn handover_avoids_a_voter_that_has_just_stopped() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.stop(2);
    cluster.tick(&[1], 4);

    cluster.node(1).hand_over().unwrap();
    cluster.settle();

    assert_eq!(cluster.leader(), Some(3));
}

#[test]
fn handover_without_a_successor_is_refused_or_ends() {
    assert_refused(
        Cluster::new(1, Place::Memory).node(1).hand_over(),
        InvalidInput,
        "another voter",
    );

    let mut cluster = Cluster::new(3, Place::Memory);
    assert_refused(cluster.node(2).hand_over(), NotLeader, "node 1");
    assert_refused(
        cluster.node(1).hand_over_to(4),
        InvalidInput,
        "another voter",
    );

    cluster.stop(2);
    let handover = cluster.node(1).hand_over_to(2).unwrap();
    cluster.wait(1);
    assert_eq!(cluster.outcome(handover), Some(Outcome::Unknown));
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
    let cases: [(u64, &[(ConfChangeType, u64)]); 5] = [
        (3, &[(RemoveNode, 2), (RemoveNode, 3)]),
        (3, &[(RemoveNode, 1), (RemoveNode, 2)]),
        (3, &[(RemoveNode, 1)]),
        (2, &[(RemoveNode, 1)]),
        (2, &[(AddLearnerNode, 1)]),
    ];
    for (voters, changes) in cases {
        let mut cluster = Cluster::new(voters, Place::Memory);
        let change = cluster.node(1).change_members(changes).unwrap();
        let proposal = cluster.node(1).propose("x").unwrap();

        assert_eq!(
            exchange_until_ended(&mut cluster, change),
            Outcome::MembersChanged
        );
        changes.iter().for_each(|(_, id)| cluster.stop(*id));

        assert_eq!(cluster.outcome(proposal), Some(Outcome::Applied((4, 1))));
        assert_writes_at_once(&mut cluster);
    }
}

/// Starts the removal of node 1 of two, whose commit does not reach node 2.
fn remove_leader_without_its_commit() -> (Cluster, RequestId) {
    let mut cluster = Cluster::new(2, Place::Memory);
    let change = cluster.node(1).change_members(&[(RemoveNode, 1)]).unwrap();
    let index = cluster.node(1).status().last_index;
    cluster.lose(move |envelope| envelope.message().commit >= index);
    cluster.settle();
    (cluster, change)
}

#[test]
fn removed_leader_waits_until_the_others_know_of_the_commit() {
    let (mut cluster, change) = remove_leader_without_its_commit();
    assert_eq!(cluster.outcome(change), None);
    assert_refused(cluster.node(1).propose("x"), Busy, "handing over");

    // Node 2 has to win its election alone.
    cluster.lose(|envelope| envelope.message().get_msg_type() == MessageType::MsgTimeoutNow);
    cluster.tick(&[1], 2);
    assert_eq!(cluster.outcome(change), Some(Outcome::MembersChanged));
    assert_eq!(cluster.node(1).status().role, Role::NonMember);
    cluster.stop(1);

    assert!(cluster.run(3, Load::writes(10, 2)).applied > 0);
}

#[test]
fn removal_that_the_others_do_not_confirm_is_unknown() {
    let (mut cluster, change) = remove_leader_without_its_commit();

    cluster.wait(3);

    assert_eq!(cluster.outcome(change), Some(Outcome::Unknown));
}

/// Three exchanges bring the commit of the leader's removal, at index 3, to node 2. Its response
/// must follow a sync, because the leader may be gone for good afterwards.
#[test]
fn follower_syncs_the_commit_of_a_change_before_it_reports_it() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.node(1).change_members(&[(RemoveNode, 1)]).unwrap();
    (0..3).for_each(|_| assert!(cluster.exchange()));
    let store = cluster.node(2).storage().store().clone();
    let before = store.stats().syncs;

    let mut reports = Vec::new();
    cluster
        .node(2)
        .handle_readies(|envelope| {
            reports.push((envelope.message().commit, store.stats().syncs - before))
        })
        .unwrap();

    assert_eq!(reports, [(3, 1)]);
}

#[test]
fn status_shows_roles_indexes_and_lags() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.start(4, Node::join).unwrap();
    cluster.change(AddLearnerNode, 4);
    cluster.cut_off(&[3]);

    cluster.run(2, Load::writes(5, 2));

    let roles = [1, 2, 3, 4].map(|id| cluster.node(id).status().role);
    assert_eq!(
        roles,
        [Role::Leader, Role::Follower, Role::Candidate, Role::Learner]
    );
    let status = cluster.node(1).status();
    assert_eq!(
        [
            status.first_index,
            status.last_index,
            status.commit_index,
            status.applied_index
        ],
        [2, 13, 13, 13]
    );
    let followers = status
        .followers
        .iter()
        .map(|follower| (follower.id, follower.lag, follower.is_live));
    assert_eq!(
        Vec::from_iter(followers),
        [(2, 0, true), (3, 10, false), (4, 0, true)]
    );
    assert_eq!(cluster.node(2).status().followers, []);
}
