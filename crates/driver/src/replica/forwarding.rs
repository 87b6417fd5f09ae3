//! Requests that a node forwards to its leader.
//!
//! The response to a request is lost if its leader fails. But the sender finds a command in its own log.
//! Such a command is *traced*: the leader accepts it only in the term that the sender knew, and marks its
//! entry with its [`RequestKey`].
//!
//! Invariants:
//! 1. The terms of the log never decrease. So once the sender has applied an entry of a later term, a traced
//!    command that it has not met will never be applied, and may be repeated.
//! 2. The log has at most one entry with a key: a traced command is sent again only in the same term, and
//!    only while the leader still remembers its key. A leader that has restarted does not, but no longer leads
//!    in that term. It refuses the repetition, which says nothing about the first one.
//! 3. A snapshot may contain commands that the sender has not met. Those before it are no longer traced.

use super::Replica;
use super::messages::{Action, Refusal};
use super::requests::{Caller, Forwarding, Wait, Waiting};
use crate::model::{
    LogStore, NodeInfo, NodeNumber, RaftId, Request, RequestError, RequestKey, RequestResult,
    node_number,
};
use crate::protocol::{Body, REMEMBERED};

/// The limit of redirections to another leader.
const ATTEMPTS_MAX: u8 = 4;

/// Returns the body of a forwarded request.
fn body(key: RequestKey, mut request: Request, term: Option<u64>) -> Body {
    if let Request::Propose(proposal) = &mut request {
        proposal.term = term;
    }
    Body::Request(key, request)
}

impl<S: LogStore, R> Replica<S, R> {
    /// Forwards a request of this node, or names the leader.
    pub(super) fn forward_to_leader(&mut self, request: Request, waiting: Waiting<R>) {
        let forwards = self.options.forward_requests && matches!(waiting.caller, Caller::Local(_));
        match self.not_leader() {
            RequestError::NotLeader {
                leader: Some(leader),
            } if forwards => {
                let term = matches!(request, Request::Propose(_)).then(|| self.peer.core.term());
                self.forward(&leader, term, request, waiting);
            }
            error => self.finish(waiting, Err(error)),
        }
    }

    fn forward(
        &mut self,
        to: &NodeInfo,
        term: Option<u64>,
        request: Request,
        mut waiting: Waiting<R>,
    ) {
        let attempts = waiting.forwarding.attempts + 1;
        if attempts > ATTEMPTS_MAX || self.unreachable.contains(&to.id.0) {
            // A leader that has just failed, for instance.
            return self.finish(waiting, Err(RequestError::Dropped));
        }
        self.forwarded.counter += 1;
        self.send(to, body(self.forwarded, request.clone(), term));
        waiting.request = Some(Box::new(request));
        waiting.forwarding = Forwarding {
            to: to.id.0,
            term,
            was_repeated: false,
            attempts,
        };
        self.requests
            .insert(Wait::Response(self.forwarded.counter), waiting);
    }

    /// Ends or redirects a request to which `from` has responded, unless only the log can tell its outcome.
    pub(super) fn on_response(&mut self, from: RaftId, counter: u64, result: RequestResult) {
        let wait = Wait::Response(counter);
        let Some((_, mut waiting)) = self.requests.pop(wait..=wait) else {
            return;
        };
        let is_final = match result {
            Ok(_) => true,
            Err(RequestError::OutcomeUnknown) => waiting.forwarding.term.is_none(),
            Err(_) => !waiting.forwarding.was_repeated,
        };
        if !is_final || waiting.forwarding.to != from {
            return self.requests.insert(wait, waiting);
        }
        match (result, waiting.request.take()) {
            (
                Err(RequestError::NotLeader {
                    leader: Some(leader),
                }),
                Some(request),
            ) => {
                if leader.id == self.peer.core.id() {
                    return self.start_in_order(*request, waiting);
                }
                // This node has not heard of the new leader's term yet.
                self.forward(&leader, None, *request, waiting);
            }
            (result, _) => self.finish(waiting, result),
        }
    }

    pub(super) fn on_refused(&mut self, refusal: Refusal) {
        let counter = match refusal {
            Refusal::Messages(to) => return self.peer.core.report_unreachable(to),
            Refusal::Entries { to, term, index } => {
                return self
                    .peer
                    .replication
                    .report_full(&mut self.peer.core, to, term, index);
            }
            Refusal::Request(counter) => counter,
        };
        let wait = Wait::Response(counter);
        let sent = self.requests.iter_mut(wait..=wait).next();
        match sent.map(|(_, waiting)| waiting.forwarding) {
            Some(sent) if sent.was_repeated => self.lose_contact(sent.to),
            Some(sent) => self.on_response(sent.to, counter, Err(RequestError::Dropped)),
            None => {}
        }
    }

    pub(super) fn on_unreachable(&mut self, address: &str, number: Option<NodeNumber>) {
        let is_lost = |node: &&NodeInfo| {
            node.address == address && number.is_none_or(|number| number == node_number(node.id))
        };
        let leader = self.peer.core.leader().and_then(|id| self.book.node(id));
        let lost = self.book.others().chain(leader).filter(is_lost);
        for id in lost.map(|node| node.id).collect::<Vec<_>>() {
            self.peer.core.report_unreachable(id.0);
            self.lose_contact(id.0);
        }
    }

    /// Notes that packets to this node were lost, and ends the requests whose outcome is now unknown.
    fn lose_contact(&mut self, id: RaftId) {
        self.unreachable.insert(id);
        self.end_untraced();
    }

    /// Notes that a snapshot has replaced entries, and ends the requests whose outcome is now unknown.
    pub(super) fn end_tracing(&mut self) {
        for (_, waiting) in self.requests.iter_mut(Wait::RESPONSES) {
            waiting.forwarding.term = None;
        }
        self.end_untraced();
    }

    fn end_untraced(&mut self) {
        let is_lost = |wait, waiting: &Waiting<R>| {
            let Forwarding { to, term, .. } = waiting.forwarding;
            Wait::RESPONSES.contains(&wait) && term.is_none() && self.unreachable.contains(&to)
        };
        for (_, waiting) in self.requests.extract(is_lost) {
            self.finish(waiting, Err(RequestError::OutcomeUnknown));
        }
    }

    /// Notes that a packet of this node has arrived, and sends it the traced commands that may be lost.
    pub(super) fn regain_contact(&mut self, id: RaftId) {
        if self.unreachable.is_empty() || !self.unreachable.remove(&id) {
            return;
        }
        // Later requests may overtake these.
        let mut key = self.forwarded;
        let oldest = Wait::Response(key.counter.saturating_sub(REMEMBERED / 2) + 1);
        for (wait, waiting) in self.requests.iter_mut(oldest..=Wait::Response(u64::MAX)) {
            let Forwarding { to, term, .. } = waiting.forwarding;
            if to == id
                && term.is_some()
                && let (Wait::Response(counter), Some(request), Some(to)) =
                    (wait, &waiting.request, self.book.node(id))
            {
                (waiting.forwarding.was_repeated, key.counter) = (true, counter);
                let body = body(key, Request::clone(request), term);
                self.actions
                    .push(Action::Send(self.book.envelope(to, body)));
            }
        }
    }
}
