//! Requests to the cluster, for the Redis protocol and HTTP alike.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_rocks_grpc::{Consistency, Error, ErrorKind, Node};
use tokio::time::{sleep, timeout_at};

use crate::kv::{
    ClusterClock, Condition, DueKeys, Machine, Operation, OperationResult, Reader, decode_results,
    encode, encode_transaction,
};
use crate::service::leader_view::{LeaderClient, LeaderView};
use crate::settings::config::{ReadConsistency, Redirect, Settings};
use crate::status::{NodeInfo, NodeStatus};
use crate::telemetry::metrics::{Pending, Proposals};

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
    /// There was no leader or no capacity before the deadline. Nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    /// The request may have had its effect, or may have it later.
    #[error("outcome unknown: the request may still take effect; repeat it only if that is safe")]
    OutcomeUnknown,
    /// The leader or too many voters lack disk space. Nothing was changed.
    #[error(
        "disk full on the leader or on too many voters; free space or enlarge the disks, then retry"
    )]
    StorageFull,
    /// Any other error of the runtime. Nothing was changed.
    #[error(transparent)]
    Request(Error),
    /// The operations were applied, but their results cannot be read.
    #[error("the change was applied, but its result is lost{}",
        .0.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default())]
    ResultLost(Option<String>),
    /// The transaction exceeds a limit.
    #[error("{0}; nothing was changed")]
    TooLarge(String),
}

impl From<Error> for FrontendError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::OutcomeUnknown => FrontendError::OutcomeUnknown,
            ErrorKind::Unavailable => FrontendError::Unavailable(error.to_string()),
            ErrorKind::StorageFull => FrontendError::StorageFull,
            ErrorKind::NotLeader => {
                let leader = error.leader().cloned().map(NodeInfo::from);
                FrontendError::NotLeader(leader.map(Box::new))
            }
            _ => FrontendError::Request(error),
        }
    }
}

/// The result of a query.
struct Queried<R> {
    result: R,
    /// See [`Reader::has_met_due_key`].
    has_met_due_key: bool,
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
    reads: Pending,
    clock: Arc<ClusterClock>,
    leader: LeaderClient,
    /// The start of the last successful purge for a read; locked during a purge.
    last_purge: tokio::sync::Mutex<Option<Instant>>,
}

