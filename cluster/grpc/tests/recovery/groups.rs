//! Hosts with several groups.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use raft_rocks_driver::recovery::{Obstacle, RecoveryError};
use raft_rocks_driver::{GroupId, NodeId};
use raft_rocks_testkit::until;

use crate::hosts::{COMMANDS, LOGGED, TestHost, corrupt_database, corrupt_entry, start_hosts};
use crate::starts::{start, with_store};

/// The amount by which the id of a node grows with each replacement of its store.
pub const REPLACED: u64 = 1_000_000_000;
/// The hosts of a group with three members.
pub const THREE: &[u64] = &[1, 2, 3];
const FIVE: &[u64] = &[1, 2, 3, 4, 5];

/// Starts a corrupt host, and returns why it keeps its store.
pub async fn obstacle(host: &mut TestHost) -> Obstacle {
    let timeout = std::mem::replace(&mut host.options.members_timeout, Duration::from_secs(2));
    host.start();
    host.options.members_timeout = timeout;
    let failure = host.failure().await;
    assert!(!host.was_replaced());
    match failure {
        RecoveryError::NotReplaced { obstacle, .. } => obstacle,
        other => panic!("{other}"),
    }
}

/// Corrupts the snapshot file of a running group, which no node reads by itself.
async fn corrupt_snapshot(host: &TestHost, group: u64) {
    let node = host.voter(group).await;
    let applied = node.status().await.unwrap().raft.applied;
    node.snapshot_now();
    until("a snapshot", async || {
        (node.status().await.ok()?.raft.first_index >= applied).then_some(())
    })
    .await;

    let files = fs::read_dir(host.dir.path().join("store/snapshots")).unwrap();
    let commands: Vec<u8> = (0..COMMANDS).collect();
    let mut corrupt = 0;
    for path in files.map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap_or_default();
        if let Some(at) = bytes
            .windows(commands.len())
            .position(|part| part == commands)
        {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
            corrupt += 1;
        }
    }
    assert!(corrupt > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_are_all_corrupt_heal_each_other() {
    let mut hosts = start_hosts::<3>(&[(0, THREE), (1, THREE), (7, THREE)]).await;
    for host in &mut hosts {
        host.stop().await;
    }

    for host in &mut hosts {
        // Each host loses other entries, so that two intact copies of each entry remain.
        corrupt_entry(host.dir.path(), 1, 3 * host.id);
        corrupt_entry(host.dir.path(), 7, 12 - host.id);
        host.start();
    }
    for host in &hosts {
        host.assert_complete(host.id).await;
        assert_eq!(host.store().repairs(), 1);
    }
}

/// Regression: hosts that could not open a corrupt group responded that they had no entries, which
/// was final.
#[tokio::test(flavor = "multi_thread")]
async fn host_that_cannot_read_one_group_supplies_the_others_and_is_asked_again() {
    let [mut first, mut second, mut third] = start_hosts(&[(41, THREE), (42, THREE)]).await;
    for host in [&mut first, &mut second, &mut third] {
        host.stop().await;
        corrupt_entry(host.dir.path(), 41, 3 * host.id);
    }
    corrupt_entry(third.dir.path(), 42, 3);

    // A group that is not started is not repaired.
    let origins = [&mut first, &mut second].map(|host| {
        let origin = host.groups.remove(&41).unwrap();
        host.start();
        origin
    });
    first.assert_complete(1).await;
    second.assert_complete(2).await;

    third.options.members_timeout = Duration::MAX;
    third.start();
    // Groups are repaired in the order of their ids.
    until("the repair of the second group", async || {
        let is_repair = |line: &String| line.contains(" of group 42 from ");
        LOGGED.lock().iter().any(is_repair).then_some(())
    })
    .await;

    for (host, origin) in [&mut first, &mut second].into_iter().zip(origins) {
        host.stop().await;
        host.groups.insert(41, origin);
        host.start();
    }
    for host in [&first, &second, &third] {
        host.assert_complete(host.id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_corrupt_hosts_are_replaced_only_when_every_group_can_spare_both() {
    let groups = [(1, FIVE), (2, FIVE), (3, &[1, 2, 3, 4][..])];
    let [mut first, mut second, third, fourth, _fifth] = start_hosts(&groups).await;
    first.stop().await;
    second.stop().await;
    let current = second.dir.path().join("store/db/CURRENT");
    let intact = fs::read(&current).unwrap();

    for host in [&mut first, &mut second] {
        corrupt_database(host.dir.path());
        // Only the record knows group 3 now.
        let origin = host.groups.remove(&3).unwrap();
        assert!(obstacle(host).await.awaited_group().is_some());
        host.groups.insert(3, origin);
    }

    // Once the second host has left group 3, it has a majority without both.
    fs::write(&current, intact).unwrap();
    second.start();
    let node = third.voter(3).await;
    until("the removal", async || {
        let _ = node.remove(2).await;
        node.membership().is_retired(2).then_some(())
    })
    .await;
    second.voter(1).await;
    second.store().destroy(3, |_| Ok(())).await.unwrap();
    second.groups.remove(&3);

    second.stop().await;
    corrupt_database(second.dir.path());
    first.start();
    second.start();
    first.assert_complete(REPLACED + 1).await;
    second.assert_complete(REPLACED + 2).await;
    assert_eq!(second.store().groups().await.unwrap(), [1, 2]);
    fourth.assert_complete(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_with_corruption_in_another_group_is_not_counted() {
    let [mut first, second, third] = start_hosts(&[(1, THREE), (2, &[2, 3])]).await;
    // Group 2 cannot spare the second host, which therefore serves with its corruption.
    second
        .store()
        .report(&raft_rocks_driver::Error::StateDiverged { index: 1 });
    first.stop().await;
    corrupt_database(first.dir.path());

    let is_only_third =
        |found: &Obstacle| matches!(found, Obstacle::NoMajority { intact, .. } if intact == &[3]);
    // On a slow machine the others may lack a leader at first.
    while !is_only_third(&obstacle(&mut first).await) {}
    assert_eq!(second.calls(), 1);
    second.assert_complete(2).await;
    third.assert_complete(3).await;
}

/// Regression: the store was set aside, although the group could not commit the join of its
/// replacement.
#[tokio::test(flavor = "multi_thread")]
async fn last_voter_of_a_zone_is_replaced_only_without_the_zones() {
    let [mut first, mut second, mut third] = start_hosts(&[(1, THREE)]).await;
    for host in [&mut first, &mut second] {
        host.stop().await;
        // Node 3 is the only voter of zone 8.
        host.commit_zones = [(NodeId(1), 7), (NodeId(2), 7), (NodeId(3), 8)].into();
        host.start();
    }
    first.assert_complete(1).await;
    third.stop().await;
    corrupt_database(third.dir.path());

    let expected = Obstacle::NoSecondZone {
        group: GroupId(1),
        intact: vec![NodeId(1), NodeId(2)],
    };
    let nodes = [first.voter(1).await, second.voter(1).await];
    let set_zones = |zones: &BTreeMap<NodeId, u64>| {
        for node in &nodes {
            node.set_commit_zones(zones.clone());
        }
    };

    let mut found = None;
    for _ in 0..10 {
        // A new leader reports only after a commit in its term, which the zones prevent.
        set_zones(&BTreeMap::new());
        first.assert_complete(1).await;
        set_zones(&first.commit_zones);
        // On a slow machine, reports may be late.
        if *found.insert(obstacle(&mut third).await) == expected {
            break;
        }
    }
    assert_eq!(found, Some(expected));

    set_zones(&BTreeMap::new());
    third.start();
    third.assert_complete(REPLACED + 3).await;
}

/// The third host loses its record, and restarts without group 2. That group cannot spare the host,
/// and must still prevent the replacement of its store.
#[tokio::test(flavor = "multi_thread")]
async fn lost_record_is_completed_with_groups_that_are_not_started() {
    let [_first, _second, mut third] = start_hosts(&[(1, THREE), (2, &[2, 3])]).await;
    third.stop().await;
    fs::remove_file(third.dir.path().join("member.toml")).unwrap();
    third.groups.remove(&2);
    third.start();
    third.assert_complete(3).await;

    third.stop().await;
    corrupt_database(third.dir.path());
    while obstacle(&mut third).await.awaited_group() != Some(GroupId(2)) {}
}

/// The background scrub is off, so only the stream can find the corruption.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_in_a_snapshot_for_a_follower_is_healed_in_place() {
    let [first, second, third, mut fourth] = start_hosts(&[(1, &[1, 2, 3, 4])]).await;
    fourth.stop().await;
    let node = first.voter(1).await;
    until("the leadership", async || {
        let _ = node.transfer_leader(1).await;
        (node.leader().leader == Some(NodeId(1))).then_some(())
    })
    .await;

    // The machine ignores the repeated command, but the stopped host falls behind.
    for _ in 0..5 {
        until("a write", async || node.propose([COMMANDS - 1]).await.ok()).await;
    }

    corrupt_snapshot(&first, 1).await;
    fourth.start();
    fourth.assert_complete(4).await;
    let storage = first.store().group(1).await.unwrap();
    until("an intact store", async || {
        storage.store().health().is_ok().then_some(())
    })
    .await;
    first.assert_complete(1).await;
    assert_eq!([first.calls(), second.calls(), third.calls()], [1; 3]);
}

/// The certificate of a removed node stays valid, so the members themselves have to refuse it.
#[tokio::test(flavor = "multi_thread")]
async fn removed_node_gets_no_entries() {
    let [first, second, mut third] = start_hosts::<3>(&[(1, THREE)]).await;
    third.stop().await;
    for node in [first.voter(1).await, second.voter(1).await] {
        until("the removal", async || {
            let _ = node.remove(3).await;
            node.membership().is_retired(3).then_some(())
        })
        .await;
    }

    corrupt_entry(third.dir.path(), 1, 3);
    assert_eq!(
        obstacle(&mut third).await,
        Obstacle::NotMember { group: GroupId(1) }
    );
}

/// Regression: an application that turned recovery on got an empty store, and created its cluster
/// again.
#[tokio::test(flavor = "multi_thread")]
async fn directory_of_a_store_is_refused() {
    let [mut host] = start_hosts(&[(1, &[1])]).await;
    host.stop().await;
    let dir = host.dir.path().to_owned();
    let plain = tempfile::tempdir().unwrap();
    fs::rename(dir.join("store"), plain.path()).unwrap();
    let supervised = std::mem::replace(&mut host.dir, plain);
    host.start();
    let failure = host.failure().await;
    assert!(
        matches!(failure, RecoveryError::UnsupervisedStore(_)),
        "{failure}"
    );

    fs::rename(host.dir.path(), dir.join("store")).unwrap();
    host.dir = supervised;
    host.start();
    host.assert_complete(1).await;
}

async fn assert_only_replica_lost(host: &mut TestHost) {
    // The first attempt must not make the host forget the group.
    for _ in 0..2 {
        host.start();
        let failure = host.failure().await;
        assert!(
            matches!(
                failure,
                RecoveryError::OnlyReplicaLost {
                    group: GroupId(1),
                    ..
                }
            ),
            "{failure}"
        );
    }
}

/// Regression: the initial member created its cluster again, without the data.
#[tokio::test(flavor = "multi_thread")]
async fn only_member_does_not_start_without_its_store() {
    let [mut host] = start_hosts(&[(1, &[1])]).await;
    host.stop().await;
    let store = host.dir.path().join("store");
    let away = host.dir.path().join("away");
    fs::rename(&store, &away).unwrap();
    assert_only_replica_lost(&mut host).await;
    assert!(!store.exists());
    raft_rocks::RaftStore::open_or_create(&store, host.options.store.clone()).unwrap();
    assert_only_replica_lost(&mut host).await;

    fs::remove_dir_all(&store).unwrap();
    fs::rename(&away, &store).unwrap();
    host.start();
    host.assert_complete(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn group_without_other_members_can_be_given_up_after_the_loss_of_its_store() {
    let [mut host, _second, _third] = start_hosts(&[(1, &[1]), (2, THREE)]).await;
    host.stop().await;
    fs::remove_dir_all(host.dir.path().join("store")).unwrap();
    let origin = host.groups.remove(&1).unwrap();

    with_store(&host.host, host.dir.path(), async |store| {
        let refused = start(store, 1, origin.clone()).await.map(drop).unwrap_err();
        assert!(
            matches!(
                refused,
                RecoveryError::OnlyReplicaLost {
                    group: GroupId(1),
                    ..
                }
            ),
            "{refused}"
        );
        store.destroy(1, |_| Ok(())).await.unwrap();
    })
    .await;

    host.start();
    host.assert_complete(REPLACED + 1).await;
    start(&host.store(), 1, origin)
        .await
        .unwrap()
        .shutdown()
        .await;
}

/// Regression: the option was accepted, although the remedies know only the default directory.
#[tokio::test(flavor = "multi_thread")]
async fn separate_snapshot_directory_is_refused() {
    let [mut host] = start_hosts(&[(1, &[1])]).await;
    host.stop().await;
    let snapshots = host.dir.path().join("elsewhere");
    host.options.store.snapshot_dir = Some(snapshots.clone());
    host.start();
    let failure = host.failure().await;
    assert_eq!(
        failure.kind(),
        raft_rocks_driver::ErrorKind::InvalidInput,
        "{failure}"
    );
    assert!(failure.to_string().contains("snapshot_dir") && !snapshots.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn group_ends_when_every_host_destroys_it() {
    let mut hosts = start_hosts::<3>(&[(1, THREE), (2, THREE)]).await;
    for host in &mut hosts {
        host.store().destroy(2, |_| Ok(())).await.unwrap();
        host.groups.remove(&2);
        host.stop().await;
        host.start();
    }
    for host in &hosts {
        host.assert_complete(host.id).await;
        assert_eq!(host.store().groups().await.unwrap(), [1]);
    }
}
