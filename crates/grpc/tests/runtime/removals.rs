//! `remove` and `leave`.

use raft_rocks_grpc::{AdminClient, ErrorKind, NewMember, Party, Phase};
use raft_rocks_testkit::until;

use crate::cluster::{TICK, prepared, wait_for};
use crate::logging::warning;
use crate::operator::{SHORT_TIMEOUT, has, is_caught_up, member, stored_table, write};
#[cfg(target_os = "linux")]
use crate::operator::{bare_options, end_of, join_as_learner, small_disk, wait_for_removal};
use crate::steady::{assert_fails, form, steady};

/// Each node stops as soon as its call has returned, and the rest needs no election timeout.
#[tokio::test]
async fn learner_follower_and_leader_can_leave_but_not_the_last_voter() {
    let mut cluster = steady(3).formed().await;
    join_as_learner(&mut cluster, 4).await;

    for number in [4, 3, 1] {
        cluster.node(number).leave().await.unwrap();
        wait_for_removal(&mut cluster, number).await;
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
async fn removed_learner_follower_and_leader_stop_and_cannot_return_by_themselves() {
    let mut cluster = prepared(3).with_tls().formed().await;
    join_as_learner(&mut cluster, 4).await;

    for number in [4, 3, 1] {
        cluster.node(2).remove(number).await.unwrap();
        wait_for_removal(&mut cluster, number).await;

        cluster.start(number).await;
        wait_for_removal(&mut cluster, number).await;

        std::fs::remove_dir_all(cluster.dir(number)).unwrap();
        let empty = cluster.start(number).await;
        warning(&cluster.address(number), "call add on a member").await;
        assert_eq!(empty.status().phase, Phase::Empty);
    }
    cluster.wait_for_voters(&[2]).await;
}

/// Regression: after a scale-down, the node exited with `Removed` forever.
#[tokio::test]
async fn removed_number_returns_by_an_invitation_but_not_with_its_old_store() {
    let mut cluster = steady(4).with_tls().formed().await;
    let address = cluster.address(4);
    write(cluster.node(1), "x").await;
    cluster.node(4).leave().await.unwrap();
    wait_for_removal(&mut cluster, 4).await;
    std::fs::rename(cluster.dir(4), cluster.dir(9)).unwrap();

    let empty = cluster.start(4).await;
    warning(&address, "call add on a member").await;
    let added = cluster.node(2).add(NewMember::voter(&address)).await;
    assert_eq!(added.unwrap(), 4);
    assert!(has(&empty, "x").await);

    let tls = cluster.tls(Party::Node(4));
    let operator = AdminClient::connect(&cluster.address(1), tls.as_ref()).await;
    assert_eq!(
        operator.unwrap().status().await.unwrap().voters(),
        [1, 2, 3, 4]
    );

    cluster.kill(4).await;
    cluster.start_with(9, cluster.options(4)).await;
    assert_fails(end_of(&mut cluster, 9).await, ErrorKind::Replaced, "aside");
}

/// The table of node 3 says that the number 4 is retired, and only node 4 can send it a newer one.
#[tokio::test]
async fn member_that_has_missed_a_readmission_follows_the_readmitted_leader() {
    let mut cluster = steady(4).with_tls().formed().await;
    cluster.wipe(4).await;
    cluster.node(3).remove(4).await.unwrap();
    until("a pruned table", async || {
        (stored_table(cluster.node(3)).replicas.len() == 3).then_some(())
    })
    .await;
    cluster.kill(3).await;

    cluster.start(4).await;
    let invited = NewMember::voter(cluster.address(4));
    cluster.node(1).add(invited).await.unwrap();
    cluster.node(1).hand_over_to(4).await.unwrap();

    write(&cluster.start(3).await, "x").await;
    cluster.wait_for_voters(&[1, 2, 3, 4]).await;
}

#[tokio::test]
async fn voter_and_learner_that_were_down_learn_of_their_removal() {
    let mut cluster = steady(3).formed().await;
    join_as_learner(&mut cluster, 4).await;

    for number in [3, 4] {
        cluster.kill(number).await;
        cluster.node(2).remove(number).await.unwrap();
        cluster
            .start_with(number, bare_options(&cluster, number))
            .await;
        wait_for_removal(&mut cluster, number).await;
    }
}

/// Regression: the node asked that seed only under the Raft id of the former member.
#[tokio::test]
async fn node_learns_of_its_removal_from_a_new_member_at_a_known_address() {
    let mut cluster = steady(3).formed().await;
    cluster.kill(3).await;
    cluster.node(1).remove(3).await.unwrap();
    cluster.node(2).leave().await.unwrap();
    wait_for_removal(&mut cluster, 2).await;

    cluster.set_address(4, cluster.address(2));
    wait_for(&cluster.start(4).await, |status| status.voters() == [1, 4]).await;
    cluster.node(1).leave().await.unwrap();

    cluster.start(3).await;
    wait_for_removal(&mut cluster, 3).await;
}

/// The leader still takes node 3 for live, and nodes 1 and 2 could commit the removal.
///
/// Regression: the leader accepted it, and no majority remained.
#[tokio::test]
async fn removal_right_after_the_death_of_another_voter_has_no_effect() {
    let mut cluster = prepared(3).formed().await;
    cluster.node(1).hand_over_to(1).await.unwrap();
    let leader = cluster.node(1).with_timeout(100 * TICK);
    wait_for(&leader, |status| {
        is_caught_up(status, 2) && is_caught_up(status, 3)
    })
    .await;

    cluster.kill(3).await;
    leader.remove(2).await.unwrap_err();

    write(cluster.node(2), "x").await;
    assert_eq!(leader.status().voters(), [1, 2, 3]);
}

/// Regression: the removal succeeded, and all further commands failed for lack of space.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn removal_that_would_make_commits_depend_on_a_full_disk_is_refused() {
    let Some(disk) = small_disk() else { return };
    let mut cluster = steady(3);
    cluster.start(1).await;
    cluster.start(3).await;
    cluster.set_dir(2, disk.store());
    cluster.start(2).await;
    form(&cluster).await;

    disk.resize_to_leave(256 << 10).unwrap();
    let leader = cluster.node(1).with_timeout(SHORT_TIMEOUT);
    wait_for(&leader, |status| {
        let progress = member(status, 2).and_then(|member| member.progress.as_ref());
        progress.is_some_and(|progress| progress.is_disk_full)
    })
    .await;

    assert_fails(leader.remove(3).await, ErrorKind::Unavailable, "disk space");
    write(cluster.node(1), "x").await;

    // The full member itself can go.
    cluster.node(1).remove(2).await.unwrap();
    wait_for_removal(&mut cluster, 2).await;
}
