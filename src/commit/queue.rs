//! The order of writes, syncs and acknowledgements, independent of RocksDB and of threads.
//!
//! Every write of the store takes this path:
//!
//! ```text
//!   submitted -> queued -> written -> synced -> acknowledged
//!                  many become one    covers everything
//!                                     written before it began
//! ```
//!
//! A write in the queue is a *request*, and its *ticket* is its number in the order of submission.
//! A caller first reserves capacity with [`CommitQueue::reserve`]. It then either blocks in
//! [`CommitQueue::commit`], or passes a callback to [`CommitQueue::enqueue`]. A request is
//! *completed* when its caller gets the result, and *acknowledged* if that result is a success.
//!
//! # Threads
//! There are two roles, each held by one thread at a time: [`Writing`], and [`Completing`], which
//! covers syncs and acknowledgements.
//! - The committer, a thread of the store, takes both roles in turn. Before a sync it
//!   [gathers](super::gathering) further entries, as long as that pays.
//! - A blocking caller takes both roles itself if the queue is idle and expects no other caller.
//!   This *inline* commit saves two switches of threads, which on a RAM disk nearly triples the
//!   rate of one group.
//! - A caller that needs its write written but not synced takes the writing role whenever it is
//!   free, also during a sync.
//!
//! No further thread writes during the committer's syncs, because that gains less than a tenth for
//! callers without other work. `raft-rocks-bench compare` measures such gains in its scenarios
//! `append_cpu_*` and `append_sync_*`, and `--work-us` gives the callers work.
//!
//! # Failure and close
//! A failed write or sync is never retried, and fails all remaining requests. After
//! [`CommitQueue::close`], the committer completes the remaining requests, syncs once more if a
//! write is still unsynced, and ends.
//!
//! # Invariants
//! 1. Tickets are assigned in the order of submission; writes reach the journal in that order.
//! 2. `durable <= written`: a sync covers the writes that ended before it began, and no others.
//! 3. A request that needs a sync is acknowledged after a sync that covers it. A request that needs
//!    none is acknowledged after all earlier requests, and so still waits for their syncs (rule 16
//!    of the storage contract in docs/store/contract.md).
//! 4. Requests are acknowledged in the order of their tickets, by one thread at a time: the
//!    committer, a blocking caller that took both roles because the queue was idle, or the writer
//!    of requests that no caller waits for, if no earlier one is unacknowledged.
//! 5. After a failed write or sync, no request is acknowledged: all waiting and later requests
//!    return an error. The first one returns the cause, the others the journal's refusal.
//! 6. Every accepted request is completed exactly once, also when the queue is closed.
//! 7. Unacknowledged requests hold at most `bytes_max` bytes, unless there is only one; further
//!    submitters wait for capacity. Unbounded requests are exempt: their caller has a limit of its
//!    own. They take capacity from later requests. [`super::waiters`] defines the order in which
//!    capacity is granted.
//! 8. [`CommitQueue::wait_written`] returns once the write and all earlier ones are in the journal.
//!    That is not an acknowledgement: syncs of earlier writes may still be running, or fail.
//! 9. A sync that is due during a write begins after that write or after one more: callers that
//!    write by themselves yield to the committer, which writes the queue at most once before it.
//! 10. No caller waits in vain for a [deferred](Caller::Defers) request: it becomes due with any
//!     later request that is not deferred, with a wait for capacity, and at the close.

use std::collections::VecDeque;
use std::sync::Arc;

use super::completion::Completion;
use super::gathering::Step;
use super::journal::{Backlog, Journal};
use super::request::{Accepted, Caller, OnDone, Request};
use super::state::{CommitStats, Completing, NO_SYNC_HELD, Phase, QueueState, Writing};
use super::sync::{AtomicU64, Condvar, Mutex, MutexGuard, Ordering, yield_now};
use super::waiters::{Place, Size};

type Locked<'a, J> = MutexGuard<'a, QueueState<J>>;

/// The committer writes this many queued requests even while it gathers further ones for the sync.
const WRITES_AT_ONCE_MIN: usize = 16;

