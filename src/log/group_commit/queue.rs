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
//! Writing and syncing are two roles, each held by one thread at a time:
//! - The committer, a thread of the store, takes both roles in turn and acknowledges. Callers that
//!   submit again after an acknowledgement therefore share the next batch, instead of splitting
//!   into two groups that wait for each other's syncs.
//! - A second thread writes during a sync, if writing the queue takes longer than the sync.
//! - A blocking caller takes both roles itself if the queue is idle, which saves a thread switch.
//! - A caller that needs its write written but not synced takes the writing role whenever it is
//!   free, also during a sync.
//!
//! Invariants:
//! 1. Tickets are assigned in the order of submission; writes reach the journal in that order.
//! 2. `durable <= written`: a sync covers the writes that ended before it began, and no others.
//! 3. A request that needs a sync is acknowledged after a sync that covers it. A request that
//!    needs none is acknowledged after all earlier requests: it saves its own sync only (rule 16
//!    of the contract).
//! 4. Requests are acknowledged in the order of their tickets, by one thread at a time: the
//!    committer, a blocking caller that took both roles because the queue was idle, or the writer
//!    of requests that no caller waits for, if no earlier one is unacknowledged.
//! 5. After a failed write or sync, no request is acknowledged: all waiting and later requests
//!    return an error. The first one returns the cause, the others the journal's refusal.
//! 6. Every accepted request is completed exactly once, also when the queue is closed.
//! 7. Unacknowledged requests hold at most `bytes_max` bytes, unless there is only one; further
//!    submitters wait for capacity. Unbounded requests are exempt: their caller has a limit of its
//!    own. They take capacity from later requests. [`Waiters`] defines the order in which capacity
//!    is granted.
//! 8. [`Queue::wait_written`] returns once the write and all earlier ones are in the journal. It
//!    acknowledges nothing: syncs of earlier writes may still be running, or fail.
//! 9. A sync that is due during a write begins after that write or after one more: callers that
//!    write by themselves yield to the committer, which writes the queue at most once before it.

use std::collections::VecDeque;
use std::sync::Arc;

use super::completion::Completion;
use super::sync::{AtomicU64, Condvar, Mutex, MutexGuard, Ordering};
use super::waiters::{Place, Size, Waiters};

/// The log that a queue writes to: the database, or a model of it.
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

    /// Returns whether writing `requests` requests takes longer than a sync.
    fn outlasts_sync(&self, requests: usize) -> bool;

    /// Yields to other threads for a moment, the `round`-th in a row. Returns false once further
    /// waiting costs more than it saves.
    fn pause(&self, round: u32) -> bool;

    /// Reports the backlog after each change of it, in order.
    fn backlog_is(&self, _backlog: Backlog) {}

    /// Reports that a caller has to wait for capacity.
    fn stalled(&self) {}
}

/// Called once with the result of a write.
pub(crate) type OnDone<E> = Box<dyn FnOnce(Result<(), E>) + Send>;

/// A write to be queued.
pub(crate) struct Request<J: Journal> {
    /// `None` writes nothing: the request only waits for the earlier ones, or for a sync.
    pub changes: Option<J::Changes>,
    pub size: Size,
    /// Whether its acknowledgement has to wait for a sync.
    pub sync: bool,
    /// Whether the caller will call [`Queue::wait_written`], so that no thread has to be woken.
    pub caller_writes: bool,
}

/// Limits of the queue, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The limit of all unacknowledged requests together.
    pub bytes_max: usize,
    /// The limit of one merged write, which bounds how long a sync waits for it.
    pub merge_bytes_max: usize,
}

/// The writes that wait in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// Writes accepted and not yet acknowledged.
    pub writes: usize,
    /// The bytes they hold.
    pub bytes: usize,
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

/// The number of spare queues: one each for the batches that are written, synced and acknowledged.
const SPARE_MAX: usize = 3;
const SPARE_CAPACITY_MAX: usize = 1024;

/// With this many queued requests the committer writes without waiting for the remaining callers.
const WRITES_AT_ONCE_MIN: usize = 16;

