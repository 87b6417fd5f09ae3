//! Group commit: the single write path of a store, shared by all of its groups.
//!
//! A sync costs the same for one write as for a hundred, and the next writes can be encoded while
//! it runs. The writes queued by all groups are merged into one RocksDB write, and
//! one sync acknowledges everything that was written before it began. [`queue`] defines the order
//! of writes, syncs and acknowledgements; this module adds the database and the threads.
//!
//! A write first calls [`GroupCommit::reserve`] for disk space and queue capacity. It then passes
//! its changes to [`Reserved::commit`], which blocks, or to [`Reserved::submit`], which takes a
//! callback. A write or sync that fails poisons the store.

mod completion;
pub(crate) mod demand;
mod gathering;
mod journal;
mod queue;
mod request;
mod state;
mod waiters;

use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::config::{FsyncPolicy, StoreOptions};
use crate::db::Db;
use crate::db::LARGE_DATA_BYTES;
use crate::error::{Error, Reason, Result};
use crate::fork;
use crate::format::write_batch::EncodedBatch;
use crate::metrics;
use crate::thread::{join, spawn};
use demand::{Demand, SyncNeed};
use journal::{Backlog, Journal};
use queue::{CommitQueue, Limits};
pub(crate) use request::Caller;
use request::{OnDone, Request};
use waiters::Size;

/// The queue's means of synchronisation. `tests/group_commit_model` replaces them with those of its
/// model checker.
pub(crate) mod sync {
    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard};
    pub(crate) use std::sync::atomic::{AtomicU64, Ordering};
    pub(crate) use std::thread::yield_now;
}

/// The most bytes merged into one write. A sync has to wait for the write before it, and a
/// megabyte takes about as long to write as a sync does.
const MERGE_BYTES_MAX: usize = 1 << 20;

/// The approximate number of recent durations that a moving average reflects.
const AVERAGE_WINDOW: u64 = 8;

/// The memory that a queued write holds in addition to its changes.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// The position and durability of an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Committed {
    /// The write's number in the order of all writes. The write is durable once
    /// [`CommitQueue::durable`] reaches this number.
    pub ticket: u64,
    /// Whether this write and every earlier one are durable already.
    pub durable: bool,
}

/// The journal of the queue: writes to the database and measures how long syncs take.
pub(crate) struct DatabaseJournal {
    db: Arc<Db>,
    /// The moving average duration of a sync, in nanoseconds.
    sync_nanos: AtomicU64,
    created_at: Instant,
}

impl DatabaseJournal {
    fn new(db: Arc<Db>) -> Self {
        DatabaseJournal {
            db,
            sync_nanos: AtomicU64::new(0),
            created_at: Instant::now(),
        }
    }

    /// Turns a panic into an error. The application's logger runs inside the database and may
    /// panic; the thread then holds the writing or syncing role, and all others would hang.
    fn catch_panic(&self, run: impl FnOnce() -> Result<()>) -> Result<()> {
        catch_unwind(AssertUnwindSafe(run))
            .unwrap_or_else(|_| Err(self.db.wal().poison_after_panic()))
    }
}

/// Adds a duration to an exponential moving average.
fn update_average(average: &AtomicU64, nanos: u64) {
    let old = average.load(Ordering::Relaxed);
    let new = old - old / AVERAGE_WINDOW + nanos / AVERAGE_WINDOW;
    average.store(new, Ordering::Relaxed);
}

fn nanos_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// The changes of a queued write.
pub(crate) struct AdmittedBatch {
    batch: Arc<EncodedBatch>,
    /// The disk space that is set aside for the batch until it is written.
    disk_bytes: u64,
}

impl std::borrow::Borrow<EncodedBatch> for AdmittedBatch {
    fn borrow(&self) -> &EncodedBatch {
        &self.batch
    }
}

impl Journal for DatabaseJournal {
    type Changes = AdmittedBatch;
    type Error = Error;

