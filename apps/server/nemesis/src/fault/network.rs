//! Partitions, delays and misdirected connections.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{ForeignCluster, Injector};
use crate::admin;
use crate::load::{Load, Plan};
use crate::proxy::{Direction, Rule, between};

/// Timeout for reads from a node that cannot respond.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Injector<'_> {
    fn cut(&mut self, directions: Vec<Direction>) {
        let rule = self.rng.choice([Rule::Cut, Rule::Stall]);
        let rule = rule.unwrap_or(Rule::Cut);
        self.cluster.network.set(directions, rule);
    }

    /// Returns whether the cut has blocked any traffic: two followers have almost none.
    async fn cut_during_progress(&mut self, directions: Vec<Direction>) -> Result<bool> {
        let before = self.cluster.network.blocked();
        self.cut(directions);
        self.wait_for_progress().await?;
        Ok(self.cluster.network.blocked() > before)
    }

    /// The old leader receives reads after the election of a new one, and must not serve them.
    pub(super) async fn cut_leader(&mut self) -> Result<bool> {
        let leader = self.cluster.leader().await?;
        let address = self.cluster.node(leader)?.addresses.client;
        let connection = admin::connect(address, READ_TIMEOUT).await?;
        let others = self.others(leader);

        self.cut(between(&[leader], &others));
        self.cluster.leader_other_than(leader).await?;
        self.wait_for_progress().await?;
        self.read_keys(connection, || Ok(())).await?;
        Ok(true)
    }

    pub(super) async fn cut_halves(&mut self) -> Result<bool> {
        let nodes = self.shuffled();
        let (minority, majority) = nodes.split_at((nodes.len() - 1) / 2);
        self.cut_during_progress(between(minority, majority)).await
    }

    pub(super) async fn cut_one_way(&mut self) -> Result<bool> {
        let node = self.leader_or_any().await?;
        let others = self.others(node).into_iter();
        let directions = if self.rng.bool() {
            others.map(|other| (node, other)).collect()
        } else {
            others.map(|other| (other, node)).collect()
        };
        self.cut_during_progress(directions).await
    }

    pub(super) async fn cut_bridge(&mut self) -> Result<bool> {
        let nodes = self.shuffled();
        let (_bridge, sides) = nodes.split_first().context("no nodes")?;
        let (left, right) = sides.split_at(sides.len() / 2);
        self.cut_during_progress(between(left, right)).await
    }

    /// Delays the messages of one node, or of all.
    pub(super) async fn slow_network(&mut self) -> Result<bool> {
        let by = Duration::from_millis(self.rng.u64(2..25));
        let node = self.leader_or_any().await?;
        let directions = if self.rng.bool() {
            between(&[node], &self.others(node))
        } else {
            let all = 0..self.node_count();
            all.flat_map(|at| between(&[at], &self.others(at)))
                .collect()
        };

        let before = self.cluster.network.delayed();
        self.cluster.network.set(directions, Rule::Delay(by));
        self.wait_for_progress().await?;
        Ok(self.cluster.network.delayed() > before)
    }

    pub(super) async fn connect_foreign_cluster(&mut self) -> Result<bool> {
        if self
            .foreign
            .as_ref()
            .is_none_or(|foreign| foreign.size() != self.node_count())
        {
            // The drop stops the old cluster before the new one starts.
            *self.foreign = None;
            *self.foreign = Some(ForeignCluster::start(self.cluster).await?);
        }
        let foreign = self.foreign.as_mut().context("no foreign cluster")?;

        let before = self.cluster.stats().await;
        let term = foreign.raise_term(&before).await?;
        let plan = Plan {
            clients: 3,
            think: Duration::from_millis(20),
            seed: self.rng.u64(..),
            prefix: self.load.plan.prefix.clone(),
        };
        let clients = Load::start(&plan, foreign.clients());

        foreign.connect_to(self.cluster, &before).await?;
        let progress = 2 * super::ACKNOWLEDGED_MIN;
        self.load.wait_for_acknowledged(progress).await?;
        let after = self.cluster.stats().await;
        foreign.disconnect().await?;
        clients.stop().await;

        let infected = after.iter().find(|(_, stats)| stats.term >= term);
        ensure!(
            infected.is_none(),
            "a node has term {term} of the foreign cluster: {infected:?}, before: {before:?}"
        );
        Ok(true)
    }
}
