//! Restarts, empty directories, `init` and `recover`.

use crate::cluster::Cluster;
use crate::machine::count;

/// Regression of an earlier driver: the first node created a second cluster on its new volume, and
/// the others joined that one when their volumes were replaced.
#[tokio::test]
async fn unchanged_options_keep_the_data_when_all_volumes_are_replaced() {
    let mut cluster: Cluster = Cluster::new(3).with_tls().formed().await;
    cluster
        .node(cluster.leader().await)
        .propose("x")
        .await
        .unwrap();

    for number in 1..=3 {
        cluster.wipe(number).await;
        cluster.start(number).await;
        cluster.wait_for_voters(&[1, 2, 3]).await;
    }

    assert_eq!(count(cluster.node(1), "x").await, 1);
}