    fn write(&self, changes: &[AdmittedBatch]) -> Result<()> {
        self.catch_panic(|| {
            let written = self.db.write(changes);

            // The disk space was reserved only until the write, whatever its result.
            self.db
                .space()
                .release(changes.iter().map(|write| write.disk_bytes).sum());

            if written.is_ok() {
                metrics::wrote(changes.iter().map(|write| write.batch.bytes().len()));
            }
            written
        })
    }

    fn sync(&self) -> Result<()> {
        self.catch_panic(|| {
            let start = Instant::now();
            let synced = self.db.sync();
            update_average(&self.sync_nanos, nanos_since(start));
            metrics::synced(start.elapsed());
            synced
        })
    }

    /// Returns the error with which a poisoned store refuses writes.
    fn refusal(&self) -> Error {
        self.db.wal().poisoned()
    }

    fn now(&self) -> Duration {
        self.created_at.elapsed()
    }

    fn sync_time(&self) -> Duration {
        Duration::from_nanos(self.sync_nanos.load(Ordering::Relaxed))
    }

    fn backlog_is(&self, backlog: Backlog) {
        metrics::queue(backlog.writes, backlog.bytes);
    }

    fn stalled(&self) {
        metrics::stalled();
    }
}

/// The group commit of one store. Dropping it acknowledges the writes that are still queued, syncs
/// the unsynced ones and ends the threads.
pub(crate) struct GroupCommit {
    queue: Arc<CommitQueue<DatabaseJournal>>,
    fsync: FsyncPolicy,
    /// The thread of [`CommitQueue::run_committer`].
    committer: Option<thread::JoinHandle<()>>,
    ticker: Option<Ticker>,
}

impl GroupCommit {
    /// Creates the queue and starts its threads.
    pub(crate) fn start(db: Arc<Db>, options: &StoreOptions) -> Result<Self> {
        let limits = Limits {
            bytes_max: options.write_queue_bytes,
            merge_bytes_max: MERGE_BYTES_MAX,
        };
        let queue = Arc::new(CommitQueue::new(DatabaseJournal::new(db), limits));
        let committer_queue = Arc::clone(&queue);

        // Create the value before its threads. If a thread then fails to start, the drop of the
        // value ends the threads that are already running.
        let mut commits = GroupCommit {
            queue,
            fsync: options.fsync,
            committer: None,
            ticker: None,
        };

        commits.committer = Some(spawn("raft-rocks-commit", move || {
            if let Err(e) = committer_queue.run_committer() {
                log::error!("the sync at close failed: {e}");
            }
        })?);

        if let FsyncPolicy::Interval(interval) = options.fsync {
            commits.ticker = Some(Ticker::start(&commits.queue, interval)?);
        }
        Ok(commits)
    }

    /// Returns the queue, which has the progress of the writes. Only this module can add to it.
    #[inline]
    pub(crate) fn queue(&self) -> &CommitQueue<DatabaseJournal> {
        &self.queue
    }

    /// Waits until everything submitted so far is acknowledged, and durable if `sync` requires it.
    ///
    /// # Errors
    /// As [`GroupCommit::reserve`] and [`Reserved::commit`].
    pub(crate) fn barrier(&self, sync: SyncNeed) -> Result<()> {
        self.check_thread()?;
        barrier(&self.queue, self.needs_sync(sync))
    }

