//! The part of the queue that its lock protects: three states, and the lists of requests.

use std::collections::VecDeque;

use super::gathering::Gathering;
use super::journal::{Backlog, Journal};
use super::request::{Accepted, Caller, Request};
use super::waiters::{Size, Waiters};

/// A ticket beyond all requests. As the last ticket whose sync may take place, it allows all syncs.
pub(super) const NO_SYNC_HELD: u64 = u64::MAX;

/// The life of the queue. It only moves down this list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// The committer acknowledges the remaining requests, and ends.
    Closed,
    /// A write or a sync has failed. The committer fails the remaining requests, and ends.
    Failed,
}

/// The role of writing to the journal.
///
/// ```text
/// Free <-> Busy -> BusyBeforeSync -> HeldForSync -> Free
/// ```
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writing {
    Free,
    Busy,
    /// The committer waits for the end of this write, because a sync is due.
    BusyBeforeSync,
    /// That write has ended. No caller may begin another one before the committer has woken up.
    HeldForSync,
}

/// The role of completing the oldest written requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Completing {
    Free,
    /// A blocking caller writes and syncs its own request, which precedes all listed ones.
    Inline,
    /// The committer syncs.
    Syncing,
    /// A thread runs the callbacks of completed requests.
    Acknowledging,
}

/// Counters of the group commit since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitStats {
    /// Accepted writes. `writes / batches` is the mean size of a batch.
    pub writes: u64,
    /// Batches written to the WAL, of one or more writes each.
    pub batches: u64,
    /// The part of `batches` that a blocking caller wrote itself because the queue was idle.
    pub inline: u64,
    /// Syncs of the WAL.
    pub syncs: u64,
    /// Waits of writes for queue capacity: [`StoreOptions::write_queue_bytes`] is too
    /// small for the load, or the disk is too slow.
    ///
    /// [`StoreOptions::write_queue_bytes`]: crate::StoreOptions::write_queue_bytes
    pub stalls: u64,
}

pub(super) struct QueueState<J: Journal> {
    pub phase: Phase,
    pub writing: Writing,
    pub completing: Completing,

    /// The requests that wait to be written, in the order of tickets.
    pub queued: VecDeque<Accepted<J>>,
    /// The requests that are written but not yet acknowledged, in the order of tickets.
    pub unacknowledged: VecDeque<Accepted<J>>,
    /// The bytes of the queued requests that were written since the committer's last sync began.
    pub unsynced_bytes: usize,
    pub last_ticket: u64,
    /// The last ticket that the committer has to write. All later requests are deferred.
    pub due_ticket: u64,
    /// The last ticket whose sync may take place: [`NO_SYNC_HELD`], unless a test holds the syncs.
    pub sync_ticket_max: u64,

    /// All accepted requests, plus the capacity reserved for submitters that are about to enqueue.
    pub backlog: Backlog,
    pub waiters: Waiters,
    pub gathering: Gathering,
    pub stats: CommitStats,
}

