//! Changes of the membership.

use std::process::Command;

use raft_rocks_driver::{
    Error, JoinOptions, MemberChange, MembershipError, NodeId, Origin, RequestError, StartError,
};

use crate::cluster::{
    Cluster, DEADLINE, REPLACEMENT_ID_STEP, address, commands, retried, status_when, until,
};

#[tokio::test]
async fn new_member_gets_id_and_becomes_voter() {
    let cluster = Cluster::of(&[1]).await;
    for command in 0..30 {
        cluster.propose(&command.to_string()).await;
    }

    let builder = cluster.builder(9);
    let node = builder
        .start(Origin::Join(vec![address(1)], JoinOptions::default()))
        .await
        .unwrap();
    assert_eq!(node.id(), 2);
    let status = status_when(&node, "it is a voter", |status| {
        // The order of voters is undefined.
        status.raft.conf_state.get_voters().len() == 2
    });
    assert_eq!(
        status.await.raft.membership.node(2).unwrap().address,
        address(9)
    );
    retried("a proposal", || node.propose("from the newcomer")).await;
    assert_eq!(commands(&node).await.len(), 31);
}

#[tokio::test]
async fn join_by_follower_finds_leader() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    let follower = cluster.follower().await.id().0;
    cluster.propose("before").await;
    let node = cluster.join(4, follower).await;
    status_when(&node, "it is a voter", |status| {
        status.raft.conf_state.get_voters().contains(&4)
    })
    .await;
    cluster.agreed(1).await;
}

#[tokio::test]
async fn concurrent_joins_get_different_ids() {
    let cluster = Cluster::of(&[1]).await;
    let join = |id| {
        cluster
            .builder(id)
            .start(Origin::Join(vec![address(1)], JoinOptions::default()))
    };
    let (a, b) = tokio::join!(join(8), join(9));
    let mut ids = [a.unwrap().id(), b.unwrap().id()];
    ids.sort_unstable();
    assert_eq!(ids, [2, 3]);
}

#[tokio::test]
async fn empty_change_returns_at_once() {
    let cluster = Cluster::of(&[1]).await;
    let leader = cluster.leader().await;
    leader.change_membership(vec![]).await.unwrap();
}

#[tokio::test]
async fn leadership_is_transferred_on_request() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    retried("a transfer", || leader.transfer_leader(follower.id())).await;
    assert_eq!(leader.leader().leader, Some(follower.id()));

    // A follower forwards the request.
    retried("a transfer back", || leader.transfer_leader(leader.id())).await;
    assert_eq!(leader.leader().leader, Some(leader.id()));

    let refused = leader.transfer_leader(99).await;
    assert_eq!(
        refused,
        Err(MembershipError::UnknownNode(NodeId(99)).into())
    );
}

/// Regression: a node repeated its role with its new address, and a demotion repeated the old
/// address.
#[tokio::test]
async fn concurrent_changes_of_role_and_address_both_take_effect() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    let id = cluster.follower().await.id().0;
    let stored = cluster.node(id).membership().node(id).unwrap().clone();
    for round in 0..6 {
        cluster.halt(id).await;
        cluster.adapt = Box::new(move |options| options.context = vec![round]);
        let node = cluster.reopen(id).await;
        let leader = cluster.leader().await;
        retried("a read", || {
            node.read(raft_rocks_driver::Consistency::Linearizable)
        })
        .await;

        let change = [MemberChange::Learner, MemberChange::Voter][usize::from(round % 2)];
        // The node publishes its context at a tick, before or after the role changes.
        for _ in 0..round * 10 {
            cluster.propose("meanwhile").await;
        }
        retried("the role", || {
            leader.change_membership(vec![change(stored.clone())])
        })
        .await;
        status_when(&leader, "the context", |status| {
            status.raft.membership.node(id).unwrap().context == [round]
        })
        .await;
        let status = cluster.leader().await.status().await.unwrap().raft;
        assert_eq!(status.conf_state.get_voters().contains(&id), round % 2 == 1);

        retried("a repetition", || {
            leader.change_membership(vec![change(stored.clone())])
        })
        .await;
        let status = cluster.leader().await.status().await.unwrap().raft;
        assert_eq!(status.conf_state.get_voters().contains(&id), round % 2 == 1);
        assert_eq!(status.membership.node(id).unwrap().context, [round]);
    }
}

