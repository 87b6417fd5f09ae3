//! The table of all requests that have no result yet, ordered by what they wait for.
//!
//! Invariants:
//! 1. A proposal is applied only if the applied entry has its index *and* its term: after a change
//!    of leaders another entry may be at its index.
//! 2. A proposal is dropped only if another entry is applied at its index, or an entry of a later
//!    term at a lower index, because terms never decrease along the log. A proposal that is merely
//!    missing from this node's log has an unknown outcome, since a later leader may have it.
//! 3. A change of the members whose first entry is applied succeeds, or has an unknown outcome.
//! 4. A linearizable read is served once the machine has applied the confirmed read index.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::outbox::{Caller, Outbox};
use crate::apply::AppliedEntry;
use crate::consensus::peer::Core;
use crate::model::{
    Applied, LogStore, NodeId, RaftId, Request, RequestError, RequestResult, Response,
    SharedReservation,
};

/// The tick at which all requests expire, because the node stops or is removed.
pub(super) const LAST_TICK: u64 = u64::MAX;

/// The event that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// Capacity for more entries that are not durable, and disk space.
    Disk,
    /// The machine's result of the entry with this index and term.
    Entry(u64, u64),
    /// The quorum's confirmation of this round of reads.
    Round(u64),
    /// The machine, until it has reached this index.
    Machine(u64),
    /// The leader's response to the forwarded request with this number.
    Response(u64),
    /// The election of the node with this id.
    Leader(RaftId),
    /// The answers of the future voters to the roll call with this number, until this tick.
    Voters(u64, u64),
    /// The completion of the change of the members that began with the entry at this index.
    Change(u64),
}

pub(super) type Waits = RangeInclusive<Wait>;

impl Wait {
    pub(super) const DISK: Waits = Wait::Disk..=Wait::Disk;
    pub(super) const ENTRIES: Waits = Wait::Entry(0, 0)..=Wait::Entry(u64::MAX, u64::MAX);
    pub(super) const VOTERS: Waits = Wait::Voters(0, 0)..=Wait::Voters(u64::MAX, u64::MAX);
    pub(super) const CHANGES: Waits = Wait::Change(0)..=Wait::Change(u64::MAX);
    pub(super) const READS: Waits = Wait::Round(0)..=Wait::Machine(u64::MAX);
    pub(super) const MACHINE: Waits = Wait::Machine(0)..=Wait::Machine(u64::MAX);
    pub(super) const RESPONSES: Waits = Wait::Response(0)..=Wait::Response(u64::MAX);
}

/// A request that has no result yet.
pub(super) struct Waiting<R> {
    pub caller: Caller<R>,
    /// The tick at which the request expires.
    pub until: u64,
    /// The request, while it may have to be started or sent again.
    pub request: Option<Box<Request>>,
    /// The id that the caller gets if its request to join succeeds.
    pub joined: Option<NodeId>,
    pub forwarding: Forwarding,
    /// The request's bytes in the limits of the group and of the host.
    pub memory: Option<SharedReservation>,
}

impl<R> Waiting<R> {
    pub(super) fn new(caller: Caller<R>, until: u64) -> Self {
        Waiting {
            caller,
            until,
            request: None,
            joined: None,
            forwarding: Forwarding::default(),
            memory: None,
        }
    }

    fn is_change(&self) -> bool {
        matches!(self.request.as_deref(), Some(Request::ChangeMembership(..)))
    }

    /// Responds to the caller. A successful join gets the node's id and the membership.
    pub(super) fn finish(self, outbox: &mut Outbox<R>, mut result: RequestResult) {
        if let Some(id) = self.joined
            && let Ok(response) = &mut result
        {
            let membership = outbox.book.membership().clone();
            let abandoned = outbox.book.identity.abandoned.clone();
            *response = Response::Joined {
                id,
                membership,
                abandoned,
            };
        }
        outbox.respond(self.caller, result);
    }

    /// Ends a request that needs no entry, with the applied index of the state machine.
    pub(super) fn finish_at(self, outbox: &mut Outbox<R>, applied: u64) {
        self.finish(outbox, Ok(Response::Applied(Applied::new(applied, None))));
    }
}

