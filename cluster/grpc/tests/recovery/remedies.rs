//! The remedies in the texts of the recovery, followed literally. `docs/internals/testing.md` lists
//! the untested ones.

use std::fs;

use raft_rocks_driver::recovery::{Obstacle, RecoveryError};
use raft_rocks_driver::{Consistency, Error, GroupId, MemberList, NodeId, Origin};
use raft_rocks_testkit::{fail_wal_writes, until};

use crate::groups::{REPLACED, THREE, obstacle};
use crate::hosts::{COMMANDS, LOGGED, TestHost, corrupt_database, start_hosts};
use crate::starts::{join, start, with_store};

/// Waits until any test has logged this text. Tests that use it have group ids of their own.
async fn logged(text: &str) {
    until(text, async || {
        LOGGED
            .lock()
            .iter()
            .any(|line| line.contains(text))
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_replaced_once_each_obstacle_is_removed() {
    let [_first, mut second, mut third] = start_hosts(&[(1, THREE)]).await;
    third.stop().await;
    second.stop().await;
    corrupt_database(third.dir.path());

    third.options.is_enabled = false;
    third.options.replacements_max = 0;
    assert_eq!(obstacle(&mut third).await, Obstacle::Disabled);
    third.options.is_enabled = true;
    assert_eq!(obstacle(&mut third).await, Obstacle::TooManyReplacements);
    third.options.replacements_max = 1;
    assert_eq!(
        obstacle(&mut third).await,
        Obstacle::NoLeader { group: GroupId(1) }
    );

    second.start();
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_with_a_corrupt_record_and_no_store_joins_after_its_deletion() {
    let [first, second, mut third] = start_hosts(&[(1, THREE)]).await;
    third.stop().await;
    fs::remove_dir_all(third.dir.path().join("store")).unwrap();
    fs::write(third.dir.path().join("member.toml"), "corrupt").unwrap();
    let members = MemberList::new([&first, &second, &third].map(|host| (host.id, &host.address)));
    third
        .groups
        .insert(1, Origin::Members(3.into(), members.unwrap()));

    third.start();
    match third.failure().await {
        RecoveryError::InvalidRecord { path, .. } => fs::remove_file(path).unwrap(),
        other => panic!("{other}"),
    }
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_store_is_moved_away_to_copy_the_data() {
    let [_first, _second, mut third] = start_hosts(&[(1, THREE)]).await;
    let [store, old] = ["store", "old"].map(|name| third.dir.path().join(name));
    third.options.is_enabled = false;
    third.stop().await;
    fs::rename(&store, &old).unwrap();
    third.start();
    third.assert_complete(REPLACED + 3).await;

    third.stop().await;
    fs::remove_dir_all(&store).unwrap();
    fs::rename(&old, &store).unwrap();
    third.start();
    let failure = third.failure().await.to_string();
    assert!(failure.contains("move the store away"), "{failure}");

    fs::rename(&store, &old).unwrap();
    third.start();
    third.assert_complete(2 * REPLACED + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_starts_after_a_shutdown_and_in_the_store_of_the_next_call() {
    let [mut host] = start_hosts(&[(1, &[1])]).await;
    let store = host.store();
    let refused = start(&store, 1, Origin::Existing).await.err();
    assert!(
        matches!(refused, Some(RecoveryError::Running(GroupId(1)))),
        "{refused:?}"
    );

    host.voter(1).await.shutdown().await;
    start(&store, 1, Origin::Existing).await.unwrap();
    host.stop().await;
    assert!(matches!(store.groups().await, Err(RecoveryError::Closed)));
    host.start();
    host.assert_complete(1).await;
}

/// Regression: the destruction failed with the error that had advised it.
#[tokio::test(flavor = "multi_thread")]
async fn lost_groups_are_destroyed_although_none_has_other_members() {
    let [mut host] = start_hosts(&[(1, &[1]), (2, &[1])]).await;
    host.stop().await;
    fs::remove_dir_all(host.dir.path().join("store")).unwrap();
    with_store(&host.host, host.dir.path(), async |store| {
        let next = store.destroy(1, |_| Ok(())).await;
        assert!(
            matches!(
                next,
                Err(RecoveryError::OnlyReplicaLost {
                    group: GroupId(2),
                    ..
                })
            ),
            "{next:?}"
        );
        store.destroy(2, |_| Ok(())).await.unwrap();
        start(store, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_replaced_after_members_are_added() {
    let [first, second, mut third] = start_hosts(&[(61, &[1, 2]), (1, &[3])]).await;
    second.store().report(&Error::StateDiverged { index: 1 });
    logged("in group 61; start or add other members").await;

    third.stop().await;
    third.groups.insert(61, join(&first.address));
    third.start();
    until("a remedy", async || second.was_replaced().then_some(())).await;
    second.assert_complete(REPLACED + 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_is_replaced_after_the_start_of_a_voter_of_another_zone() {
    let [first, _second, _third, mut fourth, fifth] = start_hosts(&[(62, &[1, 2, 3, 4, 5])]).await;
    first.voter(62).await.set_commit_zones(
        [
            (NodeId(1), 7),
            (NodeId(2), 7),
            (NodeId(3), 7),
            (NodeId(4), 8),
            (NodeId(5), 8),
        ]
        .into(),
    );

    fourth.stop().await;
    fifth.store().report(&Error::StateDiverged { index: 1 });
    logged("of group 62 do not span two commit zones").await;
    fourth.start();
    until("a remedy", async || fifth.was_replaced().then_some(())).await;
    fifth.assert_complete(REPLACED + 5).await;
}

/// Flips a bit in the snapshot files of a running host, and waits until the store is intact again.
async fn corrupt_snapshot_and_wait(host: &TestHost, group: u64) {
    let storage = host.store().group(group).await.unwrap();
    let store = storage.store();
    let mut corrupted = Vec::new();
    for file in fs::read_dir(host.dir.path().join("store/snapshots")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|found| found == "snap") {
            let mut bytes = fs::read(&path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(&path, &bytes).unwrap();
            corrupted.push((path, bytes));
        }
    }

    assert!(!corrupted.is_empty() && store.request_scrub());
    until("a new snapshot", async || {
        let is_gone = corrupted
            .iter()
            .all(|(path, bytes)| fs::read(path).ok().as_ref() != Some(bytes));
        (is_gone && store.health().is_ok()).then_some(())
    })
    .await;
}

/// Regression: the logs advised restarts, after which neither host had its state, and the group no
/// quorum.
#[tokio::test(flavor = "multi_thread")]
async fn running_hosts_replace_their_corrupt_snapshots() {
    let [first, second, third] = start_hosts(&[(63, THREE)]).await;
    tokio::join!(
        corrupt_snapshot_and_wait(&second, 63),
        corrupt_snapshot_and_wait(&third, 63)
    );

    // The group could spare this host. Its second snapshot has the index of the corrupt one.
    for _ in 0..2 {
        corrupt_snapshot_and_wait(&first, 63).await;
    }

    for mut host in [first, second, third] {
        assert_eq!(host.calls(), 1);
        host.stop().await;
        host.start();
        let journal = host
            .voter(63)
            .await
            .query(Consistency::Stale, |journal| journal.0.len())
            .await;
        assert_eq!((journal, host.was_replaced()), (Ok(COMMANDS.into()), false));
    }
    assert!(
        !LOGGED
            .lock()
            .iter()
            .any(|line| line.contains("group 63; a restart"))
    );
}

/// Regression: the supervisor continued with a store that no node could use.
#[tokio::test(flavor = "multi_thread")]
async fn supervisor_returns_a_failed_write_on_a_disk_with_space() {
    let [mut host] = start_hosts(&[(1, &[1])]).await;
    fail_wal_writes(host.store().group(1).await.unwrap().store()).unwrap();
    host.voter(1).await.propose([0]).await.unwrap_err();
    let failure = host.failure().await;
    assert!(failure.store_error().unwrap().is_fatal(), "{failure}");
}
