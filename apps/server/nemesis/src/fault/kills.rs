//! Killed processes. Data that was written but not synced survives in the page cache.

use anyhow::{Context as _, Result};

use super::Injector;

impl Injector<'_> {
    pub(super) async fn kill_leader(&mut self) -> Result<bool> {
        let leader = self.cluster.leader().await?;
        self.cluster.kill(leader).await?;
        self.wait_for_progress().await?;
        self.cluster.restart(leader)?;
        Ok(true)
    }

    pub(super) async fn kill_followers(&mut self) -> Result<bool> {
        let leader = self.cluster.leader().await?;
        let mut followers = self.others(leader);
        self.rng.shuffle(&mut followers);
        followers.truncate((self.node_count() - 1) / 2);
        for at in &followers {
            self.cluster.kill(*at).await?;
        }
        self.wait_for_progress().await?;
        for at in followers {
            self.cluster.restart(at)?;
        }
        Ok(true)
    }

    pub(super) async fn kill_all(&mut self) -> Result<bool> {
        for at in self.shuffled() {
            self.cluster.kill(at).await?;
        }
        self.cluster.restart_all()?;
        let waited = self.wait_for_progress().await;
        waited.context("after the restart of all nodes")?;
        Ok(true)
    }
}
