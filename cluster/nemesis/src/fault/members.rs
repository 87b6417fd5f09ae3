//! Operations of administrators: changes of members, leaders and flags, and restarts.

use anyhow::{Context as _, Result};

use super::Injector;
use crate::admin::{self, StatsClient};
use crate::until;

impl Injector<'_> {
    /// Removes a node and wipes its disk. It joins again with a new id at its old address.
    pub(super) async fn replace_member(&mut self) -> Result<bool> {
        let removed = self.leader_or_any().await?;
        let address = self.cluster.node(removed)?.addresses.client.to_string();
        let voters = self.count() as u64 - 1;
        let other = self.rng.choice(self.others(removed));
        let other = self.cluster.node(other.context("no other node")?)?;
        let other = other.addresses.client;
        let client = StatsClient::default();
        let is_removed = || async {
            // The response may be lost with the leader, so the members decide.
            let _ = admin::execute(other, &["RAFTREMOVEPEER", &address]).await;
            let stats = client.stats(other).await?;
            (stats.voters == voters && stats.learners == 0).then_some(())
        };
        until("the member is removed", is_removed).await?;
        self.wait_for_progress().await?;
        self.cluster.kill(removed).await?;
        self.cluster.node(removed)?.wipe()?;
        self.cluster.restart(removed)?;
        self.cluster.wait_until_healthy().await?;
        Ok(true)
    }

    /// Restarts one node or all with other addresses, as when machines move.
    pub(super) async fn move_nodes(&mut self) -> Result<bool> {
        let nodes = self.one_or_all().await?;
        for at in &nodes {
            self.cluster.kill(*at).await?;
        }
        for at in &nodes {
            let addresses = self.cluster.free_addresses(*at).await?;
            let node = self.cluster.nodes.get_mut(*at);
            node.context("unknown node")?.addresses = addresses;
            self.cluster.restart(*at)?;
        }
        self.load.set_addresses(self.cluster.clients());
        self.cluster.wait_until_healthy().await?;
        self.wait_for_progress().await?;
        Ok(true)
    }

    pub(super) async fn transfer_leadership(&mut self) -> Result<bool> {
        for _ in 0..self.rng.usize(1..4) {
            let leader = self.cluster.leader().await?;
            let to = self.rng.choice(self.others(leader));
            let to = to.context("no other node")?;
            let any = self.rng.usize(..self.count());
            let any = self.cluster.node(any)?.addresses.client;
            let address = self.cluster.node(to)?.addresses.client.to_string();
            let is_transferred = || async {
                // A transfer may fail under load; the next poll repeats it.
                let _ = admin::execute(any, &["RAFTTRANSFER", &address]).await;
                (self.cluster.current_leader().await == Some(to)).then_some(())
            };
            until("leadership is transferred", is_transferred).await?;
        }
        self.wait_for_progress().await?;
        Ok(true)
    }

    pub(super) async fn restart_one_by_one(&mut self, changes_flags: bool) -> Result<bool> {
        let flags = self.cluster.node(0)?.flags.clone();
        for at in self.shuffled() {
            self.cluster.terminate(at).await?;
            if changes_flags {
                self.change_flags(at)?;
            }
            self.cluster.restart(at)?;
            self.cluster.wait_until_healthy().await?;
        }
        self.wait_for_progress().await?;
        if changes_flags {
            // Later faults need synced writes, and reads through every node.
            for at in self.shuffled() {
                self.cluster.terminate(at).await?;
                let node = self.cluster.nodes.get_mut(at);
                node.context("unknown node")?.flags = flags.clone();
                self.cluster.restart(at)?;
                self.cluster.wait_until_healthy().await?;
            }
        }
        Ok(true)
    }

    fn change_flags(&mut self, at: usize) -> Result<()> {
        let node = self.cluster.nodes.get_mut(at);
        let flags = &mut node.context("unknown node")?.flags;
        let durability = self.rng.choice(&["low", "medium", "high"]);
        flags.durability = durability.unwrap_or(&"high");
        flags.redirect = self.rng.choice(&["try", "forward"]).unwrap_or(&"forward");
        flags.tick_ms = self.rng.u64(20..40);
        Ok(())
    }
}
