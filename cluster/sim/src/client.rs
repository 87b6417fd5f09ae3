//! The clients of a simulation, with one operation at a time each, some of them in sessions.

use raft_rocks_driver::{Consistency, Session};
use raft_storage_conformance::linearizability::{Action, Operation};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Swap { new: u64 },
    Get { consistency: Consistency },
}

/// An operation in progress, which may take several requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pending {
    pub key: u64,
    pub call: Call,
    pub invoked: u64,
    /// The current request; responses to earlier ones are ignored.
    pub request: u64,
    pub tries: u32,
}

pub(crate) struct Client {
    pub has_session: bool,
    /// The number of operations that the client has begun.
    pub sequence: u64,
    /// The value of `sequence` at which the client stops. It is set when the faults end.
    pub final_sequence: u64,
    pub pending: Option<Pending>,
    /// The node that the client takes for the leader, or 0.
    pub leader: u64,
}

impl Client {
    pub(crate) fn new(has_session: bool) -> Self {
        Client {
            has_session,
            sequence: 0,
            final_sequence: 0,
            pending: None,
            leader: 0,
        }
    }

    pub(crate) fn session(&self, client: usize) -> Option<Session> {
        self.has_session.then_some(Session {
            client: client as u64 + 1,
            sequence: self.sequence,
            since: 0,
        })
    }

    /// Returns the operation for the history. Without `returned` its outcome is unknown.
    pub(crate) fn finished(
        pending: &Pending,
        old: Option<u64>,
        returned: Option<u64>,
    ) -> Option<Operation> {
        let action = match (pending.call, old, returned) {
            (Call::Swap { new }, old, _) => Action::Swap { new, old },
            (Call::Get { .. }, Some(value), Some(_)) => Action::Get { value },
            // A read without a response has no effect.
            (Call::Get { .. }, _, _) => return None,
        };
        Some(Operation {
            key: pending.key,
            action,
            invoked: pending.invoked,
            returned,
        })
    }
}
