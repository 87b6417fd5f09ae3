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
//! Writing and syncing are two roles, each held by one thread at a time:
//! - The committer, a thread of the store, takes both roles in turn and acknowledges. Callers that
//!   submit again after an acknowledgement therefore share the next batch, instead of splitting
//!   into two groups that wait for each other's syncs.
//! - A blocking caller takes both roles itself if the queue is idle, which saves a thread switch.
//!   This is an *inline* commit.
//! - A caller that needs its write written but not synced takes the writing role whenever it is
//!   free, also during a sync.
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
//!    of the storage contract in docs/internals/testing.md).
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
//! 8. [`CommitQueue::wait_written`] returns once the write and all earlier ones are in the journal.
//!    That is not an acknowledgement: syncs of earlier writes may still be running, or fail.
//! 9. A sync that is due during a write begins after that write or after one more: callers that
//!    write by themselves yield to the committer, which writes the queue at most once before it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::completion::Completion;
use super::sync::{AtomicU64, Condvar, Mutex, MutexGuard, Ordering};
use super::waiters::{Place, Size, Waiters};

/// The destination of a queue's writes: the database, or a model of it in tests.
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

    /// Yields to other threads for a moment while the committer waits for more requests, and
    /// returns how the wait goes on. `round` counts the pauses of this wait from 0.
    fn pause(&self, round: u32) -> Wait;

    /// Reports the backlog after each change of it, in order.
    fn backlog_is(&self, _backlog: Backlog) {}

    /// Reports that a caller has to wait for capacity.
    fn stalled(&self) {}
}

/// The next step of the committer's wait for more requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The committer looks for the requests again, because they may arrive sooner than a sleeping
    /// thread wakes up.
    Spin,
    /// The committer sleeps until the requests have arrived, but at most for this time.
    Sleep(Duration),
    /// Waiting any longer would cost more than it saves.
    End,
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
    /// Whether the caller will call [`CommitQueue::wait_written`], so that no thread has to be
    /// woken.
    pub caller_writes: bool,
    /// Identifies a caller that submits further requests without waiting for this one. However many
    /// requests such a *pipeline* has, it counts as one caller.
    pub pipeline: Option<u64>,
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

/// With this many queued requests the committer writes without waiting for the remaining callers.
const WRITES_AT_ONCE_MIN: usize = 16;

/// The write queue of a store. The module describes its threads and invariants.
pub(crate) struct CommitQueue<J: Journal> {
    journal: J,
    limits: Limits,
    state: Mutex<QueueState<J>>,
    /// Wakes the committer.
    committer_wakeup: Condvar,
    /// Wakes the committer in [`CommitQueue::wait_for_writers`].
    writers_arrived: Condvar,
    /// Wakes the callers in [`CommitQueue::wait_written`], mainly when a write has ended.
    write_ended: Condvar,
    /// Wakes the callers in [`CommitQueue::reserve`].
    capacity_returned: Condvar,
    /// The last assigned ticket, readable without the lock.
    submitted: AtomicU64,
    /// The last written ticket; all earlier ones are written too.
    written: AtomicU64,
    /// The last durable ticket; all earlier ones are durable too.
    durable: AtomicU64,
}

/// The part of a [`CommitQueue`] that its lock protects.
struct QueueState<J: Journal> {
    /// The requests that wait to be written, in the order of tickets.
    queued: VecDeque<AcceptedRequest<J>>,
    /// The requests that are written but not yet acknowledged, in the order of tickets.
    unacknowledged: VecDeque<AcceptedRequest<J>>,
    queued_bytes: usize,
    /// The bytes of the queued requests that were written since the committer's last sync began.
    unsynced_bytes: usize,
    /// How often the committer has paused for more requests since the last acknowledgement.
    pauses: u32,
    /// Whether the committer waits for the end of a write to begin a sync.
    sync_is_due: bool,
    /// Whether a blocking caller holds both roles.
    inline: bool,
    /// The ticket that the queue reaches if all callers that were just acknowledged submit again,
    /// as they usually do.
    expected_ticket: u64,
    /// The ticket that ends the sleep of [`CommitQueue::wait_for_writers`].
    awaited_ticket: u64,
    /// All accepted requests, plus the capacity reserved for submitters that are about to enqueue.
    backlog: Backlog,
    waiters: Waiters,
    last_ticket: u64,
    /// The last ticket whose sync may take place. Only [`CommitQueue::hold_syncs`] sets a limit.
    sync_ticket_max: u64,
    /// Whether a thread holds the writing role.
    writing: bool,
    /// Whether a thread holds the syncing role.
    syncing: bool,
    /// Whether a thread is running the callbacks of completed requests.
    acknowledging: bool,
    /// Whether a write or a sync has failed. This is permanent.
    failed: bool,
    closed: bool,
    stats: CommitStats,
}

