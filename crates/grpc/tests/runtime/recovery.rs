//! Directories that cannot restart, and `recover`.

use std::fs;

use raft_rocks::node::{DurableNode, NodeConfig, stored_node};
use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_grpc::{ErrorKind, NewMember, Node, Phase};
use raft_rocks_testkit::{small_files, until_blocking};

use crate::cluster::{Cluster, new_address, wait_for};
use crate::logging::warning;
use crate::machine::{COUNTS, Counter, count};
use crate::operator::{REMEDY, copy_dir, has, write};
use crate::steady::{assert_fails, steady};

async fn recover(cluster: &mut Cluster, number: u64) -> Node<Counter> {
    let node = Node::recover(cluster.dir(number), Counter, cluster.options(number))
        .await
        .unwrap();
    assert_eq!(node.status().voters(), [number]);
    cluster.nodes.insert(number, node.clone());
    node
}

fn open_storage(cluster: &Cluster) -> RaftMachineStorage {
    let mut options = small_files();
    options.column_families.push(COUNTS.into());
    RaftMachineStorage::open_or_create(cluster.dir(1), options).unwrap()
}

fn apply_and_close(mut node: DurableNode<Counter>, command: &str) {
    until_blocking("the lead", || {
        node.handle_readies(drop).unwrap();
        node.leading_term()
    });
    node.propose(command.as_bytes().to_vec()).unwrap();
    until_blocking("the outcome", || node.handle_readies(drop).unwrap().pop());

    let store = node.storage().store().clone();
    drop(node);
    store.close().unwrap();
}

#[tokio::test]
async fn recovered_cluster_admits_former_members_only_empty_and_not_if_removed() {
    let mut cluster = steady(4).formed().await;
    let former_id = cluster.node(1).status().cluster;
    cluster.wipe(4).await;
    cluster.node(2).remove(4).await.unwrap();
    write(cluster.node(1), "x").await;
    assert!(has(cluster.node(2), "x").await);
    for number in 1..=3 {
        cluster.stop(number).await;
    }

    cluster.customize = |options| options;
    assert_ne!(recover(&mut cluster, 2).await.status().cluster, former_id);
    cluster.start(3).await;
    warning(&cluster.addresses[&2], "belongs to another cluster").await;

    cluster.wipe(3).await;
    assert!(has(&cluster.start(3).await, "x").await);
    cluster.start(4).await;
    cluster.wait_for_removal(4).await;

    cluster.stop(2).await;
    cluster.start(2).await;
    cluster.wait_for_voters(&[2, 3]).await;
}

#[tokio::test]
async fn replacement_of_a_sole_voter_is_told_to_recover_the_learner() {
    let mut cluster: Cluster = Cluster::new(1).formed().await;
    write(cluster.node(1), "x").await;
    assert!(has(&cluster.join_as_learner(2).await, "x").await);
    cluster.wipe(1).await;
    wait_for(cluster.node(2), |status| status.leader.is_none()).await;

    cluster.seeds.push(cluster.addresses[&2].clone());
    let node = cluster.start(1).await;
    warning(&cluster.addresses[&1], "or recover it").await;
    assert_eq!(node.status().phase, Phase::Empty);

    cluster.stop(2).await;
    recover(&mut cluster, 2).await;
    assert!(has(&node, "x").await);
}

#[tokio::test]
async fn backup_restarts_at_no_address_but_is_recovered() {
    let mut cluster = steady(2).formed().await;
    let backup = cluster.dir(9);
    write(cluster.node(1), "x").await;
    cluster.node(1).store().unwrap().backup(&backup).unwrap();
    cluster.wipe(1).await;
    RaftStore::restore(backup, cluster.dir(1)).unwrap();

    assert_fails(
        cluster.attempt_start(1).await,
        ErrorKind::InvalidInput,
        REMEDY,
    );
    cluster.addresses.insert(1, new_address());
    assert_fails(
        cluster.attempt_start(1).await,
        ErrorKind::InvalidInput,
        REMEDY,
    );

    assert!(has(&recover(&mut cluster, 1).await, "x").await);
}

#[tokio::test]
async fn recover_refuses_a_missing_or_empty_store() {
    let cluster: Cluster = Cluster::new(1);
    for _ in ["missing", "empty"] {
        let result = Node::recover(cluster.dir(1), Counter, cluster.options(1)).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidInput);
        cluster
            .attempt_start(1)
            .await
            .unwrap()
            .stop()
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn store_passes_between_a_bare_node_and_the_runtime() {
    let mut cluster: Cluster = Cluster::new(1);
    let bare = DurableNode::bootstrap(
        open_storage(&cluster),
        NodeConfig::new("bare", 7),
        Counter,
        &[7],
    );
    apply_and_close(bare.unwrap(), "x");

    assert_fails(
        cluster.attempt_start(1).await,
        ErrorKind::InvalidInput,
        "Node::recover",
    );
    assert_eq!(
        recover(&mut cluster, 1).await.propose("x").await.unwrap(),
        2
    );
    cluster.stop(1).await;

    let storage = open_storage(&cluster);
    let stored = stored_node(&storage).unwrap().unwrap();
    let bare = DurableNode::restart(storage, NodeConfig::new(stored.cluster, stored.id), Counter);
    apply_and_close(bare.unwrap(), "x");

    assert_eq!(count(&cluster.start(1).await, "x").await, 3);
}

#[tokio::test]
async fn advice_for_a_corrupt_directory_works() {
    let mut cluster = steady(3).formed().await;
    write(cluster.node(1), "x").await;
    cluster.stop(3).await;
    fs::write(cluster.dir(3).join("db/CURRENT"), "corrupt").unwrap();

    assert_fails(
        cluster.attempt_start(3).await,
        ErrorKind::Corruption,
        REMEDY,
    );
    fs::rename(cluster.dir(3), cluster.dir(9)).unwrap();
    assert!(has(&cluster.start(3).await, "x").await);
}

#[tokio::test]
async fn older_copy_at_the_same_address_stops_with_the_advice() {
    let mut cluster = steady(2).formed().await;
    cluster.stop(2).await;
    copy_dir(&cluster.dir(2), &cluster.dir(9));
    write(&cluster.start(2).await, "x").await;
    cluster.wipe(2).await;

    copy_dir(&cluster.dir(9), &cluster.dir(2));
    cluster.start(2).await;
    assert_fails(cluster.end_of(2).await, ErrorKind::Corruption, REMEDY);
    assert_fails(
        cluster.attempt_start(2).await,
        ErrorKind::Corruption,
        REMEDY,
    );
}

/// Regression: a member that had lost its disk joined the removed node, which was still its seed,
/// and acknowledged commands that its own cluster never saw.
#[tokio::test]
async fn cluster_of_a_removed_node_admits_only_invited_nodes() {
    let mut cluster = steady(3).formed().await;
    cluster.node(2).leave().await.unwrap();
    cluster.wait_for_removal(2).await;
    let alone = recover(&mut cluster, 2).await;

    cluster.stop(1).await;
    cluster.wipe(3).await;
    let wiped = cluster.start(3).await;
    warning(&cluster.addresses[&3], "has formed another one").await;
    assert_eq!(wiped.status().phase, Phase::Empty);

    let invited = NewMember::voter(&cluster.addresses[&3]);
    assert_eq!(alone.add(invited).await.unwrap(), 3);
}