/// The state of a forwarded request; `forwarding.rs` has the rules.
#[derive(Clone, Copy, Default)]
pub(super) struct Forwarding {
    /// The node that must respond.
    pub to: RaftId,
    /// The only term in which the command is accepted, if it is traced.
    pub term: Option<u64>,
    pub was_repeated: bool,
    /// The number of nodes that it was forwarded to.
    pub attempts: u8,
}

/// The waiting requests. A request leaves the table only by value, so that it has one result.
pub(super) struct Requests<R> {
    /// The requests by their event, and then in the order of their insertion.
    waiting: BTreeMap<(Wait, u64), Waiting<R>>,
    /// The number of insertions so far.
    inserted: u64,
    /// The number of waiting requests that other nodes have forwarded.
    remote: usize,
    /// The highest term of an applied entry.
    applied_term: u64,
}

fn keys(waits: Waits) -> RangeInclusive<(Wait, u64)> {
    (*waits.start(), 0)..=(*waits.end(), u64::MAX)
}

impl<R> Requests<R> {
    pub(super) fn new() -> Self {
        Requests {
            waiting: BTreeMap::new(),
            inserted: 0,
            remote: 0,
            applied_term: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn count(&self, waits: Waits) -> usize {
        self.waiting.range(keys(waits)).count()
    }

    pub(super) fn has(&self, waits: Waits) -> bool {
        self.waiting.range(keys(waits)).next().is_some()
    }

    /// Returns whether another node waits for a result.
    pub(super) fn has_remote(&self) -> bool {
        self.remote > 0
    }

    pub(super) fn insert(&mut self, wait: Wait, waiting: Waiting<R>) {
        self.inserted += 1;
        self.remote += usize::from(matches!(waiting.caller, Caller::Remote(..)));
        self.waiting.insert((wait, self.inserted), waiting);
    }

    pub(super) fn iter_mut(
        &mut self,
        waits: Waits,
    ) -> impl Iterator<Item = (Wait, &mut Waiting<R>)> {
        self.waiting
            .range_mut(keys(waits))
            .map(|(key, waiting)| (key.0, waiting))
    }

    /// Returns the request that [`pop`](Self::pop) would remove, if it was kept.
    pub(super) fn first(&self, waits: Waits) -> Option<&Request> {
        let (_, waiting) = self.waiting.range(keys(waits)).next()?;
        waiting.request.as_deref()
    }

    /// Removes the first request that waits for one of these events.
    pub(super) fn pop(&mut self, waits: Waits) -> Option<(Wait, Waiting<R>)> {
        let key = *self.waiting.range(keys(waits)).next()?.0;
        self.remove(key)
    }

    /// Removes the requests that are over.
    pub(super) fn extract(
        &mut self,
        is_over: impl Fn(Wait, &Waiting<R>) -> bool,
    ) -> Vec<(Wait, Waiting<R>)> {
        let over = self
            .waiting
            .iter()
            .filter(|(key, waiting)| is_over(key.0, waiting));
        let over: Vec<_> = over.map(|(key, _)| *key).collect();
        over.into_iter()
            .filter_map(|key| self.remove(key))
            .collect()
    }

    fn remove(&mut self, key: (Wait, u64)) -> Option<(Wait, Waiting<R>)> {
        let waiting = self.waiting.remove(&key)?;
        self.remote -= usize::from(matches!(waiting.caller, Caller::Remote(..)));
        Some((key.0, waiting))
    }

    /// Ends the requests for a transfer to the node that leads now.
    pub(super) fn finish_transfers(&mut self, core: &Core<impl LogStore>, outbox: &mut Outbox<R>) {
        while let Some(leader) = core.leader().map(Wait::Leader)
            && let Some((_, waiting)) = self.pop(leader..=leader)
        {
            waiting.finish_at(outbox, core.applied);
        }
    }

    /// Lets the reads of all rounds up to `round` wait until the machine has applied `index`.
    pub(super) fn confirm_reads(
        &mut self,
        core: &Core<impl LogStore>,
        outbox: &mut Outbox<R>,
        round: u64,
        index: u64,
    ) {
        while let Some((_, waiting)) = self.pop(Wait::Round(0)..=Wait::Round(round)) {
            self.insert(Wait::Machine(index), waiting);
        }
        self.serve_reads(core, outbox);
    }

    /// Ends the confirmed reads whose index the machine has applied.
    pub(super) fn serve_reads(&mut self, core: &Core<impl LogStore>, outbox: &mut Outbox<R>) {
        let reached = Wait::Machine(0)..=Wait::Machine(core.applied);
        while let Some((_, waiting)) = self.pop(reached.clone()) {
            waiting.finish_at(outbox, core.applied);
        }
    }

    /// Ends the request of an applied entry, and those that can never be applied after it.
    pub(super) fn settle(
        &mut self,
        core: &Core<impl LogStore>,
        outbox: &mut Outbox<R>,
        entry: AppliedEntry,
    ) {
        let index = entry.index;
        let term = entry.term;
        let own = match entry.key {
            Some(key) if key.incarnation == core.incarnation() => Wait::Response(key.counter),
            _ => Wait::Entry(index, term),
        };
        if let Some((_, waiting)) = self.pop(own..=own) {
            if waiting.is_change() && entry.result.is_ok() {
                self.insert(Wait::Change(index), waiting);
            } else {
                let applied = |output| Response::Applied(Applied { index, output });
                waiting.finish(outbox, entry.result.map(applied));
            }
        }

        // The entry has replaced the proposals of other terms at its index.
        while let Some((_, other)) = self.pop(Wait::Entry(index, 0)..=Wait::Entry(index, u64::MAX))
        {
            other.finish(outbox, Err(RequestError::Dropped));
        }

        // No entry of an earlier term can follow this one.
        if term > self.applied_term {
            self.applied_term = term;
            let is_passed = |wait, waiting: &Waiting<R>| match wait {
                Wait::Entry(at, proposed) => at > index && proposed < term,
                Wait::Response(_) => waiting.forwarding.term.is_some_and(|traced| traced < term),
                _ => false,
            };
            for (_, waiting) in self.extract(is_passed) {
                waiting.finish(outbox, Err(RequestError::Dropped));
            }
        }
    }

    /// Ends the requests that expire at `tick` or earlier.
    pub(super) fn expire(&mut self, outbox: &mut Outbox<R>, tick: u64) {
        for (wait, waiting) in self.extract(|_, waiting| waiting.until <= tick) {
            let error = match wait {
                Wait::Entry(..) | Wait::Response(_) | Wait::Change(_) => {
                    RequestError::OutcomeUnknown
                }
                Wait::Leader(_) if tick == LAST_TICK => RequestError::OutcomeUnknown,
                Wait::Disk
                | Wait::Round(_)
                | Wait::Machine(_)
                | Wait::Leader(_)
                | Wait::Voters(..) => RequestError::Dropped,
            };
            waiting.finish(outbox, Err(error));
        }
    }

    /// Ends the requests of a removed node, except the changes: the removal may complete them.
    pub(super) fn expire_at_removal(&mut self, core: &Core<impl LogStore>, outbox: &mut Outbox<R>) {
        let changes = self.extract(|wait, waiting| match wait {
            Wait::Change(_) => true,
            // The notice can overtake the state machine.
            Wait::Entry(index, _) => waiting.is_change() && index <= core.commit(),
            _ => false,
        });
        self.expire(outbox, LAST_TICK);

        for (wait, waiting) in changes {
            self.insert(wait, waiting);
        }
    }

    /// Ends the proposals up to this index whose entries a snapshot has replaced.
    pub(super) fn skip_through(&mut self, outbox: &mut Outbox<R>, applied: u64) {
        while let Some((_, waiting)) = self.pop(Wait::Entry(0, 0)..=Wait::Entry(applied, u64::MAX))
        {
            waiting.finish(outbox, Err(RequestError::OutcomeUnknown));
        }
    }
}