/// A request in the queue, with its ticket and its callback.
struct AcceptedRequest<J: Journal> {
    ticket: u64,
    request: Request<J>,
    done: OnDone<J::Error>,
    /// The error of a failed write or sync, which only the first affected request gets. It is boxed
    /// to keep this struct small.
    cause: Option<Box<J::Error>>,
}

impl<J: Journal> AcceptedRequest<J> {
    /// Returns whether the request needs a sync, and no sync has covered it yet.
    fn awaits_sync(&self, durable_ticket: u64) -> bool {
        self.request.sync && self.ticket > durable_ticket
    }
}

impl<J: Journal> QueueState<J> {
    fn new() -> Self {
        QueueState {
            queued: VecDeque::new(),
            unacknowledged: VecDeque::new(),
            queued_bytes: 0,
            unsynced_bytes: 0,
            pauses: 0,
            sync_is_due: false,
            inline: false,
            expected_ticket: 0,
            awaited_ticket: 0,
            backlog: Backlog::default(),
            waiters: Waiters::default(),
            last_ticket: 0,
            sync_ticket_max: u64::MAX,
            writing: false,
            syncing: false,
            acknowledging: false,
            failed: false,
            closed: false,
            stats: CommitStats::default(),
        }
    }

    fn return_capacity(&mut self, size: Size) {
        self.backlog.bytes -= size.bytes;
        self.waiters.count_returned(size);
    }

    /// Returns whether no request is being written, synced or acknowledged.
    fn is_quiet(&self) -> bool {
        !self.writing && !self.syncing && !self.acknowledging && self.unacknowledged.is_empty()
    }

    /// Returns whether there are requests to write, and the writing role is free.
    fn can_write(&self) -> bool {
        !self.queued.is_empty() && !self.writing && !self.failed
    }

