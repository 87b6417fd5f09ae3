//! Corrupt and lost files. The node exits, and the operator starts it with an empty directory.

use anyhow::{Context as _, Result};
use raft_rocks_testkit::try_until;

use super::Injector;
use crate::admin;
use crate::cluster::Exit;
use crate::corruption::strike_data;

impl Injector<'_> {
    /// Corrupts the files of a node after `kill -9`. Returns whether its store had to be
    /// replaced: some parts of files contain nothing that it needs.
    pub(super) async fn corrupt_store(&mut self) -> Result<bool> {
        let at = self.leader_or_any().await?;
        let before = self.cluster.raft_id(at).await?;

        self.cluster.kill(at).await?;
        let strike = strike_data(self.cluster.node(at)?.dir(), self.rng)?;
        self.wait_for_progress().await?;

        self.cluster.restart(at)?;
        let scrubbed = self.wait_for_scrub(at).await;
        scrubbed.with_context(|| strike.to_string())?;
        let healthy = self.cluster.wait_until_healthy().await;
        healthy.with_context(|| strike.to_string())?;
        Ok(self.cluster.raft_id(at).await? != before)
    }

    /// Waits until a restarted node has read its whole store and knows of no corruption, which
    /// would otherwise appear during a later fault. Replaces the store if the node exits with an
    /// error instead.
    async fn wait_for_scrub(&mut self, at: usize) -> Result<()> {
        let address = self.cluster.node(at)?.addresses.http;
        let scrubbed = try_until("the node has checked its store", async || {
            if let Some(exit) = self.cluster.take_exited(at, Exit::Error).transpose() {
                return Some(exit.and_then(|_| self.cluster.replace_store(at)));
            }

            let metrics = admin::metrics(address).await?;
            let value = |name: &str| metrics.get(&format!("raft_rocks_server_{name}")).copied();
            // The first pass may begin in the middle.
            let is_intact = value("scrubs_total")? >= 2 && value("store_corrupt")? == 0;
            is_intact.then_some(Ok(()))
        });
        scrubbed.await?
    }
}
