//! Compares this node's clock with those of the other members. A leader with a wrong clock hands
//! over.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks_grpc::{AdminClient, Node, Tls};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::kv::{ClusterClock, Machine};
use crate::status::{NodeInfo, NodeStatus};

/// Time between two comparisons.
const PERIOD: Duration = Duration::from_secs(10);
/// Time between two comparisons until a majority has the same time. It is short, so that the nodes
/// agree before they can elect a leader.
const FAST_PERIOD: Duration = Duration::from_millis(200);
/// Comparisons that always use [`FAST_PERIOD`], because a node that has just started may not know
/// all members yet.
const FAST_COMPARISONS_MIN: u32 = 10;
/// Timeout for the answer of a member. A slow answer says little about its clock.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// A leader whose clock is wrong by so many milliseconds hands over.
const LEADER_ERROR_MS_MAX: u64 = 5_000;

/// Compares clocks over connections that it keeps.
pub struct ClockComparison {
    clock: Arc<ClusterClock>,
    node: Node<Machine>,
    tls: Option<Tls>,
    /// The connections to the members that answered the last comparison.
    clients: HashMap<u64, AdminClient>,
}

impl ClockComparison {
    pub fn new(clock: Arc<ClusterClock>, node: Node<Machine>, tls: Option<Tls>) -> Self {
        ClockComparison {
            clock,
            node,
            tls,
            clients: HashMap::new(),
        }
    }

    /// Returns the time of the cluster.
    pub fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.clock)
    }

    /// Compares the clocks until the future is dropped.
    pub async fn repeat(mut self) {
        for number in 1_u32.. {
            let is_urgent = number <= FAST_COMPARISONS_MIN || !self.clock.is_certain();
            sleep(if is_urgent { FAST_PERIOD } else { PERIOD }).await;

            let members_with_right_clock = self.compare().await;
            if self.clock.is_certain()
                && self.clock.ahead_ms().unsigned_abs() >= LEADER_ERROR_MS_MAX
            {
                self.hand_over(&members_with_right_clock).await;
            }
        }
    }

    /// Transfers this node's leadership to one of these members. Without a voter that has caught
    /// up, the node continues to lead with the cluster's time.
    async fn hand_over(&self, members: &[u64]) {
        let status = NodeStatus::from(self.node.status());
        let successor = status.members.iter().find(|member| {
            // Only a leader knows the progress.
            let is_caught_up = member
                .progress
                .as_ref()
                .is_some_and(|progress| progress.is_caught_up);
            member.is_voter && is_caught_up && members.contains(&member.id)
        });
        let Some(to) = successor.map(|member| member.id) else {
            return;
        };

        match self.node.hand_over_to(to).await {
            Ok(()) => tracing::warn!("this node's clock is wrong, so node {to} leads now"),
            Err(e) => tracing::warn!("this node's clock is wrong, but node {to} cannot lead: {e}"),
        }
    }

    /// Compares the clocks once, and returns the other members whose clocks are right.
    pub async fn compare(&mut self) -> Vec<u64> {
        let status = NodeStatus::from(self.node.status());

        // A node that replaces its store is listed twice, but has one clock.
        let mut members = status.members.clone();
        members.dedup_by_key(|member| member.id);

        let mut clients = std::mem::take(&mut self.clients);
        let mut answers = JoinSet::new();
        for member in members.iter().filter(|member| member.id != status.id) {
            let client = clients.remove(&member.id);
            let clock = Arc::clone(&self.clock);
            let member = member.clone();
            let tls = self.tls.clone();
            answers.spawn(async move {
                let answer = timeout(ANSWER_TIMEOUT, ahead_of(&clock, &member, client, tls));
                let (ahead, client) = answer.await.ok()??;
                Some((ahead, member.id, client))
            });
        }

        let mut ids = Vec::new();
        let mut ahead_of = Vec::new();
        for (ahead, id, client) in answers.join_all().await.into_iter().flatten() {
            ids.push(id);
            ahead_of.push(ahead);
            self.clients.insert(id, client);
        }

        // Only voters count for the size of a majority, because learners may be down for long.
        let voters = status.voter_count();
        self.clock.compare(&ahead_of, voters);

        ids.into_iter()
            .zip(ahead_of)
            .filter(|(_, ahead)| self.clock.is_right(*ahead))
            .map(|(id, _)| id)
            .collect()
    }
}

/// Returns the milliseconds by which this node's clock is ahead of a member's, and the connection
/// for the next comparison. Returns `None` if the request fails.
async fn ahead_of(
    clock: &ClusterClock,
    member: &NodeInfo,
    client: Option<AdminClient>,
    tls: Option<Tls>,
) -> Option<(i64, AdminClient)> {
    let client = match client.filter(|client| client.address() == member.address) {
        Some(client) => client,
        None => AdminClient::connect(&member.address, tls.as_ref())
            .await
            .ok()?,
    };

    // Assume that the member reads its clock in the middle of the round trip.
    let before = clock.own_ms();
    let theirs = client.status().await.ok()?.clock_ms;
    let own = before.midpoint(clock.own_ms());
    let theirs = i64::try_from(theirs).ok()?;
    Some((own - theirs, client))
}
