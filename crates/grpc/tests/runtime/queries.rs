//! Queries, readers and snapshots.

use std::time::{Duration, Instant};

use raft_rocks_grpc::{Consistency, ErrorKind, Node, Result, Status};

use crate::cluster::wait_for;
use crate::machine::{COUNTS, Counter, count};
use crate::steady::{SHORT, assert_fails, begin, hang, single, steady};

async fn has_x(node: &Node<Counter>, consistency: Consistency) -> Result<bool> {
    node.query(consistency, |_, rows| {
        rows.get(COUNTS, "x").unwrap().is_some()
    })
    .await
}

#[tokio::test]
async fn linearizable_query_on_a_lagging_follower_sees_acknowledged_commands() {
    let mut cluster = steady(3).formed().await;
    cluster.kill(3).await;
    cluster.node(1).propose("x").await.unwrap();

    let gate = hang(cluster.node(1)).await;
    let follower = cluster.start(3).await;
    let linearizable = begin(has_x(&follower, Consistency::Linearizable));
    has_x(&follower, Consistency::Local).await.unwrap();
    drop(gate);

    assert!(linearizable.await.unwrap());
}

#[tokio::test]
async fn only_linearizable_queries_need_a_majority() {
    let mut cluster = steady(2).formed().await;
    let leader = cluster.node(1).clone();
    leader.propose("x").await.unwrap();
    cluster.kill(2).await;

    assert!(has_x(&leader, Consistency::Local).await.unwrap());
    assert!(has_x(&leader, Consistency::Leader).await.unwrap());
    let linearizable = has_x(&leader.with_timeout(SHORT), Consistency::Linearizable).await;
    assert_fails(linearizable, ErrorKind::Unavailable, "timed out");
}

#[tokio::test]
async fn follower_redirects_leader_queries_and_serves_local_ones_alone() {
    let mut cluster = steady(2).formed().await;
    cluster.node(1).propose("x").await.unwrap();
    assert_eq!(count(cluster.node(2), "x").await, 1);

    let redirect = has_x(cluster.node(2), Consistency::Leader).await;
    let error = assert_fails(redirect, ErrorKind::NotLeader, "ask node 1");
    assert_eq!(error.leader().unwrap().number, 1);

    cluster.kill(1).await;
    cluster.kill(2).await;
    let alone = cluster.start(2).await;
    assert!(has_x(&alone, Consistency::Local).await.unwrap());
}

/// The leader has hardly any ticks. The commands outlast the exemption of its new term.
#[tokio::test]
async fn delayed_commit_reaches_an_idle_follower_without_a_heartbeat() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(2).await;
    let options = cluster.options(2).tick(Duration::from_secs(60));
    let leader = cluster.start_with(2, options).await;
    let follower = cluster.node(1);
    follower.propose("x").await.unwrap();
    follower.hand_over_to(2).await.unwrap();
    let term = follower.status().raft.unwrap().term;

    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(1500) {
        leader.propose("x").await.unwrap();

        let index = leader.status().raft.unwrap().applied_index;
        let has_applied = |status: &Status| status.raft.as_ref().unwrap().applied_index >= index;
        let raft = wait_for(follower, has_applied).await.raft.unwrap();
        assert_eq!((raft.term, raft.applied_index), (term, index));
    }
}

/// The followers commit and apply the command, while the leader waits for its disk.
#[tokio::test]
async fn leader_query_sees_a_command_that_a_follower_has_acknowledged_first() {
    let cluster = steady(3).formed().await;
    let leader = cluster.node(1);
    let store = leader.store().unwrap();
    cluster.node(2).propose("earlier").await.unwrap();
    count(leader, "earlier").await;

    store.hold_syncs();
    store.allow_syncs_through(store.stats().writes);
    cluster.node(2).propose("x").await.unwrap();
    let query = begin(has_x(leader, Consistency::Leader));
    assert!(!has_x(leader, Consistency::Local).await.unwrap());

    store.allow_syncs_through(u64::MAX);
    assert!(query.await.unwrap());
}

#[tokio::test]
async fn node_without_a_cluster_serves_no_query() {
    let mut cluster = steady(1);
    let node = cluster.start(1).await.with_timeout(SHORT);

    for consistency in [
        Consistency::Local,
        Consistency::Leader,
        Consistency::Linearizable,
    ] {
        assert!(has_x(&node, consistency).await.unwrap_err().is_retryable());
    }
}

#[tokio::test]
async fn reader_does_not_see_later_commands() {
    let (_cluster, node) = single().await;
    let rows = node.rows(Consistency::Linearizable).await.unwrap();

    node.propose("x").await.unwrap();
    node.shutdown().await.unwrap();
    assert_eq!(rows.get(COUNTS, "x").unwrap(), None);
}

#[tokio::test]
async fn panicking_query_fails_alone() {
    let (_cluster, node) = single().await;

    let gate = hang(&node).await;
    let panicking = begin(node.query::<()>(Consistency::Local, |_, _| panic!("as commanded")));
    let next = begin(has_x(&node, Consistency::Local));
    drop(gate);

    assert_fails(panicking.await, ErrorKind::Failed, "as commanded");
    assert!(!next.await.unwrap());
    assert_eq!(node.propose("x").await.unwrap(), 1);
}

#[tokio::test]
async fn snapshot_covers_the_applied_commands_on_any_member() {
    let cluster = steady(2).formed().await;
    cluster.node(1).propose("x").await.unwrap();

    for node in cluster.nodes().values() {
        assert_eq!(count(node, "x").await, 1);
        let applied_index = node.status().raft.unwrap().applied_index;

        assert_eq!(node.snapshot().await.unwrap(), applied_index);
        assert_eq!(node.status().raft.unwrap().snapshot_index, applied_index);
        assert_eq!(node.snapshot().await.unwrap(), applied_index);
    }
}
