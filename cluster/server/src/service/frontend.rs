//! Requests to the cluster with retries, for the Redis protocol and HTTP alike.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_rocks_driver::{Consistency, Node, NodeInfo, RaftStatus, RequestError};
use tokio::time::timeout_at;

use crate::kv::{
    ClusterClock, Condition, DueKeys, Machine, Operation, OperationResult, decode_results, encode,
    encode_transaction,
};
use crate::service::leader_view::{LeaderClient, LeaderView};
use crate::settings::config::{ReadConsistency, Redirect, Settings};
use crate::telemetry::metrics::{DriverMetrics, Proposals};

/// Time for the last attempt after the timeout of a request. A refusal takes much less.
const GRACE: Duration = Duration::from_millis(250);
/// Pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// An error of a request to the cluster.
#[derive(Debug, thiserror::Error)]
pub enum FrontendError {
    /// This node is not the leader and does not forward requests. Nothing was changed.
    #[error("this node is not the leader; {}", match .0 {
        Some(leader) => format!("ask node {}", leader.id),
        None => "no leader is known, retry after an election".to_owned(),
    })]
    NotLeader(Option<Box<NodeInfo>>),
    /// The driver's error.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The operations were applied, but their results cannot be read.
    #[error("the change was applied, but its result is lost{}",
        .0.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default())]
    ResultLost(Option<String>),
    /// The transaction exceeds a limit.
    #[error("{0}; nothing was changed")]
    TooLarge(String),
}

/// The part of a transaction that was applied.
#[derive(Debug)]
pub struct Branch {
    /// Whether all conditions held.
    pub is_taken: bool,
    /// One result for each of its operations.
    pub results: Vec<OperationResult>,
}

/// A node with the settings for its clients.
pub struct Frontend {
    node: Node<Machine>,
    settings: Arc<Settings>,
    started: Instant,
    proposals: Proposals,
    driver_metrics: DriverMetrics,
    clock: Arc<ClusterClock>,
    leader: LeaderClient,
    /// The start of the last successful purge for a read; locked during a purge.
    last_purge: tokio::sync::Mutex<Option<Instant>>,
}