/// Limits of the queue, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The limit of all unacknowledged requests together.
    pub bytes_max: usize,
    /// The limit of one merged write, which bounds how long a sync waits for it.
    pub merge_bytes_max: usize,
}

/// The write queue of a store. The module describes its threads and invariants.
pub(crate) struct CommitQueue<J: Journal> {
    journal: J,
    limits: Limits,
    state: Mutex<QueueState<J>>,
    /// Wakes the committer.
    committer_wakeup: Condvar,
    /// Wakes the committer in [`CommitQueue::gather`].
    writers_arrived: Condvar,
    /// Wakes the callers in [`CommitQueue::wait_written`], mainly when a write has ended.
    write_ended: Condvar,
    /// Wakes the callers in [`CommitQueue::reserve`].
    capacity_returned: Condvar,
    /// Counts the notifications of `writers_arrived`, for a committer that spins without the lock.
    arrival_signals: AtomicU64,
    /// The last written ticket; all earlier ones are written too.
    written: AtomicU64,
    /// The last durable ticket; all earlier ones are durable too.
    durable: AtomicU64,
}

/// The writes that the committer may still make before its next sync (invariant 9).
#[derive(Clone, Copy, PartialEq)]
enum WritesBeforeSync {
    Any,
    /// That sync has had to wait for the write of another thread.
    One,
    None,
}

/// # The calls of a writer
impl<J: Journal> CommitQueue<J> {
    /// Reserves capacity for one request, and waits for it if the queue is full. A call of
    /// [`CommitQueue::commit`], [`CommitQueue::enqueue`] or [`CommitQueue::release`] has to follow.
    ///
    /// The caller must hold no lock that another caller needs in order to use its reservation.
    /// Otherwise it could wait for capacity that the other caller can never return.
    pub(super) fn reserve(&self, size: Size) -> Result<(), J::Error> {
        let mut state = self.state.lock();
        self.check_not_failed(&state)?;

        if !self.fits(&state, state.waiters.last_place(size)) {
            state.stats.stalls += 1;
            self.journal.stalled();
            let place = state.waiters.add(size);
            while !self.fits(&state, place) && !state.has_failed() {
                // Deferred requests may hold the capacity (invariant 10).
                state.due_ticket = state.last_ticket;
                self.wake_committer(&state);
                self.capacity_returned.wait(&mut state);
            }
            state.waiters.remove(place);
            self.check_not_failed(&state)?;
        }

        state.backlog.bytes += size.bytes;
        state.waiters.count_accepted(size);
        Ok(())
    }

    /// Gives back reserved capacity that no request will use.
    pub(super) fn release(&self, size: Size) {
        self.release_locked(&mut self.state.lock(), size);
    }

    /// Writes a request with reserved capacity, waits until it is acknowledged and returns its
    /// ticket. Writes and syncs on the calling thread if the queue is idle, and the sync is to wait
    /// for no other request.
    pub(super) fn commit(&self, request: Request<J>) -> Result<u64, J::Error>
    where
        J::Error: Send + 'static,
    {
        let mut state = self.state.lock();
        if state.has_failed() {
            self.release_locked(&mut state, request.size);
            return Err(self.journal.refusal());
        }

        if state.is_idle() && !state.would_wait_with(&request) {
            // An inline commit never enters the queue, so it needs no capacity.
            self.release_locked(&mut state, request.size);
            return self.commit_inline(state, request);
        }

        let completion = Arc::new(Completion::new());
        let result_slot = Arc::clone(&completion);
        let done = Box::new(move |result| result_slot.set(result));
        let ticket = self.push(&mut state, request, done);

        // This caller blocks, so its sync must run even if a test holds the syncs.
        state.sync_ticket_max = state.sync_ticket_max.max(ticket);
        drop(state);

        // `run_committer` goes on with `write_queued`, `sync_written` and `acknowledge`.
        completion.wait().map(|()| ticket)
    }

