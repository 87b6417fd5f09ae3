//! Nodes that should lead. raft-rs 0.7.0 lets voters refuse candidates with a lower priority, so
//! the driver does not pass priorities to it.

use crate::cluster::{Cluster, address, retried, until};

async fn with_priorities(priorities: [i64; 3]) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.adapt = Box::new(move |options| {
        let at = (1..).position(|id| address(id) == options.host.address);
        options.peer.priority = priorities[at.unwrap()];
    });
    cluster.start(&[1, 2, 3]).await
}

async fn leads(cluster: &Cluster, id: u64) {
    until("the preferred node leads", || async {
        (cluster.leader().await.id() == id).then_some(())
    })
    .await;
}

/// Regression: the others refused their votes, and the transfer only deposed the leader.
#[tokio::test]
async fn leadership_is_transferred_to_a_node_with_a_lower_priority() {
    let cluster = with_priorities([1, 1, 0]).await;
    for to in [1, 3] {
        retried("a transfer", || async {
            cluster.leader().await.transfer_leader(to).await
        })
        .await;
    }
}

#[tokio::test]
async fn leader_hands_over_to_the_running_node_with_the_highest_priority() {
    let mut cluster = with_priorities([-1, 0, 5]).await;
    leads(&cluster, 3).await;
    cluster.nodes.remove(&3).unwrap().shutdown().await;
    leads(&cluster, 2).await;
    cluster.propose("without node 3").await;
    cluster.reopen(3).await;
    leads(&cluster, 3).await;
}
