//! The requests for a backup or a snapshot of this node.

use std::path::PathBuf;
use std::sync::Arc;

use raft_rocks_node::Backup;

use super::attempt::Call;
use super::retry::Effect;
use crate::error::{Error, Result};
use crate::mailbox::{Consistency, Task};
use crate::query::Barrier;

impl Call {
    /// Writes a backup with all commands that were acknowledged before the call to `dir`. The
    /// deadline covers only the wait for these commands, and for an earlier backup.
    pub(crate) async fn backup(&self, dir: PathBuf) -> Result<()> {
        let backups = &self.shared.store.backups;
        let turn = self.wait("an earlier backup", backups.take_turn()).await?;
        let backup = self.begin_backup().await?;
        self.shared.wait_for_backup(&backup).await?;

        let writing = self.shared.tasks.runtime.spawn_blocking(move || {
            let result = backup.write(dir);

            // The stop of the node waits for the turn, and then expects the store to be closed.
            drop(backup);
            drop(turn);
            result
        });
        match writing.await {
            Ok(result) => Ok(result?),
            Err(panic) => Err(Error::failed(panic.to_string())),
        }
    }

    /// Begins a backup once the node has all acknowledged commands.
    pub(crate) async fn begin_backup(&self) -> Result<Backup> {
        self.query(Consistency::Linearizable, Arc::new(Barrier))
            .await?;

        let begun = self.on_thread(|reply| Task::BeginBackup { reply }).await;
        begun.map_err(Error::without_effect)
    }

    /// Waits for a snapshot of the current state, and returns its index.
    pub(crate) async fn snapshot(&self) -> Result<u64> {
        let attempt = || self.on_thread(|reply| Task::Snapshot { reply });
        self.retry(Effect::AtMostOnce, attempt).await
    }
}