    /// Queues a request with reserved capacity and returns its ticket. `done` gets the result, in
    /// the order of tickets.
    ///
    /// # Errors
    /// The journal's refusal, after a failure. `done` is returned uncalled: dropping it may need a
    /// lock that the caller holds.
    pub(super) fn enqueue(
        &self,
        request: Request<J>,
        done: OnDone<J::Error>,
    ) -> Result<u64, (J::Error, OnDone<J::Error>)> {
        let mut state = self.state.lock();
        if let Err(refusal) = self.check_not_failed(&state) {
            state.return_capacity(request.size);
            return Err((refusal, done));
        }

        Ok(self.push(&mut state, request, done))
    }

    /// Waits until the write of this ticket and all earlier ones are in the journal, and writes
    /// them on the calling thread if the writing role is free. Returns false if the journal has
    /// failed; the request's `done` gets the error.
    pub(crate) fn wait_written(&self, ticket: u64) -> bool {
        let mut state = self.state.lock();
        while !state.has_failed() && self.written() < ticket {
            if state.can_write() {
                state = self.write_queued(state);
            } else {
                self.write_ended.wait(&mut state);
            }
        }
        !state.has_failed()
    }

    /// Does the same for all requests so far.
    pub(crate) fn wait_all_written(&self) -> bool {
        let last_ticket = self.state.lock().last_ticket;
        self.wait_written(last_ticket)
    }

    /// Writes a request on the calling thread, syncs it if it needs that, and returns its ticket.
    /// The queue must be idle. The lock is released during the write and the sync.
    fn commit_inline(
        &self,
        mut state: Locked<'_, J>,
        request: Request<J>,
    ) -> Result<u64, J::Error> {
        let ticket = self.next_ticket(&mut state, &request);
        state.writing = Writing::Busy;
        state.completing = Completing::Inline;
        if request.changes.is_some() {
            state.stats.batches += 1;
            state.stats.inline += 1;
        }
        drop(state);

        let written = match request.changes {
            Some(changes) => self.journal.write(&[changes]),
            None => Ok(()),
        };

        // If no sync follows, the inline commit ends here, and later requests may be completed.
        let mut state = self.state.lock();
        if written.is_err() || !request.sync {
            state.completing = Completing::Free;
        }
        self.end_write(&mut state, ticket, written)?;
        if !request.sync {
            return Ok(ticket);
        }
        drop(state);

        let synced = self.journal.sync();

        // Another thread's write may have failed during the sync (invariant 5).
        let mut state = self.state.lock();
        self.end_sync(&mut state, ticket, synced)?;
        self.check_not_failed(&state)?;
        Ok(ticket)
    }

    /// Queues a request with reserved capacity, wakes the thread that has to write it, and returns
    /// its ticket.
    fn push(&self, state: &mut QueueState<J>, request: Request<J>, done: OnDone<J::Error>) -> u64 {
        let caller = request.caller;
        let ticket = self.next_ticket(state, &request);

        state.backlog.writes += 1;
        state.queued.push_back(Accepted {
            ticket,
            request,
            done,
            cause: None,
        });
        self.journal.backlog_is(state.backlog);

        // A caller that waits for capacity may need that of this request (invariant 10).
        if caller == Caller::Defers && state.waiters.is_empty() {
            return ticket;
        }

        state.due_ticket = ticket;
        if state.queued.len() == WRITES_AT_ONCE_MIN {
            self.signal_arrival();
        }
        if caller != Caller::Writes {
            self.wake_committer(state);
        }
        ticket
    }

    /// Counts a new request, and assigns its ticket.
    fn next_ticket(&self, state: &mut QueueState<J>, request: &Request<J>) -> u64 {
        if state.gathering.count_arrival(request.synced_entries()) {
            self.signal_arrival();
        }
        state.stats.writes += 1;

        state.last_ticket += 1;
        state.last_ticket
    }

    /// Ends the present step of the committer in [`CommitQueue::gather`], if it is there.
    fn signal_arrival(&self) {
        self.arrival_signals.fetch_add(1, Ordering::Release);
        self.writers_arrived.notify_one();
    }

    /// Gives back reserved capacity, and wakes the callers that wait for capacity.
    fn release_locked(&self, state: &mut QueueState<J>, size: Size) {
        state.return_capacity(size);
        self.journal.backlog_is(state.backlog);
        self.capacity_returned.notify_all();
    }

