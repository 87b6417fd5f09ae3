//! The clients, which swap unique values into the registers and read them.
//!
//! Each call is a client of its own, and waits for no earlier one. A fixed number of clients would
//! soon all wait for a paused or isolated node. It would then get no read that begins after a write
//! of the new leader, and only such a read can be stale.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use crate::cluster::Cluster;
use crate::member::Member;
use crate::protocol::{KEYS, Kind, Request, Response};

/// The calls on each member after which the clients choose another key.
const CALLS_PER_KEY: u64 = 4;
/// The backlog from which a member gets ever fewer calls. Each concurrent call on a key can double
/// the work of the checker.
const FULL_RATE_BACKLOG: usize = 4;
/// The backlog from which a runtime gets only occasional calls. They cost so much in a debug build
/// that a busy machine would otherwise fall behind, and never catch up.
const RUNTIME_BACKLOG: usize = 2;
const STEPS_PER_OCCASIONAL_CALL: usize = 20;

/// Returns the time between two calls on each member.
pub fn call_interval(kind: Kind) -> Duration {
    match kind {
        Kind::RawNodes => Duration::from_millis(5),
        // All members of these kinds accept swaps, which cost more than reads.
        Kind::DurableNode => Duration::from_millis(10),
        Kind::Hosts => Duration::from_millis(20),
        Kind::Grpc => Duration::from_millis(15),
    }
}

pub struct Clients {
    kind: Kind,
    rng: Rng,
    steps: u64,
    /// The first key of the current calls, which is the same on all members so that they contend.
    key: u64,
    /// The number of consecutive keys that get a call at once.
    keys_per_step: u64,
    last_value: u64,
}

impl Clients {
    pub fn new(seed: u64, kind: Kind) -> Self {
        Clients {
            kind,
            rng: Rng::with_seed(seed),
            steps: 0,
            key: 0,
            keys_per_step: match kind {
                Kind::DurableNode | Kind::Grpc => 1,
                // These keys belong to different groups, whose entries then share batches.
                Kind::RawNodes | Kind::Hosts => 3,
            },
            last_value: 0,
        }
    }

    /// Begins swaps or reads on each member. A `RawNode` accepts a swap only if it takes itself for
    /// the leader, while the other kinds forward it.
    pub fn step(&mut self, cluster: &Cluster) {
        self.steps += 1;
        if self.steps.is_multiple_of(CALLS_PER_KEY) {
            self.key = self.rng.u64(..KEYS);
        }

        for member in cluster.members() {
            if let Some(backlog) = member.backlog()
                && self.admits(backlog)
            {
                for offset in 0..self.keys_per_step {
                    self.call(cluster, &member, (self.key + offset) % KEYS);
                }
            }
        }
    }

    /// Decides whether a member with this backlog gets calls in this step.
    fn admits(&mut self, backlog: usize) -> bool {
        if self.kind == Kind::Grpc {
            return backlog < RUNTIME_BACKLOG || self.rng.usize(..STEPS_PER_OCCASIONAL_CALL) == 0;
        }
        self.rng.usize(..=backlog) < FULL_RATE_BACKLOG
    }

    fn call(&mut self, cluster: &Cluster, member: &Member, key: u64) {
        self.last_value += 1;
        let new_value = self.rng.bool().then_some(self.last_value);
        let request = match new_value {
            Some(value) => Request::Swap { key, value },
            None => Request::Get { key },
        };

        let history = Arc::clone(&cluster.history);
        let position = history.lock().begin_call(member.id, key, new_value);
        member.send(&request, move |response| {
            history.lock().end_call(position, response)
        });
    }
}

/// Reads each key, so that the checker also notices the loss of a last swap.
pub fn read_all_keys(cluster: &Cluster) -> Result<()> {
    for (key, member) in (0..KEYS).zip(cluster.members().iter().cycle()) {
        cluster.wait_for("the last reads", || {
            let position = cluster.history.lock().begin_call(member.id, key, None);
            let response = member.ask(&Request::Get { key });
            cluster.history.lock().end_call(position, response.clone());

            matches!(response, Response::Register(_)).then_some(())
        })?;
    }
    Ok(())
}
