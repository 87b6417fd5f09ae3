//! Directories that start at another address.

use std::net::TcpListener;

use raft_rocks_grpc::{ErrorKind, Phase};
use raft_rocks_testkit::{copy_dir, until};

use crate::cluster::{Cluster, TICK, prepared, wait_for};
use crate::logging::warning;
use crate::operator::{
    SHORT_TIMEOUT, assert_never, has, member, start_elsewhere, wait_for_stored_address,
    wait_until_ready, write,
};
use crate::steady::{assert_fails, steady};

async fn move_node(cluster: &mut Cluster, number: u64) {
    cluster.kill(number).await;
    start_elsewhere(cluster, number)
        .await
        .confirm_move()
        .await
        .unwrap();
}

#[tokio::test]
async fn all_members_move_in_turn_and_the_leader_stores_their_addresses() {
    let mut cluster = prepared(3).with_tls().formed().await;
    for number in [1, 2, 3, 1] {
        move_node(&mut cluster, number).await;
        write(cluster.node(number), "x").await;
        wait_for_stored_address(&cluster, number).await;
    }

    for number in 1..=3 {
        cluster.kill(number).await;
    }
    for number in 1..=3 {
        cluster.start(number).await;
    }
    assert!(has(cluster.node(3), "x").await);
}

/// The leader and node 2 know only each other's old address. Node 3 has not moved, and knows the
/// leader's new one.
#[tokio::test]
async fn moved_member_finds_a_leader_that_moved_while_it_was_down() {
    let mut cluster = prepared(3).formed().await;
    cluster.kill(2).await;
    move_node(&mut cluster, 1).await;
    until("a handover", async || {
        cluster.node(1).hand_over_to(1).await.ok()
    })
    .await;

    let moved = start_elsewhere(&mut cluster, 2).await;
    moved.confirm_move().await.unwrap();

    wait_until_ready(&moved).await;
    wait_for_stored_address(&cluster, 1).await;
    wait_for_stored_address(&cluster, 2).await;
}

#[tokio::test]
async fn move_needs_no_majority_but_a_confirmation_on_that_node() {
    let mut cluster = prepared(2).formed().await;
    cluster.kill(2).await;
    wait_for(cluster.node(1), |status| status.leader.is_none()).await;

    let moved = start_elsewhere(&mut cluster, 2).await;
    warning(&cluster.address(2), "confirm the move").await;
    assert_fails(
        cluster.node(1).confirm_move().await,
        ErrorKind::InvalidInput,
        "new address",
    );
    assert_fails(
        moved.init().await,
        ErrorKind::AlreadyExists,
        "already belongs",
    );

    moved.confirm_move().await.unwrap();
    write(&moved, "x").await;
}

#[tokio::test]
async fn sole_member_moves_without_a_confirmation() {
    let mut cluster = prepared(1).formed().await;
    cluster.kill(1).await;
    assert_eq!(
        start_elsewhere(&mut cluster, 1).await.status().phase,
        Phase::Running
    );

    cluster.set_seeds(vec![cluster.address(1)]);
    cluster.start(2).await;
    cluster.wait_for_voters(&[1, 2]).await;
}

#[tokio::test]
async fn original_is_refused_after_the_move_of_its_copy() {
    let mut cluster = prepared(2).formed().await;
    let original_options = cluster.options(2);
    cluster.kill(2).await;
    std::fs::rename(cluster.dir(2), cluster.dir(9)).unwrap();
    copy_dir(&cluster.dir(9), &cluster.dir(2)).unwrap();
    start_elsewhere(&mut cluster, 2)
        .await
        .confirm_move()
        .await
        .unwrap();
    write(cluster.node(2), "x").await;

    let original = cluster.start_with(9, original_options).await;
    warning(&original.status().address, "stop its copy").await;
    assert_eq!(original.status().leader, None);
    assert_eq!(
        member(&cluster.node(1).status(), 2).unwrap().address,
        cluster.address(2)
    );
}

/// Plain listeners stand in for the originals. One copy runs at a former address of its node.
#[tokio::test]
async fn copies_call_no_original_and_admit_no_joiner() {
    let mut cluster = prepared(2).formed().await;
    let former_options = cluster.options(2);
    move_node(&mut cluster, 2).await;
    write(cluster.node(2), "x").await;
    cluster.kill(1).await;
    cluster.kill(2).await;
    let originals = [1, 2].map(|number| TcpListener::bind(cluster.address(number)).unwrap());

    let copies = [
        start_elsewhere(&mut cluster, 1).await,
        cluster.start_with(2, former_options).await,
    ];
    cluster.set_seeds(Vec::from_iter(
        copies.iter().map(|copy| copy.status().address),
    ));
    let joiner = cluster.start(3).await;
    joiner.with_timeout(SHORT_TIMEOUT).init().await.unwrap_err();
    assert_never(&joiner, 40 * TICK, |status| status.phase != Phase::Empty).await;

    assert_eq!(copies.map(|copy| copy.status().phase), [Phase::Moved; 2]);
    for original in originals {
        original.set_nonblocking(true).unwrap();
        original.accept().unwrap_err();
    }
}

/// An operator creates a cluster for staging from a copy of one directory. Its nodes have the
/// numbers of the originals, but other addresses and seeds.
#[tokio::test]
async fn copy_forces_a_separate_cluster_while_the_originals_run() {
    let mut production = steady(3).formed().await;
    let mut staging = steady(2);
    let former = production.node(1).status().cluster.unwrap();
    write(production.node(1), "common").await;
    assert!(has(production.node(2), "common").await);

    production.kill(2).await;
    copy_dir(&production.dir(2), &staging.dir(2)).unwrap();
    production.start(2).await;

    let forcing = staging.options(2).force_new_cluster(format!("{former}/2"));
    staging.start_with(2, forcing).await;
    staging.start(1).await;
    staging.wait_for_voters(&[1, 2]).await;

    write(production.node(2), "production").await;
    write(staging.node(2), "staging").await;
    for (cluster, foreign) in [(&production, "staging"), (&staging, "production")] {
        for node in cluster.nodes().values() {
            assert!(has(node, "common").await);
            assert!(!has(node, foreign).await);
        }
    }
}

/// Regression: the copy kept the cluster's id, found the later members through its seeds, and voted
/// in place of its original.
#[tokio::test]
async fn copy_of_a_sole_member_keeps_its_data_in_another_cluster() {
    let mut cluster = prepared(1).formed().await;
    let original = cluster.node(1).clone();
    original.propose("x").await.unwrap();
    original.set_metadata("blue").unwrap();
    let before = wait_for(&original, |status| status.members[0].metadata == b"blue").await;
    cluster.kill(1).await;

    let copy = start_elsewhere(&mut cluster, 1).await;

    assert_ne!(copy.status().cluster, before.cluster);
    assert_eq!(copy.status().members[0].metadata, b"");
    assert_eq!(copy.propose("x").await.unwrap(), 2);
}
