//! Requests that a node forwards to its leader.
//!
//! The response to a request is lost if its leader fails. But the sender finds a command in its own
//! log. Such a command is *traced*: the leader accepts it only in the term that the sender knew,
//! and marks its entry with its [`RequestKey`].
//!
//! Invariants:
//! 1. The terms of the log never decrease. So once the sender has applied an entry of a later term,
//!    a traced command that it has not met will never be applied, and may be repeated.
//! 2. The log has at most one entry with a key: a traced command is sent again only in the same
//!    term, and only while the leader still remembers its key. A leader that has restarted does
//!    not, but no longer leads in that term. It refuses the repetition, which says nothing about
//!    the first one.
//! 3. A snapshot may contain commands that the sender has not met. Those before it are no longer
//!    traced.

use std::collections::HashSet;

use super::messages::Action;
use super::outbox::Outbox;
use super::requests::{Forwarding, Requests, Wait, Waiting};
use crate::consensus::peer::Peer;
use crate::model::{
    LogStore, NodeInfo, NodeNumber, RaftId, Request, RequestError, RequestKey, RequestResult,
    node_number,
};
use crate::protocol::{AddressBook, Body, REMEMBERED};

/// The limit of redirections to another leader.
const ATTEMPTS_MAX: u8 = 4;

/// Returns the body of a forwarded request.
fn body(key: RequestKey, mut request: Request, term: Option<u64>) -> Body {
    if let Request::Propose(proposal) = &mut request {
        proposal.term = term;
    }
    Body::Request(key, request)
}

/// The forwarded requests of one start. They wait in the table of [`Requests`].
pub(super) struct Forwarder {
    /// The key of the last request.
    forwarded: RequestKey,
    /// Nodes that could not be reached and have not sent a packet since.
    unreachable: HashSet<RaftId>,
}

impl Forwarder {
    pub(super) fn new(incarnation: u64) -> Self {
        Forwarder {
            forwarded: RequestKey {
                incarnation,
                counter: 0,
            },
            unreachable: HashSet::new(),
        }
    }

    pub(super) fn next_key(&mut self) -> RequestKey {
        self.forwarded.counter += 1;
        self.forwarded
    }

    /// Forgets the nodes whose addresses are no longer known.
    pub(super) fn retain(&mut self, book: &AddressBook) {
        self.unreachable.retain(|id| book.node(*id).is_some());
    }

    /// Sends a request to a leader. With `term`, it is traced.
    pub(super) fn forward<R>(
        &mut self,
        requests: &mut Requests<R>,
        outbox: &mut Outbox<R>,
        to: &NodeInfo,
        term: Option<u64>,
        request: Request,
        mut waiting: Waiting<R>,
    ) {
        let attempts = waiting.forwarding.attempts + 1;
        if attempts > ATTEMPTS_MAX || self.unreachable.contains(&to.id.0) {
            // The leader may have just failed.
            return waiting.finish(outbox, Err(RequestError::Dropped));
        }

        outbox.send(to, body(self.next_key(), request.clone(), term));
        waiting.request = Some(Box::new(request));
        waiting.forwarding = Forwarding {
            to: to.id.0,
            term,
            was_repeated: false,
            attempts,
        };
        requests.insert(Wait::Response(self.forwarded.counter), waiting);
    }

    /// Ends or redirects a request to which `from` has responded, unless only the log can tell its
    /// outcome. Returns the request if this node has become the leader, and has to start it.
    pub(super) fn on_response<R>(
        &mut self,
        requests: &mut Requests<R>,
        outbox: &mut Outbox<R>,
        from: RaftId,
        counter: u64,
        result: RequestResult,
    ) -> Option<(Request, Waiting<R>)> {
        let wait = Wait::Response(counter);
        let (_, mut waiting) = requests.pop(wait..=wait)?;

        // The log will show the outcome of a traced command. The refusal of a repetition says
        // nothing about the first copy.
        let is_final = match result {
            Ok(_) => true,
            Err(RequestError::OutcomeUnknown) => waiting.forwarding.term.is_none(),
            Err(_) => !waiting.forwarding.was_repeated,
        };
        if !is_final || waiting.forwarding.to != from {
            requests.insert(wait, waiting);
            return None;
        }

        let request = waiting.request.take();
        if let Err(RequestError::NotLeader {
            leader: Some(leader),
        }) = &result
            && let Some(request) = request
        {
            if leader.id == outbox.book.identity.node_id {
                return Some((*request, waiting));
            }
            // The request is not traced, because this node does not know the new leader's term yet.
            self.forward(requests, outbox, leader, None, *request, waiting);
        } else {
            waiting.finish(outbox, result);
        }
        None
    }

