//! Decides when a running node with a damaged store stops for its repair.
//!
//! Invariants:
//! 1. The node stops only while intact voters are a majority of every configuration without it. A voter is
//!    intact if it reports no damage and has just served a linearizable read under another leader.
//! 2. A node reports its damage before it asks the others, so two nodes never count on each other.
//! 3. A damaged node does not stop as the leader: the driver hands over to an intact voter.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use raft_rocks::tools::describe;
use raft_rocks_driver::{Consistency, Node};
use raft_rocks_grpc::proto::StatusResponse;
use raft_rocks_grpc::{ClusterClient, Tls};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::instance::Instance;
use crate::kv::Machine;
use crate::replacement::{
    check_allowed, check_membership, check_replaceable, replaced_by_later_store,
};
use crate::settings::config::Settings;

/// How often the other members are asked.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time for a member to serve a read and return its status.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the same obstacle is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Waits until the store is damaged and the cluster can do without this node, at least until `earliest`.
/// Returns the damage.
pub async fn damaged_and_spare(
    settings: &Settings,
    instance: &Instance,
    earliest: Instant,
) -> Arc<str> {
    let (node, mut log) = (instance.node(), ObstacleLog::default());
    loop {
        let damage = instance.damage().await;
        let intact = intact_voters(node, settings.tls.as_ref()).await;
        match check_spare(settings, node, &intact).await {
            Ok(()) if Instant::now() >= earliest => return damage,
            Ok(()) => {}
            Err(e) => log.report(&damage, &e),
        }
        sleep(INTERVAL).await;
    }
}

/// Waits until the node was removed because a later store has replaced this one, and it can be replaced again.
pub async fn older_copy(settings: &Settings, instance: &Instance) -> Arc<str> {
    let replaced = replaced_by_later_store(instance.node(), settings.tls.as_ref()).await;
    let (replaced, mut log) = (replaced.to_string(), ObstacleLog::default());
    while let Err(e) = check_replaceable(settings).await {
        log.report(&replaced, &e);
        sleep(INTERVAL).await;
    }
    replaced.into()
}

/// Returns the status of the other voters that are intact, by ascending id.
async fn intact_voters(node: &Node<Machine>, tls: Option<&Tls>) -> Vec<StatusResponse> {
    let mut responses = JoinSet::new();
    let members = node.membership().nodes.into_iter();
    for member in members.filter(|member| member.id != node.id()) {
        let (tls, cluster_id) = (tls.cloned(), node.cluster_id());
        responses.spawn(timeout(RESPONSE_TIMEOUT, async move {
            let mut client = ClusterClient::connect(&member.address, tls).await.ok()?;
            // Proves that the member reaches a leader and has caught up.
            client.read(Consistency::Linearizable).await.ok()?;
            let status = client.status().await.ok()?;
            (status.id == member.id && status.cluster_id == cluster_id).then_some(status)
        }));
    }
    let responses = responses.join_all().await.into_iter().flatten().flatten();
    let mut intact: Vec<_> = responses.filter(is_intact_voter).collect();
    intact.sort_unstable_by_key(|status| status.id);
    intact
}

fn is_intact_voter(status: &StatusResponse) -> bool {
    let votes = status.voters.contains(&status.id) || status.voters_outgoing.contains(&status.id);
    votes && !status.damaged && Duration::from_millis(status.disk_stall_ms) < INTERVAL
}

/// Checks that the cluster continues without this node, and would accept it with a new store.
async fn check_spare(
    settings: &Settings,
    node: &Node<Machine>,
    intact: &[StatusResponse],
) -> anyhow::Result<()> {
    let record = check_allowed(settings)?;
    let own = node.status().await?.raft.conf_state;
    check_majority([own.get_voters(), own.get_voters_outgoing()], intact)?;
    let check =
        |status: &StatusResponse| check_membership(&record, &format!("node {}", status.id), status);
    intact.iter().try_for_each(check)
}

/// Checks invariant 1 for this node's configuration and for those of the others, which may be later ones.
fn check_majority(own: [&[u64]; 2], intact: &[StatusResponse]) -> anyhow::Result<()> {
    let ids: Vec<u64> = intact.iter().map(|status| status.id).collect();
    let others = intact
        .iter()
        .flat_map(|status| [&status.voters[..], &status.voters_outgoing[..]]);
    for voters in own.into_iter().chain(others) {
        let count = voters.iter().filter(|id| ids.contains(id)).count();
        ensure!(
            voters.is_empty() || 2 * count > voters.len(),
            "the intact voters {ids:?} are no majority of {voters:?}; start or add other members"
        );
    }
    ensure!(
        !intact.is_empty() && intact.iter().all(|status| ids.contains(&status.leader)),
        "no intact voter leads yet"
    );
    Ok(())
}

/// The last obstacle that was logged, and when.
#[derive(Default)]
struct ObstacleLog(Option<(String, Instant)>);

impl ObstacleLog {
    fn report(&mut self, damage: &str, obstacle: &anyhow::Error) {
        let obstacle = describe(obstacle.as_ref());
        let last = self.0.as_ref();
        if last.is_none_or(|(last, at)| *last != obstacle || at.elapsed() >= LOG_INTERVAL) {
            tracing::error!("the store is damaged: {damage}; it is not replaced: {obstacle}");
            self.0 = Some((obstacle, Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether node 1 may stop. Node 2 leads.
    fn is_spare(own: &[u64], voters: &[u64], outgoing: &[u64], intact: &[u64]) -> bool {
        let status = |id: &u64| StatusResponse {
            id: *id,
            leader: 2,
            voters: voters.to_vec(),
            voters_outgoing: outgoing.to_vec(),
            ..StatusResponse::default()
        };
        let intact: Vec<_> = intact.iter().map(status).collect();
        check_majority([own, &[]], &intact).is_ok()
    }

    #[test]
    fn node_is_spare_only_with_a_majority_of_every_configuration() {
        let stable = |voters: &[u64], intact: &[u64]| is_spare(voters, voters, &[], intact);
        assert!(!stable(&[1], &[]));
        assert!(!stable(&[1, 2], &[2]));
        assert!(stable(&[2], &[2]), "a learner");
        assert!(stable(&[1, 2, 3], &[2, 3]));
        assert!(!stable(&[1, 2, 3, 4], &[2, 3]));
        assert!(stable(&[1, 2, 3, 4, 5], &[2, 3, 4]));
        assert!(!stable(&[1, 2, 3, 4, 5], &[3, 4, 5]), "a damaged leader");
        let (old, new) = (&[1, 2, 3], &[1, 2, 4]);
        assert!(!is_spare(old, new, old, &[2, 3]));
        assert!(!is_spare(new, new, old, &[2, 4]));
        assert!(is_spare(old, new, old, &[2, 3, 4]));
    }
}
