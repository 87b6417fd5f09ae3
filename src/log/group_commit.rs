//! Group commit: the single write path of a store, shared by all of its groups.
//!
//! A sync costs the same for one write as for a hundred, and the next writes can be encoded and
//! written while it runs. The writes queued by all groups are merged into one RocksDB write, and
//! one sync acknowledges everything that was written before it began. [`queue`] defines the order
//! of writes, syncs and acknowledgements; this module adds the database and the threads.

mod completion;
pub(crate) mod queue;
mod waiters;

use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::config::{FsyncPolicy, StoreOptions};
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::EncodedBatch;
use crate::log::batch::Sync;
use crate::metrics;
use crate::rocks::db::Db;
use crate::rocks::space::rule::BulkWrite;
use crate::thread::{join, spawn};
use queue::{Backlog, CommitStats, Journal, Limits, OnDone, Queue, Request};
use waiters::Size;

/// The locks and atomics of the queue. `tests/group_commit_model` replaces them with those of its
/// model checker.
pub(crate) mod sync {
    pub(crate) use parking_lot::{Condvar, Mutex, MutexGuard};
    pub(crate) use std::sync::atomic::{AtomicU64, Ordering};
}

/// The most bytes merged into one write. A sync has to wait for the write before it, and a
/// megabyte takes about as long to write as a sync does.
const MERGE_BYTES_MAX: usize = 1 << 20;

/// After an acknowledgement the committer waits at most one `SYNC_TO_WAIT`-th of a sync for the
/// next writes of the same callers, which bounds the cost of waiting in vain.
const SYNC_TO_WAIT: u64 = 2;

/// The memory that a queued write holds in addition to its changes.
const WRITE_OVERHEAD_BYTES: usize = 256;

/// The position and durability of an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Committed {
    /// Its place in the order of all writes; durable once [`GroupCommit::durable`] reaches it.
    pub ticket: u64,
    /// Whether this write and every earlier one are durable already.
    pub durable: bool,
}

/// The journal of the queue: writes to the database and measures how long writes and syncs take.
struct DatabaseJournal {
    db: Arc<Db>,
    /// The moving average duration of a sync, in nanoseconds.
    sync_nanos: AtomicU64,
    /// The moving average duration of writing one request, in nanoseconds.
    write_nanos: AtomicU64,
    /// The time at which the committer began to wait for writers, in nanoseconds since `origin`.
    waits_since: AtomicU64,
    origin: Instant,
}

impl DatabaseJournal {
    fn new(db: Arc<Db>) -> Self {
        DatabaseJournal {
            db,
            sync_nanos: AtomicU64::new(0),
            write_nanos: AtomicU64::new(0),
            waits_since: AtomicU64::new(0),
            origin: Instant::now(),
        }
    }

    /// Turns a panic into an error. The application's logger runs inside the database and may
    /// panic; the thread then holds the writing or syncing role, and all others would hang.
    fn guarded(&self, run: impl FnOnce() -> Result<()>) -> Result<()> {
        catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(self.db.wal.panicked()))
    }
}

/// Adds a value to a moving average over about eight values.
fn average(of: &AtomicU64, nanos: u64) {
    let old = of.load(Ordering::Relaxed);
    of.store(old - old / 8 + nanos / 8, Ordering::Relaxed);
}

fn nanos_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX)
}

/// The changes of a write, and the bytes for which it was admitted to the disk.
struct Admitted(Arc<EncodedBatch>, u64);

impl std::borrow::Borrow<EncodedBatch> for Admitted {
    fn borrow(&self) -> &EncodedBatch {
        &self.0
    }
}

impl Journal for DatabaseJournal {
    type Changes = Admitted;
    type Error = Error;

    fn write(&self, changes: &[Admitted]) -> Result<()> {
        self.guarded(|| {
            let start = Instant::now();
            let written = self.db.write(changes);
            self.db
                .space
                .release(changes.iter().map(|write| write.1).sum());
            let nanos = nanos_since(start);
            average(&self.write_nanos, nanos / changes.len().max(1) as u64);
            if written.is_ok() {
                metrics::wrote(changes.iter().map(|write| write.0.bytes().len()));
            }
            written
        })
    }

    fn sync(&self) -> Result<()> {
        self.guarded(|| {
            let start = Instant::now();
            let synced = self.db.wal.sync();
            average(&self.sync_nanos, nanos_since(start));
            metrics::synced(start.elapsed());
            synced
        })
    }

    fn refusal(&self) -> Error {
        self.db.wal.poisoned()
    }

    fn outlasts_sync(&self, requests: usize) -> bool {
        let write = self.write_nanos.load(Ordering::Relaxed);
        write.saturating_mul(requests as u64) > self.sync_nanos.load(Ordering::Relaxed)
    }

