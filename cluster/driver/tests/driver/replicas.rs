//! Replicas that are destroyed or lost, and the new ones in their places.

use raft_rocks::{RaftMachineStorage, RaftStore, SnapshotPayload};
use raft_rocks_driver::{
    Builder, Consistency, Error, JoinOptions, Lane, MembershipError, NodeId, Origin, RequestError,
    Session, StartError, destroy_replica,
};
use raft_rocks_testkit::assert_durable_node_refuses;

use crate::cluster::{
    CLUSTER_ID, Cluster, TestNode, address, commands, node_options, prepare, retried, status_when,
};
use crate::machines::{Durable, FAMILY};

const GROUP: u64 = 7;

async fn three() -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.group = GROUP;
    cluster.start(&[1, 2, 3]).await
}

fn destroy_group(cluster: &Cluster, id: u64) {
    let store = RaftStore::open_or_create(cluster.dir(id), cluster.store_options.clone());
    store.unwrap().destroy_group(cluster.group).unwrap();
}

/// Joins with the number, the directory and the address of node `id`.
async fn rejoin(cluster: &Cluster, id: u64) -> Result<TestNode, StartError> {
    let seeds = cluster.nodes.keys().copied().map(address).collect();
    let builder = cluster.builder(id);
    let mut options = JoinOptions::default();
    options.id = Some(NodeId(id));
    options.replaces = Some(NodeId(id));
    builder.start(Origin::Join(seeds, options)).await
}

/// Waits until the new node is one of three voters, and the old one is no member.
async fn assert_replaces(new: &TestNode, old: u64) {
    assert_ne!(new.id(), old);
    status_when(new, "three members, all voters", |status| {
        let voters = status.raft.conf_state.get_voters();
        voters.len() == 3 && voters.contains(&new.id().0) && status.raft.membership.is_retired(old)
    })
    .await;
}

/// Regression: the identity outlived its group. The node returned under its old id without log and
/// vote, and elected a leader that lacked a committed write.
#[tokio::test]
async fn destroyed_replica_returns_as_a_new_member() {
    let mut cluster = three().await;
    cluster.propose("A").await;
    cluster.agreed(1).await;

    // Node 2 misses "B", and node 3 loses it. Only the halted node 1 still has it.
    cluster.halt(2).await;
    cluster.propose("B").await;
    cluster.halt(1).await;
    cluster.halt(3).await;
    destroy_group(&cluster, 3);
    cluster.reopen(2).await;

    // Nodes 2 and 3 must not form a majority.
    cluster.adapt = Box::new(|options| options.join_timeout = 50 * options.host.tick);
    let refused = rejoin(&cluster, 3).await.map(|node| node.id());
    assert!(matches!(refused, Err(StartError::Join(_))), "{refused:?}");
    assert_eq!(cluster.node(2).leader().leader, None);

    // With node 1, the group has a leader that can replace node 3.
    cluster.adapt = Box::new(|_| {});
    cluster.reopen(1).await;
    let new = rejoin(&cluster, 3).await.unwrap();
    assert_replaces(&new, 3).await;
    cluster.nodes.insert(new.id().0, new);
    cluster.propose("C").await;
    assert_eq!(cluster.agreed(3).await.concat(), b"ABC");
}

/// Regression: the initial member began its log again and elected itself: two clusters acknowledged
/// writes.
#[tokio::test]
async fn destroyed_initial_member_does_not_create_its_cluster_again() {
    let mut cluster = Cluster::of(&[1]).await;
    let initial_members = cluster.node(1).membership().nodes;
    cluster.halt(1).await;
    destroy_group(&cluster, 1);

    let opened = cluster.builder(1).start(Origin::Existing).await.err();
    assert!(matches!(opened, Some(StartError::NoIdentity)), "{opened:?}");

    let created = cluster
        .builder(1)
        .start(Origin::BootstrapWith {
            id: NodeId(1),
            cluster_id: CLUSTER_ID,
            members: initial_members,
        })
        .await;
    assert!(matches!(created, Err(StartError::InvalidOption { .. })));
}

#[tokio::test]
async fn replica_leaves_a_store_and_comes_back() {
    let mut cluster = three().await;
    cluster.propose("A").await;
    let old = cluster.follower().await;
    retried("the removal", || old.leave()).await;
    cluster.halt(old.id().0).await;
    destroy_group(&cluster, old.id().0);
    let new = rejoin(&cluster, old.id().0).await.unwrap();
    assert_replaces(&new, old.id().0).await;
    retried("a read", || new.read(Consistency::Linearizable)).await;
    assert_eq!(commands(&new).await, [b"A"]);
}

/// Regression: the node became a fourth voter, so that one more failure stopped the cluster.
#[tokio::test]
async fn node_without_its_disk_replaces_the_member_with_its_number() {
    let mut cluster = three().await;
    cluster.halt(3).await;
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    for (id, promote) in [(Some(4), true), (None, false), (None, true)] {
        let mut fourth = JoinOptions::default();
        fourth.id = id.map(NodeId);
        fourth.promote = promote;
        let refused = cluster
            .builder(3)
            .start(Origin::Join(vec![address(1)], fourth))
            .await;
        let Err(StartError::Join(RequestError::InvalidChange(error))) = refused else {
            panic!("a second member at one address");
        };
        assert_eq!(error, MembershipError::AddressInUse(NodeId(3)));
    }

    let new = rejoin(&cluster, 3).await.unwrap();
    assert_replaces(&new, 3).await;
    cluster.nodes.insert(new.id().0, new);
    cluster.halt(1).await;
    cluster.propose("with two of three").await;
}