    /// Reserves the disk space and the queue capacity for a write. Every write calls this before it
    /// locks a group, because the call can block unless the write is unchecked.
    ///
    /// # Errors
    /// [`Reason::NoSpaceForWrite`], [`Reason::Poisoned`], [`Reason::CalledFromCallback`]: nothing
    /// was or will be written.
    #[inline]
    pub(crate) fn reserve<'a>(
        &'a self,
        db: &'a Db,
        demand: Demand,
        caller: Caller,
    ) -> Result<Reserved<'a>> {
        self.check_thread()?;

        // Reserve disk space first, which may wait until the store has reclaimed some. If the write
        // held queue capacity during that wait, it could block writes that need no reservation of
        // disk space, such as votes.
        let disk_bytes = reserve_disk_space(db, demand)?;

        // Then reserve queue capacity. If that fails, give the disk space back.
        let size = Size {
            bytes: demand.bytes + WRITE_OVERHEAD_BYTES,
            is_bounded: !demand.is_unchecked,
        };
        self.queue
            .reserve(size)
            .inspect_err(|_| db.space().release(disk_bytes))?;

        Ok(Reserved {
            commits: self,
            db,
            disk_bytes,
            size,
            entries: demand.entries,
            caller,
        })
    }

    /// Returns whether a write has to be synced under the store's fsync policy.
    fn needs_sync(&self, sync: SyncNeed) -> bool {
        match sync {
            SyncNeed::No => false,
            SyncNeed::ByPolicy => self.fsync == FsyncPolicy::Always,
            SyncNeed::Force => true,
        }
    }

    /// Refuses a call from a thread that would wait for the committer forever: the committer
    /// itself, or a thread in the child of a fork.
    ///
    /// # Errors
    /// [`Reason::CalledFromCallback`], [`Reason::Forked`].
    pub(crate) fn check_thread(&self) -> Result<()> {
        fork::check()?;
        if is_current(&self.committer) {
            return Err(Error(Reason::CalledFromCallback));
        }
        Ok(())
    }
}

impl Drop for GroupCommit {
    fn drop(&mut self) {
        // This runs on the committer if a callback has dropped the last handle of the store. The
        // committer must not join the ticker, which may be waiting for it to complete a sync.
        let is_committer = is_current(&self.committer);
        if let Some(ticker) = self.ticker.take() {
            ticker.request_stop();
            if !is_committer {
                ticker.join();
            }
        }

        self.queue.close();

        // `join` skips the calling thread, so the committer does not wait for itself.
        if let Some(committer) = self.committer.take() {
            join(committer);
        }
    }
}

/// The queue capacity and disk space reserved for one write. Dropping it unused returns both.
pub(crate) struct Reserved<'a> {
    commits: &'a GroupCommit,
    db: &'a Db,
    disk_bytes: u64,
    size: Size,
    entries: usize,
    caller: Caller,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        self.commits.queue.release(self.size);
        self.db.space().release(self.disk_bytes);
    }
}

impl Reserved<'_> {
    /// Turns the reservation into a request for the queue. The queue capacity is then released by
    /// the queue, and the disk space by `DatabaseJournal::write`.
    #[inline]
    fn into_request(
        self,
        changes: Option<Arc<EncodedBatch>>,
        sync: SyncNeed,
    ) -> Request<DatabaseJournal> {
        // Skip `drop`, which would release the capacity and the disk space now. A request without
        // changes never reaches the journal, so its disk space has to be released here.
        let reserved = ManuallyDrop::new(self);
        if changes.is_none() {
            reserved.db.space().release(reserved.disk_bytes);
        }

        Request {
            changes: changes.map(|batch| AdmittedBatch {
                batch,
                disk_bytes: reserved.disk_bytes,
            }),
            size: reserved.size,
            entries: reserved.entries,
            sync: reserved.commits.needs_sync(sync),
            caller: reserved.caller,
        }
    }

    /// Writes `changes` atomically and waits until they are acknowledged, and durable if `sync`
    /// requires it. Without changes, it waits for the earlier writes.
    ///
    /// # Errors
    /// - [`Reason::Rocks`]: the write or its sync failed. Whether the changes are on disk is
    ///   unknown; the store is poisoned.
    /// - [`Reason::Poisoned`]: another write or sync failed. Nothing was written if it failed
    ///   before this call; otherwise the outcome is unknown.
    pub(crate) fn commit(
        self,
        changes: Option<Arc<EncodedBatch>>,
        sync: SyncNeed,
    ) -> Result<Committed> {
        let queue = &self.commits.queue;
        let durable = self.commits.needs_sync(sync);
        let ticket = queue.commit(self.into_request(changes, sync))?;
        Ok(Committed { ticket, durable })
    }

    /// Submits the write and returns its ticket. `on_durable` gets the result, after the
    /// callbacks of all earlier writes.
    ///
    /// # Errors
    /// [`Reason::Poisoned`]: nothing was or will be written. `on_durable` is returned uncalled, so
    /// that the caller can drop it without holding a lock.
    #[expect(clippy::result_large_err, reason = "only a poisoned store returns it")]
    pub(crate) fn submit(
        self,
        changes: Option<Arc<EncodedBatch>>,
        sync: SyncNeed,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> std::result::Result<u64, (Error, OnDone<Error>)> {
        let done = Box::new(move |result| {
            if catch_unwind(AssertUnwindSafe(|| on_durable(result))).is_err() {
                log::error!("an on_durable callback panicked; its acknowledgement is lost");
            }
        });

        let queue = &self.commits.queue;
        queue.enqueue(self.into_request(changes, sync), done)
    }
}