    fn pause(&self, round: u32) -> bool {
        let now = nanos_since(self.origin);
        if round == 0 {
            self.waits_since.store(now, Ordering::Relaxed);
        }
        thread::yield_now();
        let waited = now - self.waits_since.load(Ordering::Relaxed);
        waited < self.sync_nanos.load(Ordering::Relaxed) / SYNC_TO_WAIT
    }

    fn backlog_is(&self, backlog: Backlog) {
        metrics::queue(backlog.writes, backlog.bytes);
    }

    fn stalled(&self) {
        metrics::stalled();
    }
}

/// The group commit of one store. Dropped after all other handles: the drop acknowledges the
/// writes that are still queued, syncs the unsynced ones and ends the threads.
pub(crate) struct GroupCommit {
    queue: Arc<Queue<DatabaseJournal>>,
    fsync: FsyncPolicy,
    committer: Option<thread::JoinHandle<()>>,
    overlap: Option<thread::JoinHandle<()>>,
    ticker: Option<Ticker>,
}

impl GroupCommit {
    pub(crate) fn start(db: Arc<Db>, options: &StoreOptions) -> Result<Self> {
        let limits = Limits {
            bytes_max: options.write_queue_bytes,
            merge_bytes_max: MERGE_BYTES_MAX,
        };
        let queue = Arc::new(Queue::new(DatabaseJournal::new(db), limits));
        let (committers, overlap) = (Arc::clone(&queue), Arc::clone(&queue));
        // From here on, `drop` ends the threads that have started if a later one fails to.
        let mut commits = GroupCommit {
            queue,
            fsync: options.fsync,
            committer: None,
            overlap: None,
            ticker: None,
        };
        commits.overlap = Some(spawn("raft-rocks-write", move || overlap.run_overlap())?);
        commits.committer = Some(spawn("raft-rocks-commit", move || {
            if let Err(e) = committers.run_committer() {
                log::error!("the sync at close failed: {e}");
            }
        })?);
        if let FsyncPolicy::Interval(interval) = options.fsync {
            commits.ticker = Some(Ticker::start(&commits.queue, interval)?);
        }
        Ok(commits)
    }

    /// Returns the last ticket that is durable, and with it all earlier ones.
    pub(crate) fn durable(&self) -> u64 {
        self.queue.durable()
    }

    /// Returns the writes that are accepted and not yet acknowledged.
    pub(crate) fn backlog(&self) -> Backlog {
        self.queue.backlog()
    }

    /// Returns the bytes of the backlog at which submitters wait.
    pub(crate) fn bytes_max(&self) -> usize {
        self.queue.bytes_max()
    }

    /// Returns the counters since the store was opened.
    pub(crate) fn stats(&self) -> CommitStats {
        self.queue.stats()
    }

    /// Waits until everything submitted so far is acknowledged, and durable if `sync` requires it.
    ///
    /// # Errors
    /// As [`GroupCommit::reserve`] and [`Reserved::commit`].
    pub(crate) fn barrier(&self, sync: Sync) -> Result<()> {
        self.check_thread()?;
        barrier(&self.queue, self.needs_sync(sync))
    }

    /// Reserves queue capacity for changes of this size, and disk space if they are a `bulk` write.
    /// This is the first step of every write, before it locks a group.
    ///
    /// # Errors
    /// [`Reason::NoSpaceForWrite`], [`Reason::Poisoned`], [`Reason::CalledFromCallback`]: nothing
    /// was or will be written.
    #[inline]
    pub(crate) fn reserve<'a>(
        &'a self,
        db: &'a Db,
        bytes: usize,
        bulk: Option<BulkWrite>,
        submission: Submission,
    ) -> Result<Reserved<'a>> {
        self.check_thread()?;
        // A write that waits for disk space must not hold the capacity that a vote needs.
        let disk_bytes = bulk.map_or(0, |_| bytes as u64);
        match bulk {
            Some(bulk) if submission == Submission::Checked => {
                db.space.admit_checked(bulk, disk_bytes)
            }
            Some(bulk) => db.space.admit(&db.wal, bulk, disk_bytes)?,
            None => {}
        }
        let size = Size {
            bytes: bytes + WRITE_OVERHEAD_BYTES,
            is_bounded: !matches!(submission, Submission::Unbounded | Submission::Checked),
        };
        self.queue
            .reserve(size)
            .inspect_err(|_| db.space.release(disk_bytes))?;
        Ok(Reserved {
            commits: self,
            db,
            disk_bytes,
            size,
            caller_writes: submission == Submission::CallerWrites,
        })
    }

    /// Waits until the write of this ticket and all earlier ones are in the WAL, though not
    /// necessarily synced. Returns false if the store has failed; `on_durable` gets the error.
    pub(crate) fn wait_written(&self, ticket: u64) -> bool {
        self.queue.wait_written(ticket)
    }

    fn needs_sync(&self, sync: Sync) -> bool {
        match sync {
            Sync::No => false,
            Sync::ByPolicy => self.fsync == FsyncPolicy::Always,
            Sync::Force => true,
        }
    }

    /// Refuses a call from the thread that acknowledges writes, which would wait for itself.
    ///
    /// # Errors
    /// [`Reason::CalledFromCallback`].
    pub(crate) fn check_thread(&self) -> Result<()> {
        if is_current(&self.committer) {
            return Err(Error(Reason::CalledFromCallback));
        }
        Ok(())
    }
}