    /// Takes the oldest queued requests up to a total of `bytes_max`. The first request is taken
    /// even if it is larger.
    fn take_batch(&mut self, bytes_max: usize) -> VecDeque<AcceptedRequest<J>> {
        if self.queued_bytes <= bytes_max {
            self.queued_bytes = 0;
            return std::mem::take(&mut self.queued);
        }

        let mut batch = VecDeque::new();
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

    /// Takes the requests that can be completed now, in order. After a failure, these are all
    /// requests.
    fn take_completed(&mut self, durable_ticket: u64) -> VecDeque<AcceptedRequest<J>> {
        if self.acknowledging {
            // Another thread is acknowledging earlier requests, and has to finish first.
            return VecDeque::new();
        }

        if self.failed {
            if self.writing {
                // The writing thread holds a batch. Wait until it has put those requests back, so
                // that all requests are completed in order.
                return VecDeque::new();
            }
            let mut queued = std::mem::take(&mut self.queued);
            self.queued_bytes = 0;
            self.unacknowledged.append(&mut queued);
            return std::mem::take(&mut self.unacknowledged);
        }

        if self.inline {
            // The inline commit has an earlier ticket than all listed requests, and must end first.
            return VecDeque::new();
        }

        // Take the requests before the first one that still needs a sync. A request whose sync a
        // test holds counts as unsynced.
        let durable_ticket = durable_ticket.min(self.sync_ticket_max);
        let awaits_sync = |accepted: &AcceptedRequest<J>| accepted.awaits_sync(durable_ticket);
        match self.unacknowledged.iter().position(awaits_sync) {
            Some(0) => VecDeque::new(),
            Some(count) => self.unacknowledged.drain(..count).collect(),
            None => std::mem::take(&mut self.unacknowledged),
        }
    }

    /// Returns whether the thread that wrote `batch` may acknowledge it without the committer.
    /// Every earlier request must be acknowledged, and the batch must consist of requests that need
    /// no sync and whose callers use [`CommitQueue::wait_written`].
    fn writer_may_acknowledge(&self, batch: &VecDeque<AcceptedRequest<J>>) -> bool {
        let needs_committer = |accepted: &AcceptedRequest<J>| {
            accepted.request.sync || !accepted.request.caller_writes
        };
        let is_next_in_order =
            !self.inline && !self.acknowledging && self.unacknowledged.is_empty();

        !self.failed && is_next_in_order && !batch.iter().any(needs_committer)
    }

    /// Counts the callers of the `completed` requests that are likely to submit another request,
    /// for which the committer should wait.
    ///
    /// A [pipeline](Request::pipeline) counts once, however many requests it has. A caller that
    /// writes on its own thread does not count.
    fn returning_callers(&self, completed: &VecDeque<AcceptedRequest<J>>) -> usize {
        let mut callers = 0;
        let mut pipelines = BTreeSet::new();
        for accepted in completed {
            if let Some(pipeline) = accepted.request.pipeline {
                pipelines.insert(pipeline);
            } else if !accepted.request.caller_writes {
                callers += 1;
            }
        }
        if pipelines.is_empty() {
            return callers;
        }

        // A pipeline with a further request is already waiting for the next sync.
        for accepted in self.unacknowledged.iter().chain(&self.queued) {
            if let Some(pipeline) = &accepted.request.pipeline {
                pipelines.remove(pipeline);
            }
        }
        callers + pipelines.len()
    }

    /// Returns whether a written request needs a sync, and the syncing role is free. Returns false
    /// after a failure, and ignores the requests whose syncs a test holds back.
    fn wants_sync(&self, durable_ticket: u64) -> bool {
        let awaits_sync = |accepted: &AcceptedRequest<J>| {
            accepted.awaits_sync(durable_ticket) && accepted.ticket <= self.sync_ticket_max
        };
        !self.syncing && !self.failed && self.unacknowledged.iter().any(awaits_sync)
    }
}

impl<J: Journal> CommitQueue<J> {
    pub(crate) fn new(journal: J, limits: Limits) -> Self {
        CommitQueue {
            journal,
            limits,
            state: Mutex::new(QueueState::new()),
            committer_wakeup: Condvar::new(),
            writers_arrived: Condvar::new(),
            write_ended: Condvar::new(),
            capacity_returned: Condvar::new(),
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
            self.wake(&state);
        }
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
        if state.failed {
            self.release_locked(&mut state, request.size);
            return Err(self.journal.refusal());
        }

        let is_idle = state.is_quiet() && state.queued.is_empty();
        if is_idle {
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

        completion.wait().map(|()| ticket)
    }

    /// Reserves capacity for one request, and waits for it if the queue is full. A call of
    /// [`CommitQueue::commit`], [`CommitQueue::enqueue`] or [`CommitQueue::release`] has to follow.
    ///
    /// The caller must hold no lock that another caller needs in order to use its reservation.
    /// Otherwise it could wait for capacity that the other caller can never return.
    pub(crate) fn reserve(&self, size: Size) -> Result<(), J::Error> {
        let mut state = self.state.lock();
        self.check_not_failed(&state)?;

        if !self.fits(&state, state.waiters.last_place(size)) {
            state.stats.stalls += 1;
            self.journal.stalled();
            let place = state.waiters.add(size);
            while !self.fits(&state, place) && !state.failed {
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
    pub(crate) fn release(&self, size: Size) {
        self.release_locked(&mut self.state.lock(), size);
    }

    /// Gives back reserved capacity, and wakes the callers that wait for capacity.
    fn release_locked(&self, state: &mut QueueState<J>, size: Size) {
        state.return_capacity(size);
        self.journal.backlog_is(state.backlog);
        self.capacity_returned.notify_all();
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
        while !state.failed && self.written.load(Ordering::Acquire) < ticket {
            // Begin no write while a sync is due, or the sync could starve (invariant 9).
            if state.can_write() && !state.sync_is_due {
                state = self.write_queued(state);
            } else {
                self.write_ended.wait(&mut state);
            }
        }
        !state.failed
    }

    /// Counts a new request, and assigns its ticket.
    fn next_ticket(&self, state: &mut QueueState<J>) -> u64 {
        state.last_ticket += 1;
        state.stats.writes += 1;
        self.submitted.store(state.last_ticket, Ordering::Release);
        state.last_ticket
    }

    /// Queues a request with reserved capacity, wakes the thread that has to write it, and returns
    /// its ticket.
    fn push(&self, state: &mut QueueState<J>, request: Request<J>, done: OnDone<J::Error>) -> u64 {
        let ticket = self.next_ticket(state);
        let caller_writes = request.caller_writes;

        state.backlog.writes += 1;
        state.queued_bytes += request.size.bytes;
        state.queued.push_back(AcceptedRequest {
            ticket,
            request,
            done,
            cause: None,
        });
        self.journal.backlog_is(state.backlog);

        // The committer may be asleep in `wait_for_writers` until this request arrives.
        if ticket == state.awaited_ticket {
            self.writers_arrived.notify_one();
        }
        if caller_writes {
            // No thread is woken, because the caller writes the request itself. If the committer
            // still expects requests of other callers, this request has taken one of their tickets,
            // so the last expected ticket is one higher.
            if state.expected_ticket >= ticket {
                state.expected_ticket += 1;
            }
        } else {
            self.wake(state);
        }
        ticket
    }

    /// Tells the committer to end. It first completes every accepted request.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;

        // The remaining requests need their syncs, even if a test holds them.
        state.sync_ticket_max = u64::MAX;
        self.committer_wakeup.notify_all();
    }

    /// Runs the committer until the queue is closed and every request is completed, then syncs the
    /// writes that needed no sync.
    ///
    /// # Errors
    /// The cause of a failure of that last sync.
    pub(crate) fn run_committer(&self) -> Result<(), J::Error> {
        let mut state = self.state.lock();

        // Once a sync has had to wait for another thread's write, this counts the writes that the
        // committer may still make before that sync (invariant 9). `None` means no limit.
        let mut writes_before_sync = None;
        loop {
            if std::mem::take(&mut state.sync_is_due) {
                if writes_before_sync.is_none() {
                    writes_before_sync = Some(1);
                }
                // Callers in `wait_written` have held back while the flag was set.
                self.write_ended.notify_all();
            }

            // Take the first step that is possible: acknowledge, wait for more requests to share
            // the sync, write, sync, end, or sleep.
            let completed = state.take_completed(self.durable());
            if !completed.is_empty() {
                state = self.acknowledge(state, completed);
            } else if self.has_work(&state) && self.should_wait_for_writers(&state) {
                state = self.wait_for_writers(state);
            } else if self.may_write(&state) && writes_before_sync != Some(0) {
                writes_before_sync = writes_before_sync.map(|writes: u32| writes - 1);
                state = self.write_queued(state);
            } else if self.may_sync(&state) {
                writes_before_sync = None;
                state = self.sync_written(state);
            } else if state.closed && state.queued.is_empty() && state.is_quiet() {
                break;
            } else {
                // If only a running write delays the sync, keep callers from beginning another one.
                state.sync_is_due = state.writing && state.wants_sync(self.durable());
                self.committer_wakeup.wait(&mut state);
            }
        }

        // The queue is closed and empty. Sync the writes that were acknowledged without a sync.
        if state.failed || !self.is_dirty() {
            return Ok(());
        }
        drop(state);
        self.journal.sync()
    }

    /// Returns whether the committer may write the queued requests now.
    ///
    /// It does not write during a sync. Once `merge_bytes_max` bytes are unsynced and a request
    /// waits for a sync, that sync has to come first.
    fn may_write(&self, state: &QueueState<J>) -> bool {
        let must_sync_first =
            || self.has_full_batch_unsynced(state) && state.wants_sync(self.durable());
        state.can_write() && !state.syncing && !must_sync_first()
    }

    /// Returns whether the writes since the last sync have reached the size of one merged write.
    fn has_full_batch_unsynced(&self, state: &QueueState<J>) -> bool {
        state.unsynced_bytes >= self.limits.merge_bytes_max
    }

    /// Returns whether a sync is needed and can begin. The committer begins none during a write.
    fn may_sync(&self, state: &QueueState<J>) -> bool {
        state.wants_sync(self.durable()) && !state.writing
    }

    /// Returns whether the committer could write or sync now.
    fn has_work(&self, state: &QueueState<J>) -> bool {
        self.may_write(state) || self.may_sync(state)
    }

    /// Returns whether the committer should delay its work, because the callers of the last
    /// acknowledgement are likely to submit further requests that can share the next sync.
    fn should_wait_for_writers(&self, state: &QueueState<J>) -> bool {
        let all_have_submitted = state.last_ticket >= state.expected_ticket;
        if all_have_submitted || state.failed || state.closed {
            return false;
        }

        let has_large_batch = state.queued.len() >= WRITES_AT_ONCE_MIN && self.may_write(state);
        if has_large_batch || self.has_full_batch_unsynced(state) {
            return false;
        }

        // Waiting only pays if there is a sync to share.
        let mut requests = state.unacknowledged.iter().chain(&state.queued);
        requests.any(|accepted| accepted.request.sync)
    }

    /// Waits briefly, with the lock released, for the callers that were just acknowledged to submit
    /// again. A request that misses the next sync would have to wait for that sync and for its own.
    ///
    /// The committer spins first, and then sleeps; the journal decides for how long.
    fn wait_for_writers<'a>(
        &'a self,
        mut state: MutexGuard<'a, QueueState<J>>,
    ) -> MutexGuard<'a, QueueState<J>> {
        // The wait ends when all expected callers have submitted, or enough for a large batch. It
        // is always for at least one further request.
        let missing_requests = WRITES_AT_ONCE_MIN.saturating_sub(state.queued.len()).max(1);
        let target_ticket = state
            .expected_ticket
            .min(state.last_ticket + missing_requests as u64);
        let mut pauses = state.pauses;
        drop(state);

        // Spin without the lock, which the writers need to submit.
        let mut wait = Wait::Spin;
        while wait == Wait::Spin && self.submitted.load(Ordering::Acquire) < target_ticket {
            wait = self.journal.pause(pauses);
            pauses += 1;
        }

        state = self.state.lock();
        state.pauses = pauses;
        match wait {
            Wait::Sleep(timeout) if state.last_ticket < target_ticket => {
                state.awaited_ticket = target_ticket;
                self.writers_arrived.wait_for(&mut state, timeout);
            }
            Wait::Spin | Wait::Sleep(_) => {}

            // Give up on the remaining callers. With an expected ticket of 0,
            // `should_wait_for_writers` returns false until an acknowledgement sets a new one.
            Wait::End => state.expected_ticket = 0,
        }
        state
    }

    fn check_not_failed(&self, state: &QueueState<J>) -> Result<(), J::Error> {
        if state.failed {
            Err(self.journal.refusal())
        } else {
            Ok(())
        }
    }

    /// Returns whether the queue has capacity for the request at `place`.
    fn fits(&self, state: &QueueState<J>, place: Place) -> bool {
        state
            .waiters
            .admits(place, state.backlog.bytes, self.limits.bytes_max)
    }

    /// Wakes the committer only if it may have work, because a wake-up costs more than a write.
    fn wake(&self, state: &QueueState<J>) {
        let has_requests_to_complete =
            !state.unacknowledged.is_empty() || (state.failed && !state.writing);
        let has_requests_to_write = state.can_write() && !state.syncing;
        if has_requests_to_complete || has_requests_to_write || state.closed {
            self.committer_wakeup.notify_one();
        }
    }

    /// Writes a request on the calling thread, syncs it if it needs that, and returns its ticket.
    /// The queue must be idle. The lock is released during the write and the sync.
    fn commit_inline(
        &self,
        mut state: MutexGuard<'_, QueueState<J>>,
        request: Request<J>,
    ) -> Result<u64, J::Error> {
        let ticket = self.next_ticket(&mut state);
        state.writing = true;
        state.inline = true;
        if request.changes.is_some() {
            state.stats.batches += 1;
            state.stats.inline += 1;
        }
        drop(state);

        let written = match request.changes {
            Some(changes) => self.journal.write(&[changes]),
            None => Ok(()),
        };

        let mut state = self.state.lock();
        state.writing = false;

        // If no sync follows, the inline commit ends here, and later requests may be completed.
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
        // Another thread's write may have failed during the sync (invariant 5).
        self.check_not_failed(&state)?;
        Ok(ticket)
    }

    /// Takes the writing role, and writes the next requests as one batch with the lock released.
    /// `can_write` must hold, so the batch is not empty.
    ///
    /// If [`QueueState::writer_may_acknowledge`] holds, this thread also acknowledges the requests.
    /// Otherwise the committer completes them later.
    fn write_queued<'a>(
        &'a self,
        mut state: MutexGuard<'a, QueueState<J>>,
    ) -> MutexGuard<'a, QueueState<J>> {
        let mut batch = state.take_batch(self.limits.merge_bytes_max);
        state.writing = true;
        drop(state);

