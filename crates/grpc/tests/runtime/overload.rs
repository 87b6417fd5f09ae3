//! A hanging thread, floods of requests, and a peer that does not read.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks_grpc::{Consistency, ErrorKind, NewMember};

use crate::admin::connect;
use crate::cluster::{prepared, wait_for};
use crate::echo::Echo;
use crate::steady::{SHORT, assert_fails, begin, hang, in_time, single, steady, steady_of};

const MIB: usize = 1 << 20;

#[tokio::test]
async fn status_and_deadlines_work_while_the_thread_hangs() {
    let (cluster, node) = single().await;
    let gate = hang(&node).await;

    wait_for(&node, |status| status.disk_wait >= SHORT).await;
    let remote = connect(&cluster, 1).await.status().await.unwrap();
    assert!(Duration::from_millis(remote.disk_wait_ms) >= SHORT);

    let impatient = node.with_timeout(SHORT);
    let query = in_time(impatient.query(Consistency::Local, |_, _| ())).await;
    assert_fails(query, ErrorKind::Unavailable, "timed out");
    in_time(impatient.propose("x")).await.unwrap_err();
    in_time(impatient.snapshot()).await.unwrap_err();

    drop(gate);
    wait_for(&node, |status| status.disk_wait < SHORT).await;
}

#[tokio::test]
async fn commands_whose_callers_give_up_during_a_hang_have_no_effect_and_free_their_memory() {
    let (_cluster, node) = single().await;
    let impatient = node.with_timeout(Duration::from_millis(20));
    let gate = hang(&node).await;

    for _ in 0..24 {
        let result = impatient.propose(vec![0; MIB]).await;
        assert_fails(result, ErrorKind::Unavailable, "");
    }

    drop(gate);
    assert_eq!(node.propose(vec![0; MIB]).await.unwrap(), 1);
}

#[tokio::test]
async fn abandoned_query_frees_its_memory_while_the_thread_hangs() {
    let (_cluster, node) = single().await;
    let _gate = hang(&node).await;

    let captured = Arc::new(());
    let observer = Arc::downgrade(&captured);
    drop(begin(node.query(Consistency::Local, |_, _| captured)));
    assert_eq!(observer.strong_count(), 0);
}

#[tokio::test]
async fn flood_of_queries_crowds_out_neither_messages_nor_commands() {
    let cluster = steady(2).formed().await;
    let leader = cluster.node(1);

    // The queries exceed their budget, and would take five minutes.
    let gate = hang(leader).await;
    let work = || std::thread::park_timeout(Duration::from_millis(10));
    let query = |_| begin(leader.query(Consistency::Local, move |_, _| work()));
    let _flood = Vec::from_iter((0..33_000).map(query));
    drop(gate);

    assert_eq!(cluster.node(2).propose("x").await.unwrap(), 1);
}

#[tokio::test]
async fn hanging_follower_does_not_delay_the_others_and_catches_up() {
    let cluster = steady_of::<Echo>(3).formed().await;

    // The commands exceed the bytes that may be in flight to a follower.
    let gate = hang(cluster.node(3)).await;
    for _ in 0..12 {
        cluster.node(1).propose(vec![0; MIB]).await.unwrap();
    }
    drop(gate);

    cluster
        .node(3)
        .rows(Consistency::Linearizable)
        .await
        .unwrap();
}

/// tonic would otherwise keep up to 4 MiB for each of the many calls of a connection.
#[tokio::test]
async fn service_for_administration_refuses_a_large_request() {
    let (cluster, _node) = single().await;
    let client = connect(&cluster, 1).await;

    let error = client
        .add(NewMember::voter("x".repeat(5000)))
        .await
        .unwrap_err();

    assert!(error.to_string().contains("too large"), "{error}");
    client.status().await.unwrap();
}

#[tokio::test]
async fn leader_with_a_hanging_thread_reports_no_leading_term() {
    let cluster = prepared(1).formed().await;
    let node = cluster.node(cluster.leader().await);

    let gate = hang(node).await;
    wait_for(node, |status| status.leading_term.is_none()).await;

    drop(gate);
    wait_for(node, |status| status.leading_term.is_some()).await;
}