#[tokio::test]
async fn leader_transfers_leadership_at_shutdown() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| options.peer.election_ticks = 100);
    let mut cluster = cluster.start(&[1, 2, 3]).await;
    // A leader without a response knows no successor.
    cluster.propose("before").await;
    cluster.agreed(1).await;

    let leader = cluster.leader().await;
    let term = leader.leader().term;
    cluster.nodes.remove(&leader.id().0);
    leader.shutdown().await;
    let next = cluster.leader().await;
    // The election has begun while the old leader ran, and not after a timeout without it.
    assert!(leader.leader().term > term);
    assert_ne!(next.id(), leader.id());
    assert!(next.leader().term > term);
    cluster.propose("after").await;

    drop(leader);
    // The store is free.
    let stopped = (1 + 2 + 3) - cluster.nodes.keys().sum::<u64>();
    drop(cluster.store(stopped));
}

/// Regression: the successor dropped the removal, because it had not committed an entry of its term
/// yet.
#[tokio::test]
async fn leader_leaves_at_the_first_attempt() {
    let mut cluster = Cluster::empty();
    // A busy machine must not cause another election.
    cluster.adapt = Box::new(|options| options.peer.election_ticks = 150);
    let cluster = cluster.start(&[1, 2]).await;
    cluster.propose("before").await;
    cluster.leader().await.leave().await.unwrap();
}

#[tokio::test]
async fn node_leaves_even_as_leader() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    for left in [2, 1] {
        let leader = cluster.leader().await;
        cluster.propose("before").await;
        retried("leaving", || leader.leave()).await;
        cluster
            .nodes
            .remove(&leader.id().0)
            .unwrap()
            .shutdown()
            .await;
        let next = cluster.leader().await;
        let status = status_when(&next, "it has left", |status| {
            status.raft.membership.is_retired(leader.id())
        });
        assert_eq!(status.await.raft.conf_state.get_voters().len(), left);
        cluster.propose("after").await;
    }

    let last = cluster.leader().await;
    assert!(matches!(
        last.leave().await,
        Err(RequestError::InvalidChange(_))
    ));
    assert_eq!(cluster.agreed(4).await.len(), 4);
}

/// Two programs that each add a node for a lost one would add two.
#[tokio::test]
async fn conditional_change_is_refused_in_another_configuration() {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    let mut added = cluster.builder(4).node_info(4).unwrap();
    added.promote = false;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let seen = leader.status().await.unwrap().raft.conf_state;
    let add = || vec![MemberChange::Learner(added.clone())];
    retried("the first change", || {
        follower.change_membership_from(&seen, add())
    })
    .await;

    let refused = MembershipError::ConfigurationChanged;
    let mut other = added.clone();
    other.store_id = vec![9; 16];
    let add = || vec![MemberChange::Learner(other.clone())];
    for node in [&leader, &follower] {
        let second = until("a result", || async {
            let result = node.change_membership_from(&seen, add()).await;
            let is_retryable = matches!(&result, Err(e) if e.is_retryable());
            (!is_retryable).then_some(result)
        });
        assert_eq!(second.await, Err(refused.clone().into()));
    }

    // The order of the voters has no meaning.
    let mut seen = leader.status().await.unwrap().raft.conf_state;
    seen.mut_voters().reverse();
    let removal = || vec![MemberChange::Remove(NodeId(4))];
    retried("a removal", || {
        leader.change_membership_from(&seen, removal())
    })
    .await;
}

