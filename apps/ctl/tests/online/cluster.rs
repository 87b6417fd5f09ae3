//! The runtime's test cluster, with the settings of these tests.

use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_grpc::{Machine, Node, Phase};
use raft_rocks_testkit::{DEADLINE, memory_dir, until};
use serde_json::json;

use crate::machines::Appender;

pub type Cluster<M = Appender> = TestCluster<M>;

/// Prepares a cluster, but starts no node.
pub fn prepared<M: Machine + Default>(size: u64) -> Cluster<M> {
    let mut cluster = TestCluster::new_in(memory_dir(), size, |_| M::default());
    cluster.set_options(|options| options.timeout(DEADLINE));
    cluster
}

/// Creates a cluster of the voters 1 to `size`, which publish addresses for their clients.
pub async fn cluster_of(size: u64) -> Cluster {
    let mut cluster = prepared(size);
    for number in 1..=size {
        let published = json!({ "client": client_address(number) });
        let options = cluster.options(number).metadata(published.to_string());
        cluster.start_with(number, options).await;
    }
    cluster.formed().await
}

/// Returns the address that a node publishes for its clients. The tool never connects to it.
pub fn client_address(number: u64) -> String {
    format!("node-{number}.example:7481")
}

/// Waits until a node is a member with a copy of the state.
pub async fn until_running<M>(node: &Node<M>) {
    until("a running node", async || {
        (node.status().phase == Phase::Running).then_some(())
    })
    .await;
}

/// Shuts all nodes down, and fails if one of them has failed.
pub async fn shut_down<M: Machine>(cluster: Cluster<M>) {
    for node in cluster.nodes().values() {
        node.shutdown().await.unwrap();
    }
}
