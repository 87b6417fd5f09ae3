//! The comparison of digests. The intervals are the entries 2 to 17, 18 to 33, and so on.

use std::ops::RangeInclusive;

use raft::eraftpb::ConfChangeType::RemoveNode;
use raft::eraftpb::MessageType::MsgHeartbeatResponse;
use raft_rocks_node::Context;

use crate::common::logging;
use crate::harness::counters::{BALLAST_FAMILY, FAMILY, Place};
use crate::harness::setup::{KIB, Setup};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, HEARTBEAT_TICKS, Node};

type Changes = fn(&mut Context);

fn add_changes(cluster: &mut Cluster, id: u64, changes: Changes) {
    cluster.node(id).machine().extra_changes.set(changes);
}

pub fn wrong_value_at<const INDEX: u64>(context: &mut Context) {
    if context.index() == INDEX {
        context.put(FAMILY, "wrong", [0; 8]);
    }
}

/// Commits one batch of commands that ends at `index`, and lets two heartbeats pass.
pub fn run_to(cluster: &mut Cluster, index: u64) {
    let leader = cluster.leader().unwrap();
    for _ in cluster.node(leader).status().last_index..index {
        cluster.node(leader).propose("x").unwrap();
    }
    cluster.settle();
    cluster.tick(&[leader], 2 * HEARTBEAT_TICKS);
}

fn differences(cluster: &mut Cluster, id: u64) -> Vec<(u64, RangeInclusive<u64>)> {
    let found = cluster.node(id).status().differences;
    Vec::from_iter(found.into_iter().map(|found| (found.member, found.first)))
}

#[track_caller]
fn assert_agreement(cluster: &mut Cluster, intervals: u64) {
    assert_eq!(differences(cluster, 1), []);
    assert_eq!(cluster.node(1).status().compared_intervals, intervals);
}

#[test]
fn wrong_value_is_reported_after_its_interval_until_the_member_is_removed() {
    let mut cluster = Cluster::new(3, Place::Rows);
    add_changes(&mut cluster, 3, wrong_value_at::<20>);
    run_to(&mut cluster, 32);
    assert_agreement(&mut cluster, 2);

    let lines = logging::lines(log::Level::Error, || run_to(&mut cluster, 33));
    assert_eq!(lines.len(), 1);
    let expected = "Raft id 3 differs from Raft id 1 in the changes of entries 18 to 33";
    assert!(lines[0].contains(expected));

    // A further difference is logged only after a pause.
    add_changes(&mut cluster, 3, wrong_value_at::<65>);
    assert!(logging::lines(log::Level::Error, || run_to(&mut cluster, 100)).is_empty());
    let lines = logging::lines(log::Level::Error, || cluster.wait_seconds(30));
    assert!(lines[0].contains("entries 50 to 65"));

    assert_eq!(differences(&mut cluster, 1), [(3, 18..=33)]);
    assert_eq!(cluster.node(1).status().differences[0].latest, 50..=65);
    assert_eq!(cluster.node(3).status().applied_index, 100);

    cluster.change(RemoveNode, 3);
    assert_eq!(differences(&mut cluster, 1), []);
}

#[test]
fn wrong_leader_differs_from_all_and_is_named_by_its_successor() {
    let mut cluster = Cluster::new(3, Place::Rows);
    add_changes(&mut cluster, 1, wrong_value_at::<3>);
    run_to(&mut cluster, 40);

    cluster.node(1).hand_over_to(2).unwrap();
    cluster.wait_seconds(1);
    assert_eq!(differences(&mut cluster, 1), [(2, 2..=17), (3, 2..=17)]);
    assert_eq!(differences(&mut cluster, 2), [(1, 2..=17)]);
}

