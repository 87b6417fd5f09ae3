//! Asynchronous reads: a thread of the store reads entries that the cache has dropped, so that
//! raft's thread need not wait for the disk (rule 6 of the contract).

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

/// The most fetches per group, and thus the most followers that can catch up from different
/// indexes.
const FETCHES_MAX: usize = 16;

/// Maximum number of contexts that a fetch keeps.
const WAITING_MAX: usize = 16;

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// The fetching thread of a store. Dropping it waits for the queued jobs.
pub(crate) struct Fetcher {
    jobs: Sender<Option<Job>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl Fetcher {
    pub(crate) fn start() -> Result<Self> {
        let (jobs, work) = mpsc::channel::<Option<Job>>();
        let thread = spawn("raft-rocks-fetch", move || {
            work.iter().map_while(|job| job).for_each(guarded)
        })?;
        Ok(Fetcher {
            jobs,
            thread: Some(thread),
        })
    }

    pub(crate) fn jobs(&self) -> Sender<Option<Job>> {
        self.jobs.clone()
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        // The groups hold senders too, so the channel stays open: `None` ends the thread.
        let _ = self.jobs.send(None);
        self.thread.take().into_iter().for_each(join);
    }
}

/// Keeps the thread running for the other groups when a notifier panics.
fn guarded(job: impl FnOnce()) {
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
/// 2. Its entries serve one read, if their terms are still those of the log.
/// 3. There are at most [`FETCHES_MAX`]. While all of them run, further reads are synchronous.
pub(crate) struct Fetches {
    fetches: Mutex<VecDeque<Fetch>>,
    jobs: Sender<Option<Job>>,
    on_fetched: Arc<OnFetched>,
}

/// A fetch of the entries from `low` on.
///
/// raft-rs's contexts cannot be compared, and it repeats a deferred read with every proposal and
/// heartbeat response. So a fetch keeps the newest contexts, including repeated ones; raft-rs soon
/// repeats a read whose context was dropped.
struct Fetch {
    low: u64,
    waiting: VecDeque<GetEntriesContext>,
    /// [`FetchOutcome::Deferred`] while the fetch runs.
    outcome: FetchOutcome,
}

impl Fetch {
    fn is_running(&self) -> bool {
        matches!(self.outcome, FetchOutcome::Deferred)
    }
}

/// The result of [`Fetches::read`].
pub(crate) enum FetchOutcome {
    Entries(Vec<Entry>),
    /// The notifier will get the context.
    Deferred,
    /// The caller has to read the entries itself; if the fetch failed, it gets the error.
    ReadInPlace,
}

impl Fetches {
    pub(crate) fn new(jobs: Sender<Option<Job>>, on_fetched: Arc<OnFetched>) -> Arc<Self> {
        Arc::new(Fetches {
            fetches: Mutex::new(VecDeque::new()),
            jobs,
            on_fetched,
        })
    }

    /// Takes the fetched entries from `low` on, or starts to fetch those in `[low, high)`.
    pub(crate) fn read(
        self: &Arc<Self>,
        log: &Arc<RaftLog>,
        low: u64,
        high: u64,
        max_size: Option<u64>,
        context: GetEntriesContext,
    ) -> FetchOutcome {
        let mut fetches = self.fetches.lock();
        if let Some(at) = fetches.iter().position(|fetch| fetch.low == low) {
            let Some(running) = fetches.get_mut(at).filter(|fetch| fetch.is_running()) else {
                let ended = fetches.remove(at);
                return ended.map_or(FetchOutcome::ReadInPlace, |fetch| fetch.outcome);
            };
            if running.waiting.len() == WAITING_MAX {
                running.waiting.pop_front();
            }
            running.waiting.push_back(context);
            return FetchOutcome::Deferred;
        }
        if fetches.len() >= FETCHES_MAX {
            let Some(oldest) = fetches.iter().position(|fetch| !fetch.is_running()) else {
                return FetchOutcome::ReadInPlace;
            };
            fetches.remove(oldest);
        }
        fetches.push_back(Fetch {
            low,
            waiting: VecDeque::from([context]),
            outcome: FetchOutcome::Deferred,
        });
        drop(fetches);
        self.start(Arc::downgrade(log), low, high, max_size);
        FetchOutcome::Deferred
    }

    fn start(self: &Arc<Self>, log: Weak<RaftLog>, low: u64, high: u64, max_size: Option<u64>) {
        let fetches = Arc::clone(self);
        let job = move || {
            let fetched = log.upgrade().map(|log| log.fetch(low, high, max_size));
            fetches.end(low, fetched.and_then(Result::ok));
        };
        if self.jobs.send(Some(Box::new(job))).is_err() {
            // The store is being dropped.
            self.end(low, None);
        }
    }

    fn end(&self, low: u64, entries: Option<Vec<Entry>>) {
        let mut fetches = self.fetches.lock();
        let Some(fetch) = fetches.iter_mut().find(|fetch| fetch.low == low) else {
            return;
        };
        fetch.outcome = entries.map_or(FetchOutcome::ReadInPlace, FetchOutcome::Entries);
        let waiting = std::mem::take(&mut fetch.waiting);
        drop(fetches);
        for context in waiting {
            guarded(|| (self.on_fetched)(context));
        }
    }
}

impl fmt::Debug for Fetches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fetches").finish_non_exhaustive()
    }
}
