//! The requests that the node's thread has started.

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use prost::Message as _;
use raft_rocks::node::{DurableNode, Outcome, RequestId, Role};

use super::membership::{self, Reconciler};
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::Contact;
use crate::generated::peer::forward_request::Action;
use crate::mailbox::{BEST_SUCCESSOR, Consistency, Query, Reply};
use crate::members::plan::Change;
use crate::output::{Machine, Output};
use crate::shared::{Shared, no_leader};
use crate::status::Phase;

/// An action that the leader has accepted.
#[derive(Default)]
struct Accepted {
    /// The request to wait for, or `None` if there was nothing to do.
    request: Option<RequestId>,
    /// The output after a success, unless the machine returns one.
    output: Vec<u8>,
}

/// The work that remains once the node reports a request's success: an output to send, or a query
/// to run.
enum Pending {
    Action { output: Vec<u8> },
    Read(Query),
}

/// Invariant: a caller is told of no effect only if the node has refused or dropped its request.
pub(super) struct Requests {
    shared: Arc<Shared>,
    pending: HashMap<RequestId, (Pending, Reply)>,
    /// The queries that may run now.
    queries: VecDeque<(Query, Reply)>,
    /// The callers that wait for a snapshot, each with the least index that serves it.
    snapshot_waiters: Vec<(u64, Reply)>,
}

