//! The commands of this node's callers, from their wait for [admission](super::admission) to their
//! outcomes.

use std::collections::{HashMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_rocks_node::{Outcome, RequestId};

use super::admission::{Admission, Admitted, Load};
use super::requests::{check_leads, failure, refuse};
use super::timed::TimedNode;
use crate::error::{Error, Result};
use crate::machine::{Applied, Machine};
use crate::mailbox::{AnyOutput, Proposal, Reply, Route};
use crate::net::rate_limited_log::RateLimitedLog;
use crate::shared::Shared;

/// The least time between two warnings about a slow machine.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A command that the node has accepted.
struct Begun {
    admitted: Admitted,
    since: Instant,
    reply: Reply<AnyOutput>,
}

/// Invariants:
/// 1. Commands begin in the order of their arrival, and only with their [claim](Proposal::claim).
/// 2. `admission` counts exactly the commands in `begun`.
pub(super) struct Commands {
    shared: Arc<Shared>,
    waiting: VecDeque<Proposal>,
    begun: HashMap<RequestId, Begun>,
    admission: Admission,
    ticks: usize,
    slow_machine: RateLimitedLog,
}

impl Commands {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Commands {
            shared: Arc::clone(shared),
            waiting: VecDeque::new(),
            begun: HashMap::new(),
            admission: Admission::new(shared.options.election_timeout()),
            ticks: 0,
            slow_machine: RateLimitedLog::new(WARNING_INTERVAL),
        }
    }

    pub(super) fn push(&mut self, proposal: Proposal) {
        self.waiting.push_back(proposal);
    }

    /// Returns whether the oldest waiting command is admitted.
    pub(super) fn can_begin(&self, node: &TimedNode<impl Machine>) -> bool {
        !self.waiting.is_empty() && self.admits_oldest(load(node), Instant::now())
    }

    fn admits_oldest(&self, load: Load, now: Instant) -> bool {
        let Some(oldest) = self.waiting.front() else {
            return false;
        };

        // The deadline of an abandoned command must not hold up the later ones.
        let time_left = oldest.deadline.saturating_duration_since(now);
        oldest.reply.is_abandoned() || self.admission.admits(load, oldest.command.len(), time_left)
    }

    /// Proposes the admitted commands, at most until `deadline`. Returns only the errors that have
    /// stopped the node.
    pub(super) fn begin(
        &mut self,
        node: &mut TimedNode<impl Machine>,
        deadline: Instant,
    ) -> Result<()> {
        if self.waiting.is_empty() {
            return Ok(());
        }

        let load = load(node);
        let mut now = Instant::now();
        while now < deadline
            && self.admits_oldest(load, now)
            && let Some(proposal) = self.waiting.pop_front()
        {
            if proposal.reply.is_abandoned() || !proposal.claim.take() {
                continue;
            }

            // A busy node would refuse the later commands too, which would lose their order.
            if self.begin_one(node, proposal, now)?.is_break() {
                break;
            }
            now = Instant::now();
        }

        if !self.waiting.is_empty() {
            self.warn_if_machine_is_slow(load);
            self.refuse_if_draining();
        }
        Ok(())
    }

    fn warn_if_machine_is_slow(&self, load: Load) {
        if self.admission.is_machine_slow(load) {
            self.slow_machine.warn(|| {
                format!(
                    "the node at {} is overloaded: apply takes {:.1?} per command, and {} commands \
                     wait; send fewer commands, or make apply faster",
                    self.shared.options.address,
                    load.apply_time,
                    self.waiting.len()
                )
            });
        }
    }

    /// Refuses the waiting commands before a stop, which would leave their outcomes unknown if they
    /// kept beginning.
    fn refuse_if_draining(&mut self) {
        if !self.shared.intake.is_draining() {
            return;
        }

        for proposal in self.waiting.drain(..) {
            let error = self.shared.takes_no_commands("it is about to stop");
            proposal.reply.send(Err(error));
        }
    }

    /// Proposes or refuses a command. Returns `Break` if the node takes none for now.
    fn begin_one(
        &mut self,
        node: &mut TimedNode<impl Machine>,
        proposal: Proposal,
        since: Instant,
    ) -> Result<ControlFlow<()>> {
        let len = proposal.command.len();
        let reply = proposal.reply;

        match self.propose(node, proposal.command, proposal.route) {
            Ok(request) => {
                let admitted = self.admission.begin(len);
                let begun = Begun {
                    admitted,
                    since,
                    reply,
                };
                self.begun.insert(request, begun);
            }
            Err(error) if error.is_retryable() => {
                refuse(reply, error)?;
                return Ok(ControlFlow::Break(()));
            }
            Err(error) => refuse(reply, error)?,
        }
        Ok(ControlFlow::Continue(()))
    }

    fn propose(
        &self,
        node: &mut TimedNode<impl Machine>,
        command: Bytes,
        route: Route,
    ) -> Result<RequestId> {
        match route {
            Route::Forward => {}
            Route::Redirect => check_leads(&self.shared, node)?,
            Route::InTerm(term) if node.leading_term() == Some(term) => {}
            Route::InTerm(term) => return Err(Error::not_in_term(term)),
        }

        if let Some(reason) = &*self.shared.intake.rival.lock() {
            return Err(self.shared.takes_no_commands(reason));
        }
        Ok(node.propose(command)?)
    }

    pub(super) fn has_begun(&self, request: RequestId) -> bool {
        self.begun.contains_key(&request)
    }

    /// Responds to the caller of a command that has ended at `now`.
    pub(super) fn end<T: Send + 'static>(
        &mut self,
        request: RequestId,
        outcome: Outcome<Applied<T>>,
        now: Instant,
    ) {
        let Some(begun) = self.begun.remove(&request) else {
            return;
        };
        self.admission.end(begun.admitted);

        match outcome {
            Outcome::Applied(applied) => {
                self.admission
                    .record_success(begun.admitted, now - begun.since);
                begun.reply.send(Ok(Box::new(applied)));
            }
            outcome => begun.reply.send(Err(failure(outcome))),
        }
    }

    /// Frees the commands whose callers have given up, and shrinks an unused window.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if self.ticks >= self.shared.options.node.raft.election_tick {
            self.ticks = 0;
            self.admission.shrink();
        }

        self.waiting
            .retain(|proposal| !proposal.reply.is_abandoned());
    }
}

fn load(node: &TimedNode<impl Machine>) -> Load {
    let status = node.status();
    Load {
        unapplied_entries: status.last_index.saturating_sub(status.applied_index),
        apply_time: node.machine().apply_time(),
    }
}