impl Drop for GroupCommit {
    fn drop(&mut self) {
        // The ticker may be waiting for the committer, so the committer must not join it.
        let is_committer = is_current(&self.committer);
        if let Some(ticker) = self.ticker.take() {
            ticker.stop(!is_committer);
        }
        self.queue.close();
        let threads = [self.overlap.take(), self.committer.take()];
        threads.into_iter().flatten().for_each(join);
    }
}

/// Reserved capacity in the queue for one write. The drop returns unused capacity.
pub(crate) struct Reserved<'a> {
    commits: &'a GroupCommit,
    db: &'a Db,
    disk_bytes: u64,
    size: Size,
    caller_writes: bool,
}

impl Drop for Reserved<'_> {
    fn drop(&mut self) {
        self.commits.queue.release(self.size);
        self.db.space.release(self.disk_bytes);
    }
}

impl Reserved<'_> {
    #[inline]
    fn into_request(
        self,
        changes: Option<Arc<EncodedBatch>>,
        sync: Sync,
    ) -> Request<DatabaseJournal> {
        let reserved = ManuallyDrop::new(self);
        if changes.is_none() {
            reserved.db.space.release(reserved.disk_bytes);
        }
        Request {
            changes: changes.map(|changes| Admitted(changes, reserved.disk_bytes)),
            size: reserved.size,
            sync: reserved.commits.needs_sync(sync),
            caller_writes: reserved.caller_writes,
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
        sync: Sync,
    ) -> Result<Committed> {
        let (queue, durable) = (&self.commits.queue, self.commits.needs_sync(sync));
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
        sync: Sync,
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

/// The way in which a write enters the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Submission {
    /// The caller waits for capacity.
    Bounded,
    /// The caller has a limit of its own.
    Unbounded,
    /// The caller has a limit of its own, and has checked the disk space.
    Checked,
    /// The caller waits for capacity, and will call [`GroupCommit::wait_written`].
    CallerWrites,
}

fn barrier(queue: &Queue<DatabaseJournal>, sync: bool) -> Result<()> {
    // A barrier has no data, and a late sync would widen the loss of `FsyncPolicy::Interval`.
    let size = Size {
        bytes: WRITE_OVERHEAD_BYTES,
        is_bounded: false,
    };
    queue.reserve(size)?;
    let request = Request {
        changes: None,
        size,
        sync,
        caller_writes: false,
    };
    queue.commit(request).map(drop)
}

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
    stop: Arc<(sync::Mutex<bool>, sync::Condvar)>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Ticker {
    fn start(queue: &Arc<Queue<DatabaseJournal>>, interval: Duration) -> Result<Ticker> {
        let stop = Arc::new((sync::Mutex::new(false), sync::Condvar::new()));
        let (theirs, queue) = (Arc::clone(&stop), Arc::downgrade(queue));
        let thread = spawn("raft-rocks-tick", move || {
            sync_every(interval, &theirs, &queue);
        })?;
        Ok(Ticker {
            stop,
            thread: Some(thread),
        })
    }
}

impl Ticker {
    /// Stops the thread; `wait` waits until it has ended.
    fn stop(mut self, wait: bool) {
        *self.stop.0.lock() = true;
        self.stop.1.notify_all();
        if let Some(thread) = self.thread.take().filter(|_| wait)
            && thread.join().is_err()
        {
            log::error!("the ticking thread panicked");
        }
    }
}

fn sync_every(
    interval: Duration,
    stop: &(sync::Mutex<bool>, sync::Condvar),
    queue: &Weak<Queue<DatabaseJournal>>,
) {
    loop {
        let mut stopped = stop.0.lock();
        if !*stopped {
            let _ = stop.1.wait_for(&mut stopped, interval);
        }
        if *stopped {
            return;
        }
        // Release the lock first: `stop` must not wait for a sync.
        drop(stopped);
        let Some(queue) = queue.upgrade() else { return };
        if queue.is_dirty() && barrier(&queue, true).is_err() {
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
        go: sync::Mutex<Receiver<()>>,
    }

    impl Journal for SteppedJournal {
        type Changes = &'static str;
        type Error = Infallible;

        fn write(&self, changes: &[&'static str]) -> std::result::Result<(), Infallible> {
            self.events.send(Event::Write(changes.to_vec())).unwrap();
            self.go.lock().recv().unwrap();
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

        fn outlasts_sync(&self, _: usize) -> bool {
            false
        }

        fn pause(&self, _: u32) -> bool {
            false
        }
    }

    fn write(changes: &'static str, sync: bool, caller_writes: bool) -> Request<SteppedJournal> {
        Request {
            changes: Some(changes),
            size: Size {
                bytes: 1,
                is_bounded: true,
            },
            sync,
            caller_writes,
        }
    }

    fn enqueue(
        queue: &Queue<SteppedJournal>,
        request: Request<SteppedJournal>,
        done: OnDone<Infallible>,
    ) -> u64 {
        queue.reserve(request.size).unwrap();
        let accepted = queue.enqueue(request, done);
        accepted.map_err(|(never, _)| never).unwrap()
    }

    /// Starts a thread that submits a write and waits until it is written, by itself if need be.
    fn start_writer(
        queue: &Arc<Queue<SteppedJournal>>,
        changes: &'static str,
    ) -> thread::JoinHandle<bool> {
        let queue = Arc::clone(queue);
        thread::spawn(move || {
            let ticket = enqueue(&queue, write(changes, false, true), Box::new(drop));
            queue.wait_written(ticket)
        })
    }

    fn next(events: &Receiver<Event>) -> Event {
        events
            .recv_timeout(Duration::from_secs(60))
            .expect("the next write or sync begins within a minute")
    }

    /// Regression: callers that write by themselves left the committer no moment without a write
    /// under way, and added more to write before each sync.
    #[test]
    fn sync_begins_after_the_current_write_while_callers_keep_writing() {
        for merge_bytes_max in [1, 100] {
            check_sync_begins(merge_bytes_max);
        }
    }

    fn check_sync_begins(merge_bytes_max: usize) {
        let merges = merge_bytes_max > 1;
        let (events, happened) = channel();
        let (let_go, go) = channel();
        let go = sync::Mutex::new(go);
        let limits = Limits {
            bytes_max: 100,
            merge_bytes_max,
        };
        let queue = Arc::new(Queue::new(SteppedJournal { events, go }, limits));
        let wait_until = |condition: &dyn Fn() -> bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !condition() {
                assert!(Instant::now() < deadline, "timed out");
                thread::yield_now();
            }
        };
        let committer = Arc::clone(&queue);
        let committer = thread::spawn(move || committer.run_committer());
        // Hold the committer inside an acknowledgement.
        let (reached, at_it) = channel();
        let (release, released) = channel::<()>();
        let hold = move |_| {
            reached.send(()).unwrap();
            released.recv().unwrap();
        };
        enqueue(&queue, write("held", false, false), Box::new(hold));
        assert_eq!(next(&happened), Event::Write(vec!["held"]));
        let_go.send(()).unwrap();
        at_it.recv().unwrap();
        // Another thread writes the request that needs a sync.
        enqueue(&queue, write("synced", true, false), Box::new(drop));
        let mut writers = vec![start_writer(&queue, "first")];
        let writes = match merges {
            true => vec![vec!["synced", "first"]],
            false => vec![vec!["synced"], vec!["first"]],
        };
        for write in writes {
            assert_eq!(next(&happened), Event::Write(write));
            let_go.send(()).unwrap();
        }
        writers.push(start_writer(&queue, "second"));
        assert_eq!(next(&happened), Event::Write(vec!["second"]));
        release.send(()).unwrap();
        wait_until(&|| queue.sync_is_due());
        writers.extend((0..4).map(|_| start_writer(&queue, "later")));
        // These four, the second, and the two before it that the sync has to cover.
        wait_until(&|| queue.backlog().writes == 7);
        let_go.send(()).unwrap();
        if merges {
            // The committer writes the requests that were queued once more, then syncs.
            assert_eq!(next(&happened), Event::Write(vec!["later"; 4]));
            writers.extend((0..2).map(|_| start_writer(&queue, "latest")));
            wait_until(&|| queue.backlog().writes == 9);
            let_go.send(()).unwrap();
        }
        // A write may begin during the sync, and does not end before the signal.
        let two = [next(&happened), next(&happened)];
        assert!(two.contains(&Event::Sync), "{two:?}");
        (0..6).for_each(|_| let_go.send(()).unwrap());
        for writer in writers {
            assert!(writer.join().unwrap());
        }
        queue.close();
        committer.join().unwrap().unwrap();
    }
}
