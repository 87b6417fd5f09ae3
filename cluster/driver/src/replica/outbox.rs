//! The actions of a replica, until its caller takes them.

use raft::eraftpb::Message;

use super::messages::Action;
use crate::model::{NodeInfo, RequestKey, RequestResult, Response};
use crate::protocol::{AddressBook, Body};

/// The receiver of a result.
pub(super) enum Caller<R> {
    Local(R),
    /// The node that has forwarded the request.
    Remote(Box<NodeInfo>, RequestKey),
}

/// Collects actions in order. Responses to local callers follow all other actions, so a caller
/// finds the entries that were committed earlier in the queue of the state machine.
pub(super) struct Outbox<R> {
    /// This node's identity, and the addresses of the others.
    pub book: AddressBook,
    actions: Vec<Action<R>>,
    responses: Vec<Action<R>>,
}

impl<R> Outbox<R> {
    pub(super) fn new(book: AddressBook) -> Self {
        Outbox {
            book,
            actions: Vec::new(),
            responses: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, action: Action<R>) {
        self.actions.push(action);
    }

    pub(super) fn send(&mut self, to: &NodeInfo, body: Body) {
        self.push(Action::Send(self.book.envelope(to, body)));
    }

    pub(super) fn send_to_members(&mut self, body: &Body) {
        let send = |to| Action::Send(self.book.envelope(to, body.clone()));
        self.actions.extend(self.book.others().map(send));
    }

    pub(super) fn send_messages(&mut self, messages: Vec<Message>) {
        let envelopes = self.book.envelopes(messages);
        self.actions.extend(envelopes.map(Action::Send));
    }

    pub(super) fn save_identity(&mut self) {
        self.push(Action::SaveIdentity(self.book.identity.clone()));
    }

    pub(super) fn respond(&mut self, caller: Caller<R>, result: RequestResult) {
        match caller {
            Caller::Local(caller) => self.responses.push(Action::Respond(caller, result)),
            Caller::Remote(to, key) => {
                self.send(&to, Body::Response(key, result.map(Response::fit_to_send)))
            }
        }
    }

    pub(super) fn has_responses(&self) -> bool {
        !self.responses.is_empty()
    }

    pub(super) fn take(&mut self) -> Vec<Action<R>> {
        if std::mem::take(&mut self.book.is_identity_unsaved) {
            self.save_identity();
        }
        self.actions.append(&mut self.responses);
        std::mem::take(&mut self.actions)
    }

    /// Returns the actions that are safe after a failure: responses, and writes of the identity.
    pub(super) fn take_at_stop(&mut self) -> Vec<Action<R>> {
        self.actions.retain(|action| match action {
            Action::Send(envelope) => matches!(envelope.packet.body, Body::Response(..)),
            action => matches!(action, Action::SaveIdentity(_)),
        });
        self.take()
    }
}