    /// Returns whether the queue has capacity for the request at `place`.
    fn fits(&self, state: &QueueState<J>, place: Place) -> bool {
        state
            .waiters
            .admits(place, state.backlog.bytes, self.limits.bytes_max)
    }

    fn check_not_failed(&self, state: &QueueState<J>) -> Result<(), J::Error> {
        if state.has_failed() {
            Err(self.journal.refusal())
        } else {
            Ok(())
        }
    }
}

/// # The committer
impl<J: Journal> CommitQueue<J> {
    /// Runs the committer until the queue is closed or has failed, and every request is completed.
    /// After a close, it then syncs the writes that needed no sync.
    ///
    /// # Errors
    /// The cause of a failure of that last sync.
    pub(super) fn run_committer(&self) -> Result<(), J::Error> {
        let mut state = self.state.lock();
        let mut writes_before_sync = WritesBeforeSync::Any;

        loop {
            // A due sync has waited for another thread's write, which has now ended. Let callers
            // write again, but make at most one more write here before that sync.
            if state.writing == Writing::HeldForSync {
                state.writing = Writing::Free;
                self.write_ended.notify_all();
                if writes_before_sync == WritesBeforeSync::Any {
                    writes_before_sync = WritesBeforeSync::One;
                }
            }

            // Take the first step that is possible.
            let completed = state.take_completed(self.durable());
            if !completed.is_empty() {
                state = self.acknowledge(state, completed);
            } else if self.should_gather(&state) {
                state = self.gather(state);
            } else if self.may_write(&state) && writes_before_sync != WritesBeforeSync::None {
                if writes_before_sync == WritesBeforeSync::One {
                    writes_before_sync = WritesBeforeSync::None;
                }
                state = self.write_queued(state);
            } else if self.may_sync(&state) {
                writes_before_sync = WritesBeforeSync::Any;
                state = self.sync_written(state);
            } else if state.phase != Phase::Open && state.is_idle() {
                break;
            } else {
                self.sleep(&mut state);
            }
        }

        // The queue has ended. After a close, sync the writes that needed no sync.
        if state.has_failed() || !self.is_dirty() {
            return Ok(());
        }
        drop(state);
        self.journal.sync()
    }

    /// Returns whether the committer may write the queued requests now.
    ///
    /// It does not write during an inline sync, so that the batch can grow. Once `merge_bytes_max`
    /// bytes are unsynced and a request waits for a sync, that sync has to come first.
    fn may_write(&self, state: &QueueState<J>) -> bool {
        if !state.has_due_write() || state.completing == Completing::Inline {
            return false;
        }
        state.unsynced_bytes < self.limits.merge_bytes_max || !state.wants_sync(self.durable())
    }

    /// Returns whether a sync is needed and can begin. The committer begins none during a write.
    fn may_sync(&self, state: &QueueState<J>) -> bool {
        state.writing == Writing::Free && state.wants_sync(self.durable())
    }

    /// Returns whether the committer should delay its work for requests that may share the next
    /// sync.
    fn should_gather(&self, state: &QueueState<J>) -> bool {
        if !state.gathering.is_incomplete() || state.phase != Phase::Open {
            return false;
        }

        let has_work = self.may_write(state) || self.may_sync(state);
        let has_large_batch = state.queued.len() >= WRITES_AT_ONCE_MIN && self.may_write(state);
        // The sync of so many bytes would take longer with each further request.
        let has_full_sync = state.backlog.bytes >= self.limits.merge_bytes_max;
        if !has_work || has_large_batch || has_full_sync {
            return false;
        }

        // Waiting only pays if there is a sync to share.
        let mut requests = state.unacknowledged.iter().chain(&state.queued);
        requests.any(|accepted| accepted.request.sync)
    }

