//! `remove` and `leave`.

use raft_rocks_grpc::ErrorKind;

use crate::cluster::{Cluster, wait_for};
use crate::operator::write;
use crate::steady::{assert_fails, steady};

/// Each node stops as soon as its call has returned, and the rest needs no election timeout.
#[tokio::test]
async fn learner_follower_and_leader_can_leave_but_not_the_last_voter() {
    let mut cluster = steady(3).formed().await;
    cluster.join_as_learner(4).await;

    for number in [4, 3, 1] {
        cluster.node(number).leave().await.unwrap();
        cluster.wait_for_removal(number).await;
        write(cluster.node(2), "x").await;
    }

    assert_fails(
        cluster.node(2).leave().await,
        ErrorKind::InvalidInput,
        "at least one voter",
    );
    assert_fails(
        cluster.node(2).remove(9).await,
        ErrorKind::InvalidInput,
        "no member",
    );
    cluster.wait_for_voters(&[2]).await;
}

#[tokio::test]
async fn removed_learner_follower_and_leader_stop_and_cannot_return() {
    let mut cluster: Cluster = Cluster::new(3).with_tls().formed().await;
    cluster.join_as_learner(4).await;

    for number in [4, 3, 1] {
        cluster.node(2).remove(number).await.unwrap();
        cluster.wait_for_removal(number).await;

        cluster.start(number).await;
        cluster.wait_for_removal(number).await;

        std::fs::remove_dir_all(cluster.dir(number)).unwrap();
        cluster.start(number).await;
        cluster.wait_for_removal(number).await;
    }
    cluster.wait_for_voters(&[2]).await;
}

#[tokio::test]
async fn voter_and_learner_that_were_down_learn_of_their_removal() {
    let mut cluster = steady(3).formed().await;
    cluster.join_as_learner(4).await;

    for number in [3, 4] {
        cluster.stop(number).await;
        cluster.node(2).remove(number).await.unwrap();
        cluster
            .start_with(number, cluster.bare_options(number))
            .await;
        cluster.wait_for_removal(number).await;
    }
}

/// Regression: the node asked that seed only under the Raft id of the former member.
#[tokio::test]
async fn node_learns_of_its_removal_from_a_new_member_at_a_known_address() {
    let mut cluster = steady(3).formed().await;
    cluster.stop(3).await;
    cluster.node(1).remove(3).await.unwrap();
    cluster.node(2).leave().await.unwrap();
    cluster.wait_for_removal(2).await;

    cluster.addresses.insert(4, cluster.addresses[&2].clone());
    wait_for(&cluster.start(4).await, |status| status.voters() == [1, 4]).await;
    cluster.node(1).leave().await.unwrap();

    cluster.start(3).await;
    cluster.wait_for_removal(3).await;
}
