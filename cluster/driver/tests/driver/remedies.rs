//! The remedies in the texts of errors, followed literally. `docs/internals/testing.md` lists the
//! untested ones.

use std::fs;
use std::process::Command;

use raft::eraftpb::Entry;
use raft_rocks_driver::{
    Consistency, Error, GroupId, JoinOptions, Lane, MemberChange, MemberList, MembershipError,
    NodeId, NodeOptions, Origin, RequestError, Session, StartError, destroy_replica,
};

use crate::cluster::{
    Cluster, DEADLINE, TestNode, address, commands, forced_origin, retried, status_when, until,
};
use crate::machines::Journal;

/// Returns three nodes that have applied one command.
async fn three() -> Cluster {
    let cluster = Cluster::of(&[1, 2, 3]).await;
    cluster.propose("kept").await;
    cluster.agreed(1).await;
    cluster
}

/// Joins with this id from the directory and the address of node 3.
async fn join(cluster: &Cluster, id: Option<u64>) -> Result<TestNode, StartError> {
    let mut options = JoinOptions::default();
    options.id = id.map(NodeId);
    cluster
        .builder(3)
        .start(Origin::Join(vec![address(1), address(2)], options))
        .await
}

/// Joins in place of node 3, and waits until the new node is one of three voters and has the data.
async fn join_with_an_empty_directory(cluster: &Cluster, id: Option<u64>) {
    fs::remove_dir_all(cluster.dir(3)).unwrap();
    let number = id.unwrap_or(3);
    let members = MemberList::new([(1, address(1)), (2, address(2)), (number, address(3))]);
    let origin = Origin::Members(number.into(), members.unwrap());
    becomes_third_voter(cluster.builder(3).start(origin).await.unwrap()).await;
}

async fn becomes_third_voter(node: TestNode) {
    status_when(&node, "three members, all voters", |status| {
        let voters = status.raft.conf_state.get_voters();
        voters.contains(&node.id().0)
            && voters.len() == 3
            && status.raft.membership.nodes.len() == 3
    })
    .await;
    retried("a read", || node.read(Consistency::Linearizable)).await;
    assert_eq!(commands(&node).await[0], b"kept");
    node.halt().await;
}

/// Repeats a request until it fails for good, and returns why.
async fn refusal<T, F: Future<Output = Result<T, RequestError>>>(
    ask: impl Fn() -> F,
) -> RequestError {
    until("a refusal", async || {
        let error = ask().await.err().expect("a refusal");
        (!error.is_retryable()).then_some(error)
    })
    .await
}

#[tokio::test]
async fn stopped_node_opens_again_on_its_host_and_store() {
    let cluster = Cluster::empty();
    let host = cluster.builder(1).host().clone();
    let store = cluster.store(1);
    let builder = || host.builder(store.clone(), Journal::default(), NodeOptions::default());

    assert!(matches!(
        builder().unwrap().start(Origin::Existing).await,
        Err(StartError::NoIdentity)
    ));

    let node = builder()
        .unwrap()
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    retried("a proposal", || node.propose("kept")).await;
    assert!(matches!(builder(), Err(StartError::GroupInUse(GroupId(0)))));

    node.shutdown().await;
    let stopped = node.propose("refused").await.unwrap_err();
    assert!(matches!(stopped, RequestError::Stopped { .. }));
    assert!(matches!(
        builder().unwrap().start(Origin::Bootstrap(NodeId(1))).await,
        Err(StartError::HasIdentity(NodeId(1)))
    ));
    assert!(matches!(
        builder()
            .unwrap()
            .expect_id(2)
            .start(Origin::Existing)
            .await,
        Err(StartError::WrongId {
            stored: NodeId(1),
            ..
        })
    ));

    let node = builder()
        .unwrap()
        .expect_id(1)
        .start(Origin::Existing)
        .await
        .unwrap();
    retried("a read", || node.read(Consistency::Linearizable)).await;
    assert_eq!(commands(&node).await, [b"kept"]);
}

