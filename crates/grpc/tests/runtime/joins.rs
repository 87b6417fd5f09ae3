//! Numbers, Raft ids, learners and metadata.

use raft_rocks_grpc::{ErrorKind, Phase};

use crate::cluster::{prepared, wait_for};
use crate::logging::warning;
use crate::operator::{
    SHORT_TIMEOUT, assert_never, bare_options, is_caught_up, join_as_learner, member, raft_id,
    wait_for_removal, wait_until_ready, wait_until_running,
};
use crate::steady::{assert_fails, steady};

#[tokio::test]
async fn joiner_at_a_members_address_waits_for_its_removal_and_gets_a_new_number_and_id() {
    let mut cluster = prepared(1).formed().await;
    join_as_learner(&mut cluster, 2).await;
    cluster.wipe(2).await;

    let node = cluster
        .start_with(2, bare_options(&cluster, 2).seeds(cluster.seeds()))
        .await;
    warning(&cluster.address(2), "start with the number 2").await;
    assert_eq!(node.status().phase, Phase::Empty);

    cluster.node(1).remove(2).await.unwrap();
    assert_eq!(wait_until_running(&node).await.number, Some(3));
    assert_eq!(raft_id(&node), 3);
}

#[tokio::test]
async fn joiner_whose_seed_is_a_follower_gets_a_number_and_a_vote() {
    let mut cluster = steady(2).formed().await;
    let options = bare_options(&cluster, 7).seeds([&cluster.address(2)]);

    let joiner = cluster.start_with(7, options).await;

    let status = wait_for(&joiner, |status| status.voters() == [1, 2, 3]).await;
    assert_eq!(status.number, Some(3));
}

#[tokio::test]
async fn learner_votes_only_after_its_promotion() {
    let mut cluster = steady(1).formed().await;
    let learner = join_as_learner(&mut cluster, 2).await;
    wait_for(cluster.node(1), |status| is_caught_up(status, 2)).await;
    assert_never(cluster.node(1), SHORT_TIMEOUT, |status| {
        status.voters() != [1]
    })
    .await;

    assert_fails(
        learner.promote(3).await,
        ErrorKind::InvalidInput,
        "no member",
    );
    learner.promote(2).await.unwrap();
    assert_eq!(learner.status().voters(), [1, 2]);
}

#[tokio::test]
async fn metadata_is_published_updated_and_forgotten_at_a_restart() {
    let mut cluster = steady(1).formed().await;
    let leader = cluster.node(1).clone();
    let node = cluster
        .start_with(2, cluster.options(2).metadata("old"))
        .await;
    cluster.wait_for_voters(&[1, 2]).await;
    assert_eq!(member(&leader.status(), 2).unwrap().metadata, b"old");

    assert_fails(
        node.set_metadata([0; 1025]),
        ErrorKind::InvalidInput,
        "at most 1024",
    );
    node.set_metadata("new").unwrap();
    leader.set_metadata("new").unwrap();
    wait_for(&node, |status| {
        status
            .members
            .iter()
            .all(|member| member.metadata == b"new")
    })
    .await;

    // Regression: a member that was rolled back to a build without metadata kept its version.
    let restarted = cluster.restart(2).await;
    wait_until_ready(&restarted).await;
    assert_eq!(member(&leader.status(), 2).unwrap().metadata, b"");
    assert_eq!(member(&leader.status(), 1).unwrap().metadata, b"new");
}

/// Node 2 knows no running node, so only the leader's stream can tell it the address.
#[tokio::test]
async fn follower_responds_to_a_leader_whose_join_it_has_missed() {
    let mut cluster = prepared(1).with_tls().formed().await;
    join_as_learner(&mut cluster, 2).await;
    cluster.kill(2).await;
    cluster.start(3).await;
    wait_for(cluster.node(3), |status| status.voters() == [1, 3]).await;
    cluster.node(3).remove(1).await.unwrap();
    wait_for_removal(&mut cluster, 1).await;

    cluster.start(2).await.promote(2).await.unwrap();
    cluster.wait_for_voters(&[2, 3]).await;
}
