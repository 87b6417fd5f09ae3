//! A service of locks, counters and watches on `raft-rocks-grpc`. The guide's chapter "Recipes for
//! a service" explains its patterns.
//!
//! Read `locks.proto` first, and then the modules in this order:
//!
//! - [`machine`]: the state machine, with the sessions and their leases.
//! - `items`: the locks and counters, and the history of their changes.
//! - `replies`: the recognition of repeated requests.
//! - [`timers`]: the leader's clock, which ends the leases.
//! - [`service`]: the calls of clients.
//! - [`client`]: their other side, with the retries.

pub mod client;
mod items;
pub mod machine;
mod replies;
pub mod service;
pub mod timers;

/// The code that `locks.proto` describes.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod proto {
    tonic::include_proto!("locks.v1");
}

impl proto::Reply {
    fn done(value: u64) -> Self {
        let outcome = proto::Outcome::Done.into();
        proto::Reply { outcome, value }
    }

    fn refused(outcome: proto::Outcome) -> Self {
        let outcome = outcome.into();
        proto::Reply { outcome, value: 0 }
    }
}
