//! Another cluster whose nodes connect to this one, as after a mistake in an address.
//!
//! It has as many nodes, with the same ids, a much higher term, and clients that use the same keys.
//! None of its terms, leaders, votes, commands or entries may reach this cluster.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use raft_rocks_testkit::try_until;

use crate::admin::{self, Stats};
use crate::cluster::Cluster;
use crate::node::Flags;
use crate::proxy::Rule;

/// How far the foreign term is ahead. Elections in this cluster do not catch up during the fault.
const TERM_LEAD: u64 = 20;
const TICK_MS: u64 = 30;
const KEEP_ENTRIES: u64 = 200;

/// The other cluster.
pub struct ForeignCluster {
    cluster: Cluster,
}

impl ForeignCluster {
    /// Starts a cluster of the same size as `home`.
    pub(super) async fn start(home: &Cluster) -> Result<Self> {
        let flags = Flags::new(TICK_MS, KEEP_ENTRIES);
        let cluster = home.start_another(&flags).await;
        let cluster = cluster.context("starting the foreign cluster")?;
        Ok(ForeignCluster { cluster })
    }

    pub(super) fn size(&self) -> usize {
        self.cluster.nodes.len()
    }

    pub(super) fn clients(&self) -> Vec<SocketAddr> {
        self.cluster.clients()
    }

    /// Transfers leadership until the term is far above that of the nodes `home`, and returns it.
    pub(super) async fn raise_term(&self, home: &[(usize, Stats)]) -> Result<u64> {
        let highest =
            |stats: &[(usize, Stats)]| stats.iter().map(|(_, s)| s.term).max().unwrap_or(0);
        let goal = highest(home) + TERM_LEAD;
        loop {
            let leader = self.cluster.leader().await?;
            let term = highest(&self.cluster.stats().await);
            if term > goal {
                return Ok(term);
            }

            let next = (leader + 1) % self.size();
            let next = self.cluster.node(next)?.addresses.client.to_string();
            let leader = self.cluster.node(leader)?.addresses.client;
            // A transfer may fail; the loop repeats it.
            let _ = admin::execute(leader, &["RAFTTRANSFER", &next]).await;
        }
    }

    /// Redirects the traffic of each node to the node of `home` with the same id, or to the first.
    pub(super) async fn connect_to(&self, home: &Cluster, stats: &[(usize, Stats)]) -> Result<()> {
        let network = &self.cluster.network;
        for (to, foreign) in &self.cluster.stats().await {
            let same_id = stats.iter().find(|(_, stats)| stats.id == foreign.id);
            let (at, _) = same_id.or(stats.first()).context("no node responds")?;
            let peer = home.node(*at)?.addresses.peer;
            let from = (0..self.size()).filter(|from| from != to);
            network.set(from.map(|from| (from, *to)), Rule::Redirect(peer));
        }

        let before = network.redirected();
        let redirected = || async { (network.redirected() > before + 1).then_some(()) };
        Ok(try_until("nodes of the foreign cluster connect", redirected).await?)
    }

    /// Ends the redirection and waits until the cluster is healthy.
    pub(super) async fn disconnect(&mut self) -> Result<()> {
        self.cluster.heal()?;
        let healthy = self.cluster.wait_until_healthy().await;
        healthy.context("healing the foreign cluster")
    }
}
