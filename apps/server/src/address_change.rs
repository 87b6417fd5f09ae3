//! Tells the cluster the addresses of a member that was started with other ones than before.
//!
//! The log replicates the addresses. But the leader sends its messages to the old one until this node has reported to
//! it. If the leader has moved too, this node learns its address from any member that it finds at the address of the
//! log or of `--join`.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_rocks_driver::{Membership, Node};
use raft_rocks_grpc::{ClientError, ClusterClient, Tls};
use tokio::time::sleep;

use crate::kv::Machine;

/// Pause between two attempts, and between two checks of the result.
const PAUSE: Duration = Duration::from_secs(1);
/// Attempts after which the operator is told about `--join`.
const ATTEMPTS_LOGGED: u64 = 15;

/// The addresses with which this node was started.
#[derive(Clone, Debug)]
pub struct Published {
    /// The address for other nodes.
    pub address: String,
    /// The other addresses, encoded.
    pub context: Vec<u8>,
}

/// Publishes the addresses if the cluster has others. Returns when this node has seen the change.
pub async fn publish(
    node: Node<Machine>,
    published: Published,
    seeds: Vec<String>,
    tls: Option<Tls>,
) {
    let mut attempts = 0;
    while let Ok(status) = node.status().await {
        if !published.differs(&status.raft.membership, node.id()) {
            return;
        }
        attempts += 1;
        if attempts == 1 {
            let address = &published.address;
            tracing::info!("telling the other members the new addresses of this node, {address}");
        } else if attempts == ATTEMPTS_LOGGED {
            tracing::warn!(
                "the new addresses are not stored yet; if the other members have moved too, name one of \
                 their new peer addresses in --join"
            );
        }
        if status.raft.leader == 0 {
            let members = node.membership().nodes.into_iter();
            let others = members.filter(|member| member.id != node.id());
            let others = others.map(|member| member.address);
            // A seed is often a member, too.
            let addresses: BTreeSet<String> = others.chain(seeds.clone()).collect();
            for address in addresses {
                if let Err(e) = find(&node, &address, tls.clone()).await {
                    tracing::debug!("no member found at {address}: {e}");
                }
            }
            node.announce();
        } else if let Err(e) = node.publish_address().await {
            tracing::debug!("the new addresses are not stored: {e}");
        }
        sleep(PAUSE).await;
    }
}

/// Finds out which member has this address, and which new addresses of others it knows.
async fn find(node: &Node<Machine>, address: &str, tls: Option<Tls>) -> Result<(), ClientError> {
    let found = ClusterClient::connect(address, tls).await?.status().await?;
    if found.cluster_id != node.cluster_id() || found.id == node.id() {
        return Ok(());
    }
    node.learn_address(found.id, address);
    let known = node.membership();
    for member in found.members.iter().filter(|member| member.id != found.id) {
        let old = known.node(member.id).map(|known| &known.address);
        if old.is_some_and(|old| *old != member.address) {
            node.learn_address(member.id, &member.address);
        }
    }
    Ok(())
}

impl Published {
    /// Returns whether this node is a member with other addresses.
    fn differs(&self, membership: &Membership, id: u64) -> bool {
        let known = membership.node(id);
        known.is_some_and(|known| known.address != self.address || known.context != self.context)
    }
}
