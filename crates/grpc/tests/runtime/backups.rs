//! Backups of running nodes.

use std::path::Path;

use raft_rocks::RaftStore;
use raft_rocks_grpc::{AdminClient, BackupProgress, ErrorKind, Node, Party};
use raft_rocks_testkit::{scratch, until};
use tokio::sync::Notify;

use crate::admin::connect;
use crate::cluster::Cluster;
use crate::machine::{Counter, count};
use crate::operator::noise;
use crate::proxy::{Proxy, Relay};
use crate::steady::{SHORT, assert_fails, begin, single, steady};

const STAGING_DIR: &str = "outgoing-backup";

/// Restores a backup of `former`, and starts a cluster of one on it.
async fn restored(former: &Cluster, backup: &Path) -> Cluster {
    let mut cluster = steady(1);
    RaftStore::restore(backup, cluster.dir(1)).unwrap();

    let status = former.node(1).status();
    let survivor = format!("{}/1", status.cluster.unwrap());
    let options = cluster.options(1).force_new_cluster(survivor);
    cluster.start_with(1, options).await;
    cluster
}

/// Writes more than all buffers between a node and a client hold.
async fn fill(node: &Node<Counter>) {
    for seed in 0..16 {
        node.propose(noise(seed, 1 << 20)).await.unwrap();
    }
}

fn is_empty(dir: &Path) -> bool {
    dir.read_dir().unwrap().next().is_none()
}