#[tokio::test]
async fn log_without_a_node_needs_an_empty_directory() {
    let cluster = Cluster::empty();
    let mut entry = Entry::default();
    entry.index = 1;
    entry.term = 1;
    cluster.store(1).append(&[entry]).unwrap();

    for origin in [Origin::Bootstrap(NodeId(1)), Origin::Existing] {
        let refused = cluster.builder(1).start(origin).await;
        assert!(matches!(refused, Err(StartError::NotEmpty)), "{refused:?}");
    }

    cluster
        .builder(2)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
}

#[tokio::test]
async fn store_without_the_options_of_the_driver_is_opened_again_with_them() {
    let cluster = Cluster::empty();
    let host = cluster.builder(1).host().clone();
    let start = async |options| {
        let store = raft_rocks::RaftStore::open_or_create(cluster.dir(2), options)?;
        let builder = host.builder(store.group(9)?, Journal::default(), NodeOptions::default())?;
        builder.start(Origin::Bootstrap(NodeId(1))).await
    };

    let options = raft_rocks::StoreOptions::default;
    let refused = start(options()).await.unwrap_err();
    assert_eq!(
        refused.kind(),
        raft_rocks_driver::ErrorKind::InvalidInput,
        "{refused}"
    );

    let node = start(raft_rocks_driver::store_options(options())).await;
    node.unwrap().shutdown().await;
}

/// Regression: the error also asked for a new id, which the member at the same address prevents.
#[tokio::test]
async fn restored_copy_joins_with_an_empty_directory_or_forces_a_cluster() {
    let mut cluster = three().await;
    cluster.halt(3).await;
    cluster.store(3).store().backup(cluster.dir(8)).unwrap();
    raft_rocks::RaftStore::restore(cluster.dir(8), cluster.dir(9)).unwrap();
    assert!(matches!(
        cluster.builder(9).start(Origin::Existing).await,
        Err(StartError::RestoredCopy(NodeId(3)))
    ));

    join_with_an_empty_directory(&cluster, None).await;
    cluster.shutdown().await;
    let forced = cluster.builder(9).start(forced_origin()).await.unwrap();
    retried("a proposal", || forced.propose("more")).await;
    assert_eq!(commands(&forced).await, [b"kept", b"more"]);
}

#[tokio::test]
async fn older_copy_joins_with_an_empty_directory() {
    let mut cluster = three().await;
    cluster.halt(3).await;
    let dir = cluster.dir(3);
    let copy = cluster.dir(9);
    let copy_to = |from, to| {
        let _ = fs::remove_dir_all(to);
        assert!(
            Command::new("cp")
                .arg("-r")
                .args([from, to])
                .status()
                .unwrap()
                .success()
        );
    };
    copy_to(&dir, &copy);

    cluster.reopen(3).await;
    // The leader must outlast node 3, to remember what it has acknowledged.
    let first = cluster.node(1);
    retried("a transfer", || first.transfer_leader(1)).await;
    cluster.propose("later").await;
    cluster.agreed(2).await;
    cluster.halt(3).await;

    for is_replaced in [false, true] {
        copy_to(&copy, &dir);
        let node = cluster.builder(3).start(Origin::Existing).await.unwrap();
        let cause = tokio::time::timeout(DEADLINE, node.stopped())
            .await
            .unwrap();
        match *cause {
            Error::AcknowledgedEntriesLost { .. } if !is_replaced => {}
            Error::StoreReplaced { .. } if is_replaced => {}
            _ => panic!("{cause}"),
        }
        // Regression: this error asked to open the node again.
        let stopped = node.propose("refused").await.unwrap_err().to_string();
        assert!(
            stopped.ends_with("join with an empty directory"),
            "{stopped}"
        );
        join_with_an_empty_directory(&cluster, None).await;
    }
}

