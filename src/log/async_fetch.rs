//! Asynchronous reads: a thread of the store reads entries that the cache has dropped, so that
//! raft's thread need not wait for the disk (rule 6 of the storage contract in
//! docs/store/testing.md).
//!
//! 1. raft-rs asks for uncached entries. [`Fetches::read`] starts a *fetch* and defers the read.
//! 2. The [`Fetcher`] thread reads the entries. It then passes the *context*, with which raft-rs
//!    identifies the deferred read, to the application's callback.
//! 3. The application lets raft-rs repeat the read, which now takes the fetched entries.
//!
//! If a fetch fails, the repeated read is made synchronously, so that its caller sees any error.

use std::collections::VecDeque;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};
use std::thread;

use parking_lot::Mutex;
use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use crate::error::Result;
use crate::log::raft_log::RaftLog;
use crate::thread::{join, spawn};

/// The maximum number of fetches that a group keeps, whether they are running or finished.
/// Followers that need entries from the same index share a fetch, and each other follower needs its
/// own. While this many fetches are running, a read from a further index is synchronous.
const FETCHES_MAX: usize = 16;

/// The maximum number of deferred reads that can wait for one fetch. raft-rs repeats a read while
/// it waits, so the list would otherwise grow for as long as the fetch runs. At the limit, the
/// oldest read is forgotten; [`Fetch`] explains why that is harmless.
const FETCH_WAITERS_MAX: usize = 16;

/// Work for the fetching thread.
pub(crate) enum Job {
    Run(Box<dyn FnOnce() + Send>),
    Stop,
}

/// The fetching thread of a store. Dropping it waits for the queued jobs.
pub(crate) struct Fetcher {
    jobs: Sender<Job>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Fetcher {
    pub(crate) fn start() -> Result<Self> {
        let (jobs, receiver) = mpsc::channel::<Job>();
        let thread = spawn("raft-rocks-fetch", move || {
            while let Ok(Job::Run(job)) = receiver.recv() {
                catch_panic(job);
            }
        })?;

        Ok(Fetcher {
            jobs,
            thread: Some(thread),
        })
    }

    /// Returns a sender through which a group passes its jobs to the thread.
    pub(crate) fn jobs(&self) -> Sender<Job> {
        self.jobs.clone()
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        // The groups hold senders too, so dropping this one would not end the thread.
        let _ = self.jobs.send(Job::Stop);
        if let Some(thread) = self.thread.take() {
            join(thread);
        }
    }
}

/// Runs `job` and only logs a panic, so that the callback of one group cannot end the thread that
/// all groups share.
fn catch_panic(job: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(job)).is_err() {
        log::error!("an on_fetched callback panicked; its context is lost");
    }
}

/// Called with the context of a deferred read when its fetch has ended.
pub(crate) type OnFetched = dyn Fn(GetEntriesContext) + Send + Sync;

/// The fetches of one group.
///
/// Invariants:
/// 1. A fetch reports the contexts it keeps exactly once, after its outcome is available.
/// 2. The entries of a fetch serve one read, if their terms are still those of the log.
/// 3. There are at most [`FETCHES_MAX`] fetches. While all run, other reads are synchronous.
pub(crate) struct Fetches {
    fetches: Mutex<VecDeque<Fetch>>,
    jobs: Sender<Job>,
    on_fetched: Arc<OnFetched>,
}

/// A fetch of the entries from `low` on.
///
/// raft-rs repeats a deferred read with every proposal and heartbeat response. Its contexts cannot
/// be compared, so a fetch cannot recognize the duplicates, and simply keeps the newest contexts.
/// Dropping an older one is harmless, because raft-rs soon repeats that read.
struct Fetch {
    low: u64,
    /// The contexts of the deferred reads, oldest first.
    contexts: VecDeque<GetEntriesContext>,
    /// [`FetchOutcome::Deferred`] while the fetch runs.
    outcome: FetchOutcome,
}

impl Fetch {
    fn is_running(&self) -> bool {
        matches!(self.outcome, FetchOutcome::Deferred)
    }

