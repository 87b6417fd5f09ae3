//! The handle of a running node.

pub(crate) mod lifecycle;
mod members;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use crate::consensus::peer::{Consistency, RaftStatus};
use crate::host::apply_queue::Task;
use crate::host::mailbox::{Event, Permit};
use crate::host::routes::Responder;
use crate::host::runtime::Running;
use crate::host::shared::{Leadership, Shared};
use crate::host::transport_handle::TransportHandle;
use crate::model::membership::{Membership, contains};
use crate::model::request::{
    Applied, Proposal, Request, RequestError, RequestResult, Response, Session,
};
use crate::model::state_machine::StateMachine;

/// The limit of redirections to another leader.
const REDIRECTIONS_MAX: usize = 4;

/// The state of a node and the load of its queues.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The raft core.
    pub raft: RaftStatus,
    /// Whether the node was removed from its cluster.
    pub removed: bool,
    /// How long the oldest write that is not durable has been waiting for the disk, in whole ticks.
    pub disk_stall: Duration,
    /// Messages of other nodes that wait, and their bytes.
    pub messages: (usize, usize),
    /// Requests in progress.
    pub requests: usize,
    /// Tasks that wait for the state machine, and the bytes of their entries.
    pub apply: (usize, usize),
    /// Dropped messages of other nodes.
    pub messages_dropped: u64,
    /// Refused packets: of another cluster, store or node.
    pub packets_refused: u64,
    /// Members whose state has differed from that of this node since its start
    /// ([`NodeOptions::digest_entries`](crate::NodeOptions::digest_entries)).
    pub differing_members: Vec<u64>,
}

/// A handle of a running node; a clone is another one.
///
/// The drop of the last handle stops the node at once, like a crash, and waits up to ten seconds
/// for its threads; on a thread of a node, or in the context of
/// [`NodeOptions::runtime`](crate::NodeOptions::runtime), it does not wait. Asynchronous code
/// should use [`halt`](Node::halt) instead, which does not block.
///
/// Stop every node before the process exits: RocksDB crashes if `exit` runs while it closes.
pub struct Node<M: StateMachine> {
    pub(crate) running: Arc<Running<M>>,
    /// Whether this handle forwards requests regardless of the options.
    pub(crate) always_forwards: bool,
}

impl<M: StateMachine> Clone for Node<M> {
    fn clone(&self) -> Self {
        let running = Arc::clone(&self.running);
        Node { running, ..*self }
    }
}

impl<M: StateMachine> Node<M> {
    fn shared(&self) -> &Shared {
        &self.running.shared
    }

    /// Returns a handle that forwards requests to the leader even without
    /// [`NodeOptions::forward_requests`](crate::NodeOptions::forward_requests): for the node's own requests, which have
    /// no client to redirect.
    #[must_use]
    pub fn with_forwarding(&self) -> Self {
        Node {
            always_forwards: true,
            ..self.clone()
        }
    }

    /// Returns the node's id.
    pub fn id(&self) -> u64 {
        self.shared().network.id()
    }

    /// Returns the id of the cluster, 16 bytes.
    pub fn cluster_id(&self) -> Vec<u8> {
        self.shared().network.cluster_id()
    }

    /// Returns the address that this node reports to the others.
    pub fn address(&self) -> &str {
        &self.shared().network.address
    }

    /// Returns the membership, as far as this node knows it to be committed.
    pub fn membership(&self) -> Membership {
        self.shared().network.membership()
    }

    /// Returns the handle for the transport's received packets.
    pub fn transport_handle(&self) -> TransportHandle {
        TransportHandle::new(&self.running.shared)
    }

    /// Replicates a command and returns once the leader has applied it. Waits while too many
    /// requests are in progress. The drop of the future does not cancel the command.
    ///
    /// # Errors
    /// If [`RequestError::is_retryable`], the command has no effect. After
    /// [`RequestError::OutcomeUnknown`] it may have one.
    pub async fn propose(&self, command: impl Into<Vec<u8>>) -> Result<Applied, RequestError> {
        self.propose_as(None, command.into()).await
    }

    /// Returns the first command's [`Session`] for a new client, with a random id.
    /// Raise its `sequence` for each new command.
    ///
    /// # Errors
    /// As [`read`](Node::read).
    pub async fn open_session(&self) -> Result<Session, RequestError> {
        Ok(Session {
            client: self.shared().incarnation ^ fastrand::u64(..),
            sequence: 1,
            since: self.read(Consistency::Linearizable).await?,
        })
    }