async fn wait_until_nothing_is_left(cluster: &Cluster, destination: &Path) {
    until("deleted files", async || {
        let is_staged = cluster.dir(1).join(STAGING_DIR).exists();
        (!is_staged && is_empty(destination)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn backup_of_a_lagging_member_fails_or_has_all_acknowledged_commands() {
    let cluster = steady(3).formed().await;
    let root = scratch().unwrap();
    let local = root.path().join("local");
    let remote = root.path().join("remote");
    let client = connect(&cluster, 3).await;

    cluster.isolate(3);
    cluster.node(1).propose("x").await.unwrap();
    let refused = cluster.node(3).with_timeout(SHORT).backup(&local).await;
    assert_fails(refused, ErrorKind::Unavailable, "");
    let refused = client.with_timeout(SHORT).backup(&remote, drop).await;
    assert_fails(refused, ErrorKind::Unavailable, "");
    assert!(is_empty(root.path()));

    cluster.heal();
    cluster.node(3).backup(&local).await.unwrap();
    client.backup(&remote, drop).await.unwrap();

    assert!(!cluster.dir(3).join(STAGING_DIR).exists());
    for backup in [local, remote] {
        let restored = restored(&cluster, &backup).await;
        assert_eq!(count(restored.node(1), "x").await, 1);
    }
}

/// Regression: such a backup succeeded, and failed only in the recovery.
#[tokio::test]
async fn empty_node_refuses_a_backup() {
    let mut cluster = steady(1);
    let node = cluster.start(1).await.with_timeout(SHORT);
    let client = connect(&cluster, 1).await.with_timeout(SHORT);
    let root = scratch().unwrap();

    let reason = "has no cluster yet";
    assert_fails(node.backup(&root).await, ErrorKind::Unavailable, reason);
    assert_fails(
        client.backup(&root, drop).await,
        ErrorKind::Unavailable,
        reason,
    );
    assert!(is_empty(root.path()));
}

#[tokio::test]
async fn progress_rises_to_the_size_and_a_used_destination_is_refused() {
    let (cluster, node) = single().await;
    fill(&node).await;
    let client = connect(&cluster, 1).await;
    let root = scratch().unwrap();

    let mut reports: Vec<BackupProgress> = Vec::new();
    let backup = client.backup(&root, |progress| reports.push(progress));
    backup.await.unwrap();

    let last = reports.last().unwrap();
    assert!(last.received_bytes >= 16 << 20, "{last:?}");
    assert_eq!(last.total_bytes, Some(last.received_bytes));
    assert!(reports.is_sorted_by_key(|progress| progress.received_bytes));

    assert_fails(
        client.backup(&root, drop).await,
        ErrorKind::InvalidInput,
        "empty",
    );
    assert_fails(node.backup(&root).await, ErrorKind::InvalidInput, "empty");
    restored(&cluster, root.path()).await;
}

#[tokio::test]
async fn interrupted_backup_leaves_no_files_on_either_side() {
    let (mut cluster, node) = single().await;
    fill(&node).await;
    let root = scratch().unwrap();
    let dir = root.path().join("backup");

    let proxy = Proxy::new(&[cluster.address(1)]).await;
    let client = AdminClient::connect(&proxy.address, None).await.unwrap();
    let has_begun = Notify::new();
    let notify = |progress: BackupProgress| {
        if progress.received_bytes > 0 {
            has_begun.notify_waiters();
        }
    };

    // The connection breaks.
    let cut = |progress: BackupProgress| {
        if progress.received_bytes > 0 {
            proxy.set_open_connections(Relay::Close);
        }
    };
    assert_fails(client.backup(&dir, cut).await, ErrorKind::Unavailable, "");
    wait_until_nothing_is_left(&cluster, root.path()).await;

    // The caller gives up.
    tokio::select! {
        biased;
        () = has_begun.notified() => {}
        result = client.backup(&dir, notify) => panic!("the backup has ended with {result:?}"),
    }
    wait_until_nothing_is_left(&cluster, root.path()).await;

    // The node stops while the caller takes no data.
    let mut backup = begin(client.backup(&dir, notify));
    tokio::select! {
        biased;
        () = has_begun.notified() => {}
        result = &mut backup => panic!("the backup has ended with {result:?}"),
    }
    assert!(cluster.dir(1).join(STAGING_DIR).exists());
    cluster.kill(1).await;
    assert!(!cluster.dir(1).join(STAGING_DIR).exists());

    backup.await.unwrap_err();
    assert!(is_empty(root.path()));
}

#[tokio::test]
async fn start_deletes_the_backup_that_a_crash_has_left() {
    let (mut cluster, node) = single().await;
    let staging = cluster.dir(1).join(STAGING_DIR);
    node.backup(staging.join("backup")).await.unwrap();

    cluster.restart(1).await;

    assert!(!staging.exists());
}

#[tokio::test]
async fn only_a_party_with_the_right_of_administration_gets_a_backup() {
    let mut cluster = steady(2).with_tls().formed().await;
    let root = scratch().unwrap();
    let tls = cluster.tls(Party::Node(2));
    let address = cluster.address(1);
    let client = AdminClient::connect(&address, tls.as_ref()).await.unwrap();

    cluster.node(1).remove(2).await.unwrap();
    cluster.kill(2).await;

    assert_fails(client.backup(&root, drop).await, ErrorKind::Removed, "");
    assert!(is_empty(root.path()));
    connect(&cluster, 1)
        .await
        .backup(&root, drop)
        .await
        .unwrap();
}

/// Regression: the member checked the right before it had learned of the removal.
#[tokio::test]
async fn lagging_member_gives_no_backup_to_a_removed_node() {
    let mut cluster = steady(4).with_tls().formed().await;
    let root = scratch().unwrap();
    let tls = cluster.tls(Party::Node(4));
    let address = cluster.address(3);
    let client = AdminClient::connect(&address, tls.as_ref()).await.unwrap();

    cluster.isolate(3);
    cluster.node(1).remove(4).await.unwrap();
    cluster.kill(4).await;

    // The status follows the request on its connection.
    let heal = async {
        client.status().await.unwrap();
        cluster.heal();
    };
    let (refused, ()) = tokio::join!(biased; client.backup(&root, drop), heal);

    assert_fails(refused, ErrorKind::Removed, "");
    assert!(is_empty(root.path()));
}

/// Regression: the shutdown returned while the backup kept the directory locked.
#[tokio::test]
async fn shutdown_waits_for_a_running_backup() {
    let (_cluster, node) = single().await;
    let root = scratch().unwrap();
    let store = node.store().unwrap();
    let pause = store.pause_reclaiming();

    let stop = async {
        until("a backup", async || (!is_empty(root.path())).then_some(())).await;
        let early = tokio::time::timeout(SHORT, node.shutdown()).await;
        drop(pause);
        early
    };
    let (backup, early) = tokio::join!(node.backup(root.path().join("backup")), stop);

    assert!(early.is_err(), "{early:?}");
    backup.unwrap();
}
