//! Members whose entries the leader has compacted.

use std::slice;

use raft_rocks_grpc::{Consistency, Node, Options, Phase};
use raft_rocks_testkit::until;

use crate::cluster::{customize, new_address, prepared};
use crate::logging::OwnLines;
use crate::machine::{COUNTS, Counter, count};
use crate::operator::{has, noise, quick_elections, wait_until_running, write};
use crate::proxy::{Proxy, Relay};

const MIB: usize = 1 << 20;

fn short_log(options: Options) -> Options {
    quick_elections(options).node_config(|config| config.kept_entries = Some(5))
}

/// Applies commands until the node has compacted all entries that it has now, and the next one.
async fn compact_log(node: &Node<Counter>) {
    let next_index = node.status().raft.unwrap().last_index + 1;

    until("a compaction", async || {
        write(node, "filler").await;
        let first_index = node.status().raft.unwrap().first_index;
        (first_index > next_index).then_some(())
    })
    .await;
}

/// A single node compacts its log, and becomes a cluster. One of its new members then misses more
/// entries than the others keep.
#[tokio::test]
async fn joiner_and_lagging_member_receive_a_snapshot() {
    let mut cluster = prepared(1);
    customize(&mut cluster, short_log);
    let mut cluster = cluster.formed().await;
    cluster.node(1).propose("alone").await.unwrap();
    compact_log(cluster.node(1)).await;

    cluster.start(2).await;
    cluster.start(3).await;
    cluster.wait_for_voters(&[1, 2, 3]).await;
    assert_eq!(count(cluster.node(3), "alone").await, 1);

    cluster.kill(3).await;
    write(cluster.node(1), "missed").await;
    compact_log(cluster.node(1)).await;
    compact_log(cluster.node(2)).await;

    let lagging = cluster.start(3).await;
    assert!(has(&lagging, "missed").await);
    assert_eq!(count(&lagging, "alone").await, 1);
}

/// The connection to a joiner stays open, but swallows all data after a part of the snapshot.
#[tokio::test]
async fn interrupted_snapshot_is_sent_again() {
    let mut cluster = prepared(1);
    customize(&mut cluster, short_log);
    let mut cluster = cluster.formed().await;
    let large = noise(1, 3 * MIB);
    cluster.node(1).propose(large.clone()).await.unwrap();
    compact_log(cluster.node(1)).await;

    let listen = new_address();
    let proxy = Proxy::new(slice::from_ref(&listen)).await;
    proxy.set_new_connections(Relay::Slowly);
    cluster.set_address(2, proxy.address.clone());
    let options = cluster.options(2).listen_on(listen);
    let lines = OwnLines::record();
    let joiner = cluster.start_with(2, options).await;

    until("a part of the snapshot", async || {
        (proxy.client_bytes() > MIB).then_some(())
    })
    .await;
    assert_eq!(joiner.status().phase, Phase::Joining);
    proxy.set_open_connections(Relay::Nothing);
    proxy.set_new_connections(Relay::Everything);

    lines.wait_for("cannot send to node 2").await;
    wait_until_running(&joiner).await;
    let rows = joiner.rows(Consistency::Local).await.unwrap();
    assert!(rows.get(COUNTS, large).unwrap().is_some());
}