impl Frontend {
    /// Creates the frontend of a node.
    pub fn new(
        node: Node<Machine>,
        settings: Arc<Settings>,
        clock: Arc<ClusterClock>,
        driver_metrics: DriverMetrics,
    ) -> Self {
        Frontend {
            node,
            leader: LeaderClient::new(settings.tls.clone()),
            settings,
            started: Instant::now(),
            proposals: Proposals::default(),
            driver_metrics,
            clock,
            last_purge: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the node.
    pub fn node(&self) -> &Node<Machine> {
        &self.node
    }

    /// Returns the node's settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the time of the cluster.
    pub fn clock(&self) -> &ClusterClock {
        &self.clock
    }

    /// Returns the leader's view of the members; `None` without a leader or a response.
    pub async fn leader_view(&self, status: &RaftStatus) -> Option<LeaderView> {
        self.leader.view(status).await
    }

    /// Returns the time since the node has started to serve clients.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the metrics of the node's driver.
    pub fn driver_metrics(&self) -> &DriverMetrics {
        &self.driver_metrics
    }

    /// Returns the metrics of the clients' changes.
    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Applies operations as one command and returns one result each.
    ///
    /// # Errors
    /// [`FrontendError`]; after [`RequestError::OutcomeUnknown`] they may have been applied.
    pub async fn execute(
        &self,
        operations: &[Operation],
    ) -> Result<Vec<OperationResult>, FrontendError> {
        let results = self.propose(encode(operations), self.deadline()).await?;
        if results.len() != operations.len() {
            return Err(FrontendError::ResultLost(None));
        }
        Ok(results)
    }

    /// Applies operations as one command if all conditions hold, and others if not.
    ///
    /// # Errors
    /// As [`execute`](Self::execute).
    pub async fn execute_if(
        &self,
        conditions: &[Condition],
        operations: &[Operation],
        otherwise: &[Operation],
        deadline: Instant,
    ) -> Result<Branch, FrontendError> {
        let command = encode_transaction(conditions, operations, otherwise);
        let mut results = self.propose(command, deadline).await?;
        if let [OperationResult::Failed(problem)] = &results[..] {
            return Err(FrontendError::TooLarge(problem.clone()));
        }

        // The first result tells whether the conditions held.
        let is_taken = results.first() == Some(&OperationResult::Done);
        let applied = if is_taken { operations } else { otherwise };
        if results.len() != applied.len() + 1 {
            return Err(FrontendError::ResultLost(None));
        }
        Ok(Branch {
            is_taken,
            results: results.split_off(1),
        })
    }

    /// Proposes a command with retries, records its metrics, and decodes its results.
    async fn propose(
        &self,
        command: Vec<u8>,
        deadline: Instant,
    ) -> Result<Vec<OperationResult>, FrontendError> {
        let start = Instant::now();
        let propose = || self.node.propose(command.clone());
        let applied = self.retry_until(deadline, propose).await;
        match &applied {
            Ok(_) => self.proposals.latencies.observe(start.elapsed()),
            Err(_) => self.proposals.count_failure(),
        }

        let output = applied?.output.ok_or(FrontendError::ResultLost(None))?;
        let results = decode_results(&output);
        results.map_err(|e| FrontendError::ResultLost(Some(e.to_string())))
    }

    /// Reads this node's state machine with the configured consistency.
    ///
    /// # Errors
    /// [`FrontendError`].
    pub async fn query<R, Q>(&self, query: impl Fn() -> Q) -> Result<R, FrontendError>
    where
        R: Send + 'static,
        Q: FnOnce(&Machine) -> R + Send + 'static,
    {
        match self.consistency() {
            Some(consistency) => self.query_with(consistency, self.deadline(), query).await,
            None => Err(self.not_leader().await),
        }
    }

    /// Reads this node's state machine.
    ///
    /// # Errors
    /// [`FrontendError`].
    pub async fn query_with<R, Q>(
        &self,
        consistency: Consistency,
        deadline: Instant,
        query: impl Fn() -> Q,
    ) -> Result<R, FrontendError>
    where
        R: Send + 'static,
        Q: FnOnce(&Machine) -> R + Send + 'static,
    {
        let due_keys = match consistency {
            Consistency::Stale => DueKeys::Hidden,
            _ => DueKeys::Shown,
        };
        let now = self.clock.now();
        let started = Instant::now();
        let run = async || {
            let result = self.retry_until(deadline, || {
                let query = query();
                let query = move |machine: &Machine| machine.query_at(now, due_keys, query);
                self.node.query(consistency, query)
            });
            result.await.map_err(without_effect)
        };

        let first = run().await?;
        if !first.has_met_due_key || due_keys == DueKeys::Hidden {
            return Ok(first.result);
        }

        // All later reads on all nodes must agree that the key has expired, so it expires in the
        // state first.
        self.purge_after(started, deadline).await?;
        Ok(run().await?.result)
    }

    /// Advances the state's time, unless another request has done so after `started`.
    async fn purge_after(&self, started: Instant, deadline: Instant) -> Result<(), FrontendError> {
        let last_purge = timeout_at(deadline.into(), self.last_purge.lock()).await;
        let mut last_purge = last_purge.map_err(|_| RequestError::Dropped)?;
        if last_purge.is_some_and(|purged_at| purged_at >= started) {
            return Ok(());
        }

        let now = Instant::now();
        let purge = encode(&[Operation::Purge]);
        let propose = || async {
            match self.node.propose(purge.clone()).await {
                // A second purge is harmless, so make the error retryable.
                Err(RequestError::OutcomeUnknown) => Err(RequestError::Dropped),
                result => result,
            }
        };

        let purged = self.retry_until(deadline, propose).await;
        purged.map_err(without_effect)?;
        *last_purge = Some(now);
        Ok(())
    }

    /// Returns the consistency of this node's reads, `None` if the leader must execute them.
    fn consistency(&self) -> Option<Consistency> {
        let is_leader = self.node.leader().leader == Some(self.node.id());
        let config = &self.settings.config;
        Some(match (config.consistency, config.redirect) {
            (ReadConsistency::Low, _) => Consistency::Stale,
            (_, Redirect::Try) if !is_leader => return None,
            (ReadConsistency::Medium, _) if is_leader => Consistency::Leader,
            // A follower has the leader's state only after a linearizable read.
            _ => Consistency::Linearizable,
        })
    }

    /// Repeats a request while it fails without an effect, up to the request timeout.
    ///
    /// # Errors
    /// [`FrontendError`] of the last attempt.
    pub async fn retry<T, F>(&self, request: impl FnMut() -> F) -> Result<T, FrontendError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        self.retry_until(self.deadline(), request).await
    }

    /// Returns the deadline of a request that starts now. All steps of a request share it.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.settings.limits.request_timeout
    }

    /// Repeats a request while it fails without an effect. No attempt begins after `deadline`.
    async fn retry_until<T, F>(
        &self,
        deadline: Instant,
        mut request: impl FnMut() -> F,
    ) -> Result<T, FrontendError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut last_error = RequestError::Dropped;
        while Instant::now() < deadline {
            // Limit the attempt, because a client that waits too long may repeat its command.
            let response = timeout_at((deadline + GRACE).into(), request()).await;
            let error = match response.unwrap_or(Err(RequestError::OutcomeUnknown)) {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };

            match error {
                RequestError::NotLeader { leader }
                    if self.settings.config.redirect == Redirect::Try =>
                {
                    return Err(FrontendError::NotLeader(leader));
                }
                // The leader has already waited for disk space.
                error if !error.is_retryable() || error == RequestError::StorageFull => {
                    return Err(error.into());
                }
                error => last_error = error,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(last_error.into())
    }

    /// Returns the error that redirects a client to the leader.
    async fn not_leader(&self) -> FrontendError {
        match self.node.status().await {
            Ok(status) => {
                let raft = &status.raft;
                let leader = raft.leader.and_then(|id| raft.membership.node(id));
                FrontendError::NotLeader(leader.cloned().map(Box::new))
            }
            Err(e) => e.into(),
        }
    }
}

/// Converts an error of a read, which has no outcome that could be unknown.
fn without_effect(error: FrontendError) -> FrontendError {
    match error {
        FrontendError::Request(RequestError::OutcomeUnknown) => RequestError::Dropped.into(),
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::config::ClientLimits;

    /// redis-py sends a command again after 5 seconds without a reply, so that it could be applied
    /// twice.
    #[test]
    fn clients_learn_in_time_that_an_outcome_is_unknown() {
        let latest = ClientLimits::default().request_timeout + GRACE;
        assert!(latest < Duration::from_secs(5));
    }
}