#[tokio::test]
async fn new_member_without_state_gets_it_from_the_running_cluster() {
    let mut cluster = Cluster::of(&[1]).await;
    cluster.propose("kept").await;
    cluster
        .network
        .cut_lane(&address(1), &address(2), Lane::Snapshots);
    cluster.join(2, 1).await;
    cluster.halt(2).await;

    assert!(matches!(
        cluster.builder(2).start(forced_origin()).await,
        Err(StartError::NoState)
    ));

    cluster.heal();
    // The stream to the halted node would last until its timeout.
    cluster.halt(1).await;
    cluster.reopen(1).await;
    cluster.reopen(2).await;
    cluster.agreed(1).await;

    cluster.shutdown().await;
    let forced = cluster.builder(2).start(forced_origin()).await.unwrap();
    assert_eq!(commands(&forced).await, [b"kept"]);
}

/// Regression: the error only asked for a join, which opens the removed node again.
#[tokio::test]
async fn removed_node_joins_again_after_its_replica_is_deleted() {
    let mut cluster = three().await;
    let node = cluster.node(3);
    retried("the removal", || node.leave()).await;
    status_when(&node, "it knows", |status| status.removed).await;
    assert_eq!(
        refusal(|| node.propose("refused")).await,
        RequestError::Removed
    );

    cluster.halt(3).await;
    cluster.propose("at another node").await;
    destroy_replica(cluster.store(3), |_| Ok(())).unwrap();
    becomes_third_voter(join(&cluster, None).await.unwrap()).await;
}

#[tokio::test]
async fn node_with_a_new_store_joins_after_the_removal_of_its_member() {
    let mut cluster = three().await;
    cluster.halt(3).await;
    fs::remove_dir_all(cluster.dir(3)).unwrap();

    for (id, expected) in [
        (3, MembershipError::StoreMismatch(NodeId(3))),
        (4, MembershipError::AddressInUse(NodeId(3))),
    ] {
        let refused = join(&cluster, Some(id)).await.err();
        assert!(
            matches!(&refused, Some(StartError::Join(e)) if *e == expected.into()),
            "{refused:?}"
        );
    }

    let first = cluster.node(1);
    retried("the removal", || first.remove(3)).await;
    let retired = cluster.builder(3).node_info(3).unwrap();
    let refused = refusal(|| first.add_learner(retired.clone())).await;
    assert_eq!(refused, MembershipError::RetiredId(NodeId(3)).into());
    join_with_an_empty_directory(&cluster, Some(4)).await;
}

#[tokio::test]
async fn refused_changes_succeed_once_they_are_corrected() {
    let mut cluster = Cluster::of(&[1]).await;
    let node = cluster.node(1);
    let unknown = MembershipError::UnknownNode(NodeId(2)).into();
    let seen = node.status().await.unwrap().raft.conf_state;
    assert_eq!(refusal(|| node.promote(2)).await, unknown);

    let mut info = cluster.builder(2).node_info(0).unwrap();
    let refused = refusal(|| node.add_learner(info.clone())).await;
    assert_eq!(refused, MembershipError::InvalidId(NodeId(0)).into());
    info.id = NodeId(2);
    retried("a learner", || node.add_learner(info.clone())).await;
    cluster.join(2, 1).await;
    assert_eq!(refusal(|| node.transfer_leader(2)).await, unknown);

    let promote = |seen| node.change_membership_from(seen, vec![MemberChange::Promote(NodeId(2))]);
    assert_eq!(
        refusal(|| promote(&seen)).await,
        MembershipError::ConfigurationChanged.into()
    );
    let seen = node.status().await.unwrap().raft.conf_state;
    retried("the promotion", || promote(&seen)).await;
    retried("a transfer", || node.transfer_leader(2)).await;
}