    /// Takes one step of the wait for further requests, with the lock released.
    fn gather<'a>(&'a self, mut state: Locked<'a, J>) -> Locked<'a, J> {
        let journal = &self.journal;
        match state
            .gathering
            .next_step(journal.now(), journal.sync_time())
        {
            Step::SpinUntil(end) => {
                let signals = || self.arrival_signals.load(Ordering::Acquire);
                let signals_before = signals();
                drop(state);

                while signals() == signals_before && journal.now() < end {
                    yield_now();
                }
                self.state.lock()
            }
            Step::SleepFor(timeout) => {
                self.writers_arrived.wait_for(&mut state, timeout);
                state
            }
            Step::Sync => state,
        }
    }

    /// Waits until there may be work. If only a running write delays a sync, keeps the callers from
    /// beginning another write before that sync (invariant 9).
    fn sleep(&self, state: &mut Locked<'_, J>) {
        if state.writing == Writing::Busy && state.wants_sync(self.durable()) {
            state.writing = Writing::BusyBeforeSync;
        }
        self.committer_wakeup.wait(state);
    }

    /// Wakes the committer only if it may have work, because a wake-up costs more than a write.
    fn wake_committer(&self, state: &QueueState<J>) {
        let has_requests_to_write = state.has_due_write() && state.completing != Completing::Inline;
        if has_requests_to_write || !state.unacknowledged.is_empty() || state.phase != Phase::Open {
            self.committer_wakeup.notify_one();
        }
    }
}

/// # The steps of a request
impl<J: Journal> CommitQueue<J> {
    /// Takes the writing role, and writes the next requests as one batch with the lock released.
    /// `can_write` must hold, so the batch is not empty.
    ///
    /// If [`QueueState::writer_may_acknowledge`] holds, this thread also acknowledges the requests.
    /// Otherwise the committer completes them later.
    fn write_queued<'a>(&'a self, mut state: Locked<'a, J>) -> Locked<'a, J> {
        let mut batch = state.take_batch(self.limits.merge_bytes_max);
        state.writing = Writing::Busy;
        drop(state);

        let mut changes = Vec::with_capacity(batch.len());
        let mut bytes = 0;
        let mut last_ticket = 0;
        for accepted in &mut batch {
            changes.extend(accepted.request.changes.take());
            bytes += accepted.request.size.bytes;
            last_ticket = accepted.ticket;
        }

        let has_changes = !changes.is_empty();
        let written = if has_changes {
            self.journal.write(&changes)
        } else {
            Ok(())
        };

        // Free the buffers before taking the lock again, so that no other thread waits for that.
        drop(changes);

        let mut state = self.state.lock();
        state.unsynced_bytes += bytes;
        state.stats.batches += u64::from(has_changes);
        if let Err(cause) = self.end_write(&mut state, last_ticket, written) {
            report_at_first(&mut batch, cause);
        }

        if state.writer_may_acknowledge(&batch) {
            state = self.acknowledge(state, batch);
        } else {
            state.unacknowledged.append(&mut batch);
        }
        self.wake_committer(&state);
        state
    }

    /// Takes the completing role, and syncs everything written so far with the lock released.
    fn sync_written<'a>(&'a self, mut state: Locked<'a, J>) -> Locked<'a, J> {
        state.completing = Completing::Syncing;
        state.unsynced_bytes = 0;
        let covered_ticket = self.written();
        drop(state);

        let synced = self.journal.sync();

        let mut state = self.state.lock();
        if let Err(cause) = self.end_sync(&mut state, covered_ticket, synced) {
            report_at_first(&mut state.unacknowledged, cause);
        }
        state
    }

