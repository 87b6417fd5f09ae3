//! The handle of a running node.

pub(crate) mod lifecycle;
pub(crate) mod member_list;
mod members;
pub(crate) mod origin;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::consensus::peer::Consistency;
use crate::host::{Event, Host, IS_HOST_THREAD, Mailbox, Permit, Queries, Responder};
use crate::model::{
    Applied, BatchMachine, Error, GroupId, Membership, NodeId, Proposal, Request, RequestError,
    Response, Session,
};
use crate::replica::{Input, Leadership, NodeStatus};

/// How long the drop of a node waits for its end.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that all handles of a node share. Dropping it stops the node.
struct Running<M> {
    id: NodeId,
    group: GroupId,
    /// A random number per start.
    incarnation: u64,
    host: Host,
    mailbox: Arc<Mailbox>,
    queries: Queries<M>,
}

impl<M> Drop for Running<M> {
    fn drop(&mut self) {
        self.mailbox.close(Error::ShutDown);

        // Do not block a thread that the node may need in order to finish.
        let executor = self.host.state.executor.handle.id();
        let is_on_runtime = Handle::try_current().is_ok_and(|current| current.id() == executor);
        if IS_HOST_THREAD.get() || is_on_runtime {
            return;
        }

        let is_working = |_: &mut ()| !*self.mailbox.finished.borrow();
        let wait = self.mailbox.finished_signal.wait_while_for(
            &mut self.mailbox.finished_lock.lock(),
            is_working,
            DROP_TIMEOUT,
        );
        if wait.timed_out() {
            log::warn!("group {} still works after its drop", self.group);
        }
    }
}

/// A handle of a running node: the replica of one group on a [`Host`]. A clone is another handle.
///
/// The drop of the last handle stops the node at once, like a crash, and waits up to ten seconds
/// for its end; on a thread of a host, or in the context of
/// [`HostOptions::runtime`](crate::HostOptions::runtime), it does not wait. Asynchronous code
/// should use [`halt`](Node::halt) instead, which does not block.
///
/// The future of each method can be dropped. A request or a stop that it has begun may still take
/// effect.
///
/// Stop every node before the process exits: RocksDB crashes if `exit` runs while it closes.
pub struct Node<M: BatchMachine> {
    running: Arc<Running<M>>,
}

impl<M: BatchMachine> fmt::Debug for Node<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node")
            .field("group", &self.running.group)
            .field("id", &self.running.id)
            .finish_non_exhaustive()
    }
}

impl<M: BatchMachine> Clone for Node<M> {
    fn clone(&self) -> Self {
        Node {
            running: Arc::clone(&self.running),
        }
    }
}

impl<M: BatchMachine> Node<M> {
    /// Returns the node's id.
    pub fn id(&self) -> NodeId {
        self.running.id
    }

    /// Returns the id of its group.
    pub fn group_id(&self) -> GroupId {
        self.running.group
    }

    /// Returns its host.
    pub fn host(&self) -> &Host {
        &self.running.host
    }

    /// Returns the id of the cluster, 16 bytes.
    pub fn cluster_id(&self) -> Vec<u8> {
        self.running
            .mailbox
            .cluster_id
            .get()
            .cloned()
            .unwrap_or_default()
    }

    /// Returns the membership, as far as this node knows it to be committed.
    pub fn membership(&self) -> Membership {
        self.running.mailbox.membership.borrow().clone()
    }

    /// Replicates a command and returns once the leader has applied it. Waits while too many
    /// requests are in progress. The drop of the future does not cancel the command.
    ///
    /// # Errors
    /// If [`RequestError::is_retryable`], the command has no effect. After
    /// [`RequestError::OutcomeUnknown`] it may have one. [`RequestError::Busy`]: the host is at its
    /// [memory limit](crate::HostOptions::request_bytes_max).
    /// [`RequestError::StorageFull`]: the disks are full even after a compaction.
    pub async fn propose(&self, command: impl Into<Vec<u8>>) -> Result<Applied, RequestError> {
        let request = Request::Propose(Proposal::new(None, command.into()));
        self.request(request).await
    }

