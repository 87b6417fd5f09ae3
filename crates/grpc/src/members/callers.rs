//! The members of a cluster that call an empty node.
//!
//! Each member keeps a stream to every other one, and opens it again within two ticks of a failure.
//! A node that has lost its store thus learns that it has a cluster, even if its seeds do not.
//! The only member of a cluster probes its seeds instead, which may not have it among theirs.

use std::time::Instant;

use crate::generated::peer::{Header, Quiet};

/// The last call of a member that has reached this node while it was empty.
#[derive(Default)]
pub(crate) enum Callers {
    /// No call could reach the node so far.
    #[default]
    NotListening,
    /// The system has just chosen the node's port, so no member can know it.
    NewAddress,
    NoneSince(Instant),
    Last(Instant, Header),
}

impl Callers {
    /// Records that calls can reach the node from now on, unless they could before.
    pub(crate) fn begin_listening(&mut self) {
        if let Callers::NotListening = self {
            *self = Callers::NoneSince(Instant::now());
        }
    }

    pub(crate) fn record(&mut self, header: Header) {
        *self = Callers::Last(Instant::now(), header);
    }

    pub(crate) fn quiet(&self) -> Quiet {
        let millis_since = |moment: &Instant| moment.elapsed().as_millis() as u64;
        let (millis, last_call) = match self {
            Callers::NotListening => (0, None),
            Callers::NewAddress => (u64::MAX, None),
            Callers::NoneSince(moment) => (millis_since(moment), None),
            Callers::Last(moment, header) => (millis_since(moment), Some(header.clone())),
        };
        Quiet { millis, last_call }
    }
}
