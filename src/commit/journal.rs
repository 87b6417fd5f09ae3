//! The queue's view of the database, and of the clock.

use std::time::Duration;

/// The destination of a queue's writes: `DatabaseJournal`, or a model of it in tests.
pub(crate) trait Journal {
    /// The changes of one write.
    type Changes;
    /// The cause of a failed write or sync.
    type Error;

    /// Writes all of `changes` in order and atomically.
    fn write(&self, changes: &[Self::Changes]) -> Result<(), Self::Error>;

    /// Makes everything written before the call durable.
    fn sync(&self) -> Result<(), Self::Error>;

    /// Returns the error of every request after the first failure.
    fn refusal(&self) -> Self::Error;

    /// Returns the time since a fixed moment.
    fn now(&self) -> Duration;

    /// Returns the usual duration of a sync.
    fn sync_time(&self) -> Duration;

    /// Reports the backlog after each change of it, in order.
    fn backlog_is(&self, _backlog: Backlog) {}

    /// Reports that a caller has to wait for capacity.
    fn stalled(&self) {}
}

/// The writes that wait in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// Writes accepted and not yet acknowledged.
    pub writes: usize,
    /// The bytes they hold.
    pub bytes: usize,
}