pub(crate) struct Queue<J: Journal> {
    journal: J,
    limits: Limits,
    state: Mutex<State<J>>,
    to_commit: Condvar,
    to_overlap: Condvar,
    /// Notified when a write has ended.
    wrote: Condvar,
    room: Condvar,
    /// The last assigned ticket, readable without the lock.
    submitted: AtomicU64,
    /// The last written ticket; all earlier ones are written too.
    written: AtomicU64,
    /// The last durable ticket; all earlier ones are durable too.
    durable: AtomicU64,
}

struct State<J: Journal> {
    queued: VecDeque<Accepted<J>>,
    /// Written but not yet acknowledged, in the order of tickets.
    unacknowledged: VecDeque<Accepted<J>>,
    /// Empty queues whose allocations are reused: growing a new one for each batch costs more than
    /// filling it.
    spare: Vec<VecDeque<Accepted<J>>>,
    queued_bytes: usize,
    /// Bytes written by the committer since the last sync began.
    unsynced_bytes: usize,
    /// Pauses of the committer since its last acknowledgement.
    rounds: u32,
    /// Whether the committer waits for the end of a write to begin a sync.
    sync_is_due: bool,
    /// Whether a blocking caller holds both roles.
    inline: bool,
    /// The ticket that the queue reaches if all callers that were just acknowledged submit again,
    /// as they usually do.
    expected_ticket: u64,
    /// All accepted requests, plus the capacity reserved for submitters that are about to enqueue.
    backlog: Backlog,
    waiters: Waiters,
    last_ticket: u64,
    writing: bool,
    syncing: bool,
    acknowledging: bool,
    failed: bool,
    closed: bool,
    stats: CommitStats,
}

struct Accepted<J: Journal> {
    ticket: u64,
    request: Request<J>,
    done: OnDone<J::Error>,
    /// The cause of a failed write, in its first request. Boxed to keep the others small.
    cause: Option<Box<J::Error>>,
}

impl<J: Journal> State<J> {
    fn new() -> Self {
        State {
            queued: VecDeque::new(),
            unacknowledged: VecDeque::new(),
            spare: Vec::new(),
            queued_bytes: 0,
            unsynced_bytes: 0,
            rounds: 0,
            sync_is_due: false,
            inline: false,
            expected_ticket: 0,
            backlog: Backlog::default(),
            waiters: Waiters::default(),
            last_ticket: 0,
            writing: false,
            syncing: false,
            acknowledging: false,
            failed: false,
            closed: false,
            stats: CommitStats::default(),
        }
    }

    fn return_room(&mut self, size: Size) {
        self.backlog.bytes -= size.bytes;
        self.waiters.count_returned(size);
    }

    /// Returns whether no request is being written, synced or acknowledged.
    fn is_quiet(&self) -> bool {
        !self.writing && !self.syncing && !self.acknowledging && self.unacknowledged.is_empty()
    }

    fn can_write(&self) -> bool {
        !self.queued.is_empty() && !self.writing && !self.failed
    }

    /// Takes the next requests that fit into one write, at least one.
    fn take_batch(&mut self, bytes_max: usize) -> VecDeque<Accepted<J>> {
        let mut batch = self.spare.pop().unwrap_or_default();
        if self.queued_bytes <= bytes_max {
            self.queued_bytes = 0;
            std::mem::swap(&mut batch, &mut self.queued);
            return batch;
        }
        let mut bytes = 0;
        while let Some(next) = self.queued.front() {
            bytes += next.request.size.bytes;
            if bytes > bytes_max && !batch.is_empty() {
                break;
            }
            self.queued_bytes -= next.request.size.bytes;
            batch.extend(self.queued.pop_front());
        }
        batch
    }

    /// Takes the requests that can be completed now, in order. After a failure these are all
    /// requests, but not before the current write has returned its own.
    fn take_completed(&mut self, durable: u64) -> VecDeque<Accepted<J>> {
        if self.acknowledging {
            // Another thread acknowledges earlier ones.
            return VecDeque::new();
        }
        if self.failed {
            if self.writing {
                return VecDeque::new();
            }
            let mut queued = std::mem::take(&mut self.queued);
            self.queued_bytes = 0;
            self.unacknowledged.append(&mut queued);
            return std::mem::take(&mut self.unacknowledged);
        }
        if self.inline {
            // The inline write precedes all of them.
            return VecDeque::new();
        }
        let waiting = |accepted: &Accepted<J>| accepted.request.sync && accepted.ticket > durable;
        match self.unacknowledged.iter().position(waiting) {
            Some(0) => VecDeque::new(),
            Some(count) => self.unacknowledged.drain(..count).collect(),
            None => {
                let empty = self.spare.pop().unwrap_or_default();
                std::mem::replace(&mut self.unacknowledged, empty)
            }
        }
    }