#[tokio::test]
async fn entry_is_committed_only_when_two_zones_have_it() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.peer.commit_zones = [(NodeId(1), 0), (NodeId(2), 0), (NodeId(3), 1)].into();
        options.peer.request_ticks = 10_000;
    });
    let cluster = cluster.start(&[1, 2, 3]).await;
    let first = cluster.node(1);
    retried("a transfer", || first.transfer_leader(1)).await;
    cluster.propose("before").await;
    cluster.agreed(1).await;

    cluster.network.isolate(&address(3));
    let leader = cluster.leader().await;
    let proposer = leader.clone();
    let proposal = tokio::spawn(async move { proposer.propose("meanwhile").await });
    let stored = status_when(&leader, "both nodes of a zone have the entry", |status| {
        let progress = status.raft.progress.iter();
        let matched = progress.filter(|node| node.matched == status.raft.last_index);
        status.raft.last_index > status.raft.applied && matched.count() == 2
    });
    let status = stored.await;
    assert!(status.raft.commit < status.raft.last_index);
    assert!(!proposal.is_finished());

    // Clearing the zones is the remedy for the loss of one.
    for id in [1, 2] {
        cluster.node(id).set_commit_zones([].into());
    }
    proposal.await.unwrap().unwrap();
}

/// Wipes the host `id`, and lets it join through `seed` in place of the member `lost`. Returns the
/// id of the new node.
async fn replaced(cluster: &mut Cluster, id: u64, seed: u64, lost: u64) -> Result<u64, StartError> {
    if let Some(node) = cluster.nodes.remove(&id) {
        node.halt().await;
    }
    std::fs::remove_dir_all(cluster.dir(id)).unwrap();
    let mut join = JoinOptions::default();
    join.replaces = Some(NodeId(lost));
    let node = cluster
        .builder(id)
        .start(Origin::Join(vec![address(seed)], join))
        .await?;
    let new = node.id().0;
    cluster.nodes.insert(id, node);
    Ok(new)
}

#[tokio::test]
async fn node_without_its_store_gets_a_new_id_and_its_former_role() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.propose("before").await;
    let leader = cluster.leader().await;
    let lost = cluster.follower().await.id().0;

    let mut id = lost;
    for _ in 0..2 {
        id = replaced(&mut cluster, lost, leader.id().0, id)
            .await
            .unwrap();
        status_when(&leader, "it is the third voter", |status| {
            let conf_state = &status.raft.conf_state;
            let voters = conf_state.get_voters();
            voters.contains(&id) && voters.len() == 3 && conf_state.get_voters_outgoing().is_empty()
        })
        .await;
        cluster.agreed(1).await;
    }
    assert_eq!(id, lost + 2 * REPLACEMENT_ID_STEP);
    assert_eq!(
        leader.membership().retired,
        [lost, lost + REPLACEMENT_ID_STEP]
    );

    cluster.nodes.remove(&lost).unwrap().shutdown().await;
    let reopened = cluster
        .builder(lost)
        .expect_id(lost)
        .start(Origin::Existing)
        .await
        .unwrap();
    assert_eq!(reopened.id(), id);

    retried("a removal", || leader.remove(id)).await;
    reopened.halt().await;
    let refused = replaced(&mut cluster, lost, leader.id().0, id)
        .await
        .unwrap_err();
    let expected = RequestError::from(MembershipError::RetiredId(NodeId(id)));
    assert!(matches!(refused, StartError::Join(e) if e == expected));
}

#[tokio::test]
async fn level_comes_into_force_with_the_last_upgrade_and_keeps_earlier_versions_out() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.adapt = Box::new(|options| options.level = 2);
    for id in 1..=3 {
        cluster.propose("before an upgrade").await;
        assert_eq!(cluster.leader().await.membership().level, 0);
        cluster.halt(id).await;
        cluster.reopen(id).await;
    }
    let leader = cluster.leader().await;
    status_when(&leader, "the level", |status| {
        status.raft.membership.level == 2
    })
    .await;

    let leader = leader.id().0;
    cluster.adapt = Box::new(|options| options.level = 1);
    let mut join = JoinOptions::default();
    join.id = Some(NodeId(4));
    let refused = cluster
        .builder(4)
        .start(Origin::Join(vec![address(leader)], join))
        .await;
    let expected = RequestError::from(MembershipError::EarlierVersion);
    assert!(matches!(refused, Err(StartError::Join(e)) if e == expected));
}

