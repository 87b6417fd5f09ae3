//! The requests other than commands that the node's thread has started.

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Instant;

use prost::Message as _;
use raft_rocks_node::{DurableNode, Outcome, RequestId, Role};

use super::membership::{self, Reconciler};
use super::timed::TimedNode;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::Contact;
use crate::generated::peer::forward_request::Action;
use crate::machine::Machine;
use crate::mailbox::{BEST_SUCCESSOR, Consistency, Reply};
use crate::members::plan::Change;
use crate::query::{NodeState, Query};
use crate::shared::{Shared, no_leader};
use crate::status::Phase;

/// An action that the leader has accepted.
#[derive(Default)]
struct Accepted {
    /// The request to wait for, or `None` if there was nothing to do.
    request: Option<RequestId>,
    /// The encoded table after an edit.
    table: Vec<u8>,
}

/// A query, and the way back to its caller.
struct Read {
    query: Weak<dyn Query>,
    reply: Reply<()>,
}

impl Read {
    /// Runs the query unless its caller has given up. A panic fails only this read, because a query
    /// does not change the machine.
    fn run(self, state: &NodeState<'_>) {
        let Some(query) = self.query.upgrade() else {
            return;
        };
        if self.reply.is_abandoned() {
            return;
        }

        match catch_unwind(AssertUnwindSafe(|| query.run(state))) {
            Ok(()) => self.reply.send(Ok(())),
            Err(panic) => {
                let text = format!("the query has panicked: {}", panic_text(&*panic));
                self.reply.send(Err(Error::failed(text)));
            }
        }
    }
}

/// The caller of a request that the node has accepted.
enum Pending {
    Action {
        table: Vec<u8>,
        reply: Reply<Vec<u8>>,
    },
    Read(Read),
}

impl Pending {
    fn fail(self, error: Error) {
        match self {
            Pending::Action { reply, .. } => reply.send(Err(error)),
            Pending::Read(read) => read.reply.send(Err(error)),
        }
    }
}

/// Invariant: a caller is told of no effect only if the node has refused or dropped its request.
pub(super) struct Requests {
    shared: Arc<Shared>,
    pending: HashMap<RequestId, Pending>,
    /// The queries that may run now.
    queries: VecDeque<Read>,
    /// The queries with [`Consistency::Leader`], each with the commit index at its start. A
    /// follower can apply and acknowledge a command before the leader, which waits for its disk.
    leader_queries: VecDeque<(u64, Read)>,
    /// The callers that wait for a snapshot, each with the least index that serves it.
    snapshot_waiters: Vec<(u64, Reply<u64>)>,
}