impl<J: Journal> QueueState<J> {
    pub(super) fn new() -> Self {
        QueueState {
            phase: Phase::Open,
            writing: Writing::Free,
            completing: Completing::Free,
            queued: VecDeque::new(),
            unacknowledged: VecDeque::new(),
            unsynced_bytes: 0,
            last_ticket: 0,
            due_ticket: 0,
            sync_ticket_max: NO_SYNC_HELD,
            backlog: Backlog::default(),
            waiters: Waiters::default(),
            gathering: Gathering::default(),
            stats: CommitStats::default(),
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.phase == Phase::Failed
    }

    /// Returns whether the queue has no request, and no thread has a role.
    pub(super) fn is_idle(&self) -> bool {
        self.writing == Writing::Free
            && self.completing == Completing::Free
            && self.queued.is_empty()
            && self.unacknowledged.is_empty()
    }

    /// Returns whether the sync of `request` would wait for further requests.
    #[inline]
    pub(super) fn would_wait_with(&self, request: &Request<J>) -> bool {
        request.sync && self.gathering.expects_more_than(request.synced_entries())
    }

    /// Returns whether there are requests to write, and the writing role is free.
    pub(super) fn can_write(&self) -> bool {
        !self.queued.is_empty() && self.writing == Writing::Free && !self.has_failed()
    }

    /// Returns whether the committer has requests to write, and the writing role is free. After the
    /// close, no request is deferred any longer.
    pub(super) fn has_due_write(&self) -> bool {
        let Some(oldest) = self.queued.front() else {
            return false;
        };
        let is_due = oldest.ticket <= self.due_ticket || self.phase == Phase::Closed;
        is_due && self.can_write()
    }

    /// Returns whether a written request needs a sync, and the completing role is free. Ignores the
    /// requests whose syncs a test holds back.
    pub(super) fn wants_sync(&self, durable_ticket: u64) -> bool {
        if self.completing != Completing::Free || self.has_failed() {
            return false;
        }

        self.unacknowledged.iter().any(|accepted| {
            accepted.awaits_sync(durable_ticket) && accepted.ticket <= self.sync_ticket_max
        })
    }

    /// Returns whether the thread that wrote `batch` may acknowledge it without the committer.
    /// Every earlier request must be acknowledged, and the batch must consist of requests that need
    /// no sync and whose callers write by themselves.
    pub(super) fn writer_may_acknowledge(&self, batch: &VecDeque<Accepted<J>>) -> bool {
        let needs_committer = |accepted: &Accepted<J>| {
            accepted.request.sync || accepted.request.caller != Caller::Writes
        };
        let is_next = self.completing == Completing::Free && self.unacknowledged.is_empty();

        !self.has_failed() && is_next && !batch.iter().any(needs_committer)
    }

    /// Takes the oldest queued requests up to a total of `bytes_max`. The first request is taken
    /// even if it is larger.
    pub(super) fn take_batch(&mut self, bytes_max: usize) -> VecDeque<Accepted<J>> {
        let mut bytes = 0;
        let first_too_many = self.queued.iter().position(|accepted| {
            bytes += accepted.request.size.bytes;
            bytes > bytes_max
        });

        match first_too_many {
            Some(count) => self.queued.drain(..count.max(1)).collect(),
            None => std::mem::take(&mut self.queued),
        }
    }

    /// Takes the requests that can be completed now, in order. After a failure, these are all
    /// requests.
    pub(super) fn take_completed(&mut self, durable_ticket: u64) -> VecDeque<Accepted<J>> {
        // The thread with this role has earlier requests, and has to finish first.
        if self.completing != Completing::Free {
            return VecDeque::new();
        }

        if self.has_failed() {
            // A writing thread holds requests that belong between the two lists.
            if self.writing != Writing::Free {
                return VecDeque::new();
            }
            self.unacknowledged.append(&mut self.queued);
            return std::mem::take(&mut self.unacknowledged);
        }

        // Take the requests before the first one that still needs a sync. A request whose sync a
        // test holds counts as unsynced.
        let durable_ticket = durable_ticket.min(self.sync_ticket_max);
        let awaits_sync = |accepted: &Accepted<J>| accepted.awaits_sync(durable_ticket);
        match self.unacknowledged.iter().position(awaits_sync) {
            Some(count) => self.unacknowledged.drain(..count).collect(),
            None => std::mem::take(&mut self.unacknowledged),
        }
    }

    /// Gives up the writing role.
    pub(super) fn stop_writing(&mut self) {
        self.writing = match self.writing {
            Writing::BusyBeforeSync => Writing::HeldForSync,
            _ => Writing::Free,
        };
    }

    pub(super) fn return_capacity(&mut self, size: Size) {
        self.backlog.bytes -= size.bytes;
        self.waiters.count_returned(size);
    }
}
