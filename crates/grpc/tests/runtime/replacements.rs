//! Empty stores with the number of a member.

use raft_rocks_grpc::{ErrorKind, Phase};

use crate::admin::connect;
use crate::cluster::{Cluster, TICK, customize, prepared, wait_for};
use crate::logging::warning;
use crate::operator::{
    assert_never, end_of, has, join_as_learner, quick_elections, raft_id, raft_ids,
    start_elsewhere, wait_until_running, write,
};
use crate::steady::{assert_fails, steady};

/// Returns a sole voter, the learner 2, and its replacement under the key 3.
async fn learner_with_replacement() -> Cluster {
    let mut cluster = prepared(1);
    customize(&mut cluster, quick_elections);
    let mut cluster = cluster.formed().await;
    join_as_learner(&mut cluster, 2).await;

    let replacement = cluster.start_with(3, cluster.options(3).number(2)).await;
    wait_until_running(&replacement).await;
    cluster
}

#[tokio::test]
async fn member_is_replaced_only_after_its_silence_and_stops_at_its_return() {
    let mut cluster = learner_with_replacement().await;
    let leader = cluster.node(1).clone();
    assert_never(&leader, 130 * TICK, |status| raft_ids(status) != [1, 2, 3]).await;

    cluster.kill(2).await;
    let status = wait_for(&leader, |status| raft_ids(status) == [1, 3]).await;
    assert_eq!(status.voters(), [1]);

    cluster.start(2).await;
    assert_fails(
        end_of(&mut cluster, 2).await,
        ErrorKind::Replaced,
        "has replaced",
    );
}

#[tokio::test]
async fn silent_replacement_of_a_running_member_is_removed() {
    let mut cluster = learner_with_replacement().await;
    cluster.kill(3).await;
    wait_for(cluster.node(1), |status| raft_ids(status) == [1, 2]).await;
    write(cluster.node(2), "x").await;
}

#[tokio::test]
async fn further_store_takes_over_from_a_silent_replacement() {
    let mut cluster = learner_with_replacement().await;
    let further = cluster.start_with(4, cluster.options(4).number(2)).await;
    warning(&cluster.address(4), "is replacing node 2").await;

    cluster.kill(3).await;
    cluster.kill(2).await;
    wait_for(&further, |status| raft_ids(status) == [1, 4]).await;
}

/// Only nodes 1 and 2 have the command. A vote of the wiped node 2 would let node 3 erase it.
#[tokio::test]
async fn wiped_member_elects_no_lagging_one_and_returns_under_a_new_id() {
    let mut cluster = steady(3).formed().await;
    cluster.kill(3).await;
    write(cluster.node(1), "x").await;
    cluster.kill(1).await;
    cluster.wipe(2).await;

    customize(&mut cluster, quick_elections);
    let lagging = cluster.start(3).await;
    let wiped = cluster.start(2).await;
    assert_never(&lagging, 40 * TICK, |status| status.leader.is_some()).await;
    assert_eq!(wiped.status().phase, Phase::Empty);

    cluster.start(1).await;
    assert!(has(&wiped, "x").await);
    assert_eq!(raft_id(&wiped), 4);
}

/// Regression: `voters` counted the wiped store, so the next wipe destroyed the majority. Here the
/// leader would wait 200 s for the silence of that store.
#[tokio::test]
async fn store_at_its_predecessors_address_replaces_it_without_a_wait() {
    let mut cluster = steady(3).formed().await;
    write(cluster.node(1), "x").await;

    for number in [3, 2] {
        let former_id = raft_id(cluster.node(number));
        cluster.wipe(number).await;
        let node = cluster.start(number).await;
        let status = wait_for(&node, |status| status.voters() == [1, 2, 3]).await;
        assert!(!raft_ids(&status).contains(&former_id), "{status:#?}");
    }
    assert!(has(cluster.node(2), "x").await);
}

#[tokio::test]
async fn voters_lack_a_number_that_is_being_replaced() {
    let mut cluster = steady(3).formed().await;
    cluster.wipe(3).await;
    wait_until_running(&start_elsewhere(&mut cluster, 3).await).await;

    assert_eq!(cluster.node(1).status().voters(), [1, 2]);
    let remote = connect(&cluster, 1).await.status().await.unwrap();
    assert_eq!(remote.voters(), [1, 2]);
}
