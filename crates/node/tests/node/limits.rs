//! Transports that drop large messages, and the limits of members and rows.

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft_rocks::limits::MEMBERS_MAX;
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::Outcome;

use crate::common::logging::warnings;
use crate::harness::counters::Place;
use crate::harness::setup::{KIB, MIB, Setup};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, Node, assert_refused, command};

const OPTION: &str = "envelope_bytes_max";
const SMALLEST_LIMIT: u64 = 4 * KIB;

/// Returns two nodes whose messages are bounded only by the smallest limit of envelopes.
fn cluster_with_smallest_limit() -> Cluster {
    let mut setup = Setup::new(Place::Memory);
    setup.config.envelope_bytes_max = SMALLEST_LIMIT;
    setup.config.raft.max_size_per_msg = u64::MAX;

    let cluster = Cluster::with(2, setup);
    cluster.network().links.message_bytes_max = Some(SMALLEST_LIMIT);
    cluster
}

/// With the default options, the largest accepted command must pass a transport with the default
/// limit of gRPC.
///
/// Regression: one command of 5 MiB blocked all later ones.
#[test]
fn command_above_the_limit_is_refused_and_the_largest_one_arrives() {
    let mut cluster = Cluster::new(3, Place::Memory);
    let limit = cluster.setup.config.envelope_bytes_max;
    assert!(limit < 4 * MIB);
    cluster.network().links.message_bytes_max = Some(limit);

    let largest = limit - 256;
    for bytes in [largest + 1, 5 * MIB] {
        assert_refused(
            cluster.node(1).propose(command(bytes)),
            InvalidInput,
            OPTION,
        );
    }
    cluster.node(1).propose(command(largest)).unwrap();
    cluster.propose(1);

    assert_eq!([1, 2, 3].map(|id| cluster.count(id)), [2; 3]);
}

/// Commands of one byte have the largest share of framing, which raft-rs does not count.
#[test]
fn batches_of_tiny_commands_stay_within_the_limit() {
    let mut cluster = cluster_with_smallest_limit();

    for _ in 0..5000 {
        cluster.node(1).propose("x").unwrap();
    }
    cluster.settle();

    assert_eq!(cluster.take_traffic(2).oversized, 0);
    assert_eq!(cluster.count(2), 5000);
}

#[test]
fn changes_and_forwarded_proposals_above_the_limit_are_refused() {
    let mut cluster = cluster_with_smallest_limit();
    let leader = cluster.node(1);

    let changes = Vec::from_iter((3..1000).map(|id| (AddLearnerNode, id)));
    assert_refused(leader.change_members(&changes), InvalidInput, OPTION);

    assert!(!leader.raw().has_ready());

    // A member with a higher limit would forward such a command.
    let request = cluster.node(2).propose("x").unwrap();
    let forward = cluster.output(2).remove(0).altered(|wire| {
        wire.header.forward.as_mut().unwrap().commands = vec![command(SMALLEST_LIMIT)];
    });
    cluster.node(1).step(forward.unwrap()).unwrap();
    assert!(!cluster.node(1).raw().has_ready());

    cluster.settle();
    let Some(Outcome::Refused(refusal)) = cluster.outcome(request) else {
        panic!("the leader has not refused the command");
    };
    assert_eq!(refusal.kind(), InvalidInput);
    assert!(refusal.to_string().contains(OPTION), "{refusal}");
}

/// The leader restarts with a lower limit before its follower has got a large entry.
#[test]
fn entry_that_is_in_the_log_already_is_sent_with_a_warning() {
    let mut cluster = Cluster::new(2, Place::Memory);
    cluster
        .node(1)
        .propose(command(2 * SMALLEST_LIMIT))
        .unwrap();
    cluster.output(1);

    cluster.setup.config.envelope_bytes_max = SMALLEST_LIMIT;
    cluster.start(1, Node::restart).unwrap();
    let lines = warnings(|| cluster.wait_seconds(4));

    assert_eq!(cluster.count(2), 1);
    assert!(lines.iter().any(|line| line.contains(OPTION)), "{lines:?}");
}

#[test]
fn start_refuses_a_limit_out_of_range() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    for limit in [0, SMALLEST_LIMIT - 1, u64::MAX] {
        cluster.setup.config.envelope_bytes_max = limit;
        assert_refused(cluster.start(1, Node::join), InvalidInput, OPTION);

        let config = &cluster.setup.config;
        assert_refused(config.check(), InvalidInput, OPTION);
        assert!(config.command_bytes_max() <= limit);
        assert!(config.membership_data_bytes_max() <= limit);
    }
}

#[test]
fn change_above_the_limit_of_members_is_refused() {
    let mut cluster = Cluster::new(2, Place::Memory);
    let leader = cluster.node(1);
    let learners = |count| Vec::from_iter((3..).take(count).map(|id| (AddLearnerNode, id)));

    let too_many_pairs = leader.change_members(&learners(100_000));
    assert_refused(too_many_pairs, InvalidInput, "propose fewer");
    let too_many_members = leader.change_members(&learners(MEMBERS_MAX - 1));
    assert_refused(too_many_members, InvalidInput, "4097 members");
    assert!(!leader.raw().has_ready());

    leader.change_members(&learners(MEMBERS_MAX - 2)).unwrap();
}

#[test]
fn bootstrap_above_the_limit_of_members_is_refused() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    let voters = Vec::from_iter(1..=MEMBERS_MAX as u64 + 1);

    let result = cluster.start(1, |storage, config, machine| {
        Node::bootstrap(storage, config, machine, &voters)
    });

    assert_refused(result, InvalidInput, "would have 4097 members");
    assert_eq!(cluster.storage(1).creation_id(), None);
}

/// Such a group comes from an earlier release, or from another loop.
#[test]
fn group_above_the_limit_of_members_starts_and_can_shrink() {
    let mut cluster = Cluster::without_nodes(Place::Memory);
    let last_id = MEMBERS_MAX as u64 + 2;
    let members = ([1], 2..=last_id).into();
    let storage = cluster.storage(1);
    let batch = storage.batch().set_applied_and_conf_state(0, &members);
    batch.write().unwrap();
    drop(storage);

    cluster.start(1, Node::adopt).unwrap();
    cluster.output(1);

    let leader = cluster.node(1);
    let addition = leader.change_members(&[(AddLearnerNode, last_id + 1)]);
    assert_refused(addition, InvalidInput, "4099 members");
    leader.change_members(&[(RemoveNode, last_id)]).unwrap();
}