#[tokio::test]
async fn refused_commands_succeed_once_they_are_corrected() {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(|options| {
        options.command_bytes_max = 4;
        options.forward_requests = false;
    });
    let cluster = cluster.start(&[1, 2]).await;

    let named = until("the name of the leader", async || {
        match cluster.follower().await.transfer_leader(1).await {
            Err(RequestError::NotLeader { leader }) => leader,
            _ => None,
        }
    });
    let leader = cluster.node(named.await.id.0);
    let too_large = leader.propose("abcdef").await;
    assert_eq!(too_large, Err(RequestError::TooLarge { bytes: 6, max: 4 }));

    let session = retried("a session", || leader.open_session()).await;
    let propose = async |sequence, part| {
        let session = Session {
            sequence,
            ..session
        };
        cluster.leader().await.propose_in(session, part).await
    };
    retried("the first part", || propose(2, "abc")).await;
    assert_eq!(
        refusal(|| propose(1, "def")).await,
        RequestError::StaleSequence
    );
    retried("the second part", || propose(3, "def")).await;
    assert_eq!(cluster.agreed(2).await.concat(), b"abcdef");
}

#[tokio::test]
async fn voter_leaves_once_the_silent_one_is_started_or_removed() {
    for removes in [false, true] {
        let mut cluster = Cluster::empty();
        // A busy machine must not let the request expire.
        cluster.adapt = Box::new(|options| options.peer.request_ticks = 1_000);
        let mut cluster = cluster.start(&[1, 2, 3]).await;
        let node = cluster.leader().await;
        let dead = node.id().0 % 3 + 1;
        cluster.halt(dead).await;
        cluster.propose("before").await;

        let refused = refusal(|| node.leave()).await;
        let RequestError::InvalidChange(MembershipError::NoLiveMajority { silent }) = &refused
        else {
            panic!("{refused}");
        };
        assert!(silent.contains(&NodeId(dead)), "{refused}");
        cluster.propose("refused").await;

        if removes {
            retried("the removal", || node.remove(dead)).await;
        } else {
            cluster.reopen(dead).await;
        }
        until("leaving", async || node.leave().await.ok()).await;
        // It keeps running: the others may need its vote until they know of the commit.
        cluster.nodes.remove(&node.id().0);
        cluster.propose("after").await;
    }
}

#[tokio::test]
async fn second_voter_is_added_as_a_learner_first() {
    let mut cluster = Cluster::of(&[1]).await;
    let node = cluster.node(1);
    let info = cluster.builder(2).node_info(2).unwrap();
    let refused = refusal(|| node.change_membership(vec![MemberChange::Voter(info.clone())])).await;
    assert_eq!(
        refused,
        MembershipError::NoLiveMajority {
            silent: vec![NodeId(2)]
        }
        .into()
    );

    retried("a learner", || node.add_learner(info.clone())).await;
    cluster.join(2, 1).await;
    retried("the promotion", || node.promote(2)).await;
    cluster.propose("after").await;
}

/// Regression: the error said "retry after an election", which no remaining node can start.
#[tokio::test]
async fn learner_of_a_lost_sole_voter_begins_a_new_cluster() {
    let mut cluster = Cluster::of(&[1]).await;
    let mut as_learner = JoinOptions::default();
    as_learner.promote = false;
    let learner = cluster
        .builder(2)
        .start(Origin::Join(vec![address(1)], as_learner));
    cluster.nodes.insert(2, learner.await.unwrap());
    cluster.propose("before the loss").await;
    cluster.agreed(1).await;
    cluster.halt(1).await;
    std::fs::remove_dir_all(cluster.dir(1)).unwrap();

    cluster.adapt = Box::new(|options| options.join_timeout = 20 * options.host.tick);
    until("the remedy", || async {
        let mut replacing = JoinOptions::default();
        replacing.replaces = Some(NodeId(1));
        let origin = Origin::Join(vec![address(2), address(9)], replacing);
        let refusal = cluster.builder(1).start(origin).await.err().unwrap();
        refusal
            .to_string()
            .contains("force a new cluster")
            .then_some(())
    })
    .await;

    cluster.adapt = Box::new(|_| {});
    cluster.halt(2).await;
    let forced = cluster.builder(2).start(forced_origin()).await;
    cluster.nodes.insert(2, forced.unwrap());
    cluster.join(3, 2).await;
    cluster.propose("after the loss").await;
    assert_eq!(cluster.agreed(2).await[0], b"before the loss");
}