impl Requests {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Requests {
            shared: Arc::clone(shared),
            pending: HashMap::new(),
            queries: VecDeque::new(),
            snapshot_waiters: Vec::new(),
        }
    }

    /// Starts an action on the leader. `reply` receives its result, now or when the request ends.
    /// An error is also returned only if it has stopped the node.
    pub(super) fn start_action(
        &mut self,
        node: &mut DurableNode<impl Machine>,
        reconciler: &Reconciler,
        action: Action,
        sender: &Contact,
        reply: Reply,
    ) -> Result<()> {
        let is_command = matches!(action, Action::Propose(_));

        match self.accept(node, reconciler, action, sender) {
            Ok(Accepted {
                request: None,
                output,
            }) => reply.send(Ok(output)),
            Ok(Accepted {
                request: Some(request),
                output,
            }) => {
                self.pending
                    .insert(request, (Pending::Action { output }, reply));
            }
            Err(error) if error.store_error().is_some_and(raft_rocks::Error::is_fatal) => {
                reply.send(Err(error.clone().with_kind(ErrorKind::Stopped)));
                return Err(error);
            }
            Err(error) if error.is_retryable() && !is_command => {
                reply.send(Err(self.with_silent_members(error)))
            }
            Err(error) => reply.send(Err(error)),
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

    /// Passes an action to the node, or fails if the node does not lead. Starts no request for a
    /// handover to this node itself, or for an edit that leaves the table unchanged.
    fn accept(
        &self,
        node: &mut DurableNode<impl Machine>,
        reconciler: &Reconciler,
        action: Action,
        sender: &Contact,
    ) -> Result<Accepted> {
        let own_id = self.shared.identity()?.contact.id;
        if node.leader() != Some(own_id) {
            return Err(Error::unavailable("the leader has changed"));
        }

        let mut accepted = Accepted::default();
        match action {
            Action::Propose(command) => {
                if let Some(reason) = &*self.shared.rival.lock() {
                    let address = &self.shared.options.address;
                    return Err(Error::unavailable(format!(
                        "the node at {address} takes no commands: {reason}"
                    )));
                }

                let command = self.preprocess(command.into())?;
                accepted.request = Some(node.propose(command)?);
            }
            Action::HandOver(BEST_SUCCESSOR) => accepted.request = Some(node.hand_over()?),
            Action::HandOver(number) => {
                let successor = reconciler.table.member(number)?.id;
                if successor != own_id {
                    accepted.request = Some(node.hand_over_to(successor)?);
                }
            }
            Action::Edit(edit) => {
                let table = reconciler.edited(node, edit, sender)?;
                accepted.output = table.encode_to_vec();
                if table != *reconciler.table {
                    let change = Change::to(table, &reconciler.configuration);
                    accepted.request = Some(membership::propose(node, change)?);
                }
            }
        }
        Ok(accepted)
    }

    /// Lets the application's preprocessor change a command. Its error or panic rejects the
    /// command.
    fn preprocess(&self, command: Vec<u8>) -> Result<Vec<u8>> {
        let Some(preprocessor) = &self.shared.options.preprocessor else {
            return Ok(command);
        };

        let reason = match catch_unwind(AssertUnwindSafe(|| preprocessor(command))) {
            Ok(Ok(command)) => return Ok(command),
            Ok(Err(reason)) => reason,
            Err(panic) => format!("the preprocessor has panicked: {}", panic_text(&*panic)),
        };
        Err(Error::new(ErrorKind::Rejected, reason))
    }

    /// Queues a query, or refuses it. A linearizable query is queued only after its `ReadIndex`
    /// request has succeeded.
    pub(super) fn start_query(
        &mut self,
        node: &mut DurableNode<impl Machine>,
        consistency: Consistency,
        query: Query,
        reply: Reply,
    ) {
        if self.shared.phase() != Phase::Running {
            return reply.send(Err(self.shared.not_running()));
        }

        match consistency {
            Consistency::Linearizable if node.leader().is_none() => reply.send(Err(no_leader())),
            Consistency::Linearizable => {
                self.pending
                    .insert(node.read(), (Pending::Read(query), reply));
            }
            Consistency::Leader if node.leading_term().is_none() => {
                reply.send(Err(self.shared.not_leading()))
            }
            Consistency::Leader | Consistency::Local => self.queries.push_back((query, reply)),
        }
    }

    /// Requests a snapshot. `reply` waits until a stored snapshot covers the current applied index.
    pub(super) fn start_snapshot(&mut self, node: &mut DurableNode<impl Machine>, reply: Reply) {
        let status = node.status();
        if status.role == Role::NonMember {
            return reply.send(Err(self.shared.not_running()));
        }

        node.request_snapshot();
        self.snapshot_waiters.push((status.applied_index, reply));
    }

    /// Responds to the requests that have ended and to the callers whose snapshot is stored. Queues
    /// the query of each confirmed read.
    pub(super) fn end<M: Machine>(
        &mut self,
        outcomes: Vec<(RequestId, Outcome<M::Output>)>,
        node: &DurableNode<M>,
    ) {
        for (request, outcome) in outcomes {
            // No caller waits for the leader's own changes of the members.
            let Some((pending, reply)) = self.pending.remove(&request) else {
                continue;
            };

            match (outcome, pending) {
                (Outcome::Applied(output), _) => reply.send(Ok(output.into_bytes())),
                (Outcome::Readable, Pending::Read(query)) => self.queries.push_back((query, reply)),
                (Outcome::MembersChanged | Outcome::HandedOver, Pending::Action { output }) => {
                    reply.send(Ok(output))
                }
                (Outcome::Dropped, _) => reply.send(Err(Error::unavailable(
                    "the request has reached no majority",
                ))),
                _ => reply.send(Err(Error::unknown("no majority has confirmed the request"))),
            }
        }

        if !self.snapshot_waiters.is_empty() {
            self.end_snapshots(node.status().snapshot_index);
        }
    }

    /// Responds to the callers for which the stored snapshot is recent enough, and forgets those
    /// that have given up.
    fn end_snapshots(&mut self, stored_index: u64) {
        self.snapshot_waiters
            .retain(|(_, reply)| !reply.sender.is_closed());
        for (_, reply) in self
            .snapshot_waiters
            .extract_if(.., |(min_index, _)| *min_index <= stored_index)
        {
            reply.send(Ok(stored_index.into_bytes()));
        }
    }

    pub(super) fn has_queries(&self) -> bool {
        !self.queries.is_empty()
    }

    /// Runs the queued queries until none is left or `deadline` has passed. A panic fails only its
    /// own query, because a query does not change the machine.
    pub(super) fn run_queries(&mut self, node: &DurableNode<impl Machine>, deadline: Instant) {
        while let Some((query, reply)) = self.queries.pop_front() {
            // The function is gone if its caller has given up, or an earlier attempt has run it.
            let function = query.upgrade().and_then(|query| query.lock().take());
            if let Some(function) = function
                && !reply.sender.is_closed()
            {
                let result = catch_unwind(AssertUnwindSafe(|| {
                    function(node.machine(), node.storage().store())
                }));
                reply.send(match result {
                    Ok(()) => Ok(Vec::new()),
                    Err(panic) => Err(Error::failed(format!(
                        "the query has panicked: {}",
                        panic_text(&*panic)
                    ))),
                });
            }

            if Instant::now() >= deadline {
                break;
            }
        }
    }
}

pub(super) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    match panic.downcast_ref::<String>() {
        Some(text) => text,
        None => panic.downcast_ref::<&str>().unwrap_or(&"no message"),
    }
}