/// Reserves the disk space for the entries, the snapshot data and the application's data of a
/// write, and returns its size. Votes, states and compactions need none, so they succeed on a
/// nearly full disk.
#[inline]
fn reserve_disk_space(db: &Db, demand: Demand) -> Result<u64> {
    let mut bytes = demand.data_bytes;
    if let Some(bulk) = demand.bulk {
        // The size of the whole write includes the data, but with less overhead for each row.
        bytes = bytes.max(demand.bytes as u64);
        if demand.is_unchecked {
            db.space().admit_unchecked(bulk, bytes);
        } else {
            db.space().admit(bulk, bytes)?;
        }
    } else if bytes > 0 {
        db.space().admit_data(bytes);
    }

    if demand.data_bytes < LARGE_DATA_BYTES {
        return Ok(bytes);
    }

    // The caller of an unchecked write has checked only its entries, so large data can still be
    // refused. That write must not wait, however.
    let space_check = if demand.is_unchecked {
        db.space().check_admitted()
    } else {
        db.space().wait_until_admitted_fit()
    };
    space_check.inspect_err(|_| db.space().release(bytes))?;
    Ok(bytes)
}

/// Commits a request without changes, which waits for all earlier ones and, if `sync` is set, for a
/// sync that covers them.
fn barrier(queue: &CommitQueue<DatabaseJournal>, sync: bool) -> Result<()> {
    // A barrier does not wait for capacity. It holds no data, and under `FsyncPolicy::Interval` a
    // delayed sync would let a power cut lose more writes.
    let size = Size {
        bytes: WRITE_OVERHEAD_BYTES,
        is_bounded: false,
    };
    queue.reserve(size)?;

    let request = Request {
        changes: None,
        size,
        entries: 0,
        sync,
        caller: Caller::Waits,
    };
    queue.commit(request).map(drop)
}

/// Returns whether `thread` is the calling thread.
fn is_current(thread: &Option<thread::JoinHandle<()>>) -> bool {
    // Cached because every write needs the id, and `thread::current` updates a reference count.
    thread_local!(static CURRENT: thread::ThreadId = thread::current().id());
    let current = CURRENT.with(|id| *id);
    thread
        .as_ref()
        .is_some_and(|handle| handle.thread().id() == current)
}

/// The background thread of [`FsyncPolicy::Interval`].
struct Ticker {
    stop: Arc<StopSignal>,
    thread: thread::JoinHandle<()>,
}

/// Tells the thread of a [`Ticker`] to end.
#[derive(Default)]
struct StopSignal {
    is_set: sync::Mutex<bool>,
    changed: sync::Condvar,
}

impl StopSignal {
    /// Waits at most `timeout` for the signal, and returns whether it is set.
    fn wait_for(&self, timeout: Duration) -> bool {
        let mut is_set = self.is_set.lock();
        if !*is_set {
            let _ = self.changed.wait_for(&mut is_set, timeout);
        }
        *is_set
    }
}

