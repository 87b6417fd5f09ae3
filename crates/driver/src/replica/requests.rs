//! The table of all requests that have no result yet, ordered by what they wait for.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::model::{NodeId, NodeInfo, RaftId, Request, RequestKey, SharedReservation};

/// The event that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// Room for more entries that are not durable.
    Disk,
    /// The machine's result of the entry with this index and term.
    Entry(u64, u64),
    /// The quorum's confirmation of this round of reads.
    Round(u64),
    /// The machine, until it has reached this index.
    Machine(u64),
    /// The leader's response to the forwarded request with this number.
    Response(u64),
    /// The election of this node.
    Leader(RaftId),
    /// The answers of the future voters to the roll call with this number, until this tick.
    Voters(u64, u64),
}

pub(super) type Waits = RangeInclusive<Wait>;

impl Wait {
    pub(super) const DISK: Waits = Wait::Disk..=Wait::Disk;
    pub(super) const ENTRIES: Waits = Wait::Entry(0, 0)..=Wait::Entry(u64::MAX, u64::MAX);
    pub(super) const VOTERS: Waits = Wait::Voters(0, 0)..=Wait::Voters(u64::MAX, u64::MAX);
    pub(super) const MACHINE: Waits = Wait::Machine(0)..=Wait::Machine(u64::MAX);
    pub(super) const RESPONSES: Waits = Wait::Response(0)..=Wait::Response(u64::MAX);
}

/// The receiver of a result.
pub(super) enum Caller<R> {
    Local(R),
    /// The node that has forwarded the request.
    Remote(Box<NodeInfo>, RequestKey),
}

pub(super) struct Waiting<R> {
    pub caller: Caller<R>,
    /// The tick at which it expires.
    pub until: u64,
    /// The request, while it may have to be started or sent again.
    pub request: Option<Box<Request>>,
    /// The id that the caller gets if its request to join succeeds.
    pub joined: Option<NodeId>,
    pub forwarding: Forwarding,
    /// Its bytes in the limits of the group and of the host.
    pub _memory: Option<SharedReservation>,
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

/// A request leaves the table only by value, so that it has one result.
pub(super) struct Requests<R> {
    /// Requests that wait for the same are in the order of their arrival.
    waiting: BTreeMap<(Wait, u64), Waiting<R>>,
    inserted: u64,
    remote: usize,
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

    /// Removes the first request that waits for one of these.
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
}
