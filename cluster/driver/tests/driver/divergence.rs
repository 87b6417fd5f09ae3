//! Nodes whose state has become wrong without an error.

use raft_rocks_driver::{Consistency, JoinOptions, NodeId, Origin};

use crate::cluster::{Cluster, address, status_when, until};

/// Starts nodes that compare their digests.
async fn comparing(ids: &[u64]) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.digest_entries = 10);
    cluster.start(ids).await
}

/// Makes the outputs of a node's machine differ from those of the others.
async fn spoil(cluster: &Cluster, id: u64) {
    let node = cluster.node(id);
    let spoil = node.query(Consistency::Stale, |journal| journal.shift.set(1));
    spoil.await.unwrap();
}

/// Fills some intervals, and checks that no node reports a difference.
async fn assert_no_difference(mut cluster: Cluster) {
    for _ in 0..30 {
        cluster.propose("command").await;
    }
    cluster.agreed(30).await;
    for node in cluster.nodes.values() {
        let status = node.status().await.unwrap();
        assert_eq!(status.differing_members, Vec::<NodeId>::new());
    }
    cluster.shutdown().await;
}

enum Role {
    Leader,
    Follower,
}

/// Spoils the state of a node with this role, checks that only this node stops, and replaces it.
async fn replace_wrong_node(role: Role) {
    let mut cluster = comparing(&[1, 2, 3]).await;
    let wrong = match role {
        Role::Leader => cluster.leader().await,
        Role::Follower => cluster.follower().await,
    };
    let id = wrong.id().0;
    spoil(&cluster, id).await;

    until("the end of the wrong node", || async {
        if wrong.stop_cause().is_none() {
            // The leader may change.
            let _ = cluster.leader().await.propose("command").await;
            return None;
        }
        Some(())
    })
    .await;
    assert!(wrong.stopped().await.is_corruption());

    cluster.halt(id).await;
    drop(wrong);
    let refused = cluster
        .builder(id)
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    assert!(refused.is_corruption(), "{refused}");

    for node in cluster.nodes.values() {
        assert!(node.stop_cause().is_none());
        let status = node.status().await.unwrap();
        assert_eq!(status.differing_members, [id]);
    }

    std::fs::remove_dir_all(cluster.dir(id)).unwrap();
    let seeds = cluster.nodes.keys().map(|other| address(*other)).collect();
    let mut join = JoinOptions::default();
    join.replaces = Some(NodeId(id));
    let replacement = cluster
        .builder(id)
        .start(Origin::Join(seeds, join))
        .await
        .unwrap();
    cluster.nodes.insert(replacement.id().0, replacement);

    for node in cluster.nodes.values() {
        status_when(node, "the replacement", |status| {
            status.raft.conf_state.get_voters().len() == 3
                && !status.raft.conf_state.get_voters().contains(&id)
                && status.differing_members.is_empty()
        })
        .await;
    }
    // The copied state is right.
    assert_no_difference(cluster).await;
}

#[tokio::test]
async fn follower_with_a_wrong_state_is_replaced() {
    replace_wrong_node(Role::Follower).await;
}

#[tokio::test]
async fn leader_with_a_wrong_state_is_replaced() {
    replace_wrong_node(Role::Leader).await;
}

/// Neither of two nodes can tell which one is wrong.
#[tokio::test]
async fn difference_without_a_majority_is_only_reported() {
    let mut cluster = comparing(&[1, 2]).await;
    spoil(&cluster, 1).await;
    for _ in 0..20 {
        cluster.propose("command").await;
    }

    for (id, other) in [(1, 2), (2, 1)] {
        status_when(&cluster.node(id), "the difference", |status| {
            status.differing_members == [other]
        })
        .await;
    }

    for _ in 0..20 {
        cluster.propose("command").await;
    }
    cluster.agreed(40).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn nodes_of_other_versions_are_not_compared() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.digest_entries = 10;
        // Three different ones, as in an upgrade.
        options.application_version = options.host.address.clone();
    });
    let cluster = cluster.start(&[1, 2, 3]).await;
    spoil(&cluster, 1).await;
    assert_no_difference(cluster).await;
}
