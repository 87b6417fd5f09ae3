//! The outcomes of proposals that outlast their leader's term or their timeout.

use raft::eraftpb::MessageType::{MsgAppend, MsgAppendResponse};
use raft_rocks_node::Outcome;

use crate::harness::counters::Place;
use crate::harness::wire::Inspect;
use crate::harness::{
    Cluster, ELECTION_TICKS, FIRST_PROPOSAL_INDEX, Node, REQUEST_TIMEOUT_TICKS, command,
};

/// The outcome of the first command: its index, and the new value of its counter.
const FIRST_APPLIED: Outcome<(u64, u64)> = Outcome::Applied((FIRST_PROPOSAL_INDEX, 1));

/// Lets `candidate` win without a tick. The `voters` restart, so that they forget their leader.
fn elect(cluster: &mut Cluster, candidate: u64, voters: &[u64]) {
    for id in voters {
        cluster.start(*id, Node::restart).unwrap();
    }

    cluster.node(candidate).campaign();
    cluster.settle();
    assert_eq!(cluster.leader(), Some(candidate));
}

#[test]
fn proposal_is_committed_by_the_next_leader() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.lose(|envelope| envelope.to() != 2);
    let request = cluster.propose(1);

    cluster.cut_off(&[1]);
    cluster.lose(|_| false);
    cluster.wait_until(|cluster| cluster.node(1).leader().is_none());
    assert_eq!(cluster.leader(), Some(2));
    assert_eq!(cluster.outcome(request), None);

    cluster.cut_off(&[]);
    assert_eq!(cluster.wait_for_outcome(request), FIRST_APPLIED);
}

/// A proposal is not dropped when its entry leaves the log, because another node may have a copy
/// (Raft paper, figure 8).
#[test]
fn overwritten_proposal_can_still_be_applied() {
    let mut cluster = Cluster::new(5, Place::Memory);
    cluster.cut_off(&[1, 2]);
    let request = cluster.propose(1);

    // The first entry of node 5 reaches only node 1, and overwrites the proposal there.
    cluster.cut_off(&[]);
    cluster.lose(|envelope| envelope.kind() == Some(MsgAppend) && envelope.to() != 1);
    elect(&mut cluster, 5, &[3, 4]);
    let log = &cluster.node(1).raw().raft.raft_log;
    assert_eq!(log.term(FIRST_PROPOSAL_INDEX), Ok(3));
    assert_eq!(cluster.outcome(request), None);

    // Nodes 3 and 4 elect node 2, which commits its copy.
    cluster.stop(5);
    cluster.lose(|_| false);
    cluster.tick(&[2], 4 * ELECTION_TICKS);
    assert_eq!(cluster.outcome(request), Some(FIRST_APPLIED));
}

/// Node 1 proposes at the same index in the terms 2 and 4, and nothing is committed in between.
#[test]
fn output_goes_to_the_proposal_with_the_term_of_its_entry() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[1]);
    let overwritten = [(); 3].map(|()| cluster.propose(1));
    let index = cluster.node(1).status().last_index;

    // The empty entries of the two elections take the indexes of the first two proposals.
    cluster.cut_off(&[]);
    cluster.lose_kind(MsgAppendResponse);
    elect(&mut cluster, 2, &[3]);
    elect(&mut cluster, 1, &[3]);
    let request = cluster.propose(1);
    assert_eq!(cluster.outcome(overwritten[2]), None);

    cluster.lose(|_| false);
    let outcome = cluster.wait_for_outcome(request);
    assert_eq!(outcome, Outcome::Applied((index, 1)));
    for request in overwritten {
        assert_eq!(cluster.outcome(request), Some(Outcome::Dropped));
    }
}

#[test]
fn expired_proposal_is_applied_without_a_second_outcome() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster.lose_kind(MsgAppend);
    let request = cluster.propose(1);
    assert_eq!(cluster.wait_for_outcome(request), Outcome::Unknown);
    cluster.shared.outcomes.take();

    cluster.lose(|_| false);
    cluster.wait_until(|cluster| cluster.count(1) == 1);
    assert_eq!(cluster.outcome(request), None);
}

/// Regression: a command ended as unknown while it was still crossing a slow link.
#[test]
fn large_command_gets_more_time_than_a_small_one() {
    for proposer in [1, 2] {
        let mut cluster = Cluster::new(3, Place::Memory);
        cluster.lose_kind(MsgAppend);
        let large = cluster.node(proposer).propose(command(1 << 20)).unwrap();
        let later = cluster.node(proposer).propose(command(16)).unwrap();

        cluster.tick(&[1, 2, 3], REQUEST_TIMEOUT_TICKS + 4 * ELECTION_TICKS - 1);
        assert_eq!(cluster.outcome(large), None);
        assert_eq!(cluster.outcome(later), None);

        cluster.tick(&[1, 2, 3], 1);
        assert_eq!(cluster.outcome(large), Some(Outcome::Unknown));
        assert_eq!(cluster.outcome(later), Some(Outcome::Unknown));
    }
}