    /// Returns whether the thread that wrote `batch` may acknowledge it at once. This requires that
    /// no caller waits for its acknowledgement, and that every earlier request is acknowledged.
    fn completes_at_once(&self, batch: &VecDeque<Accepted<J>>) -> bool {
        let is_awaited =
            |accepted: &Accepted<J>| accepted.request.sync || !accepted.request.caller_writes;
        !(self.inline || self.acknowledging || self.failed)
            && self.unacknowledged.is_empty()
            && !batch.iter().any(is_awaited)
    }

    /// Keeps an emptied queue for reuse, unless its allocation is large.
    fn keep(&mut self, emptied: VecDeque<Accepted<J>>) {
        if self.spare.len() < SPARE_MAX && emptied.capacity() <= SPARE_CAPACITY_MAX {
            self.spare.push(emptied);
        }
    }

    fn wants_sync(&self, durable: u64) -> bool {
        let waits = |accepted: &Accepted<J>| accepted.request.sync && accepted.ticket > durable;
        !self.syncing && !self.failed && self.unacknowledged.iter().any(waits)
    }
}

impl<J: Journal> Queue<J> {
    pub(crate) fn new(journal: J, limits: Limits) -> Self {
        Queue {
            journal,
            limits,
            state: Mutex::new(State::new()),
            to_commit: Condvar::new(),
            to_overlap: Condvar::new(),
            wrote: Condvar::new(),
            room: Condvar::new(),
            submitted: AtomicU64::new(0),
            written: AtomicU64::new(0),
            durable: AtomicU64::new(0),
        }
    }

    /// Returns the last durable ticket; all earlier ones are durable too.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Returns whether a write has ended that no sync covers.
    pub(crate) fn is_dirty(&self) -> bool {
        self.written.load(Ordering::Acquire) > self.durable()
    }

    pub(crate) fn backlog(&self) -> Backlog {
        self.state.lock().backlog
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.limits.bytes_max
    }

    pub(crate) fn stats(&self) -> CommitStats {
        self.state.lock().stats
    }

    /// Returns whether a sync waits for the end of a write.
    #[cfg(test)]
    pub(crate) fn sync_is_due(&self) -> bool {
        self.state.lock().sync_is_due
    }

    /// Writes a request with reserved capacity, waits until it is acknowledged and returns its
    /// ticket. Writes and syncs on the calling thread if the queue is idle.
    pub(crate) fn commit(&self, request: Request<J>) -> Result<u64, J::Error>
    where
        J::Error: Send + 'static,
    {
        let mut state = self.state.lock();
        if state.failed || (state.is_quiet() && state.queued.is_empty()) {
            self.release_in(&mut state, request.size);
            self.check(&state)?;
            return self.commit_inline(state, request);
        }
        let completion = Arc::new(Completion::new());
        let completed = Arc::clone(&completion);
        let done = Box::new(move |result| completed.set(result));
        let ticket = self.push(&mut state, request, done);
        drop(state);
        completion.wait().map(|()| ticket)
    }

    /// Reserves capacity for the [`Queue::commit`], [`Queue::enqueue`] or [`Queue::release`] that
    /// has to follow. The caller must hold no lock that another caller takes between these calls.
    pub(crate) fn reserve(&self, size: Size) -> Result<(), J::Error> {
        let mut state = self.state.lock();
        self.check(&state)?;
        if !self.fits(&state, state.waiters.last_place(size)) {
            state.stats.stalls += 1;
            self.journal.stalled();
            let place = state.waiters.add(size);
            while !self.fits(&state, place) && !state.failed {
                self.room.wait(&mut state);
            }
            state.waiters.remove(place);
            self.check(&state)?;
        }
        state.backlog.bytes += size.bytes;
        state.waiters.count_accepted(size);
        Ok(())
    }

