//! Directories that are replaced by their copies, and start at their old address.

use std::fs::{self, File};
use std::net::TcpListener;
use std::process::Command;

use raft_rocks_grpc::Phase;

use crate::cluster::{Cluster, TICK, prepared};
use crate::logging::warning;
use crate::operator::{assert_never, has, raft_id, write};

/// Stops a node, and replaces its directory by a copy under the same path.
async fn replace_by_copy(cluster: &mut Cluster, number: u64) {
    cluster.kill(number).await;
    let dir = cluster.dir(number);
    let copy = dir.with_added_extension("copy");

    let copied = Command::new("cp").arg("-a").args([&dir, &copy]).status();
    assert!(copied.unwrap().success());
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(copy, dir).unwrap();
}

/// Asserts that member 2 of two takes part in a write, also after a further restart.
async fn assert_runs_and_restarts(cluster: &mut Cluster) {
    write(cluster.node(2), "moved").await;

    let restarted = cluster.restart(2).await;
    assert_eq!(restarted.status().phase, Phase::Running);
    write(&restarted, "restarted").await;
    assert!(has(&restarted, "before").await);
}

#[tokio::test]
async fn copy_at_the_old_address_sends_nothing_until_its_move_is_confirmed() {
    let mut cluster = prepared(2).formed().await;
    write(cluster.node(2), "before").await;
    let id = raft_id(cluster.node(2));
    replace_by_copy(&mut cluster, 2).await;

    // A plain listener stands in for the only peer, at an address that the copy knows.
    cluster.kill(1).await;
    let peer = TcpListener::bind(cluster.address(1)).unwrap();
    let copy = cluster.start(2).await;
    warning(&cluster.address(2), "in another directory").await;
    assert_never(&copy, 60 * TICK, |status| status.phase != Phase::Moved).await;
    peer.set_nonblocking(true).unwrap();
    peer.accept().unwrap_err();
    drop(peer);

    // Neither a restart nor the calls of a peer confirm the move.
    cluster.start(1).await;
    let copy = cluster.restart(2).await;
    assert_never(&copy, 60 * TICK, |status| status.phase != Phase::Moved).await;
    assert_eq!(cluster.node(1).status().leader, None);

    copy.confirm_move().await.unwrap();
    assert_runs_and_restarts(&mut cluster).await;
    assert_eq!(raft_id(cluster.node(2)), id);
}

#[tokio::test]
async fn file_confirms_the_move_of_one_copy() {
    let mut cluster = prepared(2).formed().await;
    write(cluster.node(2), "before").await;
    replace_by_copy(&mut cluster, 2).await;
    assert_eq!(cluster.start(2).await.status().phase, Phase::Moved);

    let file = cluster.dir(2).join("move-confirmed");
    File::create_new(&file).unwrap();
    assert_eq!(cluster.restart(2).await.status().phase, Phase::Running);
    assert!(!file.exists());
    assert_runs_and_restarts(&mut cluster).await;

    replace_by_copy(&mut cluster, 2).await;
    assert_eq!(cluster.start(2).await.status().phase, Phase::Moved);
}

/// The original may have gained members since the copy, so the copy must not keep its cluster's id.
#[tokio::test]
async fn copy_of_a_sole_member_at_the_old_address_keeps_its_data_in_another_cluster() {
    let mut cluster = prepared(1).formed().await;
    cluster.node(1).propose("x").await.unwrap();
    let former = cluster.node(1).status().cluster;
    replace_by_copy(&mut cluster, 1).await;

    let copy = cluster.start(1).await;

    let status = copy.status();
    assert_eq!(status.phase, Phase::Running);
    assert_ne!(status.cluster, former);
    assert_eq!(copy.propose("x").await.unwrap(), 2);
    assert_eq!(cluster.restart(1).await.status().cluster, status.cluster);
}