#[test]
fn each_part_of_a_change_affects_the_digest() {
    let pairs: [[Changes; 2]; 8] = [
        [|c| c.put(FAMILY, "a", "b"), |c| c.put(FAMILY, "a", "c")],
        [|c| c.put(FAMILY, "a", "b"), |c| c.put(FAMILY, "c", "b")],
        [|c| c.put(FAMILY, "a", "b"), |c| c.put(FAMILY, "ab", "")],
        [|c| c.put(FAMILY, "a", ""), |c| c.delete(FAMILY, "a")],
        [|c| c.delete(FAMILY, "a"), |c| c.delete(BALLAST_FAMILY, "a")],
        [
            |c| c.put(FAMILY, "a", "b"),
            |c| c.delete_range(FAMILY, "a".."b"),
        ],
        [
            |c| c.delete_range(FAMILY, "a".."b"),
            |c| c.delete_range(FAMILY, "a".."c"),
        ],
        [wrong_value_at::<120>, wrong_value_at::<121>],
    ];

    let mut cluster = Cluster::new(2, Place::Store);
    for ([first, second], end) in pairs.into_iter().zip((17..).step_by(16)) {
        add_changes(&mut cluster, 1, first);
        add_changes(&mut cluster, 2, second);
        run_to(&mut cluster, end);
        assert_eq!(
            cluster.node(1).status().differences[0].latest,
            end - 15..=end
        );
    }
}

#[test]
fn batches_and_the_order_of_puts_cause_no_alarm() {
    let mut cluster = Cluster::new(2, Place::Store);
    cluster.setup.config.raft.max_committed_size_per_ready = 1;
    cluster.start(2, Node::restart).unwrap();
    add_changes(&mut cluster, 1, |context| {
        context.put(FAMILY, "a", "1");
        context.put(FAMILY, "b", "2");
    });
    add_changes(&mut cluster, 2, |context| {
        context.put(FAMILY, "b", "2");
        context.put(FAMILY, "a", "1");
    });

    // The restart has interrupted the first interval.
    run_to(&mut cluster, 49);
    assert_agreement(&mut cluster, 2);
}

#[test]
fn intervals_that_a_snapshot_skips_are_not_compared() {
    let mut setup = Setup::new(Place::Store);
    setup.config.kept_entries = Some(2);
    let mut cluster = Cluster::with(3, setup);
    run_to(&mut cluster, 20);

    cluster.cut_off(&[3]);
    cluster.wait_seconds(20);
    run_to(&mut cluster, 55);
    cluster.cut_off(&[]);
    cluster.wait_until(|cluster| cluster.node(3).status().applied_index == 55);

    run_to(&mut cluster, 81);
    assert_agreement(&mut cluster, 5 + 2);
}

#[test]
fn member_in_memory_causes_no_alarm() {
    let mut cluster = Cluster::without_nodes(Place::Store);
    for (id, place) in [(1, Place::Store), (2, Place::Memory)] {
        cluster.setup.place = place;
        cluster
            .start(id, |s, c, m| Node::bootstrap(s, c, m, &[1, 2]))
            .unwrap();
    }
    cluster.node(1).campaign();
    cluster.settle();

    run_to(&mut cluster, 40);
    assert_agreement(&mut cluster, 0);
}

#[test]
fn one_small_envelope_covers_a_long_backlog() {
    let mut cluster = Cluster::new(2, Place::Rows);
    add_changes(&mut cluster, 2, wrong_value_at::<5_000>);
    cluster.lose(|envelope| envelope.kind() == Some(MsgHeartbeatResponse));
    run_to(&mut cluster, 8_001);
    assert_agreement(&mut cluster, 0);

    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let heartbeat = cluster.output(1).remove(0);
    cluster.node(2).step(heartbeat).unwrap();

    let response = cluster.output(2).remove(0);
    assert!(response.to_bytes().unwrap().len() as u64 <= 2 * KIB);
    cluster.node(1).step(response.clone()).unwrap();
    cluster.node(1).step(response).unwrap();
    assert_eq!(cluster.node(1).status().compared_intervals, 500);
    assert_eq!(differences(&mut cluster, 1), [(2, 4_946..=5_073)]);
}

/// Other hashes would raise false alarms during an upgrade.
#[test]
fn digests_are_stable() {
    let mut cluster = Cluster::new(2, Place::Rows);
    add_changes(&mut cluster, 2, |context| {
        context.delete_range(FAMILY, "a".."b");
        context.delete(FAMILY, "c");
    });
    for _ in 3..=20 {
        cluster.propose(1);
    }

    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let heartbeat = cluster.output(1).remove(0);
    cluster.node(2).step(heartbeat).unwrap();
    let attachment = cluster.output(2).remove(0).wire().header.raft.unwrap();

    let checkpoints = attachment.checkpoints.iter();
    let sums = Vec::from_iter(checkpoints.map(|checkpoint| (checkpoint.index, checkpoint.sum)));
    assert_eq!(sums, [(1, 0), (17, 0xc48c_4e34_5086_8f69)]);
}