    /// Ends a request that the transport has not accepted, unless an earlier copy may have arrived.
    pub(super) fn on_refused<R>(
        &mut self,
        requests: &mut Requests<R>,
        outbox: &mut Outbox<R>,
        counter: u64,
    ) {
        let wait = Wait::Response(counter);
        let Some((_, waiting)) = requests.iter_mut(wait..=wait).next() else {
            return;
        };

        let sent = waiting.forwarding;
        if sent.was_repeated {
            self.lose_contact(requests, outbox, sent.to);
        } else {
            let dropped = Err(RequestError::Dropped);
            self.on_response(requests, outbox, sent.to, counter, dropped);
        }
    }

    /// Handles the loss of packets to the nodes at an address, or only to those with `number`.
    pub(super) fn on_unreachable<R>(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        requests: &mut Requests<R>,
        outbox: &mut Outbox<R>,
        address: &str,
        number: Option<NodeNumber>,
    ) {
        let is_lost = |node: &&NodeInfo| {
            node.address == address && number.is_none_or(|number| number == node_number(node.id))
        };
        let leader = peer.core.leader().and_then(|id| outbox.book.node(id));
        let lost = outbox.book.others().chain(leader).filter(is_lost);

        for id in lost.map(|node| node.id).collect::<Vec<_>>() {
            peer.core.report_unreachable(id.0);
            self.lose_contact(requests, outbox, id.0);
        }
    }

    /// Notes that packets to the node `id` were lost, and ends the requests whose outcome is now
    /// unknown.
    fn lose_contact<R>(&mut self, requests: &mut Requests<R>, outbox: &mut Outbox<R>, id: RaftId) {
        self.unreachable.insert(id);
        self.end_untraced(requests, outbox);
    }

    /// Notes that a snapshot has replaced entries, and ends the requests whose outcome is now
    /// unknown.
    pub(super) fn end_tracing<R>(&mut self, requests: &mut Requests<R>, outbox: &mut Outbox<R>) {
        for (_, waiting) in requests.iter_mut(Wait::RESPONSES) {
            waiting.forwarding.term = None;
        }
        self.end_untraced(requests, outbox);
    }

    /// Ends the requests to unreachable nodes whose outcome the log will not show.
    fn end_untraced<R>(&mut self, requests: &mut Requests<R>, outbox: &mut Outbox<R>) {
        let is_lost = |wait, waiting: &Waiting<R>| {
            let Forwarding { to, term, .. } = waiting.forwarding;
            Wait::RESPONSES.contains(&wait) && term.is_none() && self.unreachable.contains(&to)
        };
        for (_, waiting) in requests.extract(is_lost) {
            waiting.finish(outbox, Err(RequestError::OutcomeUnknown));
        }
    }

    /// Notes that a packet of the node `id` has arrived, and sends it the traced commands that may
    /// be lost.
    pub(super) fn regain_contact<R>(
        &mut self,
        requests: &mut Requests<R>,
        outbox: &mut Outbox<R>,
        id: RaftId,
    ) {
        if self.unreachable.is_empty() || !self.unreachable.remove(&id) {
            return;
        }

        // Use only half of the keys that the leader remembers: later requests may overtake these.
        let mut key = self.forwarded;
        let oldest = Wait::Response(key.counter.saturating_sub(REMEMBERED / 2) + 1);
        for (wait, waiting) in requests.iter_mut(oldest..=Wait::Response(u64::MAX)) {
            let Forwarding { to, term, .. } = waiting.forwarding;
            if to == id
                && term.is_some()
                && let (Wait::Response(counter), Some(request), Some(to)) =
                    (wait, &waiting.request, outbox.book.node(id))
            {
                waiting.forwarding.was_repeated = true;
                key.counter = counter;
                let body = body(key, Request::clone(request), term);
                outbox.push(Action::Send(outbox.book.envelope(to, body)));
            }
        }
    }
}