    /// Returns the first command's [`Session`] for a new client, with a random id.
    /// Raise its `sequence` for each new command.
    ///
    /// # Errors
    /// As [`read`](Node::read).
    pub async fn open_session(&self) -> Result<Session, RequestError> {
        Ok(Session {
            client: self.running.incarnation ^ fastrand::u64(..),
            sequence: 1,
            since: self.read(Consistency::Linearizable).await?,
        })
    }

    /// Replicates a command at most once. A retry with the same [`Session`] is not applied again,
    /// and returns the output of the first attempt.
    ///
    /// # Errors
    /// As [`propose`](Node::propose). [`RequestError::StaleSequence`]: a later command of the
    /// client was applied. [`RequestError::SessionExpired`]: the cluster has forgotten the session.
    pub async fn propose_in(
        &self,
        session: Session,
        command: impl Into<Vec<u8>>,
    ) -> Result<Applied, RequestError> {
        let request = Request::Propose(Proposal::new(Some(session), command.into()));
        self.request(request).await
    }

    /// Runs a request for the leader, and records its outcome in the metrics.
    async fn request(&self, request: Request) -> Result<Applied, RequestError> {
        #[cfg(feature = "metrics")]
        let proposed_at = matches!(request, Request::Propose(_)).then(std::time::Instant::now);

        let permit = self.admit().await?;
        let input = |caller| Input::Request(request, caller);
        let result = self.ask(permit, input).await;

        #[cfg(feature = "metrics")]
        if let (Ok(_), Some(at)) = (&result, proposed_at) {
            let metrics = self.running.host.metrics();
            metrics.record(|metrics| metrics.commit_seconds.record(at.elapsed()));
        }
        result.map_err(|error| self.counted(error))
    }

    /// Counts a failed request in the metrics, and returns its error.
    fn counted(&self, error: RequestError) -> RequestError {
        #[cfg(feature = "metrics")]
        self.running.host.metrics().count_failure(&error);
        error
    }

    /// Waits until the node has fewer than `requests_max` requests in progress.
    async fn admit(&self) -> Result<Permit, RequestError> {
        let permit = Arc::clone(&self.running.mailbox.permits)
            .acquire_owned()
            .await;
        permit
            .map(Arc::new)
            .map_err(|_| self.counted(self.stopped_error()))
    }

    /// Passes an input to the replica, and waits for the response.
    async fn ask(
        &self,
        permit: Permit,
        input: impl FnOnce(Responder) -> Input<Responder>,
    ) -> Result<Applied, RequestError> {
        let (sender, result) = oneshot::channel();
        if !self.running.mailbox.input(input((sender, permit))) {
            return Err(self.stopped_error());
        }

        match result.await {
            Ok(Ok(Response::Applied(applied))) => Ok(applied),
            Ok(Err(error)) => Err(error),
            // The node has dropped the request. `Joined` cannot occur, because a member does not
            // ask to join.
            Err(_) | Ok(Ok(Response::Joined { .. })) => Err(RequestError::OutcomeUnknown),
        }
    }

    /// Returns why the node has stopped. The caller knows that it has.
    fn cause(&self) -> Arc<Error> {
        let cause = self.stop_cause();
        cause.unwrap_or_else(|| Arc::new(Error::ShutDown))
    }

    fn stopped_error(&self) -> RequestError {
        match &*self.cause() {
            Error::Removed => RequestError::Removed,
            cause => RequestError::Stopped {
                cause: cause.to_string().into(),
            },
        }
    }

    /// Waits until this node's state machine may be read with this consistency. Returns an index
    /// that it has applied.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`]: only for [`Consistency::Leader`]. [`RequestError::Dropped`]: no
    /// quorum responded in time.
    pub async fn read(&self, consistency: Consistency) -> Result<u64, RequestError> {
        let permit = self.admit().await?;
        self.read_with(consistency, permit).await
    }