    /// Replicates a command of a session: a repetition is applied once and returns the first
    /// output.
    ///
    /// # Errors
    /// As [`propose`](Node::propose). [`RequestError::StaleSequence`]: a later command of the
    /// client was applied. [`RequestError::SessionExpired`]: the cluster has forgotten the session.
    pub async fn propose_in(
        &self,
        session: Session,
        command: impl Into<Vec<u8>>,
    ) -> Result<Applied, RequestError> {
        self.propose_as(Some(session), command.into()).await
    }

    /// Replicates a command like [`propose`](Node::propose), but fails instead of waiting.
    ///
    /// # Errors
    /// As [`propose`](Node::propose). [`RequestError::Busy`]: too many requests are in progress.
    pub async fn try_propose(&self, command: impl Into<Vec<u8>>) -> Result<Applied, RequestError> {
        let command = command.into();
        let permit = self.shared().try_admit(command.len())?;
        let request = Request::Propose(Proposal::new(None, command));
        applied(self.request_with(request, permit).await)
    }

    async fn propose_as(
        &self,
        session: Option<Session>,
        command: Vec<u8>,
    ) -> Result<Applied, RequestError> {
        let request = Request::Propose(Proposal::new(session, command));
        applied(self.request(request).await)
    }

    async fn request(&self, request: Request) -> RequestResult {
        let permit = self.shared().admit(request.bytes()).await?;
        self.request_with(request, permit).await
    }

    /// Sends a request to the leader, and follows redirections if the options allow that.
    async fn request_with(&self, request: Request, permit: Permit) -> RequestResult {
        let (shared, id) = (self.shared(), self.id());
        let forwards = self.always_forwards || shared.options.forward_requests;
        let Leadership { mut term, leader } = self.leader();
        let mut target = (forwards && leader != id)
            .then(|| shared.network.node(leader))
            .flatten();
        for _ in 0..REDIRECTIONS_MAX {
            let (respond, result) = responder(permit.clone());
            match &target {
                Some(_) if shared.is_removed() => return Err(RequestError::Removed),
                Some(node) => shared
                    .forwarder
                    .forward(node, term, request.clone(), respond),
                None => self.send(Event::Request(request.clone(), respond))?,
            }
            match result.await.unwrap_or(Err(RequestError::OutcomeUnknown)) {
                Err(RequestError::NotLeader { leader: Some(node) }) if forwards => {
                    target = (node.id != id).then_some(*node);
                    // This node has not heard of the new leader's term yet.
                    term = 0;
                }
                result => return result,
            }
        }
        Err(RequestError::Dropped)
    }

    fn send(&self, event: Event) -> Result<(), RequestError> {
        if self.shared().mailbox.send(event) {
            Ok(())
        } else {
            Err(self.shared().stopped_error())
        }
    }

    /// Waits until this node's state machine may be read with this consistency. Returns an index
    /// that it has applied.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`]: only for [`Consistency::Leader`]. [`RequestError::Dropped`]: no
    /// quorum responded in time.
    pub async fn read(&self, consistency: Consistency) -> Result<u64, RequestError> {
        let permit = self.shared().admit(0).await?;
        self.read_with(consistency, permit).await
    }

    async fn read_with(
        &self,
        consistency: Consistency,
        permit: Permit,
    ) -> Result<u64, RequestError> {
        let (respond, result) = responder(permit);
        self.send(Event::Read(consistency, respond))?;
        match result.await {
            Ok(Ok(Response::Applied(applied))) => Ok(applied.index),
            // A failed read has no effect.
            Ok(Ok(_) | Err(RequestError::OutcomeUnknown)) | Err(_) => Err(RequestError::Dropped),
            Ok(Err(e)) => Err(e),
        }
    }