        let changes: Vec<_> = batch
            .iter_mut()
            .filter_map(|accepted| accepted.request.changes.take())
            .collect();
        let has_changes = !changes.is_empty();
        let written = if has_changes {
            self.journal.write(&changes)
        } else {
            Ok(())
        };
        // Free the buffers before taking the lock again, so that no other thread waits for that.
        drop(changes);

        let last_ticket = batch.back().map_or(0, |last| last.ticket);
        let bytes: usize = batch
            .iter()
            .map(|accepted| accepted.request.size.bytes)
            .sum();

        let mut state = self.state.lock();
        state.writing = false;
        state.unsynced_bytes += bytes;
        state.stats.batches += u64::from(has_changes);
        if let Err(cause) = self.end_write(&mut state, last_ticket, written) {
            // The first request reports the cause, and the others the refusal (invariant 5).
            if let Some(first) = batch.front_mut() {
                first.cause = Some(Box::new(cause));
            }
        } else if state.writer_may_acknowledge(&batch) {
            state = self.acknowledge(state, batch);
            self.wake(&state);
            return state;
        }

        state.unacknowledged.append(&mut batch);
        self.wake(&state);
        state
    }

    /// Takes the syncing role, and syncs everything written so far with the lock released.
    fn sync_written<'a>(
        &'a self,
        mut state: MutexGuard<'a, QueueState<J>>,
    ) -> MutexGuard<'a, QueueState<J>> {
        state.syncing = true;
        state.unsynced_bytes = 0;
        let covered_ticket = self.written.load(Ordering::Acquire);
        drop(state);

        let synced = self.journal.sync();

        let mut state = self.state.lock();
        if let Err(cause) = self.end_sync(&mut state, covered_ticket, synced)
            && let Some(first) = state.unacknowledged.front_mut()
        {
            // The first request reports the cause, and the others the refusal (invariant 5).
            first.cause = Some(Box::new(cause));
        }
        state
    }

    /// Records the result of writing the requests up to `ticket`, wakes the threads that wait for
    /// it, and passes the result on.
    fn end_write(
        &self,
        state: &mut QueueState<J>,
        ticket: u64,
        written: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        match written {
            Ok(()) => {
                self.written.store(ticket, Ordering::Release);
                self.write_ended.notify_all();
                self.wake(state);
            }
            Err(_) => self.fail(state),
        }
        written
    }

    /// Releases the syncing role, records the result of a sync of the requests up to
    /// `covered_ticket`, and passes the result on.
    fn end_sync(
        &self,
        state: &mut QueueState<J>,
        covered_ticket: u64,
        synced: Result<(), J::Error>,
    ) -> Result<(), J::Error> {
        state.syncing = false;
        state.stats.syncs += 1;
        match synced {
            Ok(()) => {
                self.durable.fetch_max(covered_ticket, Ordering::AcqRel);
                self.wake(state);
            }
            Err(_) => self.fail(state),
        }
        synced
    }

    /// Refuses all requests from now on; the committer completes the waiting ones with an error.
    fn fail(&self, state: &mut QueueState<J>) {
        state.failed = true;
        self.wake(state);
        self.capacity_returned.notify_all();
        self.write_ended.notify_all();
    }

    /// Releases the capacity of the `completed` requests, and runs their callbacks in order with
    /// the lock released. After a failure, each callback gets an error.
    ///
    /// Also sets the number of new requests for which the committer waits before its next sync.
    fn acknowledge<'a>(
        &'a self,
        mut state: MutexGuard<'a, QueueState<J>>,
        completed: VecDeque<AcceptedRequest<J>>,
    ) -> MutexGuard<'a, QueueState<J>> {
        let failed = state.failed;
        state.acknowledging = true;

        // Expect one new request from each caller that relies on the committer for its writes.
        let returning_callers = state.returning_callers(&completed);
        if returning_callers > 0 {
            state.expected_ticket = state.last_ticket + returning_callers as u64;
            state.pauses = 0;
        }

        state.backlog.writes -= completed.len();
        for accepted in &completed {
            state.return_capacity(accepted.request.size);
        }
        self.journal.backlog_is(state.backlog);
        self.capacity_returned.notify_all();
        drop(state);

        for accepted in completed {
            let result = match accepted.cause {
                Some(cause) => Err(*cause),
                None if failed => Err(self.journal.refusal()),
                None => Ok(()),
            };
            (accepted.done)(result);
        }

        let mut state = self.state.lock();
        state.acknowledging = false;
        state
    }
}
