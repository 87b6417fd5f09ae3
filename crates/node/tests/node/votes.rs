//! The votes of nodes whose stores are new, or older than they should be.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks_node::ErrorKind::{Busy, Corruption};

use crate::common::copy_store;
use crate::harness::counters::Place;
use crate::harness::history::History;
use crate::harness::setup::Setup;
use crate::harness::wire::Inspect;
use crate::harness::{
    Cluster, ELECTION_TICKS, HEARTBEAT_TICKS, Node, assert_refused, force_new_cluster,
};

/// Node 2 returns on a copy from before the second command, and a heartbeat exposes that.
///
/// Regression: a supervisor could restart the node, whose vote then elected a lagging member.
#[test]
fn exposed_older_copy_refuses_to_restart_but_can_force_a_cluster() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let copy = cluster.root.path().join("copy");
    cluster.propose(1);
    cluster.stop(2);
    copy_store(&cluster.dir(2), &copy);
    cluster.start(2, Node::restart).unwrap();
    cluster.propose(1);

    cluster.roll_back(2, &copy);
    cluster.start(2, Node::restart).unwrap();

    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let heartbeat = cluster.output(1).remove(0);
    let syncs = cluster.node(2).storage().store().stats().syncs;
    assert_refused(cluster.node(2).step(heartbeat), Corruption, "older copy");
    assert!(cluster.node(2).storage().store().stats().syncs > syncs);
    assert_refused(cluster.start(2, Node::restart), Corruption, "older copy");

    cluster.setup.config.cluster = "new".to_owned();
    cluster.start(2, force_new_cluster).unwrap();
    cluster.start(2, Node::restart).unwrap();
    assert_eq!(cluster.count(2), 1);
}

/// Returns a cluster whose appends have one entry each.
fn cluster_with_single_entries(voters: u64) -> Cluster {
    let mut setup = Setup::new(Place::Memory);
    setup.config.raft.max_size_per_msg = 0;
    Cluster::with(voters, setup)
}

/// Lets the network lose all entries after `index`.
fn lose_entries_after(cluster: &Cluster, index: u64) {
    cluster.lose(move |envelope| envelope.entries().iter().any(|entry| entry.index > index));
}

/// Only nodes 1 and 2 have 50 commands. Node 2 is wiped and joins under its old id, and node 1
/// fails when the others have 20. They must elect no leader, even after a restart.
///
/// Regression: they elected one, and lost 30 acknowledged commands.
#[test]
fn wiped_voter_neither_votes_nor_campaigns_before_it_has_caught_up() {
    let mut cluster = cluster_with_single_entries(3);
    cluster.cut_off(&[3]);
    for _ in 0..50 {
        cluster.propose(1);
    }

    // After its new election, node 1 no longer knows what node 2 has acknowledged.
    cluster.lose_store(2);
    cluster.start(2, Node::join).unwrap();
    cluster.start(1, Node::restart).unwrap();
    cluster.cut_off(&[]);
    lose_entries_after(&cluster, 22);
    cluster.wait_until(|cluster| cluster.node(2).status().last_index == 22);
    cluster.stop(1);
    cluster.lose(|_| false);

    for _ in 0..2 {
        cluster.wait_seconds(5);
        cluster.node(2).campaign();
        cluster.settle();
        assert_eq!(cluster.leader(), None);
        cluster.start(2, Node::restart).unwrap();
    }

    cluster.start(1, Node::restart).unwrap();
    cluster.wait_until(|cluster| [1, 2, 3].map(|id| cluster.count(id)) == [50; 3]);
}

/// A learner has all entries except the first one of a new leader. That leader cannot know whether
/// the learner votes.
#[test]
fn promotion_waits_for_an_entry_of_the_leaders_term() {
    let mut cluster = cluster_with_single_entries(1);
    cluster.start(2, Node::join).unwrap();
    cluster.change(AddLearnerNode, 2);

    let last_index = cluster.node(1).status().last_index;
    lose_entries_after(&cluster, last_index);
    cluster.start(1, Node::restart).unwrap();
    cluster.tick(&[1], 2 * HEARTBEAT_TICKS);
    assert_eq!(cluster.follower(2).matched_index, last_index);
    assert_refused(
        cluster.node(1).change_members(&[(AddNode, 2)]),
        Busy,
        "recent entries",
    );

    cluster.lose(|_| false);
    cluster.wait_seconds(1);
    cluster.change(AddNode, 2);
}

/// Lets the leader propose the next change that makes node 2 a voter, and exchanges messages once.
/// Returns whether both nodes know of the promotion.
fn grow_to_two_voters(cluster: &mut Cluster) -> bool {
    if let Some(leader) = cluster.leader() {
        let members = cluster.node(leader).members().clone();
        let action = if members.learners.is_empty() {
            AddLearnerNode
        } else {
            AddNode
        };
        if members.voters.len() == 1 {
            let leader = cluster.member(leader).running.as_mut().unwrap();
            leader.change_members(&[(action, 2)]);
        }
    }

    if !cluster.exchange() {
        cluster.node(1).tick();
        cluster.node(2).tick();
    }
    [1, 2].map(|id| cluster.node(id).members().voters.len()) == [2, 2]
}

/// Once node 2 is a voter, no election succeeds without it. It must therefore never forget that it
/// has caught up.
#[test]
fn one_voter_grows_to_two_through_a_power_cut_at_each_step() {
    for steps in 0..100 {
        let mut cluster = Cluster::empty(Setup::new(Place::Memory), Some(History::new(&[1])));
        cluster.bootstrap(1);
        cluster.start(2, Node::join).unwrap();
        let was_complete = (0..steps).any(|_| grow_to_two_voters(&mut cluster));

        cluster.member(1).cut_power();
        cluster.member(2).cut_power();
        cluster.start(1, Node::restart).unwrap();
        cluster.start(2, Node::restart).unwrap();
        cluster.wait_until(|cluster| grow_to_two_voters(cluster) && cluster.leader().is_some());

        if was_complete {
            return;
        }
    }
    panic!("node 2 does not become a voter");
}

/// A learner is removed while it is cut off, so it never learns of that.
///
/// Regression: it named its last leader forever.
#[test]
fn learner_forgets_a_silent_leader() {
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.start(2, Node::join).unwrap();
    cluster.change(AddLearnerNode, 2);
    cluster.wait_seconds(3);
    assert_eq!(cluster.node(2).leader(), Some(1));

    cluster.cut_off(&[2]);
    cluster.change(RemoveNode, 2);
    cluster.cut_off(&[]);
    cluster.tick(&[1, 2], 2 * ELECTION_TICKS);

    assert_eq!(cluster.node(2).leader(), None);
}
