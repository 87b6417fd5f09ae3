//! The steps of every write, whether it has one group or many, and whether it blocks or not.
//!
//! [`Pipeline::run`] takes a list of [`Part`]s and a [`Completion`]:
//! 1. It checks the limits of size, and reserves disk space and queue capacity. No write waits for
//!    those with a locked group, so a full queue delays no unchecked write.
//! 2. It locks the groups, and validates and encodes all parts into one buffer. If a part is
//!    refused, nothing has changed.
//! 3. It passes the buffer to the group commit as one request, and so as one record of the WAL.
//! 4. It publishes the parts in memory, and unlocks the groups.
//!
//! The completion says what the caller waits for, before or after step 4.

use std::sync::mpsc;

use super::locked::{LockedWrite, RefusedPart};
use super::part::{Part, total_demand};
use super::{RaftLog, events, own_limits};
use crate::commit::{Caller, GroupCommit};
use crate::db::Db;
use crate::error::{Error, Result};
use crate::log::batch::encoded::EncodedWrite;
use crate::log::batch::request::Write;

/// The way in which a write ends. All but the first are *submitted* writes: they are published as
/// soon as they are queued, so other writers of their groups need not wait for the disk.
pub(crate) enum Completion<F = fn(Result<()>)> {
    /// Keeps the groups locked until the write is acknowledged, and only then publishes it.
    Blocking,
    /// Returns at once. The callback gets the result, after the callbacks of all earlier writes.
    Callback(F),
    /// Like `Callback`, but the write waits in the queue for later ones.
    Deferred(F),
    /// Like `Deferred`, but without a callback. A failure poisons the store, which reports it to
    /// all later calls.
    Detached,
    /// Returns when the write is acknowledged.
    Acknowledged,
    /// Returns when the write and all earlier ones are in the WAL, though not necessarily synced.
    InWal,
}

impl<F> Completion<F> {
    /// Returns what the caller will do after it has queued `parts`.
    #[inline]
    fn caller(&self, parts: &[Part<'_>]) -> Caller {
        match self {
            Completion::Blocking | Completion::Callback(_) => Caller::Waits,
            Completion::Deferred(_) | Completion::Detached => Caller::Defers,
            // Leave a synced write to the committer, which gathers concurrent writes for a sync.
            Completion::Acknowledged if parts.iter().any(Part::expects_sync) => Caller::Waits,
            Completion::Acknowledged | Completion::InWal => Caller::Writes,
        }
    }
}

/// The call that has made a write.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// A call on this group, which makes one part.
    Group(&'a RaftLog),
    /// A [`StoreBatch`](crate::StoreBatch), whose errors name the group of a refused part.
    StoreBatch,
}

/// The way of one write into a store.
#[derive(Clone, Copy)]
pub(crate) struct Pipeline<'a> {
    pub db: &'a Db,
    pub commits: &'a GroupCommit,
    pub origin: Origin<'a>,
}

