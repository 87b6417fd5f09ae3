//! The metrics of a node.

use expect_test::expect;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode};
use raft_rocks_node::metrics::METRICS;

use crate::digests::{run_to, wrong_value_at};
use crate::harness::counters::Place;
use crate::harness::{Cluster, Node};

fn node_metrics(recorder: &DebuggingRecorder) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let name = key.key().name();
        let labels = Vec::from_iter(key.key().labels().map(|label| label.value())).join(" ");
        match value {
            _ if !METRICS.iter().any(|metric| metric.name == name) => {}
            DebugValue::Counter(count) => lines.push(format!("{name} {labels}: {count}\n")),
            DebugValue::Gauge(value) => lines.push(format!("{name} {labels}: {value}\n")),
            DebugValue::Histogram(_) => panic!("{name}"),
        }
    }
    lines.sort();
    lines
}

/// Node 1 applies a command, adds node 2, hands over to it, refuses a command and is stopped.
#[test]
fn nodes_report_their_states_requests_and_snapshots() {
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);

    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.propose(1);
    cluster.start(2, Node::join).unwrap();
    cluster.change(AddLearnerNode, 2);
    cluster.change(AddNode, 2);
    cluster.node(1).hand_over().unwrap();
    cluster.settle();
    cluster.node(1).hand_over().unwrap_err();
    cluster.node(2).propose("refused").unwrap_err();
    cluster.node(1).propose("refused").unwrap();
    cluster.settle();
    cluster.stop(1);

    expect![[r#"
        raft_rocks_node_applied_index 0 1: 6
        raft_rocks_node_applied_index 0 2: 6
        raft_rocks_node_commit_index 0 1: 6
        raft_rocks_node_commit_index 0 2: 6
        raft_rocks_node_leader_changes_total 0 1: 2
        raft_rocks_node_leader_changes_total 0 2: 2
        raft_rocks_node_outcomes_total 0 1 applied: 1
        raft_rocks_node_outcomes_total 0 1 handed_over: 1
        raft_rocks_node_outcomes_total 0 1 members_changed: 2
        raft_rocks_node_outcomes_total 0 1 refused: 1
        raft_rocks_node_refusals_total 0 1 not_leader: 1
        raft_rocks_node_refusals_total 0 2 rejected: 1
        raft_rocks_node_role 0 1: 0
        raft_rocks_node_role 0 2: 5
        raft_rocks_node_snapshots_total 0 1 created: 1
        raft_rocks_node_snapshots_total 0 1 sent: 1
        raft_rocks_node_snapshots_total 0 2 restored: 1
        raft_rocks_node_term 0 1: 3
        raft_rocks_node_term 0 2: 3
    "#]]
    .assert_eq(&node_metrics(&recorder).concat());
}

#[test]
fn leader_reports_the_member_and_interval_of_a_difference() {
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);

    let mut cluster = Cluster::new(2, Place::Rows);
    cluster
        .node(2)
        .machine()
        .extra_changes
        .set(wrong_value_at::<20>);
    run_to(&mut cluster, 50);

    let mut lines = node_metrics(&recorder);
    lines.retain(|line| line.contains("compared") || line.contains("difference"));
    expect![[r#"
        raft_rocks_node_compared_intervals_total 0 1: 3
        raft_rocks_node_difference_end_index 0 1 2: 33
        raft_rocks_node_difference_start_index 0 1 2: 18
        raft_rocks_node_differences_total 0 1 2: 1
    "#]]
    .assert_eq(&lines.concat());
}

#[test]
fn reference_page_lists_every_metric() {
    let page = include_str!("../../../../docs/store/metrics.md");
    for metric in METRICS {
        let quoted_name = format!("`{}`", metric.name);
        let mut rows = page.lines().filter(|line| line.starts_with('|'));
        assert!(
            rows.any(|row| row.contains(&quoted_name)),
            "{quoted_name} is missing"
        );
    }
}