    /// Returns reserved capacity that no request will use.
    pub(crate) fn release(&self, size: Size) {
        self.release_in(&mut self.state.lock(), size);
    }

    fn release_in(&self, state: &mut State<J>, size: Size) {
        state.return_room(size);
        self.journal.backlog_is(state.backlog);
        self.room.notify_all();
    }

    /// Queues a request with reserved capacity and returns its ticket. `done` gets the result, in
    /// the order of tickets.
    ///
    /// # Errors
    /// The journal's refusal, after a failure. `done` is returned uncalled: dropping it may need a
    /// lock that the caller holds.
    pub(crate) fn enqueue(
        &self,
        request: Request<J>,
        done: OnDone<J::Error>,
    ) -> Result<u64, (J::Error, OnDone<J::Error>)> {
        let mut state = self.state.lock();
        if let Err(refusal) = self.check(&state) {
            state.return_room(request.size);
            return Err((refusal, done));
        }
        Ok(self.push(&mut state, request, done))
    }

    /// Waits until the write of this ticket and all earlier ones are in the journal, and writes
    /// them on the calling thread if the writing role is free. Returns false if the journal has
    /// failed; the request's `done` gets the error.
    pub(crate) fn wait_written(&self, ticket: u64) -> bool {
        let mut state = self.state.lock();
        while !state.failed && self.written.load(Ordering::Acquire) < ticket {
            if state.can_write() && !state.sync_is_due {
                state = self.write_queued(state);
            } else {
                self.wrote.wait(&mut state);
            }
        }
        !state.failed
    }

    fn next_ticket(&self, state: &mut State<J>) -> u64 {
        state.last_ticket += 1;
        state.stats.writes += 1;
        self.submitted.store(state.last_ticket, Ordering::Release);
        state.last_ticket
    }

    /// Queues a request with reserved capacity.
    fn push(&self, state: &mut State<J>, request: Request<J>, done: OnDone<J::Error>) -> u64 {
        let ticket = self.next_ticket(state);
        let caller_writes = request.caller_writes;
        state.backlog.writes += 1;
        state.queued_bytes += request.size.bytes;
        state.queued.push_back(Accepted {
            ticket,
            request,
            done,
            cause: None,
        });
        self.journal.backlog_is(state.backlog);
        if caller_writes {
            // This request is additional to those that the committer expects from returning
            // callers.
            state.expected_ticket += u64::from(state.expected_ticket >= ticket);
        } else {
            self.wake(state);
        }
        ticket
    }