pub fn durable(cluster: &Cluster, id: u64) -> Builder<RaftMachineStorage, Durable> {
    let store = cluster.store(id);
    let mut options = node_options(id);
    (cluster.adapt)(&mut options);
    let machine = Durable::load(&store);
    let transport = cluster.network.endpoint(address(id));
    let builder = prepare(store, machine, transport, options).unwrap();
    let handle = builder.host().transport_handle();
    cluster.network.listen(address(id), handle);
    builder
}

const SESSION: Session = Session {
    client: 1,
    sequence: 1,
    since: 1,
};

/// Applies the first command of a session, and returns the machine's count.
async fn count_once(node: &raft_rocks_driver::Node<Durable>) -> u64 {
    retried("a proposal", || node.propose_in(SESSION, "x")).await;
    let count = || node.query(Consistency::Linearizable, |machine| machine.count);
    retried("a read", count).await
}

#[tokio::test]
async fn new_cluster_inherits_neither_data_nor_sessions() {
    let cluster = Cluster::empty();
    for _ in 0..2 {
        let node = durable(&cluster, 1)
            .start(Origin::Bootstrap(NodeId(1)))
            .await
            .unwrap();
        assert_eq!(count_once(&node).await, 1);
        node.halt().await;

        let interrupted = |_: &_| Err(std::io::ErrorKind::Interrupted.into());
        destroy_replica(cluster.store(1), interrupted).unwrap_err();
        let refused = durable(&cluster, 1)
            .start(Origin::Bootstrap(NodeId(1)))
            .await
            .err();
        assert!(matches!(refused, Some(StartError::LeftoverData)));
        let destroyed = destroy_replica(cluster.store(1), |empty| {
            let deleted = empty.batch().delete(FAMILY, "count").write();
            deleted.map_err(std::io::Error::other)
        });
        destroyed.unwrap();
        assert_eq!(cluster.store(1).store().groups().unwrap(), [0; 0]);
    }
}

#[tokio::test]
async fn new_member_does_not_serve_leftover_data() {
    let mut cluster = Cluster::empty();
    let old = durable(&cluster, 2)
        .start(Origin::Bootstrap(NodeId(2)))
        .await
        .unwrap();
    count_once(&old).await;
    old.halt().await;
    destroy_group(&cluster, 2);

    let _leader = durable(&cluster, 1)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    cluster
        .network
        .cut_lane(&address(1), &address(2), Lane::Snapshots);
    let new = durable(&cluster, 2).start(Origin::Join(vec![address(1)], JoinOptions::default()));
    let new = new.await.unwrap();
    let count = || new.query(Consistency::Stale, |machine| machine.count);
    assert_eq!(count().await, Err(RequestError::Dropped));

    cluster.heal();
    assert_eq!(retried("a read", count).await, 0);

    // A machine with its own storage would skip the snapshot.
    cluster.machine.stored = Some(100);
    let refused = rejoin(&cluster, 3).await.err();
    assert!(matches!(refused, Some(StartError::LeftoverData)));
}

/// Regression: with `alone_when_removed`, the copy became a writable cluster with old data, next to
/// the real one.
#[tokio::test]
async fn older_copy_of_a_replaced_store_never_starts_alone() {
    let mut cluster = three().await;
    cluster.adapt = Box::new(|options| options.alone_when_removed = true);
    cluster.halt(3).await;
    for copy in [8, 9] {
        let copied = std::process::Command::new("cp")
            .arg("-r")
            .args([cluster.dir(3), cluster.dir(copy)])
            .status();
        assert!(copied.unwrap().success());
    }
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    let new = rejoin(&cluster, 3).await.unwrap();
    assert_replaces(&new, 3).await;
    new.halt().await;

    // At another address it is a removed node.
    let elsewhere = cluster.builder(9).start(Origin::Existing).await.unwrap();
    status_when(&elsewhere, "the notice", |status| status.removed).await;
    elsewhere.halt().await;
    assert_eq!(
        cluster
            .builder(9)
            .start(Origin::Existing)
            .await
            .unwrap()
            .cluster_id(),
        CLUSTER_ID
    );

    // At the address of its successor it has to be replaced again.
    let builder = || cluster.builder_on(3, cluster.store(8), cluster.network.endpoint(address(3)));
    let cause = builder()
        .start(Origin::Existing)
        .await
        .unwrap()
        .stopped()
        .await;
    assert!(
        matches!(*cause, Error::StoreReplaced { by } if by == new.id()),
        "{cause}"
    );
    let refused = builder()
        .start(Origin::Existing)
        .await
        .map(drop)
        .unwrap_err();
    assert!(
        matches!(refused, StartError::Node(Error::StoreReplaced { .. })),
        "{refused}"
    );
}

/// Regression: `DurableNode::adopt` passed the driver's snapshot header to its machine as a part of
/// the state.
#[tokio::test]
async fn durable_node_refuses_a_group_of_the_driver() {
    let mut cluster = three().await;
    cluster.propose("A").await;
    cluster.halt(1).await;

    let mut options = cluster.store_options.clone();
    options.snapshot_payload = SnapshotPayload::Inline;
    let store = RaftStore::open(cluster.dir(1), options).unwrap();
    assert_durable_node_refuses(&store.group(GROUP).unwrap(), "raft-rocks-driver");
}