    /// Adds the context of a deferred read, and drops the oldest one if there are too many.
    fn add_context(&mut self, context: GetEntriesContext) {
        if self.contexts.len() == FETCH_WAITERS_MAX {
            self.contexts.pop_front();
        }
        self.contexts.push_back(context);
    }
}

/// The result of [`Fetches::read`].
pub(crate) enum FetchOutcome {
    /// A fetch has read these entries. The caller must check that they are still in the log.
    Entries(Vec<Entry>),
    /// A fetch is running, and will pass the context to the [`OnFetched`] callback.
    Deferred,
    /// The caller has to read the entries itself, because the fetch has failed or too many fetches
    /// are running.
    ReadSynchronously,
}

impl Fetches {
    pub(crate) fn new(jobs: Sender<Job>, on_fetched: Arc<OnFetched>) -> Arc<Self> {
        Arc::new(Fetches {
            fetches: Mutex::new(VecDeque::new()),
            jobs,
            on_fetched,
        })
    }

    /// Serves a read of the uncached entries in `[low, high)` without waiting for the disk.
    ///
    /// If a fetch from `low` on has ended, removes it and returns its outcome. Otherwise defers the
    /// read, and adds `context` to the running fetch or to a new one. If no further fetch can
    /// start, the caller has to read synchronously.
    pub(crate) fn read(
        self: &Arc<Self>,
        log: &Arc<RaftLog>,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        context: GetEntriesContext,
    ) -> FetchOutcome {
        let mut fetches = self.fetches.lock();

        // If a fetch of these entries exists, wait for it or take its outcome.
        if let Some(position) = fetches.iter().position(|fetch| fetch.low == low) {
            if let Some(fetch) = fetches.get_mut(position)
                && fetch.is_running()
            {
                fetch.add_context(context);
                return FetchOutcome::Deferred;
            }
            return match fetches.remove(position) {
                Some(fetch) => fetch.outcome,
                None => FetchOutcome::ReadSynchronously,
            };
        }

        // At the limit, give up the oldest outcome that no read has taken.
        if fetches.len() >= FETCHES_MAX {
            let Some(oldest) = fetches.iter().position(|fetch| !fetch.is_running()) else {
                return FetchOutcome::ReadSynchronously;
            };
            fetches.remove(oldest);
        }

        fetches.push_back(Fetch {
            low,
            contexts: VecDeque::from([context]),
            outcome: FetchOutcome::Deferred,
        });
        drop(fetches);

        self.start(Arc::downgrade(log), low, high, max_size);
        FetchOutcome::Deferred
    }

    /// Sends the job of a new fetch to the fetching thread. The job discards any error, because the
    /// read is then repeated synchronously.
    fn start(self: &Arc<Self>, log: Weak<RaftLog>, low: u64, high: u64, max_size: Option<u64>) {
        let fetches = Arc::clone(self);
        let job = move || {
            let fetched = log.upgrade().map(|log| log.fetch(low, high, max_size));
            fetches.end(low, fetched.and_then(Result::ok));
        };

        if self.jobs.send(Job::Run(Box::new(job))).is_err() {
            // The store is being dropped.
            self.end(low, None);
        }
    }

    /// Stores the outcome of the fetch from `low` on, and reports its contexts to the application.
    /// `entries` is `None` if the fetch has failed.
    fn end(&self, low: u64, entries: Option<Vec<Entry>>) {
        let mut fetches = self.fetches.lock();
        let Some(fetch) = fetches.iter_mut().find(|fetch| fetch.low == low) else {
            return;
        };

        fetch.outcome = match entries {
            Some(entries) => FetchOutcome::Entries(entries),
            None => FetchOutcome::ReadSynchronously,
        };
        let contexts = std::mem::take(&mut fetch.contexts);
        drop(fetches);

        for context in contexts {
            catch_panic(|| (self.on_fetched)(context));
        }
    }
}

impl fmt::Debug for Fetches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetches").finish_non_exhaustive()
    }
}
