//! The requests of the application: commands and queries.

use std::sync::Arc;

use bytes::Bytes;
#[cfg(feature = "metrics")]
use tokio::time::Instant;

use super::attempt::Call;
use super::retry::Effect;
use crate::error::{Error, Result};
use crate::mailbox::{AnyOutput, Consistency, Route};
use crate::query::Query;
use crate::shared::view::View;
use crate::status::Phase;

impl Call {
    /// Replicates a command, and returns the output of this node's machine.
    pub(crate) async fn propose(&self, command: Vec<u8>, route: Route) -> Result<AnyOutput> {
        #[cfg(feature = "metrics")]
        let started = Instant::now();
        let result = self.replicate(command.into(), route).await;

        #[cfg(feature = "metrics")]
        crate::metrics::record_proposal(&self.shared, started.elapsed(), &result);
        result
    }

    async fn replicate(&self, command: Bytes, route: Route) -> Result<AnyOutput> {
        // The node checks the size too, but an invalid command should not wait for a leader.
        check_command_len(command.len(), self.shared.options.node.command_bytes_max())?;

        // The command would wait in the mailbox until its timeout, while another member can serve.
        if let Some(reason) = self.shared.hang_reason() {
            return Err(self.shared.takes_no_commands(&reason));
        }

        let attempt = || self.propose_once(command.clone(), route);
        self.retry(Effect::AtMostOnce, attempt).await
    }

    /// Runs `query` on the node's thread.
    pub(crate) async fn query(
        &self,
        consistency: Consistency,
        query: Arc<dyn Query>,
    ) -> Result<()> {
        self.retry(Effect::Idempotent, || self.query_once(consistency, &query))
            .await
    }

    /// Waits until this node has applied `index`.
    pub(crate) async fn wait_for_index(&self, index: u64) -> Result<()> {
        let has_applied = |view: &View| {
            let mut raft = view.raft.iter();
            view.phase == Phase::Running && raft.any(|raft| raft.applied_index >= index)
        };

        let awaited = format!("the entry {index}");
        let mut views = self.shared.published.watch_view();
        self.wait(&awaited, async { drop(views.wait_for(has_applied).await) })
            .await
    }
}

fn check_command_len(len: usize, len_max: u64) -> Result<()> {
    if !(1..=len_max).contains(&(len as u64)) {
        return Err(Error::invalid(format!(
            "the command has {len} bytes; pass 1 to {len_max}"
        )));
    }
    Ok(())
}