    /// Ends both threads once every accepted request is completed.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        self.to_overlap.notify_all();
        self.to_commit.notify_all();
    }

    /// Runs the committer until the queue is closed and every request is completed, then syncs the
    /// writes that needed no sync.
    ///
    /// # Errors
    /// The cause of a failure of that last sync.
    pub(crate) fn run_committer(&self) -> Result<(), J::Error> {
        let mut state = self.state.lock();
        // The number of writes that may precede the sync that is due; `None` if none is due.
        let mut before_sync = None;
        loop {
            if std::mem::take(&mut state.sync_is_due) {
                before_sync = before_sync.or(Some(1));
                self.wrote.notify_all();
            }
            let completed = state.take_completed(self.durable());
            if !completed.is_empty() {
                state = self.acknowledge(state, completed);
            } else if self.has_work(&state) && !self.have_writers_returned(&state) {
                state = self.wait_for_writers(state);
            } else if self.may_write(&state) && before_sync != Some(0) {
                before_sync = before_sync.map(|writes: u32| writes - 1);
                state = self.write_queued(state);
            } else if self.may_sync(&state) {
                before_sync = None;
                state = self.sync_written(state);
            } else if state.closed && state.queued.is_empty() && state.is_quiet() {
                break;
            } else {
                state.sync_is_due = state.writing && state.wants_sync(self.durable());
                self.to_commit.wait(&mut state);
            }
        }
        if state.failed || !self.is_dirty() {
            return Ok(());
        }
        drop(state);
        self.journal.sync()
    }

    /// Runs the thread that writes during syncs, until the queue is closed.
    pub(crate) fn run_overlap(&self) {
        let mut state = self.state.lock();
        while !state.closed {
            if self.overlaps(&state) {
                state = self.write_queued(state);
            } else {
                self.to_overlap.wait(&mut state);
            }
        }
    }

    /// Returns whether the committer may write. Between two syncs it writes about as much as fits
    /// into one write.
    fn may_write(&self, state: &State<J>) -> bool {
        let full = state.unsynced_bytes >= self.limits.merge_bytes_max;
        state.can_write() && !state.syncing && !(full && state.wants_sync(self.durable()))
    }

    fn may_sync(&self, state: &State<J>) -> bool {
        state.wants_sync(self.durable()) && !state.writing
    }

    fn has_work(&self, state: &State<J>) -> bool {
        self.may_write(state) || self.may_sync(state)
    }

    fn overlaps(&self, state: &State<J>) -> bool {
        state.syncing && state.can_write() && self.journal.outlasts_sync(state.queued.len())
    }

    /// Returns whether the callers of the last acknowledgement have submitted again, or enough of
    /// them to begin a write.
    fn have_writers_returned(&self, state: &State<J>) -> bool {
        if state.last_ticket >= state.expected_ticket || state.failed || state.closed {
            return true;
        }
        let enough = state.queued.len() >= WRITES_AT_ONCE_MIN && self.may_write(state);
        let full = state.unsynced_bytes >= self.limits.merge_bytes_max;
        // Waiting only pays if there is a sync to share.
        let mut waiting = state.unacknowledged.iter().chain(&state.queued);
        enough || full || !waiting.any(|accepted| accepted.request.sync)
    }

    /// Waits a moment for the callers of the last acknowledgement: if the next sync begins without
    /// their writes, they wait for two syncs.
    fn wait_for_writers<'a>(
        &'a self,
        mut state: MutexGuard<'a, State<J>>,
    ) -> MutexGuard<'a, State<J>> {
        let missing = WRITES_AT_ONCE_MIN.saturating_sub(state.queued.len()).max(1);
        let enough = state
            .expected_ticket
            .min(state.last_ticket + missing as u64);
        let mut rounds = state.rounds;
        drop(state);
        let mut worthwhile = true;
        // Wait without the lock, which the writers need to submit.
        while worthwhile && self.submitted.load(Ordering::Acquire) < enough {
            worthwhile = self.journal.pause(rounds);
            rounds += 1;
        }
        state = self.state.lock();
        state.rounds = rounds;
        if !worthwhile {
            // Stop waiting for the remaining callers.
            state.expected_ticket = 0;
        }
        state
    }

    fn check(&self, state: &State<J>) -> Result<(), J::Error> {
        if state.failed {
            Err(self.journal.refusal())
        } else {
            Ok(())
        }
    }

    fn fits(&self, state: &State<J>, place: Place) -> bool {
        (state.waiters).admits(place, state.backlog.bytes, self.limits.bytes_max)
    }

    /// Wakes the threads that have work, and no others: a wake-up costs more than a write.
    fn wake(&self, state: &State<J>) {
        let completes = !state.unacknowledged.is_empty() || (state.failed && !state.writing);
        let writes = state.can_write() && !state.syncing;
        if completes || writes || state.closed {
            self.to_commit.notify_one();
        }
        if self.overlaps(state) {
            self.to_overlap.notify_one();
        }
    }

    /// Writes and syncs on the calling thread; no earlier request is pending.
    fn commit_inline(
        &self,
        mut state: MutexGuard<'_, State<J>>,
        request: Request<J>,
    ) -> Result<u64, J::Error> {
        let ticket = self.next_ticket(&mut state);
        state.writing = true;
        state.inline = true;
        state.stats.inline += 1;
        drop(state);
        let written = match request.changes {
            Some(changes) => self.journal.write(&[changes]),
            None => Ok(()),
        };
        let mut state = self.state.lock();
        state.writing = false;
        if written.is_err() || !request.sync {
            state.inline = false;
        }
        self.end_write(&mut state, ticket, written)?;
        if !request.sync {
            return Ok(ticket);
        }
        state.syncing = true;
        drop(state);
        let synced = self.journal.sync();
        let mut state = self.state.lock();
        state.inline = false;
        self.end_sync(&mut state, ticket, synced)?;
        self.check(&state)?;
        Ok(ticket)
    }

    /// Merges the next requests into one write. The committer acknowledges them later, unless they
    /// complete at once.
    fn write_queued<'a>(&'a self, mut state: MutexGuard<'a, State<J>>) -> MutexGuard<'a, State<J>> {
        let mut batch = state.take_batch(self.limits.merge_bytes_max);
        state.writing = true;
        drop(state);
        let changes: Vec<_> = batch
            .iter_mut()
            .filter_map(|accepted| accepted.request.changes.take())
            .collect();
        let written = if changes.is_empty() {
            Ok(())
        } else {
            self.journal.write(&changes)
        };
        // Not under the lock.
        drop(changes);
        let ticket = batch.back().map_or(0, |last| last.ticket);
        let bytes = batch.iter().map(|a| a.request.size.bytes).sum::<usize>();
        let mut state = self.state.lock();
        state.writing = false;
        state.unsynced_bytes += bytes;
        if let Err(cause) = self.end_write(&mut state, ticket, written) {
            if let Some(first) = batch.front_mut() {
                first.cause = Some(Box::new(cause));
            }
        } else if state.completes_at_once(&batch) {
            state = self.acknowledge(state, batch);
            self.wake(&state);
            return state;
        }
        state.unacknowledged.append(&mut batch);
        state.keep(batch);
        self.wake(&state);
        state
    }

    /// Syncs everything written so far.
    fn sync_written<'a>(&'a self, mut state: MutexGuard<'a, State<J>>) -> MutexGuard<'a, State<J>> {
        state.syncing = true;
        state.unsynced_bytes = 0;
        let covered = self.written.load(Ordering::Acquire);
        drop(state);
        let synced = self.journal.sync();
        let mut state = self.state.lock();
        if let Err(cause) = self.end_sync(&mut state, covered, synced)
            && let Some(first) = state.unacknowledged.front_mut()
        {
            first.cause = Some(Box::new(cause));
        }
        state
    }

    fn end_write(
        &self,
        state: &mut State<J>,
        ticket: u64,
        written: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        state.stats.batches += 1;
        match written {
            Ok(()) => {
                self.written.store(ticket, Ordering::Release);
                self.wrote.notify_all();
                self.wake(state);
            }
            Err(_) => self.fail(state),
        }
        written
    }

    fn end_sync(
        &self,
        state: &mut State<J>,
        covered: u64,
        synced: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        state.syncing = false;
        state.stats.syncs += 1;
        match synced {
            Ok(()) => {
                self.durable.fetch_max(covered, Ordering::AcqRel);
                self.wake(state);
            }
            Err(_) => self.fail(state),
        }
        synced
    }

    /// Refuses all requests from now on; the committer completes the waiting ones with an error.
    fn fail(&self, state: &mut State<J>) {
        state.failed = true;
        self.wake(state);
        self.room.notify_all();
        self.wrote.notify_all();
    }

    fn acknowledge<'a>(
        &'a self,
        mut state: MutexGuard<'a, State<J>>,
        mut completed: VecDeque<Accepted<J>>,
    ) -> MutexGuard<'a, State<J>> {
        let failed = state.failed;
        state.acknowledging = true;
        let returning = completed
            .iter()
            .filter(|accepted| !accepted.request.caller_writes)
            .count();
        if returning > 0 {
            state.expected_ticket = state.last_ticket + returning as u64;
            state.rounds = 0;
        }
        state.backlog.writes -= completed.len();
        for accepted in &completed {
            state.return_room(accepted.request.size);
        }
        self.journal.backlog_is(state.backlog);
        self.room.notify_all();
        drop(state);
        for accepted in completed.drain(..) {
            (accepted.done)(match accepted.cause {
                Some(cause) => Err(*cause),
                None if failed => Err(self.journal.refusal()),
                None => Ok(()),
            });
        }
        let mut state = self.state.lock();
        state.acknowledging = false;
        state.keep(completed);
        state
    }
}
