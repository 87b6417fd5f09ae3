//! Operations of administrators: changes of members, leaders and flags, and restarts.

use anyhow::{Context as _, Result};
use raft_rocks_testkit::try_until;

use super::Injector;
use crate::admin::{self, StatsClient};
use crate::cluster::Exit;

impl Injector<'_> {
    /// Removes a node and wipes its disk. It joins again with a new id at its old address.
    pub(super) async fn replace_member(&mut self) -> Result<bool> {
        let removed = self.leader_or_any().await?;
        let address = self.cluster.node(removed)?.addresses.client.to_string();
        let voters = self.node_count() as u64 - 1;
        let other = self.rng.choice(self.others(removed));
        let other = self.cluster.node(other.context("no other node")?)?;
        let other = other.addresses.client;

        let client = StatsClient::default();
        let is_removed = || async {
            // The response may be lost with the leader, so the statistics tell the result.
            let _ = admin::execute(other, &["RAFTREMOVEPEER", &address]).await;
            let stats = client.stats(other).await?;
            (stats.voters == voters && stats.learners == 0).then_some(())
        };
        try_until("the member is removed", is_removed).await?;
        self.wait_for_progress().await?;

        self.cluster.wait_for_exit(removed, Exit::Success).await?;
        let highest_id = self.cluster.nodes.iter().map(|node| node.id).max();
        let node = self.cluster.nodes.get_mut(removed);
        node.context("unknown node")?.id = highest_id.unwrap_or(0) + 1;

        self.cluster.replace_store(removed)?;
        self.cluster.wait_until_healthy().await?;
        Ok(true)
    }

    /// Restarts a node with other addresses, as when its machine moves.
    pub(super) async fn move_node(&mut self) -> Result<bool> {
        let at = self.leader_or_any().await?;
        self.cluster.kill(at).await?;

        let addresses = self.cluster.free_addresses(at).await?;
        let node = self.cluster.nodes.get_mut(at);
        node.context("unknown node")?.addresses = addresses;
        self.cluster.restart(at)?;
        self.cluster.admin_client(at).await?.confirm_move().await?;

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
            let any = self.rng.usize(..self.node_count());
            let any = self.cluster.node(any)?.addresses.client;
            let address = self.cluster.node(to)?.addresses.client.to_string();

            let is_transferred = || async {
                // A transfer may fail under load; the next poll repeats it.
                let _ = admin::execute(any, &["RAFTTRANSFER", &address]).await;
                (self.cluster.current_leader().await == Some(to)).then_some(())
            };
            try_until("leadership is transferred", is_transferred).await?;
        }
        self.wait_for_progress().await?;
        Ok(true)
    }

    pub(super) async fn restart_one_by_one(&mut self) -> Result<bool> {
        self.restart_each(|_, _| Ok(())).await?;
        self.wait_for_progress().await?;
        Ok(true)
    }

    pub(super) async fn restart_with_other_flags(&mut self) -> Result<bool> {
        let original = self.cluster.node(0)?.flags.clone();
        self.restart_each(Self::change_flags).await?;
        self.wait_for_progress().await?;

        // Later faults need synced writes, and reads through every node.
        let restore_flags = |injector: &mut Self, at: usize| {
            let node = injector.cluster.nodes.get_mut(at);
            node.context("unknown node")?.flags = original.clone();
            Ok(())
        };
        self.restart_each(restore_flags).await?;
        Ok(true)
    }

    /// Restarts the nodes in random order, and calls `while_stopped` with the position of each.
    async fn restart_each(
        &mut self,
        while_stopped: impl Fn(&mut Self, usize) -> Result<()>,
    ) -> Result<()> {
        for at in self.shuffled() {
            self.cluster.terminate(at).await?;
            while_stopped(self, at)?;
            self.cluster.restart(at)?;
            self.cluster.wait_until_healthy().await?;
        }
        Ok(())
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