impl Ticker {
    fn start(queue: &Arc<CommitQueue<DatabaseJournal>>, interval: Duration) -> Result<Ticker> {
        let stop = Arc::new(StopSignal::default());
        let thread_stop = Arc::clone(&stop);
        let queue = Arc::downgrade(queue);

        let thread = spawn("raft-rocks-tick", move || {
            sync_every(interval, &thread_stop, &queue);
        })?;
        Ok(Ticker { stop, thread })
    }

    /// Tells the thread to end, without waiting for a sync that it has begun.
    fn request_stop(&self) {
        *self.stop.is_set.lock() = true;
        self.stop.changed.notify_all();
    }

    fn join(self) {
        if self.thread.join().is_err() {
            log::error!("the ticking thread panicked");
        }
    }
}

/// Syncs any unsynced writes after each `interval`, until the store closes or fails.
fn sync_every(interval: Duration, stop: &StopSignal, queue: &Weak<CommitQueue<DatabaseJournal>>) {
    while !stop.wait_for(interval) {
        let Some(queue) = queue.upgrade() else { return };

        let needs_sync = true;
        if queue.is_dirty() && barrier(&queue, needs_sync).is_err() {
            // The store is poisoned, and the next write returns the error.
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::mpsc::{Receiver, Sender, channel};

    use super::*;

    #[derive(Debug, PartialEq)]
    enum Event {
        Write(Vec<&'static str>),
        Sync,
    }

    /// A journal that reports each write and sync when it begins, and ends a write on a signal.
    struct SteppedJournal {
        events: Sender<Event>,
        write_may_end: sync::Mutex<Receiver<()>>,
        /// The readings of the clock, each of which advances it by a second.
        readings: Arc<AtomicU64>,
        sync_time: Duration,
    }

    impl Journal for SteppedJournal {
        type Changes = &'static str;
        type Error = Infallible;

        fn write(&self, changes: &[&'static str]) -> std::result::Result<(), Infallible> {
            self.events.send(Event::Write(changes.to_vec())).unwrap();
            self.write_may_end.lock().recv().unwrap();
            Ok(())
        }

        fn sync(&self) -> std::result::Result<(), Infallible> {
            // The receiver is gone at the end of the test.
            let _ = self.events.send(Event::Sync);
            Ok(())
        }

        fn refusal(&self) -> Infallible {
            unreachable!("nothing fails")
        }

        fn now(&self) -> Duration {
            Duration::from_secs(self.readings.fetch_add(1, Ordering::Relaxed))
        }

        fn sync_time(&self) -> Duration {
            self.sync_time
        }
    }

    /// Returns a request of one byte that needs no sync, and that the committer has to write.
    fn request(changes: &'static str) -> Request<SteppedJournal> {
        Request {
            changes: Some(changes),
            size: Size {
                bytes: 1,
                is_bounded: true,
            },
            entries: 1,
            sync: false,
            caller: Caller::Waits,
        }
    }

    /// Reserves capacity for a request, queues the request and returns its ticket.
    fn enqueue(
        queue: &CommitQueue<SteppedJournal>,
        request: Request<SteppedJournal>,
        done: OnDone<Infallible>,
    ) -> u64 {
        queue.reserve(request.size).unwrap();
        let accepted = queue.enqueue(request, done);
        accepted.map_err(|(never, _)| never).unwrap()
    }

    /// Starts a thread that submits a write and waits until it is written, by itself if need be.
    fn start_writer(
        queue: &Arc<CommitQueue<SteppedJournal>>,
        changes: &'static str,
    ) -> thread::JoinHandle<bool> {
        let queue = Arc::clone(queue);
        thread::spawn(move || {
            let request = Request {
                caller: Caller::Writes,
                ..request(changes)
            };
            let ticket = enqueue(&queue, request, Box::new(drop));
            queue.wait_written(ticket)
        })
    }

    fn next_event(events: &Receiver<Event>) -> Event {
        events
            .recv_timeout(Duration::from_secs(60))
            .expect("the next write or sync begins within a minute")
    }

    fn wait_until(condition: impl Fn() -> bool) {
        raft_rocks_testkit::until_blocking("the queue gets there", || condition().then_some(()));
    }

    /// Two callers are acknowledged together, and write again one after the other. The committer
    /// must sleep until the second has come, and then write both requests at once. The first may
    /// block, and must then not sync alone although the queue is idle.
    #[test]
    fn last_expected_writer_wakes_the_sleeping_committer() {
        let (event_sender, events) = channel();
        let (end_write, write_may_end) = channel();
        let readings = Arc::new(AtomicU64::new(0));
        let journal = SteppedJournal {
            events: event_sender,
            write_may_end: sync::Mutex::new(write_may_end),
            readings: Arc::clone(&readings),
            sync_time: Duration::from_hours(2),
        };
        let limits = Limits {
            bytes_max: 100,
            merge_bytes_max: 100,
        };
        let queue = Arc::new(CommitQueue::new(journal, limits));

        let synced = |changes| Request {
            sync: true,
            ..request(changes)
        };
        let submit = |changes| enqueue(&queue, synced(changes), Box::new(drop));
        let expect_shared_sync = || {
            assert_eq!(next_event(&events), Event::Write(vec!["first", "second"]));
            end_write.send(()).unwrap();
            assert_eq!(next_event(&events), Event::Sync);
            wait_until(|| queue.is_idle());
        };

        submit("first");
        submit("second");
        let committer_queue = Arc::clone(&queue);
        let committer = thread::spawn(move || committer_queue.run_committer());
        expect_shared_sync();

        let (blocking_queue, first) = (Arc::clone(&queue), synced("first"));
        queue.reserve(first.size).unwrap();
        let blocking_caller = thread::spawn(move || blocking_queue.commit(first));

        // The committer reads the clock to begin its spin, to end it, and to begin its sleep.
        wait_until(|| readings.load(Ordering::Relaxed) == 3);
        submit("second");
        expect_shared_sync();
        assert_eq!(readings.load(Ordering::Relaxed), 3);

        blocking_caller.join().unwrap().unwrap();
        queue.close();
        committer.join().unwrap().unwrap();
    }

    /// Callers that write by themselves must not starve a sync (invariant 9 of the queue). A sync
    /// begins only between two writes, so these callers have to hold back once a sync is due.
    #[test]
    fn sync_begins_after_the_current_write_while_callers_keep_writing() {
        for merge_bytes_max in [1, 100] {
            check_sync_begins(merge_bytes_max);
        }
    }

    /// Runs the scenario. Each request has one byte, so a limit of 1 merges no requests.
    fn check_sync_begins(merge_bytes_max: usize) {
        let merges = merge_bytes_max > 1;
        let (event_sender, events) = channel();
        let (end_write, write_may_end) = channel();
        let write_may_end = sync::Mutex::new(write_may_end);
        let limits = Limits {
            bytes_max: 100,
            merge_bytes_max,
        };
        let journal = SteppedJournal {
            events: event_sender,
            write_may_end,
            readings: Arc::default(),
            sync_time: Duration::ZERO,
        };
        let queue = Arc::new(CommitQueue::new(journal, limits));

        let committer_queue = Arc::clone(&queue);
        let committer = thread::spawn(move || committer_queue.run_committer());

        // Hold the committer inside an acknowledgement.
        let (enter_callback, callback_entered) = channel();
        let (release, released) = channel::<()>();
        let hold = move |_| {
            enter_callback.send(()).unwrap();
            released.recv().unwrap();
        };
        enqueue(&queue, request("held"), Box::new(hold));
        assert_eq!(next_event(&events), Event::Write(vec!["held"]));
        end_write.send(()).unwrap();
        callback_entered.recv().unwrap();

        // Queue a request that needs a sync. The committer is held, so the next caller writes it.
        let synced_request = Request {
            sync: true,
            ..request("synced")
        };
        enqueue(&queue, synced_request, Box::new(drop));
        let mut writers = vec![start_writer(&queue, "first")];
        let writes = if merges {
            vec![vec!["synced", "first"]]
        } else {
            vec![vec!["synced"], vec!["first"]]
        };
        for write in writes {
            assert_eq!(next_event(&events), Event::Write(write));
            end_write.send(()).unwrap();
        }

        // Release the committer during another caller's write, so that the sync has to wait.
        writers.push(start_writer(&queue, "second"));
        assert_eq!(next_event(&events), Event::Write(vec!["second"]));
        release.send(()).unwrap();
        wait_until(|| queue.sync_is_due());

        // Four more callers arrive before that write ends. The backlog then consists of their
        // requests, "synced", "first" and "second".
        writers.extend((0..4).map(|_| start_writer(&queue, "later")));
        wait_until(|| queue.backlog().writes == 7);
        end_write.send(()).unwrap();

        if merges {
            // The committer writes the requests that were queued once more, then syncs.
            assert_eq!(next_event(&events), Event::Write(vec!["later"; 4]));
            writers.extend((0..2).map(|_| start_writer(&queue, "latest")));

            // The backlog has the seven requests from above, and these two.
            wait_until(|| queue.backlog().writes == 9);
            end_write.send(()).unwrap();
        }

        // The sync must begin now, although no further write is allowed to end. A caller may begin
        // a write at the same time, so the sync is one of the next two events.
        let next_two = [next_event(&events), next_event(&events)];
        assert!(next_two.contains(&Event::Sync), "{next_two:?}");

        // Let all remaining writes end. There is at most one for each of the four "later" and the
        // two "latest" callers.
        for _ in 0..6 {
            end_write.send(()).unwrap();
        }

        for writer in writers {
            assert!(writer.join().unwrap());
        }
        queue.close();
        committer.join().unwrap().unwrap();
    }

    /// A journal that fails each write with changes, and ends a sync on a signal.
    struct FailingJournal {
        sync_began: Sender<()>,
        sync_may_end: sync::Mutex<Receiver<()>>,
    }

    impl Journal for FailingJournal {
        type Changes = ();
        type Error = &'static str;

        fn write(&self, _: &[()]) -> std::result::Result<(), &'static str> {
            Err("cause")
        }

        fn sync(&self) -> std::result::Result<(), &'static str> {
            self.sync_began.send(()).unwrap();
            self.sync_may_end.lock().recv().unwrap();
            Ok(())
        }

        fn refusal(&self) -> &'static str {
            "refusal"
        }

        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn sync_time(&self) -> Duration {
            Duration::ZERO
        }
    }

    /// The sync itself succeeds, but nothing is acknowledged after a failure (invariant 5).
    #[test]
    fn inline_commit_fails_if_another_write_fails_during_its_sync() {
        let (sync_began, has_sync_begun) = channel();
        let (end_sync, sync_may_end) = channel();
        let journal = FailingJournal {
            sync_began,
            sync_may_end: sync::Mutex::new(sync_may_end),
        };
        let limits = Limits {
            bytes_max: 100,
            merge_bytes_max: 100,
        };
        let queue = Arc::new(CommitQueue::new(journal, limits));
        let size = Size {
            bytes: 1,
            is_bounded: true,
        };

        let inline_queue = Arc::clone(&queue);
        let inline_commit = thread::spawn(move || {
            inline_queue.reserve(size).unwrap();
            inline_queue.commit(Request {
                changes: None,
                size,
                entries: 0,
                sync: true,
                caller: Caller::Waits,
            })
        });
        has_sync_begun.recv().unwrap();

        let failing = Request {
            changes: Some(()),
            size,
            entries: 0,
            sync: false,
            caller: Caller::Writes,
        };
        queue.reserve(size).unwrap();
        let ticket = queue.enqueue(failing, Box::new(drop)).ok().unwrap();
        assert!(!queue.wait_written(ticket));

        end_sync.send(()).unwrap();
        assert_eq!(inline_commit.join().unwrap(), Err("refusal"));
    }
}