    /// Takes the completing role, releases the capacity of the `completed` requests, and runs their
    /// callbacks in order with the lock released. After a failure, each callback gets an error.
    fn acknowledge<'a>(
        &'a self,
        mut state: Locked<'a, J>,
        completed: VecDeque<Accepted<J>>,
    ) -> Locked<'a, J> {
        let has_failed = state.has_failed();
        state.completing = Completing::Acknowledging;

        state.backlog.writes -= completed.len();
        let mut synced_entries = 0;
        for accepted in &completed {
            state.return_capacity(accepted.request.size);
            synced_entries += accepted.request.synced_entries();
        }
        state.gathering.expect(synced_entries);
        self.journal.backlog_is(state.backlog);
        self.capacity_returned.notify_all();
        drop(state);

        for accepted in completed {
            let result = match accepted.cause {
                Some(cause) => Err(*cause),
                None if has_failed => Err(self.journal.refusal()),
                None => Ok(()),
            };
            (accepted.done)(result);
        }

        let mut state = self.state.lock();
        state.completing = Completing::Free;
        state
    }

    /// Gives up the writing role, records the result of writing the requests up to `ticket`, and
    /// passes the result on.
    fn end_write(
        &self,
        state: &mut QueueState<J>,
        ticket: u64,
        written: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        state.stop_writing();
        match written {
            Ok(()) => self.written.store(ticket, Ordering::Release),
            Err(_) => self.fail(state),
        }

        self.write_ended.notify_all();
        self.wake_committer(state);
        written
    }

    /// Gives up the completing role, records the result of a sync of the requests up to
    /// `covered_ticket`, and passes the result on.
    fn end_sync(
        &self,
        state: &mut QueueState<J>,
        covered_ticket: u64,
        synced: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        state.completing = Completing::Free;
        state.stats.syncs += 1;
        match synced {
            Ok(()) => self.durable.store(covered_ticket, Ordering::Release),
            Err(_) => self.fail(state),
        }

        self.wake_committer(state);
        synced
    }

    /// Refuses all requests from now on, and ends the waits of the callers.
    fn fail(&self, state: &mut QueueState<J>) {
        state.phase = Phase::Failed;
        self.capacity_returned.notify_all();
        self.write_ended.notify_all();
    }
}

/// Lets the first request report the cause of a failure. The others get the refusal (invariant 5).
fn report_at_first<J: Journal>(requests: &mut VecDeque<Accepted<J>>, cause: J::Error) {
    if let Some(first) = requests.front_mut() {
        first.cause = Some(Box::new(cause));
    }
}

/// # The calls of the store
impl<J: Journal> CommitQueue<J> {
    pub(super) fn new(journal: J, limits: Limits) -> Self {
        CommitQueue {
            journal,
            limits,
            state: Mutex::new(QueueState::new()),
            committer_wakeup: Condvar::new(),
            writers_arrived: Condvar::new(),
            write_ended: Condvar::new(),
            capacity_returned: Condvar::new(),
            arrival_signals: AtomicU64::new(0),
            written: AtomicU64::new(0),
            durable: AtomicU64::new(0),
        }
    }

    /// Returns the last durable ticket; all earlier ones are durable too.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Returns the last written ticket; all earlier ones are written too.
    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Returns whether a write has ended that no sync covers.
    pub(crate) fn is_dirty(&self) -> bool {
        self.written() > self.durable()
    }

    pub(crate) fn backlog(&self) -> Backlog {
        self.state.lock().backlog
    }

    pub(crate) fn stats(&self) -> CommitStats {
        self.state.lock().stats
    }

    /// From now on, begins a sync only when a caller blocks for it. Tests use this to choose the
    /// moment at which submitted writes become durable.
    pub(crate) fn hold_syncs(&self) {
        let mut state = self.state.lock();
        state.sync_ticket_max = state.last_ticket;
    }

    /// Lets the requests up to `ticket` be synced although a test [holds](Self::hold_syncs) the
    /// syncs. A caller does this before it blocks for the result of an enqueued request.
    pub(crate) fn allow_syncs_through(&self, ticket: u64) {
        let mut state = self.state.lock();
        if state.sync_ticket_max < ticket {
            state.sync_ticket_max = ticket;
            self.wake_committer(&state);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().is_idle()
    }

    /// Returns whether a sync waits for the end of a write.
    #[cfg(test)]
    pub(crate) fn sync_is_due(&self) -> bool {
        matches!(
            self.state.lock().writing,
            Writing::BusyBeforeSync | Writing::HeldForSync
        )
    }

    /// Tells the committer to end. It first completes every accepted request.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = Phase::Closed;
        }

        // The remaining requests need their syncs, even if a test holds them.
        state.sync_ticket_max = NO_SYNC_HELD;
        self.committer_wakeup.notify_all();
    }
}