    /// Reads this node's state machine with this consistency. `query` runs on the machine's thread
    /// and should be short.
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
        let permit = self.shared().admit(0).await?;
        self.read_with(consistency, permit.clone()).await?;
        let (sender, result) = oneshot::channel();
        let query = Box::new(move |machine: &M| {
            if sender.is_closed() {
                // The caller has given up.
                return;
            }
            let result = catch_unwind(AssertUnwindSafe(|| query(machine)));
            // The future may have been dropped.
            drop(sender.send(result));
        });
        if !self.running.queue.push(Task::Query(query, permit)) {
            return Err(self.shared().stopped_error());
        }
        match result.await {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(panic)) => resume_unwind(panic),
            Err(_) => Err(self.shared().stopped_error()),
        }
    }

    /// Starts an election; [`watch_leader`](Node::watch_leader) reports the result. With leases
    /// the node ignores this while it knows a leader, and for an election timeout after its start.
    pub fn campaign(&self) {
        self.shared().mailbox.send(Event::Campaign);
    }

    /// Starts a snapshot of this node's state machine in the background.
    pub fn snapshot_now(&self) {
        self.shared().mailbox.send(Event::MakeSnapshot);
    }

    /// Returns the status of the node.
    ///
    /// # Errors
    /// [`RequestError::Stopped`].
    pub async fn status(&self) -> Result<NodeStatus, RequestError> {
        let shared = self.shared();
        let (sender, status) = oneshot::channel();
        self.send(Event::Status(sender))?;
        let raft = status.await.map_err(|_| shared.stopped_error())?;
        // A new node has no configuration yet.
        let is_member =
            raft.conf_state.get_voters().is_empty() || contains(&raft.conf_state, raft.id);
        let ticks = u32::try_from(raft.stalled_ticks).unwrap_or(u32::MAX);
        let differing_members = {
            let comparison = shared.comparison.lock();
            let members = comparison.differing().iter().copied();
            members
                .filter(|id| contains(&raft.conf_state, *id))
                .collect()
        };
        Ok(NodeStatus {
            differing_members,
            disk_stall: shared.options.tick.saturating_mul(ticks),
            removed: shared.is_removed() || !is_member,
            raft,
            messages: shared.mailbox.depth(),
            requests: shared.requests(),
            apply: self.running.queue.depth(),
            messages_dropped: shared.mailbox.messages_dropped.load(Ordering::Relaxed),
            packets_refused: shared.packets_refused.load(Ordering::Relaxed),
        })
    }

    /// Returns the leader that this node knows.
    pub fn leader(&self) -> Leadership {
        *self.shared().leadership.borrow()
    }

    /// Watches the leader that this node knows.
    pub fn watch_leader(&self) -> watch::Receiver<Leadership> {
        self.shared().leadership.subscribe()
    }

    /// Watches for the end of the node, with its cause.
    pub fn watch_stopped(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.shared().stopped.subscribe()
    }

    /// Returns whether the node has stopped because its data is damaged or lost
    /// ([`Error::is_damage`](crate::Error::is_damage)).
    pub fn is_damaged(&self) -> bool {
        self.shared().is_damaged.load(Ordering::Acquire)
    }

    /// Returns whether the node has stopped because its data cannot be used, even if it can be read
    /// ([`Error::needs_new_store`](crate::Error::needs_new_store)).
    pub fn needs_new_store(&self) -> bool {
        self.shared().needs_new_store.load(Ordering::Acquire)
    }

    /// Stops the node in good order: transfers leadership, waits up to two election timeouts for
    /// requests in progress, syncs, and ends all threads. Then the store is free.
    pub async fn shutdown(&self) {
        self.shared().mailbox.send(Event::Shutdown);
        self.finished().await;
    }

    /// Stops the node at once, like a crash, and waits for its threads.
    pub async fn halt(&self) {
        self.shared().mailbox.close();
        self.finished().await;
    }

    async fn finished(&self) {
        let mut finished = self.shared().finished.subscribe();
        // The sender is not dropped before this handle.
        let _ = finished.wait_for(|finished| *finished).await;
    }
}

/// Returns a responder that holds the permit until it is called or dropped, and its result.
fn responder(permit: Permit) -> (Responder, oneshot::Receiver<RequestResult>) {
    let (sender, result) = oneshot::channel();
    let respond = Box::new(move |result| {
        // The future may have been dropped.
        drop((sender.send(result), permit));
    });
    (respond, result)
}

fn applied(result: RequestResult) -> Result<Applied, RequestError> {
    match result? {
        Response::Applied(applied) => Ok(applied),
        // No node responds so to a proposal.
        _ => Err(RequestError::OutcomeUnknown),
    }
}
