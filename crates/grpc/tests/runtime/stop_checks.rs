//! `check_ok_to_stop`. Most leaders here would count a dead voter as live for 20 s.

use raft_rocks_grpc::ErrorKind;
use raft_rocks_testkit::until;

use crate::admin::connect;
use crate::cluster::{Cluster, prepared};
use crate::operator::{
    SHORT_TIMEOUT, join_as_learner, start_elsewhere, wait_until_ready, wait_until_running, write,
};
use crate::steady::{assert_fails, hang, steady};

/// Asserts that each running node refuses the stop of `number`.
async fn assert_needed(cluster: &Cluster, number: u64, reason: &str) {
    for node in cluster.nodes().values() {
        let result = node.check_ok_to_stop(number).await;
        assert_fails(result, ErrorKind::Unavailable, reason);
    }
}

/// Regression: all nodes were ready, so a rolling restart stopped the majority.
#[tokio::test]
async fn no_further_voter_may_stop_from_the_moment_that_one_is_down() {
    let mut cluster = steady(3).formed().await;
    for number in 1..=3 {
        cluster.node(2).check_ok_to_stop(number).await.unwrap();
    }

    cluster.kill(3).await;
    for number in [1, 2] {
        assert_needed(&cluster, number, "node 3: cannot connect").await;
    }
    let client = connect(&cluster, 2).await;
    assert_fails(
        client.check_ok_to_stop(2).await,
        ErrorKind::Unavailable,
        "node 3",
    );
    client.check_ok_to_stop(3).await.unwrap();

    wait_until_ready(&cluster.start(3).await).await;
    client.check_ok_to_stop(2).await.unwrap();
}

#[tokio::test]
async fn five_voters_spare_two_and_a_removal_counts() {
    let mut cluster = steady(5).formed().await;
    cluster.kill(5).await;
    cluster.node(1).check_ok_to_stop(4).await.unwrap();

    cluster.kill(4).await;
    assert_needed(&cluster, 3, "; node 4: cannot connect").await;
    assert_needed(&cluster, 3, "; node 5: cannot connect").await;

    for number in [5, 4] {
        cluster.node(1).remove(number).await.unwrap();
    }
    cluster.node(1).check_ok_to_stop(3).await.unwrap();
    cluster.node(1).check_ok_to_stop(5).await.unwrap();

    let unknown = cluster.node(2).check_ok_to_stop(6).await;
    assert_fails(unknown, ErrorKind::InvalidInput, "no member");
}

#[tokio::test]
async fn one_or_two_voters_spare_none_but_a_learner_may_stop() {
    for size in [1, 2] {
        let mut cluster = steady(size).formed().await;
        wait_until_ready(&join_as_learner(&mut cluster, 7).await).await;

        assert_needed(&cluster, 1, "one or two voters").await;
        cluster.node(7).check_ok_to_stop(7).await.unwrap();
    }
}

/// The empty store answers at the address of the voter, or runs next to it.
#[tokio::test]
async fn replacement_counts_only_once_it_votes() {
    let mut cluster = steady(3).formed().await;
    cluster.wipe(3).await;
    wait_until_running(&start_elsewhere(&mut cluster, 3).await).await;

    assert_needed(&cluster, 2, "node 3").await;
    cluster.node(1).check_ok_to_stop(3).await.unwrap();
}

#[tokio::test]
async fn voter_that_answers_but_is_behind_does_not_count() {
    let cluster = prepared(3).formed().await;
    let leader = cluster.leader().await;
    let slow = cluster.follower().await;
    let node = cluster.node(leader);

    let gate = hang(cluster.node(slow)).await;
    write(node, "x").await;

    let result = node.check_ok_to_stop(leader).await;
    assert_fails(result, ErrorKind::Unavailable, "must not stop");
    let may_stop = async |asked, number| cluster.node(asked).check_ok_to_stop(number).await.ok();
    until("the hanging node's own check", async || {
        may_stop(slow, slow).await
    })
    .await;

    drop(gate);
    until("the catch-up", async || may_stop(leader, leader).await).await;
}

#[tokio::test]
async fn check_fails_without_a_majority() {
    let cluster = steady(3).formed().await;
    cluster.isolate(1);

    for node in cluster.nodes().values() {
        let result = node.with_timeout(SHORT_TIMEOUT).check_ok_to_stop(3).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