impl Frontend {
    /// Creates the frontend of a node.
    pub fn new(node: Node<Machine>, settings: Arc<Settings>, clock: Arc<ClusterClock>) -> Self {
        Frontend {
            node,
            leader: LeaderClient::new(settings.tls.clone()),
            settings,
            started: Instant::now(),
            proposals: Proposals::default(),
            reads: Pending::default(),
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
    pub(crate) async fn leader_view(&self, status: &NodeStatus) -> Option<LeaderView> {
        self.leader.view(status).await
    }

    /// Returns the time since the node has started to serve clients.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the node's status, even while its disk hangs.
    pub(crate) fn status(&self) -> NodeStatus {
        self.node.status().into()
    }

    /// Returns the number of the clients' reads in progress.
    pub fn pending_reads(&self) -> usize {
        self.reads.count()
    }

    /// Returns the metrics of the clients' changes.
    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Applies operations as one command and returns one result each.
    ///
    /// # Errors
    /// [`FrontendError`]; after [`FrontendError::OutcomeUnknown`] they may have been applied.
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
        let _pending = self.proposals.pending.enter();
        let applied = self.replicate(&command, deadline).await;
        match &applied {
            Ok(_) => self.proposals.latencies.observe(start.elapsed()),
            Err(_) => self.proposals.count_failure(),
        }

        let results = decode_results(&applied?);
        results.map_err(|e| FrontendError::ResultLost(Some(e.to_string())))
    }

    /// Replicates a command at most once, and returns its output.
    async fn replicate(&self, command: &[u8], deadline: Instant) -> Result<Vec<u8>, FrontendError> {
        self.check_redirect()?;
        loop {
            let node = self.node_until(deadline)?;
            let result = match self.settings.config.redirect {
                Redirect::Forward => node.propose(command).await,
                Redirect::Try => node.propose_or_redirect(command).await,
            };

            match result {
                // A leader rejects a well-formed command only until it has compared the clocks.
                Err(e) if e.kind() == ErrorKind::Rejected => sleep(RETRY_PAUSE).await,
                Err(e) if e.kind() == ErrorKind::InvalidInput => {
                    return Err(FrontendError::TooLarge(e.to_string()));
                }
                result => return Ok(result?),
            }
        }
    }

    /// Reads this node's state machine with the configured consistency.
    ///
    /// # Errors
    /// [`FrontendError`].
    pub async fn query<R, Q>(&self, query: impl Fn() -> Q) -> Result<R, FrontendError>
    where
        R: Send + 'static,
        Q: FnOnce(&Reader) -> R + Send + 'static,
    {
        let deadline = self.deadline();
        let consistency = self.settings.config.consistency;
        if consistency == ReadConsistency::Low {
            return self.query_with(Consistency::Local, deadline, query).await;
        }

        if consistency == ReadConsistency::Medium && self.status().is_leader() {
            match self.query_with(Consistency::Leader, deadline, &query).await {
                Err(FrontendError::NotLeader(_)) => {}
                result => return result,
            }
        }

        // A follower has the leader's state only after a linearizable read.
        self.check_redirect()?;
        self.query_with(Consistency::Linearizable, deadline, query)
            .await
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
        Q: FnOnce(&Reader) -> R + Send + 'static,
    {
        let due_keys = match consistency {
            Consistency::Local => DueKeys::Hidden,
            _ => DueKeys::Shown,
        };
        let now = self.clock.now();
        let started = Instant::now();
        let _pending = self.reads.enter();
        let run = async || -> Result<Queried<R>, FrontendError> {
            let query = query();
            let node = self.node.clone();
            let read = move |machine: &Machine| {
                // A query that owned the store during its wait would keep that from closing.
                let store = node.store()?;
                let reader = machine.reader(&store).at(now, due_keys);
                Ok(Queried {
                    result: query(&reader),
                    has_met_due_key: reader.has_met_due_key(),
                })
            };

            let node = self.node_until(deadline)?;
            node.query(consistency, |machine, _| read(machine)).await?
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
        let mut last_purge = last_purge.map_err(|_| timed_out())?;
        if last_purge.is_some_and(|purged_at| purged_at >= started) {
            return Ok(());
        }

        let now = Instant::now();
        let purge = encode(&[Operation::Purge]);
        loop {
            match self.replicate(&purge, deadline).await {
                Ok(_) => break,
                // A second purge is harmless.
                Err(FrontendError::OutcomeUnknown) => sleep(RETRY_PAUSE).await,
                Err(e) => return Err(e),
            }
        }

        *last_purge = Some(now);
        Ok(())
    }

    /// Returns the deadline of a request that starts now. All steps of a request share it.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.settings.limits.request_timeout
    }

    /// Returns a handle whose requests end at `deadline`. No request begins after it.
    fn node_until(&self, deadline: Instant) -> Result<Node<Machine>, FrontendError> {
        let left = deadline.checked_duration_since(Instant::now());
        Ok(self.node.with_timeout(left.ok_or_else(timed_out)?))
    }

    /// Sends the client to the leader, unless this node leads or forwards requests.
    pub(crate) fn check_redirect(&self) -> Result<(), FrontendError> {
        if self.settings.config.redirect == Redirect::Forward {
            return Ok(());
        }

        let status = self.status();
        if status.is_leader() {
            return Ok(());
        }
        Err(FrontendError::NotLeader(status.leader.map(Box::new)))
    }
}

fn timed_out() -> FrontendError {
    FrontendError::Unavailable("timed out without an effect; retry later".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::config::ClientLimits;

    /// redis-py sends a command again after 5 seconds without a reply, so that it could be applied
    /// twice.
    #[test]
    fn clients_learn_in_time_that_an_outcome_is_unknown() {
        let latest = ClientLimits::default().request_timeout;
        assert!(latest < Duration::from_secs(5));
    }
}
