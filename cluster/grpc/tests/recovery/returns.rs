//! Hosts that return with another store, or to groups that have changed.

use std::fs;
use std::process::Command;
use std::time::Duration;

use raft_rocks_driver::recovery::{Obstacle, RecoveryError};
use raft_rocks_driver::{GroupId, NodeOptions, Origin};
use raft_rocks_testkit::until;

use crate::groups::{REPLACED, THREE, obstacle};
use crate::hosts::{Journal, TestHost, corrupt_database, start_hosts};
use crate::starts::{join, start, with_store};

/// Restarts a host with a further group, and waits until it is a voter there.
async fn add(host: &mut TestHost, group: u64, seed: &TestHost) {
    host.stop().await;
    host.groups.insert(group, join(&seed.address));
    host.start();
    host.voter(group).await;
}

/// Regression: the initial member led alone, beside the two other voters.
#[tokio::test(flavor = "multi_thread")]
async fn copy_from_before_the_first_join_does_not_lead() {
    let [mut first, mut second, mut third] = start_hosts(&[(1, &[1]), (2, &[2, 3])]).await;
    let [store, copy] = ["store", "copy"].map(|name| first.dir.path().join(name));
    first.stop().await;
    let copied = Command::new("cp").arg("-R").args([&store, &copy]).status();
    assert!(copied.unwrap().success());

    first.start();
    add(&mut second, 1, &first).await;
    add(&mut third, 1, &first).await;
    first.records("shared_at").await;
    for host in [&mut first, &mut second, &mut third] {
        host.stop().await;
    }

    fs::remove_dir_all(&store).unwrap();
    fs::rename(&copy, &store).unwrap();
    assert_eq!(
        obstacle(&mut first).await,
        Obstacle::NoLeader { group: GroupId(1) }
    );

    for host in [&mut first, &mut second, &mut third] {
        host.start();
    }
    first.assert_complete(REPLACED + 1).await;
}

/// Regression: the other group joined again, and its error then advised to delete the store that
/// had returned.
#[tokio::test(flavor = "multi_thread")]
async fn store_with_an_only_replica_can_be_put_back() {
    let [mut host, _second, _third] = start_hosts(&[(1, &[1]), (2, THREE)]).await;
    let [store, away] = ["store", "away"].map(|name| host.dir.path().join(name));
    host.stop().await;
    fs::rename(&store, &away).unwrap();
    with_store(&host.host, host.dir.path(), async |store| {
        let refused = start(store, 2, Origin::Existing).await.err();
        assert!(
            matches!(
                refused,
                Some(RecoveryError::OnlyReplicaLost {
                    group: GroupId(1),
                    ..
                })
            ),
            "{refused:?}"
        );
    })
    .await;

    fs::rename(&away, &store).unwrap();
    host.start();
    host.assert_complete(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_that_was_never_joined_does_not_prevent_a_replacement() {
    let [_first, _second, mut third] = start_hosts(&[(1, THREE)]).await;
    // A kill during a join leaves the same record.
    third.store().group(9).await.unwrap();
    third.stop().await;
    third.start();
    third.assert_complete(3).await;
    third.stop().await;
    corrupt_database(third.dir.path());
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_whose_peers_have_all_moved_returns_through_a_seed() {
    let [first, second, mut third, mut fourth, mut fifth] =
        start_hosts(&[(1, THREE), (2, &[4, 5])]).await;
    third.stop().await;
    add(&mut fourth, 1, &first).await;
    add(&mut fifth, 1, &first).await;
    for mut host in [first, second] {
        fourth.remove(1, host.id).await;
        fifth.remove(1, host.id).await;
        host.stop().await;
    }

    corrupt_database(third.dir.path());
    assert_eq!(
        obstacle(&mut third).await,
        Obstacle::NoLeader { group: GroupId(1) }
    );

    fs::rename(
        third.dir.path().join("store"),
        third.dir.path().join("away"),
    )
    .unwrap();
    with_store(&third.host, third.dir.path(), async |store| {
        let mut options = NodeOptions::default();
        options.seeds = vec![fourth.address.clone()];
        let node = store
            .start(1, Journal(Vec::new()), options, Origin::Existing)
            .await;
        assert_eq!(node.unwrap().id(), REPLACED + 3);
    })
    .await;
}

/// Regression: the replacement took the place of another cluster's silent member with the same id.
#[tokio::test(flavor = "multi_thread")]
async fn replacement_does_not_join_another_cluster() {
    let [first, mut second] = start_hosts(&[(1, &[1, 2])]).await;
    let [other, mut namesake, _third] = start_hosts(&[(1, THREE)]).await;
    second.stop().await;
    namesake.stop().await;
    drop(first);
    fs::remove_dir_all(second.dir.path().join("store")).unwrap();

    let member = other.voter(1).await;
    with_store(&second.host, second.dir.path(), async |store| {
        let mut options = NodeOptions::default();
        options.join_timeout = Duration::MAX;
        let refused = async || member.status().await.unwrap().packets_refused;
        let before = refused().await;
        tokio::select! {
            started = store.start(1, Journal(Vec::new()), options, join(&other.address)) => {
                panic!("{:?}", started.map(|node| node.id()));
            }
            () = until("a refusal", async || (refused().await > before).then_some(())) => {}
        }
    })
    .await;
}

/// Regression: the other voter could miss the commit, and then waited for the vote of a destroyed
/// node.
#[tokio::test(flavor = "multi_thread")]
async fn leader_of_two_voters_hands_over_before_its_removal() {
    let hosts: [_; 2] = start_hosts(&[(1, &[1, 2])]).await;
    let nodes = [hosts[0].voter(1).await, hosts[1].voter(1).await];
    until("a leader", async || nodes[0].transfer_leader(1).await.ok()).await;
    let term = nodes[0].status().await.unwrap().raft.term;
    hosts[0].remove(1, 1).await;
    // A leader that removes itself gets no message of a later term.
    assert!(nodes[0].status().await.unwrap().raft.term > term);
}
