//! Configuration changes that meet partitions, restarts and power cuts.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft::eraftpb::MessageType::MsgHeartbeatResponse;
use raft::eraftpb::{Entry, EntryType};
use raft_rocks_node::ErrorKind::Busy;
use raft_rocks_node::{Outcome, Role};

use crate::harness::counters::Place;
use crate::harness::history::History;
use crate::harness::setup::Setup;
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS, FIRST_PROPOSAL_INDEX, Node, assert_refused};

/// One change promotes node 3 and demotes node 2. Either of them is cut off once the configuration
/// is joint, so that only the old or only the new voters have a majority.
#[test]
fn joint_configuration_commits_only_with_both_majorities() {
    for absent in [2, 3] {
        let mut cluster = Cluster::new(2, Place::Memory);
        cluster.start(3, Node::join).unwrap();
        cluster.change(AddLearnerNode, 3);

        let swap = [(AddNode, 3), (AddLearnerNode, 2)];
        let change = cluster.begin_change(&swap);
        let index = cluster.node(1).status().last_index;
        cluster.lose(move |envelope| envelope.to() == absent && envelope.commit() >= index);
        cluster.settle();

        cluster.propose(1);
        assert_eq!(cluster.node(1).status().commit_index, index);
        assert_eq!(cluster.outcome(change), None);
        let further = cluster.node(1).change_members(&[(RemoveNode, 3)]);
        assert_refused(further, Busy, "earlier");

        cluster.lose(|_| false);
        assert_eq!(cluster.wait_for_outcome(change), Outcome::MembersChanged);
        cluster.wait_until(|cluster| cluster.count(2) == 1);
        assert_eq!(cluster.node(2).status().role, Role::Learner);
    }
}

/// The removed majority never returns, so the rest must not restart in the joint configuration.
#[test]
fn completed_change_survives_a_power_cut_of_all_nodes() {
    let history = History::new(&[1, 2, 3, 4, 5]);
    let mut cluster = Cluster::empty(Setup::new(Place::Memory), Some(history));
    cluster.bootstrap(5);
    let leader = cluster.member(1).running.as_mut().unwrap();
    leader.change_members(&[3, 4, 5].map(|id| (RemoveNode, id)));
    cluster.settle();

    (3..=5).for_each(|id| cluster.stop(id));
    for id in [1, 2] {
        cluster.member(id).cut_power();
        cluster.start(id, Node::restart).unwrap();
    }

    cluster.wait_until(|cluster| cluster.node(1).leading_term().is_some());
    assert_eq!(cluster.node(1).members().voters, [1, 2]);
}

/// Returns two voters that have the entry which removes their leader, node 1. Node 2 has not
/// acknowledged the entry yet.
fn begin_removal_of_leader() -> Cluster {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.begin_change(&[(RemoveNode, 1)]);
    cluster.exchange();
    cluster
}

/// Restarts both nodes before node 2 knows of the commit, and waits until it leads alone.
fn restart_and_complete_removal(cluster: &mut Cluster) {
    assert!(cluster.node(2).status().commit_index < FIRST_PROPOSAL_INDEX);
    cluster.start(1, Node::restart).unwrap();
    cluster.start(2, Node::restart).unwrap();
    cluster.lose(|_| false);

    cluster.wait_until(|cluster| cluster.node(2).leading_term().is_some());
    assert_eq!(cluster.node(2).members().voters, [2]);
}

/// Node 2 still needs the vote of node 1. With a longer log, node 1 refuses that vote, but its
/// refusal has the commit index.
#[test]
fn removed_node_responds_to_a_candidate_that_has_missed_the_commit() {
    for has_longer_log in [false, true] {
        let mut cluster = begin_removal_of_leader();
        cluster.lose(|envelope| envelope.to() == 2);
        if has_longer_log {
            cluster.propose(1);
        }
        cluster.wait_until(|cluster| cluster.node(1).status().role == Role::NonMember);

        restart_and_complete_removal(&mut cluster);
    }
}

/// No node knows of a commit, and node 2 cannot win with its shorter log.
#[test]
fn node_with_a_longer_log_leads_again_to_commit_its_own_removal() {
    let mut cluster = begin_removal_of_leader();
    cluster.cut_off(&[1]);
    cluster.propose(1);
    cluster.cut_off(&[]);

    restart_and_complete_removal(&mut cluster);
    assert_eq!(cluster.count(2), 1);
}

#[test]
fn member_catches_up_after_all_others_were_replaced() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.stop(3);
    for id in [4, 5] {
        cluster.start(id, Node::join).unwrap();
        cluster.change(AddLearnerNode, id);
        cluster.change(AddNode, id);
    }
    for id in [2, 1] {
        cluster.change(RemoveNode, id);
        cluster.stop(id);
    }
    cluster.propose(cluster.leader().unwrap());

    cluster.start(3, Node::restart).unwrap();
    cluster.wait_until(|cluster| cluster.count(3) == 1);
    assert_eq!(cluster.node(3).members().voters, [3, 4, 5]);
}

