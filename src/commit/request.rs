//! A write in the queue.

use super::journal::Journal;
use super::waiters::Size;

/// Called once with the result of a write.
pub(crate) type OnDone<E> = Box<dyn FnOnce(Result<(), E>) + Send>;

/// A write to be queued.
pub(crate) struct Request<J: Journal> {
    /// `None` writes nothing: the request only waits for the earlier ones, or for a sync.
    pub changes: Option<J::Changes>,
    pub size: Size,
    /// The number of log entries in the changes.
    pub entries: usize,
    /// Whether its acknowledgement has to wait for a sync.
    pub sync: bool,
    pub caller: Caller,
}

impl<J: Journal> Request<J> {
    /// Returns the entries that wait for a sync. A synced request without any counts as one.
    #[inline]
    pub(super) fn synced_entries(&self) -> usize {
        if self.sync { self.entries.max(1) } else { 0 }
    }
}

/// The next action of a request's caller.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// It leaves the request to the committer.
    Waits,
    /// It calls `CommitQueue::wait_written`, so no thread has to be woken for the request.
    Writes,
    /// It queues further requests first. The committer leaves this one alone until it is
    /// [due](super::state::QueueState::due_ticket), so that they share one write.
    Defers,
}

/// A request in the queue, with its ticket and its callback.
pub(super) struct Accepted<J: Journal> {
    pub ticket: u64,
    pub request: Request<J>,
    pub done: OnDone<J::Error>,
    /// The error of a failed write or sync, which only the first affected request gets. It is boxed
    /// to keep this struct small.
    pub cause: Option<Box<J::Error>>,
}

impl<J: Journal> Accepted<J> {
    /// Returns whether the request needs a sync, and no sync has covered it yet.
    pub(super) fn awaits_sync(&self, durable_ticket: u64) -> bool {
        self.request.sync && self.ticket > durable_ticket
    }
}
