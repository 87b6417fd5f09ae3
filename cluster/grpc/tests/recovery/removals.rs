//! Hosts that lose their store after one of their replicas has ended.

use std::fs;

use raft_rocks_driver::recovery::{Obstacle, RecoveryError, Store, supervise};
use raft_rocks_driver::{GroupId, NodeId, Origin};
use raft_rocks_testkit::until;

use crate::groups::{REPLACED, THREE, obstacle};
use crate::hosts::{corrupt_database, start_hosts};
use crate::starts::{join, start, with_store};

async fn assert_removed(store: &Store, group: u64, origin: Origin) {
    let refused = start(store, group, origin).await.err();
    assert!(
        matches!(refused, Some(RecoveryError::Removed { .. })),
        "{refused:?}"
    );
}

/// Regression: the replacement was refused at each start.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_host_recovers_without_the_replica_that_was_removed_meanwhile() {
    let [first, _second, mut third] =
        start_hosts(&[1, 2, 3, 4, 5].map(|group| (group, THREE))).await;
    third.stop().await;
    corrupt_database(third.dir.path());
    first.remove(2, 3).await;
    let origin = third.groups.remove(&2).unwrap();

    third.start();
    third.assert_complete(REPLACED + 3).await;
    assert!(third.was_replaced());
    let store = third.store();
    assert_eq!(store.groups().await.unwrap(), [1, 3, 4, 5]);

    for origin in [
        Origin::Bootstrap(NodeId(3)),
        Origin::Existing,
        origin.clone(),
    ] {
        assert_removed(&store, 2, origin).await;
    }

    store.destroy(2, |_| Ok(())).await.unwrap();
    let node = start(&store, 2, origin).await.unwrap();
    node.halt().await;
    assert_eq!(node.id(), REPLACED + 3);
}

/// Regression: the join of the replacement failed at each start.
#[tokio::test(flavor = "multi_thread")]
async fn host_without_its_store_learns_of_removals() {
    let [first, _second, mut third] = start_hosts(&[(1, THREE), (2, THREE), (3, THREE)]).await;
    third.stop().await;
    fs::remove_dir_all(third.dir.path().join("store")).unwrap();
    first.remove(2, 3).await;
    first.remove(3, 3).await;

    with_store(&third.host, third.dir.path(), async |store| {
        assert_removed(store, 2, Origin::Existing).await;
        // On a slow machine, reports may be late.
        until("one group", async || {
            (store.groups().await.unwrap() == [1]).then_some(())
        })
        .await;
    })
    .await;
}

/// Regression: the removed replica had no peers, and so counted as the last copy of its group.
#[tokio::test(flavor = "multi_thread")]
async fn replica_that_has_left_is_not_the_only_member() {
    let [first, _second, mut third] = start_hosts(&[(1, THREE)]).await;
    first.remove(1, 3).await;
    third.records("peers = []").await;
    // The application still has to destroy it.
    assert_eq!(third.store().groups().await.unwrap(), [1]);

    third.stop().await;
    fs::remove_dir_all(third.dir.path().join("store")).unwrap();
    with_store(&third.host, third.dir.path(), async |store| {
        assert!(store.groups().await.unwrap().is_empty());
        assert_removed(store, 1, join(&first.address)).await;
    })
    .await;

    fs::remove_file(third.dir.path().join("member.toml")).unwrap();
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_host_without_any_membership_joins_with_an_empty_directory() {
    let [first, _second, mut third] = start_hosts(&[(1, THREE)]).await;
    first.remove(1, 3).await;
    third.records("peers = []").await;
    third.stop().await;
    corrupt_database(third.dir.path());
    assert_eq!(
        obstacle(&mut third).await,
        Obstacle::NotMember { group: GroupId(1) }
    );

    third.dir = tempfile::tempdir().unwrap();
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

/// Regression: no member was left to report on groups 1 and 2, and their destruction needed a store
/// that opens.
#[tokio::test(flavor = "multi_thread")]
async fn groups_without_members_are_destroyed_in_a_corrupt_store() {
    let [_first, second, mut third] = start_hosts(&[(1, &[3]), (2, &[2, 3]), (3, THREE)]).await;
    third.stop().await;
    corrupt_database(third.dir.path());
    second.store().destroy(2, |_| Ok(())).await.unwrap();
    assert_eq!(
        obstacle(&mut third).await,
        Obstacle::NoPeers { group: GroupId(1) }
    );

    let application = async |store: Store| {
        let first = store.destroy(1, |_| Ok(())).await;
        store.destroy(2, |_| Ok(())).await.and(first)?;
        store.groups().await
    };
    let groups = supervise(&third.host, &third.dir, third.options.clone(), application);
    assert_eq!(groups.await.unwrap(), [3]);
    assert!(third.was_replaced());
}

/// Regression: the group counted as one that had lost its only member.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_destruction_stays_listed_and_is_no_loss() {
    let [host] = start_hosts(&[(1, &[1])]).await;
    let store = host.store();
    store
        .destroy(1, |_| Err(std::io::ErrorKind::Other.into()))
        .await
        .unwrap_err();
    assert_eq!(store.groups().await.unwrap(), [1]);
    let refused = start(&store, 1, Origin::Existing).await.err();
    assert!(
        matches!(
            refused,
            Some(RecoveryError::Start(
                raft_rocks_driver::StartError::NoIdentity
            ))
        ),
        "{refused:?}"
    );
}