#[tokio::test]
async fn node_that_does_not_know_its_last_id_is_replaced() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let lost = cluster.follower().await.id().0;
    let last = lost + REPLACEMENT_ID_STEP;
    let mut replacement = cluster.builder(9).node_info(last).unwrap();
    replacement.replaces = Some(NodeId(lost));
    retried("an earlier replacement", || {
        let added = MemberChange::Voter(replacement.clone());
        leader.change_membership(vec![MemberChange::Remove(NodeId(lost)), added])
    })
    .await;
    status_when(&leader, "the joint configuration is left", |status| {
        let conf_state = &status.raft.conf_state;
        conf_state.get_voters().contains(&last) && conf_state.get_voters_outgoing().is_empty()
    })
    .await;

    let seed = leader.id().0;
    let id = replaced(&mut cluster, lost, seed, lost).await.unwrap();
    assert_eq!(id, lost + 2 * REPLACEMENT_ID_STEP);
}

#[tokio::test]
async fn running_member_is_not_replaced() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    let leader = cluster.leader().await.id().0;
    let running = cluster.follower().await.id().0;

    cluster.adapt = Box::new(|options| options.join_timeout = options.host.tick * 100);
    std::fs::create_dir(cluster.dir(9)).unwrap();
    let refused = replaced(&mut cluster, 9, leader, running)
        .await
        .unwrap_err();
    let expected = RequestError::from(MembershipError::StoreMismatch(NodeId(running)));
    assert!(matches!(refused, StartError::Join(e) if e == expected));
    assert_eq!(cluster.node(leader).membership().nodes.len(), 3);
}

#[tokio::test]
async fn older_copy_of_a_store_is_recognised() {
    let mut cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.propose("before").await;
    let id = cluster.follower().await.id().0;
    cluster.agreed(1).await;

    cluster.halt(id).await;
    let dir = cluster.dir(id);
    let copy = cluster.dir(9);
    let copied = Command::new("cp").arg("-r").args([&dir, &copy]).status();
    assert!(copied.unwrap().success());

    cluster.reopen(id).await;
    cluster.propose("after").await;
    cluster.agreed(2).await;
    cluster.halt(id).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();

    let node = cluster.reopen(id).await;
    let cause = tokio::time::timeout(DEADLINE, node.stopped())
        .await
        .unwrap();
    assert!(
        matches!(*cause, Error::AcknowledgedEntriesLost { .. }),
        "{cause}"
    );
    assert!(cause.is_corruption());

    // After a restart it would vote, perhaps for a node without the lost entries.
    cluster.halt(id).await;
    drop(node);
    let refused = cluster
        .builder(id)
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    assert!(refused.is_corruption(), "{refused}");
}

/// A packet has at most 256 changes. The leader would refuse a larger one, and the outcome would be
/// unknown.
#[tokio::test]
async fn follower_refuses_change_with_too_many_parts() {
    let cluster = Cluster::of(&[1, 2]).await;
    let changes = vec![MemberChange::Remove(NodeId(9)); 257];
    let refused = cluster.follower().await.change_membership(changes).await;
    assert_eq!(refused, Err(MembershipError::TooLarge.into()));
}

/// Regression: the call returned within the joint configuration, which the last voter could not
/// leave alone.
#[tokio::test]
async fn two_of_three_voters_can_stop_when_their_removal_has_succeeded() {
    for keeps_leader in [true, false] {
        let mut cluster = Cluster::of(&[1, 2, 3]).await;
        cluster.propose("A").await;
        // The end of the joint configuration takes longer than the stops.
        cluster
            .network
            .set_faults(raft_rocks_cluster_testkit::Faults {
                delay: crate::cluster::TICK,
                ..Default::default()
            });
        let leader = cluster.leader().await;
        let last = if keeps_leader {
            leader.clone()
        } else {
            cluster.follower().await
        };
        let removed = [1, 2].map(|offset| (last.id().0 + offset - 1) % 3 + 1);

        let changes = removed.map(|id| MemberChange::Remove(NodeId(id)));
        retried("the removal", || leader.change_membership(changes.to_vec())).await;
        for id in removed {
            cluster.halt(id).await;
        }

        retried("a proposal", || last.propose("B")).await;
    }
}
