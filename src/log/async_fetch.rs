//! Asynchronous reads: a thread of the store reads entries that the cache has dropped, so that
//! raft's thread need not wait for the disk (rule 6 of the storage contract in
//! docs/store/contract.md).
//!
//! 1. raft-rs asks for uncached entries. [`Fetches::read`] starts a *fetch* and defers the read.
//! 2. The [`Fetcher`] thread reads the entries. It then passes the *context*, with which raft-rs
//!    identifies the deferred read, to the application's callback.
//! 3. The application lets raft-rs repeat the read, which now takes the fetched entries.
//!
//! If a fetch fails, the repeated read is made synchronously, so that its caller sees any error.
//! The same holds if the [`FetchResult`] has been freed, so that each read is deferred only once.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread;

use parking_lot::Mutex;
use raft::GetEntriesContext;
use raft::eraftpb::Entry;

use crate::error::Result;
use crate::log::entry_cache::budget::CacheBudget;
use crate::log::fetch_result::FetchResult;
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

/// The lowest limit for the results of a store. It lets a store with a small entry cache, or with
/// none, keep a few messages of the usual size.
const RESULT_BYTES_MIN: usize = 4 << 20;

/// Work for the fetching thread.
enum Job {
    Run(Box<dyn FnOnce() + Send>),
    Stop,
}

/// The fetching thread of a store. Dropping it waits for the queued jobs.
pub(crate) struct Fetcher {
    jobs: Sender<Job>,
    thread: Option<thread::JoinHandle<()>>,
    /// Limits the results of all groups. It is not the budget of the entry caches, because a
    /// catch-up would then evict the entries that the other followers need next.
    budget: Arc<CacheBudget>,
}

impl Fetcher {
    /// Starts the thread. Its results may take as much memory as the store's entry cache.
    pub(crate) fn start(entry_cache_bytes: usize) -> Result<Self> {
        let (jobs, receiver) = mpsc::channel::<Job>();
        let thread = spawn("raft-rocks-fetch", move || {
            while let Ok(Job::Run(job)) = receiver.recv() {
                catch_panic(job);
            }
        })?;

        Ok(Fetcher {
            jobs,
            thread: Some(thread),
            budget: Arc::new(CacheBudget::new(entry_cache_bytes.max(RESULT_BYTES_MIN))),
        })
    }

    /// Returns the memory of the results that no read has taken yet.
    #[cfg(feature = "internal")]
    pub(crate) fn result_bytes(&self) -> usize {
        self.budget.used()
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
/// 2. The entries of a fetch serve one read, unless they are freed or no longer in the log.
/// 3. There are at most [`FETCHES_MAX`] fetches. While all run, other reads are synchronous.
pub(crate) struct Fetches {
    fetches: Mutex<VecDeque<Fetch>>,
    jobs: Sender<Job>,
    budget: Arc<CacheBudget>,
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
    state: FetchState,
}

enum FetchState {
    Running,
    Complete(Arc<FetchResult>),
    /// The entries could not be read, or are larger than the whole budget.
    Failed,
}

impl Fetch {
    fn is_running(&self) -> bool {
        matches!(self.state, FetchState::Running)
    }

    /// Returns the entries, unless the fetch has none or they have been freed.
    fn into_entries(self) -> Option<Vec<Entry>> {
        match self.state {
            FetchState::Complete(result) => result.take(),
            FetchState::Running | FetchState::Failed => None,
        }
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
    /// The caller has to read the entries itself, because the fetch has failed, its result has been
    /// freed, or too many fetches are running.
    ReadSynchronously,
}

impl Fetches {
    pub(crate) fn new(fetcher: &Fetcher, on_fetched: Arc<OnFetched>) -> Arc<Self> {
        Arc::new(Fetches {
            fetches: Mutex::new(VecDeque::new()),
            jobs: fetcher.jobs.clone(),
            budget: Arc::clone(&fetcher.budget),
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
            return match fetches.remove(position).and_then(Fetch::into_entries) {
                Some(entries) => FetchOutcome::Entries(entries),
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
            state: FetchState::Running,
        });
        drop(fetches);

        self.start(log, low, high, max_size);
        FetchOutcome::Deferred
    }

    /// Sends the job of a new fetch to the fetching thread.
    fn start(self: &Arc<Self>, log: &Arc<RaftLog>, low: u64, high: u64, max_size: Option<u64>) {
        let leader_term = log.state(|state| state.hard_state.term);
        let log = Arc::downgrade(log);
        let fetches = Arc::clone(self);
        let job = move || {
            let state = match log.upgrade() {
                Some(log) => fetches.run(&log, low..high, max_size, leader_term),
                None => FetchState::Failed,
            };
            fetches.end(low, state);
        };

        if self.jobs.send(Job::Run(Box::new(job))).is_err() {
            // The store is being dropped.
            self.end(low, FetchState::Failed);
        }
    }

    /// Reads the entries of a fetch. Discards any error, because the read is then repeated
    /// synchronously.
    fn run(
        &self,
        log: &RaftLog,
        indexes: Range<u64>,
        max_size: Option<u64>,
        leader_term: u64,
    ) -> FetchState {
        let Ok(entries) = log.fetch(indexes.start, indexes.end, max_size) else {
            return FetchState::Failed;
        };
        let Some(result) = FetchResult::new(entries, leader_term, &self.budget) else {
            return FetchState::Failed;
        };

        log.watch_result(&result);
        FetchState::Complete(result)
    }

    /// Stores the outcome of the fetch from `low` on, and reports its contexts to the application.
    fn end(&self, low: u64, state: FetchState) {
        let mut fetches = self.fetches.lock();
        let Some(fetch) = fetches.iter_mut().find(|fetch| fetch.low == low) else {
            return;
        };

        fetch.state = state;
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
