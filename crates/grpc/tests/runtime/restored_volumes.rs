//! Directories that return from a snapshot of their volume.

use std::fs;
use std::path::PathBuf;

use raft_rocks_grpc::{ErrorKind, Node};
use raft_rocks_testkit::{copy_dir, roll_back};

use crate::cluster::{Cluster, prepared};
use crate::machine::Counter;
use crate::operator::{attempt_start, end_of, has, kill_all, wait_until_ready, write};
use crate::steady::{assert_fails, steady};

fn snapshot_dir(cluster: &Cluster, number: u64) -> PathBuf {
    cluster.dir(number).with_extension("snapshot")
}

fn take_snapshot(cluster: &Cluster, number: u64) {
    copy_dir(&cluster.dir(number), &snapshot_dir(cluster, number)).unwrap();
}

fn restore_snapshot(cluster: &Cluster, number: u64) {
    roll_back(&cluster.dir(number), &snapshot_dir(cluster, number)).unwrap();
    fs::remove_dir_all(snapshot_dir(cluster, number)).unwrap();
}

fn term_of(node: &Node<Counter>) -> u64 {
    node.status().raft.unwrap().term
}

/// Checks that a node stops and stays stopped, with advice that keeps its data.
async fn assert_diverges(cluster: &mut Cluster, number: u64) {
    let end = end_of(cluster, number).await;
    assert_fails(end, ErrorKind::Corruption, "keep the directory");

    let restart = attempt_start(cluster, number).await;
    let error = assert_fails(restart, ErrorKind::Corruption, "keep the directory");
    assert!(error.node_error().unwrap().is_divergence());

    // Regression: the text ended with a forced cluster, which lost all writes since the copy.
    let text = error.to_string();
    assert!(
        !text.contains("force") && !text.contains("new Raft id"),
        "{text}"
    );
}

#[tokio::test]
async fn older_copy_at_the_same_address_stops_with_advice_that_loses_nothing() {
    let mut cluster = steady(3).formed().await;
    cluster.kill(2).await;
    take_snapshot(&cluster, 2);
    write(&cluster.start(2).await, "x").await;
    cluster.kill(2).await;

    restore_snapshot(&cluster, 2);
    cluster.start(2).await;
    assert_diverges(&mut cluster, 2).await;

    fs::rename(cluster.dir(2), cluster.dir(9)).unwrap();
    assert!(has(&cluster.start(2).await, "x").await);
}

/// Regression: the member never applied again, or mixed both histories, and logged no error.
#[tokio::test]
async fn member_with_the_only_copy_of_a_command_stops_and_can_force_a_cluster() {
    let mut cluster = prepared(3).formed().await;
    kill_all(&mut cluster).await;
    for number in 1..=2 {
        take_snapshot(&cluster, number);
    }

    for number in 1..=3 {
        cluster.start(number).await;
    }

    // Histories with the same indexes and terms look alike. This one therefore gets more entries,
    // and the other one a later term.
    for _ in 0..10 {
        write(cluster.node(3), "forgotten").await;
    }
    assert!(has(cluster.node(3), "forgotten").await);
    let forgotten_term = term_of(cluster.node(3));
    kill_all(&mut cluster).await;

    for number in 1..=2 {
        restore_snapshot(&cluster, number);
        cluster.start(number).await;
    }
    while term_of(cluster.node(1)) <= forgotten_term {
        let successor = cluster.follower().await;
        let _ = cluster.node(1).hand_over_to(successor).await;
    }
    write(cluster.node(1), "new").await;
    cluster.start(3).await;
    assert_diverges(&mut cluster, 3).await;
    write(cluster.node(2), "new").await;

    let value = format!("{}/3", cluster.node(1).status().cluster.unwrap());
    kill_all(&mut cluster).await;
    let options = cluster.options(3).force_new_cluster(value);
    assert!(has(&cluster.start_with(3, options).await, "forgotten").await);
}

/// The copy and its original have both begun the same term, so their entries show no conflict.
///
/// Regression: the leader's snapshot silently replaced the commands that the copy had acknowledged.
#[tokio::test]
async fn first_node_stops_if_it_returns_from_the_time_when_it_was_alone() {
    let mut cluster = prepared(1).formed().await;
    cluster.kill(1).await;
    take_snapshot(&cluster, 1);

    for number in 1..=3 {
        wait_until_ready(&cluster.start(number).await).await;
    }
    write(cluster.node(1), "x").await;
    cluster.kill(1).await;
    write(cluster.node(2), "y").await;

    restore_snapshot(&cluster, 1);
    cluster.start(1).await;
    assert_diverges(&mut cluster, 1).await;
    assert!(has(cluster.node(3), "x").await);
}