impl Requests {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Requests {
            shared: Arc::clone(shared),
            pending: HashMap::new(),
            queries: VecDeque::new(),
            leader_queries: VecDeque::new(),
            snapshot_waiters: Vec::new(),
        }
    }

    /// Starts an action on the leader. `reply` receives a refusal now, or the result when the
    /// request ends. An error is also returned only if it has stopped the node.
    pub(super) fn start_action(
        &mut self,
        node: &mut DurableNode<impl Machine>,
        reconciler: &Reconciler,
        action: Action,
        sender: &Contact,
        reply: Reply<Vec<u8>>,
    ) -> Result<()> {
        let accepted =
            check_leads(&self.shared, node).and_then(|()| accept(node, reconciler, action, sender));
        let Accepted { request, table } = match accepted {
            Ok(accepted) => accepted,
            Err(error) if error.is_retryable() => {
                return refuse(reply, self.with_silent_members(error));
            }
            Err(error) => return refuse(reply, error),
        };

        match request {
            Some(request) => {
                self.pending
                    .insert(request, Pending::Action { table, reply });
            }
            None => reply.send(Ok(table)),
        }
        Ok(())
    }

    /// Names the members that do not respond, which usually explain a refused change or handover.
    fn with_silent_members(&self, mut error: Error) -> Error {
        for member in self.shared.status().members {
            if member.progress.is_some_and(|progress| !progress.is_live) {
                error = error.with_advice(&format!("node {} does not respond", member.number));
            }
        }
        error
    }

    /// Queues a query, or refuses it. A linearizable query is queued only after its `ReadIndex`
    /// request has succeeded.
    pub(super) fn start_query(
        &mut self,
        node: &mut DurableNode<impl Machine>,
        consistency: Consistency,
        query: Weak<dyn Query>,
        reply: Reply<()>,
    ) {
        if self.shared.phase() != Phase::Running {
            return reply.send(Err(self.shared.not_running()));
        }

        match consistency {
            Consistency::Linearizable if node.leader().is_none() => reply.send(Err(no_leader())),
            Consistency::Linearizable => {
                self.pending
                    .insert(node.read(), Pending::Read(Read { query, reply }));
            }
            Consistency::Leader if node.leading_term().is_none() => {
                reply.send(Err(self.shared.not_leading()))
            }
            Consistency::Leader => {
                let commit_index = node.status().commit_index;
                self.leader_queries
                    .push_back((commit_index, Read { query, reply }));
            }
            Consistency::Local => self.queries.push_back(Read { query, reply }),
        }
    }

    /// Requests a snapshot. `reply` waits until a stored snapshot covers the current applied index.
    pub(super) fn start_snapshot(
        &mut self,
        node: &mut DurableNode<impl Machine>,
        reply: Reply<u64>,
    ) {
        let status = node.status();
        if status.role == Role::NonMember {
            return reply.send(Err(self.shared.not_running()));
        }

        node.request_snapshot();
        self.snapshot_waiters.push((status.applied_index, reply));
    }

    /// Responds to the caller of a request that has ended, or queues its query.
    pub(super) fn end<T>(&mut self, request: RequestId, outcome: Outcome<T>) {
        // No caller waits for the leader's own reads and changes of the members.
        let Some(pending) = self.pending.remove(&request) else {
            return;
        };

        match (outcome, pending) {
            (Outcome::Readable, Pending::Read(read)) => self.queries.push_back(read),
            (Outcome::MembersChanged | Outcome::HandedOver, Pending::Action { table, reply }) => {
                reply.send(Ok(table))
            }
            (outcome, pending) => pending.fail(failure(outcome)),
        }
    }

    /// Responds to the callers whose snapshot is stored, and queues the queries whose commands are
    /// applied.
    pub(super) fn end_waits(&mut self, node: &DurableNode<impl Machine>) {
        if !self.leader_queries.is_empty() {
            self.queue_leader_queries(node.status().applied_index);
        }
        if !self.snapshot_waiters.is_empty() {
            self.end_snapshots(node.status().snapshot_index);
        }
    }

    fn queue_leader_queries(&mut self, applied_index: u64) {
        let waiting = &mut self.leader_queries;
        let due_count = waiting.partition_point(|(index, ..)| *index <= applied_index);
        for (_, read) in waiting.drain(..due_count) {
            self.queries.push_back(read);
        }
    }

    /// Responds to the callers for which the stored snapshot is recent enough, and forgets those
    /// that have given up.
    fn end_snapshots(&mut self, stored_index: u64) {
        self.snapshot_waiters
            .retain(|(_, reply)| !reply.is_abandoned());
        for (_, reply) in self
            .snapshot_waiters
            .extract_if(.., |(min_index, _)| *min_index <= stored_index)
        {
            reply.send(Ok(stored_index));
        }
    }

    pub(super) fn has_queries(&self) -> bool {
        !self.queries.is_empty()
    }

    /// Runs the queued queries until none is left or `deadline` has passed.
    pub(super) fn run_queries(&mut self, node: &TimedNode<impl Machine>, deadline: Instant) {
        if self.queries.is_empty() {
            return;
        }

        let timed = node.machine();
        let state = NodeState {
            machine: &timed.machine,
            store: node.storage().store(),
            index: timed.state_index(node.status().applied_index),
        };

        while let Some(read) = self.queries.pop_front() {
            read.run(&state);
            if Instant::now() >= deadline {
                break;
            }
        }
    }
}

/// Passes an action to a node that leads. Starts no request for a handover to this node itself, or
/// for an edit that leaves the table unchanged.
fn accept(
    node: &mut DurableNode<impl Machine>,
    reconciler: &Reconciler,
    action: Action,
    sender: &Contact,
) -> Result<Accepted> {
    let mut accepted = Accepted::default();
    match action {
        Action::HandOver(BEST_SUCCESSOR) => accepted.request = Some(node.hand_over()?),
        Action::HandOver(number) => {
            let successor = reconciler.table.member(number)?.id;
            if node.leader() != Some(successor) {
                accepted.request = Some(node.hand_over_to(successor)?);
            }
        }
        Action::Edit(edit) => {
            let table = reconciler.edited(node, edit, sender)?;
            accepted.table = table.encode_to_vec();
            if table != *reconciler.table {
                let change = Change::to(table, &reconciler.configuration);
                accepted.request = Some(membership::propose(node, change)?);
            }
        }
    }
    Ok(accepted)
}

pub(super) fn check_leads(shared: &Shared, node: &DurableNode<impl Machine>) -> Result<()> {
    let own_id = shared.identity()?.contact.id;
    if node.leader() != Some(own_id) {
        return Err(Error::unavailable("the leader has changed"));
    }
    Ok(())
}

/// Returns the error for an outcome that is no success.
pub(super) fn failure<T>(outcome: Outcome<T>) -> Error {
    match outcome {
        Outcome::Refused(refusal) => Error::new(refusal.kind().into(), refusal.to_string()),
        Outcome::Dropped => Error::unavailable("the request has reached no majority"),
        _ => Error::unknown("this node has not seen the request succeed"),
    }
}

/// Tells a caller that its request has had no effect. Returns the error if it has stopped the node.
pub(super) fn refuse<T>(reply: Reply<T>, error: Error) -> Result<()> {
    if error
        .node_error()
        .is_some_and(raft_rocks_node::Error::is_fatal)
    {
        reply.send(Err(error.clone().with_kind(ErrorKind::Stopped)));
        return Err(error);
    }

    reply.send(Err(error));
    Ok(())
}

pub(super) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    match panic.downcast_ref::<String>() {
        Some(text) => text,
        None => panic.downcast_ref::<&str>().unwrap_or(&"no message"),
    }
}
