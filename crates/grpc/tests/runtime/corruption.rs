//! Rows that become corrupt while their node runs.

use std::fs::File;
use std::os::unix::fs::FileExt;

use raft_rocks_grpc::{Consistency, ErrorKind};

use crate::cluster::{Cluster, wait_for};
use crate::machine::{COUNTS, count};
use crate::operator::{REMEDY, end_of};
use crate::steady::{assert_fails, steady};

/// Returns a cluster of three in which node 3 has the row "x" in a corrupt SST file.
async fn cluster_with_corrupt_row() -> Cluster {
    let cluster = steady(3).formed().await;
    cluster.node(1).propose("x").await.unwrap();
    assert_eq!(count(cluster.node(3), "x").await, 1);

    let store = cluster.node(3).store().unwrap();
    let database = store.raw_database();
    let family = database.cf_handle(COUNTS).unwrap();
    database.flush_cf(&family).unwrap();

    let mut tables = database.live_files().unwrap();
    tables.retain(|table| table.column_family_name == COUNTS);
    assert!(!tables.is_empty());

    for table in tables {
        let path = database.path().join(table.name.trim_start_matches('/'));
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&[0xff; 8], 0).unwrap();
    }
    cluster
}

#[tokio::test]
async fn query_of_a_corrupt_row_fails_and_the_node_reports_it() {
    let cluster = cluster_with_corrupt_row().await;
    let node = cluster.node(3);

    let rows = node.rows(Consistency::Local).await.unwrap();
    let error = rows.get(COUNTS, "x").unwrap_err();

    assert_eq!(error.kind(), raft_rocks::ErrorKind::Corruption);
    wait_for(node, |status| status.is_corrupt).await;
    assert_fails(node.check_ready().await, ErrorKind::Unavailable, "corrupt");

    let refusal = node.check_ok_to_stop(2).await;
    assert_fails(
        refusal,
        ErrorKind::Unavailable,
        "node 3: its store is corrupt",
    );
    node.check_ok_to_stop(3).await.unwrap();
}

#[tokio::test]
async fn command_on_a_corrupt_row_stops_the_node_with_advice_that_works() {
    let mut cluster = cluster_with_corrupt_row().await;

    assert_eq!(cluster.node(1).propose("x").await.unwrap(), 2);

    assert_fails(end_of(&mut cluster, 3).await, ErrorKind::Corruption, REMEDY);
    std::fs::rename(cluster.dir(3), cluster.dir(9)).unwrap();
    assert_eq!(count(&cluster.start(3).await, "x").await, 2);
}