/// A caller repeats a change after an unknown outcome.
#[test]
fn demotion_can_be_repeated() {
    let mut cluster = Cluster::new(2, Place::Memory);
    for _ in 0..2 {
        cluster.change(AddLearnerNode, 2);
        assert_eq!(cluster.node(2).status().role, Role::Learner);
    }
}

/// Node 3 has just died, and each change would need it for a majority.
///
/// Regression: the leader accepted the removal of node 2, and no majority remained.
#[test]
fn change_that_relies_on_a_dead_voter_is_dropped() {
    let changes = [
        (3, &[(RemoveNode, 2)][..]),
        (3, &[(RemoveNode, 1)]),
        (3, &[(AddLearnerNode, 2)]),
        (2, &[(AddNode, 3), (RemoveNode, 2)]),
        (1, &[(AddNode, 3)]),
    ];
    for (voters, change) in changes {
        let mut cluster = Cluster::new(voters, Place::Memory);
        if voters < 3 {
            cluster.start(3, Node::join).unwrap();
            cluster.change(AddLearnerNode, 3);
        }
        let members = cluster.node(1).members().clone();
        cluster.stop(3);

        let request = cluster.node(1).change_members(change).unwrap();
        let further = cluster.node(1).change_members(&[(AddLearnerNode, 4)]);
        assert_refused(further, Busy, "earlier");
        cluster.tick(&[1], ELECTION_TICKS);
        assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));

        cluster.propose(1);
        assert_eq!(cluster.count(1), 1);

        // The dropped change has no effect when the node returns.
        cluster.start(3, Node::restart).unwrap();
        cluster.wait_until(|cluster| cluster.count(3) == 1);
        assert_eq!(cluster.node(1).members(), &members);
    }
}

/// Node 3 answers a heartbeat, a read and the roll call of an earlier request, and dies. These
/// answers arrive after the next request.
#[test]
fn late_responses_confirm_no_change() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let remove = |cluster: &mut Cluster| cluster.node(1).change_members(&[(RemoveNode, 2)]);
    let (keep, late) = std::sync::mpsc::channel();
    cluster.lose(move |envelope| envelope.sender() == 3 && keep.send(envelope.clone()).is_ok());
    cluster.tick(&[1], 2);
    cluster.node(1).read();
    let earlier = remove(&mut cluster).unwrap();
    assert_eq!(cluster.wait_for_outcome(earlier), Outcome::Dropped);

    cluster.stop(3);
    let late = Vec::from_iter(late.try_iter());
    cluster.node(1).step(late[0].clone()).unwrap();
    let request = remove(&mut cluster).unwrap();
    for response in late {
        cluster.node(1).step(response).unwrap();
    }

    assert_eq!(cluster.wait_for_outcome(request), Outcome::Dropped);
}

#[test]
fn held_change_survives_lost_heartbeats() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose_kind(MsgHeartbeatResponse);
    let request = cluster.node(1).change_members(&[(RemoveNode, 3)]).unwrap();
    cluster.tick(&[1], 3);
    assert_eq!(cluster.outcome(request), None);

    cluster.lose(|_| false);
    assert_eq!(cluster.wait_for_outcome(request), Outcome::MembersChanged);
}

#[test]
fn held_change_is_dropped_by_a_handover_and_by_a_new_leader() {
    for hands_over in [true, false] {
        let mut cluster = Cluster::new(3, Place::Memory);
        cluster.cut_off(&[1]);
        let request = cluster.node(1).change_members(&[(RemoveNode, 3)]).unwrap();

        if hands_over {
            cluster.node(1).hand_over().unwrap();
            cluster.settle();
        } else {
            let leader = cluster.replace_leader();
            cluster.cut_off(&[]);
            cluster.tick(&[leader], 2);
        }

        assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));
    }
}

/// The log of a sole voter gets a committed change with invalid bytes, as an adopted one may have.
#[test]
fn undecodable_change_is_skipped() {
    let mut cluster = Cluster::new(1, Place::Memory);
    let storage = cluster.storage(2);
    let member = cluster.member(1);
    let mut node =
        Node::bootstrap(storage.clone(), member.config(), member.machine(), &[1]).unwrap();
    node.handle_readies(drop).unwrap();
    drop(node);

    let mut change = Entry::default();
    change.set_entry_type(EntryType::EntryConfChangeV2);
    change.index = storage.log_range().end;
    change.term = storage.hard_state().term;
    change.data = vec![0xff].into();
    storage.append(&[change.clone()]).unwrap();
    storage.batch().set_commit(change.index).write().unwrap();

    let mut node = Node::restart(storage, member.config(), member.machine()).unwrap();
    node.handle_readies(drop).unwrap();

    assert!(node.status().applied_index > change.index);
    assert_eq!(node.leader(), Some(1));
}
