//! The commands of this node's callers, from their wait in the [queue](super::queue) to their
//! outcomes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_rocks_node::{ErrorKind as NodeKind, Outcome, RequestId};

use super::admission::Load;
use super::queue::{Begun, Limits, Queue};
use super::requests::{check_leads, failure, refuse};
use super::timed::TimedNode;
use crate::error::{Error, Result};
use crate::machine::{Applied, Machine};
use crate::mailbox::{Proposal, Route};
use crate::net::rate_limited_log::RateLimitedLog;
use crate::shared::Shared;

/// The least time between two warnings about a slow machine.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The part of an election timeout from which the machine's work explains why commands wait.
const SLOW_WORK_DIVISOR: u32 = 8;

/// Invariant: this thread holds the [claim](Proposal::claim) of each command in `begun`, and of no
/// command in the queue. A caller can thus withdraw exactly the commands that have had no effect.
pub(super) struct Commands {
    shared: Arc<Shared>,
    queue: Queue<Proposal>,
    begun: HashMap<RequestId, Begun<Proposal>>,
    ticks: usize,
    slow_machine: RateLimitedLog,
}

impl Commands {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Commands {
            shared: Arc::clone(shared),
            queue: Queue::new(shared.options.tick),
            begun: HashMap::new(),
            ticks: 0,
            slow_machine: RateLimitedLog::new(WARNING_INTERVAL),
        }
    }

    pub(super) fn push(&mut self, proposal: Proposal) {
        let limits = Limits {
            len: proposal.command.len(),
            halftime: proposal.halftime,
            deadline: proposal.deadline,
        };
        self.queue.push(proposal, limits);
    }

    /// Returns when a waiting command may begin, unless that depends on another event.
    pub(super) fn next_begin(&self, node: &TimedNode<impl Machine>) -> Option<Instant> {
        if self.queue.is_empty() {
            return None;
        }
        self.queue.next_begin(load(node), Instant::now())
    }

    /// Proposes the admitted commands, at most until `deadline`. Returns only the errors that have
    /// stopped the node.
    pub(super) fn begin(
        &mut self,
        node: &mut TimedNode<impl Machine>,
        deadline: Instant,
    ) -> Result<()> {
        if self.queue.is_empty() {
            return Ok(());
        }

        let load = load(node);
        let mut now = Instant::now();
        while now < deadline
            && let Some(begun) = self.queue.begin(load, now)
        {
            self.begin_one(node, begun, now)?;
            now = Instant::now();
        }

        if !self.queue.is_empty() {
            self.warn_if_machine_is_slow(load);
            self.refuse_if_draining();
        }
        Ok(())
    }

    fn warn_if_machine_is_slow(&self, load: Load) {
        let options = &self.shared.options;
        if load.work(self.begun.len() as u64) >= options.election_timeout() / SLOW_WORK_DIVISOR {
            self.slow_machine.warn(|| {
                format!(
                    "the node at {} is overloaded: apply takes {:.1?} per command, and {} commands \
                     wait; send fewer commands, or make apply faster",
                    options.address,
                    load.apply_time,
                    self.queue.len()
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

        for proposal in self.queue.remove(|_| true) {
            let error = self.shared.takes_no_commands("it is about to stop");
            proposal.reply.send(Err(error));
        }
    }

    /// Proposes a command, unless its caller has given up.
    fn begin_one(
        &mut self,
        node: &mut TimedNode<impl Machine>,
        begun: Begun<Proposal>,
        now: Instant,
    ) -> Result<()> {
        let proposal = &begun.queued.command;
        if proposal.reply.is_abandoned() || !proposal.claim.take() {
            self.queue.end(begun);
            return Ok(());
        }

        match self.propose(node, proposal) {
            Ok(request) => {
                self.begun.insert(request, begun);
            }
            Err(error) if is_busy(&error) => self.put_back(begun, error, now),
            Err(error) => refuse(self.queue.end(begun).reply, error)?,
        }
        Ok(())
    }

    fn propose(
        &self,
        node: &mut TimedNode<impl Machine>,
        proposal: &Proposal,
    ) -> Result<RequestId> {
        match proposal.route {
            Route::Forward => {}
            Route::Redirect => check_leads(&self.shared, node)?,
            Route::InTerm(term) if node.leading_term() == Some(term) => {}
            Route::InTerm(term) => return Err(Error::not_in_term(term)),
        }

        if let Some(reason) = &*self.shared.intake.rival.lock() {
            return Err(self.shared.takes_no_commands(reason));
        }
        Ok(node.propose(proposal.command.clone())?)
    }

    /// Lets a command that was refused as busy wait again.
    fn put_back(&mut self, begun: Begun<Proposal>, refusal: Error, now: Instant) {
        self.shared.mailbox.record_refusal(refusal);
        begun.queued.command.claim.release();
        self.queue.put_back(begun, now);
    }

    pub(super) fn has_begun(&self, request: RequestId) -> bool {
        self.begun.contains_key(&request)
    }

    /// Handles the outcome of a command that has ended at `now`.
    pub(super) fn end<T: Send + 'static>(
        &mut self,
        request: RequestId,
        outcome: Outcome<Applied<T>>,
        now: Instant,
    ) {
        let Some(begun) = self.begun.remove(&request) else {
            return;
        };

        match outcome {
            Outcome::Applied(applied) => {
                let proposal = self.queue.succeed(begun, now);
                proposal.reply.send(Ok(Box::new(applied)));
            }
            Outcome::Refused(ref refusal) if refusal.kind() == NodeKind::Busy => {
                self.put_back(begun, failure(outcome), now);
            }
            outcome => self.queue.end(begun).reply.send(Err(failure(outcome))),
        }
    }

    /// Frees the commands whose callers have given up, and shrinks an unused window.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if self.ticks >= self.shared.options.node.raft.election_tick {
            self.ticks = 0;
            self.queue.shrink();
        }

        self.queue.remove(|proposal| proposal.reply.is_abandoned());
    }
}

fn is_busy(error: &Error) -> bool {
    let cause = error.node_error();
    cause.is_some_and(|cause| cause.kind() == NodeKind::Busy)
}

fn load(node: &TimedNode<impl Machine>) -> Load {
    let status = node.status();
    Load {
        unapplied_entries: status.last_index.saturating_sub(status.applied_index),
        apply_time: node.machine().apply_time(),
    }
}
