//! `check_ready`.

use raft_rocks_grpc::{Consistency, ErrorKind, Node, Status};

use crate::admin::connect;
use crate::cluster::{prepared, wait_for};
use crate::machine::{COUNTS, Counter};
use crate::operator::{
    SHORT_TIMEOUT, raft_id, raft_ids, wait_until_ready, wait_until_running, write,
};
#[cfg(target_os = "linux")]
use crate::operator::{join_as_learner, kill_all, small_disk, start_elsewhere};
use crate::steady::{assert_fails, hang, steady};

async fn assert_not_ready(node: &Node<Counter>, reason: &str) {
    let result = node.with_timeout(SHORT_TIMEOUT).check_ready().await;
    assert_fails(result, ErrorKind::Unavailable, reason);
}

/// Regression: a probe that compared the indexes of the status passed before the node had a row.
#[tokio::test]
async fn wiped_node_is_ready_only_with_its_data_and_in_place_of_its_former_store() {
    let mut cluster = steady(3).formed().await;
    write(cluster.node(1), "x").await;
    let former_id = raft_id(cluster.node(3));
    cluster.wipe(3).await;

    let node = cluster.start(3).await;
    assert_not_ready(&node, &cluster.address(3)).await;
    wait_until_ready(&node).await;

    assert_eq!(node.status().voters(), [1, 2, 3]);
    assert!(!raft_ids(&node.status()).contains(&former_id));
    let rows = node.rows(Consistency::Local).await.unwrap();
    assert!(rows.get(COUNTS, "x").unwrap().is_some());
    connect(&cluster, 3).await.check_ready().await.unwrap();
}

/// The status of node 2 shows a leader, and all entries that it knows of are applied.
#[tokio::test]
async fn node_is_not_ready_while_it_cannot_learn_the_commit_index() {
    let cluster = steady(2).formed().await;
    wait_until_ready(cluster.node(2)).await;

    let gate = hang(cluster.node(1)).await;
    assert_not_ready(cluster.node(2), "a read has failed").await;

    drop(gate);
    wait_until_ready(cluster.node(2)).await;
}

#[tokio::test]
async fn learner_is_ready_but_not_the_replacement_of_a_listed_member() {
    let mut cluster = steady(3).formed().await;
    wait_until_ready(&join_as_learner(&mut cluster, 4).await).await;

    cluster.wipe(3).await;
    let replacement = start_elsewhere(&mut cluster, 3).await;
    wait_until_running(&replacement).await;

    assert_not_ready(&replacement, "former store").await;
    let remote = connect(&cluster, 3).await.check_ready().await;
    assert_fails(remote, ErrorKind::Unavailable, "former store");
}

#[tokio::test]
async fn hanging_or_stopped_node_is_not_ready() {
    let cluster = prepared(1).formed().await;
    let node = cluster.node(cluster.leader().await);

    let gate = hang(node).await;
    wait_for(node, |status| status.leading_term.is_none()).await;
    assert_not_ready(node, "has not responded for").await;

    drop(gate);
    node.stop().await.unwrap();
    assert_fails(node.check_ready().await, ErrorKind::Stopped, "has stopped");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn full_node_is_not_ready_while_the_leader_takes_writes() {
    let (Some(second), Some(third)) = (small_disk(), small_disk()) else {
        return;
    };
    let mut cluster = steady(3);
    cluster.set_dir(2, second.store());
    cluster.set_dir(3, third.store());
    let mut cluster = cluster.formed().await;
    let is_full = |status: &Status| status.raft.as_ref().unwrap().is_disk_full;

    third.resize_to_leave(1 << 20).unwrap();
    wait_for(cluster.node(3), is_full).await;
    let refusal = cluster.node(3).check_ready().await;
    assert_fails(refusal, ErrorKind::Unavailable, "its disk is full");
    let refusal = cluster.node(1).check_ok_to_stop(2).await;
    assert_fails(refusal, ErrorKind::Unavailable, "node 3: its disk is full");

    // No majority has space now, so the full nodes are as good as any.
    second.resize_to_leave(1 << 20).unwrap();
    wait_for(cluster.node(2), is_full).await;
    for node in cluster.nodes().values() {
        wait_until_ready(node).await;
    }
    kill_all(&mut cluster).await;
}