    async fn read_with(
        &self,
        consistency: Consistency,
        permit: Permit,
    ) -> Result<u64, RequestError> {
        let input = |caller| Input::Read(consistency, caller);
        match self.ask(permit, input).await {
            // A read has no effect, so a retry is always safe.
            Err(RequestError::OutcomeUnknown) => Err(self.counted(RequestError::Dropped)),
            Err(error) => Err(self.counted(error)),
            Ok(applied) => Ok(applied.index),
        }
    }

    /// Calls `query` with this node's state machine, once that has the requested consistency. The
    /// machine applies no commands during the call, so keep it short.
    ///
    /// # Errors
    /// As [`read`](Node::read).
    ///
    /// # Panics
    /// If `query` does; the node continues.
    pub async fn query<R: Send + 'static>(
        &self,
        consistency: Consistency,
        query: impl FnOnce(&M) -> R + Send + 'static,
    ) -> Result<R, RequestError> {
        let permit = self.admit().await?;
        self.read_with(consistency, permit.clone()).await?;

        let (sender, result) = oneshot::channel();
        (self.running.queries)(Box::new(move |machine| {
            // The query counts as a request in progress until it has run.
            let _permit = permit;
            if sender.is_closed() {
                // The caller has given up.
                return;
            }
            let result = catch_unwind(AssertUnwindSafe(|| query(machine)));
            // The future may have been dropped.
            drop(sender.send(result));
        }));

        match result.await {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(panic)) => resume_unwind(panic),
            Err(_) => Err(self.stopped_error()),
        }
    }

    /// Starts an election; [`watch_leader`](Node::watch_leader) reports the result. With leases
    /// the node ignores this while it knows a leader, and for an election timeout after its start.
    pub fn campaign(&self) {
        self.running.mailbox.input(Input::Campaign);
    }

    /// Starts a snapshot of this node's state machine in the background.
    pub fn snapshot_now(&self) {
        self.running.mailbox.input(Input::MakeSnapshot);
    }

    /// Returns the status of the node.
    ///
    /// # Errors
    /// [`RequestError::Stopped`]; [`RequestError::Removed`] if that is why it has stopped.
    pub async fn status(&self) -> Result<NodeStatus, RequestError> {
        let (sender, status) = oneshot::channel();
        self.running.mailbox.send(Event::Status(sender));
        status.await.map_err(|_| self.stopped_error())
    }

    /// Returns the leader that this node knows.
    pub fn leader(&self) -> Leadership {
        *self.running.mailbox.leadership.borrow()
    }

    /// Watches the leader that this node knows.
    pub fn watch_leader(&self) -> watch::Receiver<Leadership> {
        self.running.mailbox.leadership.subscribe()
    }

    /// Returns why the node has stopped, if it has. After a requested stop the kind is
    /// [`Stopped`](crate::ErrorKind::Stopped). Check [`Error::is_corruption`] before you open the
    /// store again.
    pub fn stop_cause(&self) -> Option<Arc<Error>> {
        self.running.mailbox.stopped.borrow().clone()
    }

    /// Waits until the node has stopped and released the store, and returns the cause.
    pub async fn stopped(&self) -> Arc<Error> {
        let mut finished = self.running.mailbox.finished.subscribe();
        // The wait cannot fail, because this handle keeps the sender alive.
        let _ = finished.wait_for(|finished| *finished).await;
        self.cause()
    }

    /// Stops the node gracefully: transfers leadership, waits up to two election timeouts for
    /// requests in progress, syncs, and releases the store.
    pub async fn shutdown(&self) {
        self.running.mailbox.input(Input::Shutdown);
        self.stopped().await;
    }

    /// Stops the node at once, like a crash, and waits until it has released the store.
    pub async fn halt(&self) {
        self.running.mailbox.close(Error::ShutDown);
        self.stopped().await;
    }
}
