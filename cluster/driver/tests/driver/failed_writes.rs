//! Starts on a store whose earlier node has left writes that are not durable.

use raft::Storage;
use raft_rocks::internal::Reason;
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::LogStore;
use raft_rocks_driver::{Consistency, Error, JoinOptions, NodeId, Origin, StartError, Writes};
use raft_rocks_testkit::fail_wal_writes;

use crate::cluster::{CLUSTER_ID, Cluster, TestNode, address, commands, forced_origin, retried};

fn is_poisoned(started: &Result<TestNode, StartError>) -> bool {
    matches!(
        started,
        Err(StartError::Node(Error::Store(raft_rocks::Error(
            Reason::Poisoned { .. }
        ))))
    )
}

/// Regression: the new node found the entry of the failed write in memory, and acknowledged it. The
/// cluster lost it with its leader.
#[tokio::test]
async fn follower_with_a_full_disk_starts_again_only_on_a_reopened_store() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.peer.election_ticks = 100);
    let mut cluster = cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let id = cluster.follower().await.id().0;
    let other = (1 + 2 + 3) - leader.id().0 - id;
    cluster.halt(id).await;
    let store = cluster.store(id);
    let builder = |cluster: &Cluster| {
        cluster.builder_on(id, store.clone(), cluster.network.endpoint(address(id)))
    };
    let follower = builder(&cluster).start(Origin::Existing).await.unwrap();
    cluster.nodes.insert(id, follower.clone());
    cluster.propose("first").await;
    cluster.agreed(1).await;

    cluster.halt(other).await;
    fail_wal_writes(store.store()).unwrap();
    let proposer = leader.clone();
    let second = tokio::spawn(async move { proposer.propose("second").await });
    let cause = follower.stopped().await;
    assert!(cause.to_string().contains("No space left"), "{cause}");
    cluster.halt(id).await;

    let initial_members = leader.membership().nodes;
    let joining = builder(&cluster).start(Origin::Join(
        vec![address(leader.id())],
        JoinOptions::default(),
    ));
    assert!(is_poisoned(&joining.await));
    assert!(is_poisoned(
        &builder(&cluster).start(Origin::Existing).await
    ));
    assert!(is_poisoned(
        &builder(&cluster)
            .expect_id(id)
            .start(Origin::Existing)
            .await
    ));
    assert!(is_poisoned(&builder(&cluster).start(forced_origin()).await));
    assert!(is_poisoned(
        &builder(&cluster).start(Origin::Bootstrap(NodeId(id))).await
    ));
    let created = builder(&cluster)
        .start(Origin::BootstrapWith {
            id: NodeId(id),
            cluster_id: CLUSTER_ID,
            members: initial_members,
        })
        .await;
    assert!(is_poisoned(&created));

    drop(store);
    let follower = cluster.reopen(id).await;
    // A busy machine may have let the leader step down meanwhile.
    if second.await.unwrap().is_err() {
        cluster.propose("second").await;
    }
    cluster.halt(leader.id().0).await;
    cluster.reopen(other).await;
    retried("a read", || follower.read(Consistency::Linearizable)).await;
    let mut applied = commands(&follower).await;
    applied.dedup();
    assert_eq!(applied, [&b"first"[..], b"second"]);
}

/// Reading the initial state syncs the earlier writes, and fails after a failed write.
#[test]
fn memory_log_starts_a_node_like_the_engine() {
    let log = MemoryLog::with_held_syncs([1; 16]);
    log.record_applied(0, &Default::default(), &Writes::default())
        .unwrap();
    log.initial_state().unwrap();
    assert_eq!(log.unsynced(), 0);
    log.fail();
    log.initial_state().unwrap_err();
}