impl<'a> Pipeline<'a> {
    /// Writes all `parts` atomically. They must not be written again.
    ///
    /// # Errors
    /// A refused write changes nothing, and dropping its parts deletes their snapshot files. Its
    /// callback is dropped uncalled, with no group locked. For the errors of an accepted write, see
    /// [`Reserved::commit`](crate::commit::Reserved::commit).
    #[inline(always)]
    pub(crate) fn run<F>(self, parts: &mut [Part<'a>], completion: Completion<F>) -> Result<()>
    where
        F: FnOnce(Result<()>) + Send + 'static,
    {
        let demand = total_demand(parts);
        own_limits::check(parts, demand.bytes).map_err(|error| self.report_refusal(error))?;

        let caller = completion.caller(parts);
        let reserved = self.commits.reserve(self.db, demand, caller);
        let reserved = reserved.map_err(|error| self.report_refusal(error))?;

        let mut write = LockedWrite::default();
        let encoded = self.lock_and_encode(&mut write, parts)?;

        let ends_in_wal = match completion {
            Completion::Blocking => return write.commit(reserved, encoded),
            Completion::Callback(on_durable) | Completion::Deferred(on_durable) => {
                return write.submit(reserved, encoded, on_durable).map(drop);
            }
            Completion::Detached => return write.submit_detached(reserved, encoded),
            Completion::Acknowledged => false,
            Completion::InWal => true,
        };

        // The channel is bounded because an unbounded one would allocate capacity for 31 results.
        // A failed send is ignored: it means that the caller does not wait for the result.
        let (sender, result) = mpsc::sync_channel(1);
        let ticket = write.submit(reserved, encoded, move |result| drop(sender.send(result)))?;
        write.unlock();

        // Write on this thread if possible. If that fails, the result has the error.
        let is_in_wal = caller == Caller::Writes && self.commits.queue().wait_written(ticket);
        if is_in_wal && ends_in_wal {
            return Ok(());
        }
        self.wait_for_result(ticket, &result)
    }

    /// Locks the groups of `parts` in `write`, and encodes the parts. A refusal unlocks the groups
    /// before it calls the application's logger.
    #[inline(always)]
    fn lock_and_encode(
        self,
        write: &mut LockedWrite<'a>,
        parts: &mut [Part<'a>],
    ) -> Result<EncodedWrite> {
        write.lock(parts);
        if let Err(error) = self.check_writable() {
            write.unlock();
            return Err(self.report_refusal(error));
        }

        write.encode(self.db, parts).map_err(|refused| {
            write.unlock();
            self.report_refused_part(refused)
        })
    }

    /// Fails if the store is poisoned, or the group of the call is destroyed.
    #[inline]
    fn check_writable(self) -> Result<()> {
        match self.origin {
            Origin::Group(log) => log.check_writable(),
            Origin::StoreBatch => self.db.wal().check_poison(),
        }
    }

    /// Logs the refusal of a write as a whole, and passes its error on.
    fn report_refusal(self, error: Error) -> Error {
        match self.origin {
            Origin::Group(log) => events::write_refused(log.group, &error),
            Origin::StoreBatch => events::store_batch_refused(&error),
        }
        error
    }

    /// Logs the refusal of a part, and returns the error of its write.
    fn report_refused_part(self, RefusedPart { group, error }: RefusedPart) -> Error {
        events::write_refused(group, &error);
        match self.origin {
            Origin::Group(_) => error,
            Origin::StoreBatch => error.in_batch(group),
        }
    }

    fn wait_for_result(self, ticket: u64, result: &mpsc::Receiver<Result<()>>) -> Result<()> {
        // This caller blocks, so its sync must run even if a test holds the syncs.
        self.commits.queue().allow_syncs_through(ticket);

        match result.recv() {
            Ok(result) => result,
            Err(_) => Err(self.db.wal().poisoned()),
        }
    }
}

/// # Writes of one group
/// Each has the errors of [`Pipeline::run`].
impl RaftLog {
    /// Writes with [`Completion::Blocking`].
    pub(crate) fn write(&self, write: Write<'_>) -> Result<()> {
        self.run(write, <Completion>::Blocking)
    }

    /// Writes with [`Completion::Callback`], or with [`Completion::Deferred`] if `write` allows it.
    pub(crate) fn submit(
        &self,
        write: Write<'_>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let completion = if write.is_deferred {
            Completion::Deferred(on_durable)
        } else {
            Completion::Callback(on_durable)
        };
        self.run(write, completion)
    }

    /// Writes with [`Completion::Acknowledged`].
    pub(crate) fn submit_and_wait(&self, write: Write<'_>) -> Result<()> {
        self.run(write, <Completion>::Acknowledged)
    }

    /// Writes with [`Completion::InWal`], or with [`Completion::Detached`] if `write` is deferred.
    pub(crate) fn write_unsynced(&self, write: Write<'_>) -> Result<()> {
        if !write.is_deferred {
            return self.run(write, <Completion>::InWal);
        }

        let rare_parts = write.rare_parts.as_deref();
        let has_rows = rare_parts.is_some_and(|parts| !parts.application.is_empty());

        self.run(write, <Completion>::Detached)?;
        if has_rows {
            self.note_deferred_rows();
        }
        Ok(())
    }

    #[inline(always)]
    fn run<F>(&self, write: Write<'_>, completion: Completion<F>) -> Result<()>
    where
        F: FnOnce(Result<()>) + Send + 'static,
    {
        let pipeline = Pipeline {
            db: &self.db,
            commits: &self.commits,
            origin: Origin::Group(self),
        };
        pipeline.run(&mut [Part::Write(self, write)], completion)
    }
}
