//! Joins at the request of a member.

use std::time::Duration;

use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{ErrorKind, NewMember, Party, Phase};

use crate::cluster::{customize, prepared, wait_for};
use crate::operator::{SHORT_TIMEOUT, assert_never, bare_options, join_as_learner};
use crate::steady::{assert_fails, steady};

#[tokio::test]
async fn follower_invites_and_promotes_a_node_with_the_longest_timeout() {
    let mut cluster = steady(2).formed().await;
    cluster.start_with(7, bare_options(&cluster, 7)).await;
    let inviter = cluster.node(2).with_timeout(Duration::MAX);
    let address = &cluster.address(7);

    assert_eq!(
        inviter
            .add(NewMember::learner(address).number(7))
            .await
            .unwrap(),
        7
    );
    assert_never(&inviter, SHORT_TIMEOUT, |status| status.voters() != [1, 2]).await;

    let renumbered = inviter.add(NewMember::voter(address).number(8)).await;
    assert_fails(renumbered, ErrorKind::InvalidInput, "has the number 7");

    assert_eq!(inviter.add(NewMember::voter(address)).await.unwrap(), 7);
    assert_eq!(inviter.status().voters(), [1, 2, 7]);
}

/// Regression: the node's own attempt found the cluster through an invitation, and joined it after
/// the refusal of that invitation. The short tick makes such attempts frequent.
#[tokio::test]
async fn invitations_with_a_taken_number_have_no_effect() {
    let mut cluster = steady(1).formed().await;
    join_as_learner(&mut cluster, 2)
        .await
        .leave()
        .await
        .unwrap();
    let node = cluster
        .start_with(3, bare_options(&cluster, 3).tick(Duration::from_millis(1)))
        .await;
    let inviter = cluster.node(1);
    let invited = NewMember::learner(cluster.address(3));

    for _ in 0..100 {
        assert_fails(
            inviter.add(invited.clone().number(1)).await,
            ErrorKind::InvalidInput,
            "choose an unused number",
        );
        assert_never(&node, Duration::from_millis(3), |status| {
            status.phase != Phase::Empty
        })
        .await;
    }
    assert_eq!(inviter.add(invited).await.unwrap(), 3);
}

#[tokio::test]
async fn invitation_fails_for_another_cluster_or_authority() {
    let mut cluster = prepared(1).with_tls().formed().await;
    cluster.set_seeds([""; 0]);
    cluster.start(2).await.init().await.unwrap();
    let foreign = Authority::new("blue")
        .unwrap()
        .issue_tls(Party::Node(3))
        .unwrap();
    cluster.start_with(3, cluster.options(3).tls(foreign)).await;

    let inviter = cluster.node(1);
    let invited = |number| NewMember::voter(cluster.address(number));
    assert_fails(
        inviter.add(invited(2)).await,
        ErrorKind::AlreadyExists,
        "only an empty node",
    );
    inviter
        .with_timeout(SHORT_TIMEOUT)
        .add(invited(3))
        .await
        .unwrap_err();
    assert_eq!(inviter.status().members.len(), 1);
}

#[tokio::test]
async fn invitation_of_an_absent_or_silent_learner_does_not_promote_it() {
    let mut cluster = steady(1).formed().await;
    join_as_learner(&mut cluster, 2).await;
    cluster.kill(2).await;
    let inviter = cluster.node(1).with_timeout(SHORT_TIMEOUT);
    let address = &cluster.address(2);

    inviter.add(NewMember::voter(address)).await.unwrap_err();

    let _silent = tokio::net::TcpListener::bind(address).await.unwrap();
    assert!(
        inviter
            .add(NewMember::voter(address))
            .await
            .unwrap_err()
            .is_outcome_unknown()
    );
    assert_eq!(inviter.status().voters(), [1]);
}

/// The inviter gives up while the entry of the join lacks a majority.
#[tokio::test]
async fn dropped_invitation_stays_a_seed() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(2).await;
    cluster.start_with(3, bare_options(&cluster, 3)).await;

    let proposed = wait_for(cluster.node(1), |status| {
        status
            .raft
            .iter()
            .any(|raft| raft.last_index > raft.commit_index)
    });
    tokio::select! {
        result = cluster.node(1).add(NewMember::voter(cluster.address(3))) => panic!("{result:?}"),
        _ = proposed => {}
    }

    cluster.kill(1).await;
    customize(&mut cluster, |options| options);
    cluster.start(1).await;
    cluster.start(2).await;
    cluster.wait_for_voters(&[1, 2, 3]).await;
}
