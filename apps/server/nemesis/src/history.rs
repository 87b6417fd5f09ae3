//! The history: every operation of the clients and its result.
//!
//! Invariants:
//! 1. An operation is recorded once, when its client knows the outcome. Clients stop on request and
//!    are never aborted, so the history contains every operation that was sent.
//! 2. An operation of unknown outcome stays open: it may take effect at any later time, or never.
//!    One that was certainly not executed is left out. Confusing the two hides lost writes or
//!    reports false ones.
//! 3. All times come from one clock, in this process, which no fault affects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use raft_storage_conformance::linearizability::{Operation, Transition};

use crate::expiry::ExpiringKeys;

/// The value of a key, `None` if the key does not exist.
pub type State = Option<Arc<str>>;

/// A command on a key and its response, `None` where the response is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// SET.
    Set(Arc<str>),
    /// GET.
    Get(State),
    /// INCR; the response is the sum.
    Increment(Option<i64>),
    /// APPEND; the response is the new length.
    Append(Arc<str>, Option<i64>),
    /// DEL; the response is the number of deleted keys.
    Delete(Option<i64>),
    /// A transaction that replaces the first value, which the client has read, by the second.
    Replace(State, Arc<str>),
}

impl Transition for Action {
    type State = State;

    fn apply(&self, state: &State) -> Option<State> {
        let value = state.as_deref();
        match self {
            Action::Set(value) => Some(Some(Arc::clone(value))),
            Action::Get(seen) => (seen == state).then(|| state.clone()),
            Action::Increment(seen) => {
                let sum = value.map_or(Some(0), |text| text.parse::<i64>().ok())? + 1;
                let fits = seen.is_none_or(|seen| seen == sum);
                fits.then(|| Some(sum.to_string().into()))
            }
            Action::Append(token, seen) => {
                let value = format!("{}{token}", value.unwrap_or_default());
                let len = i64::try_from(value.len()).ok()?;
                let fits = seen.is_none_or(|seen| seen == len);
                fits.then(|| Some(value.into()))
            }
            Action::Delete(seen) => {
                let fits = seen.is_none_or(|seen| seen == i64::from(state.is_some()));
                fits.then_some(None)
            }
            Action::Replace(seen, value) => (seen == state).then(|| Some(Arc::clone(value))),
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// Acknowledged, with the response in the action.
    Done(Action),
    /// Unknown: the operation may have taken effect, or may still do so.
    Unknown(Action),
    /// Not executed, neither now nor later.
    NotExecuted,
}

/// Numbers of operations by outcome.
#[derive(Clone, Debug, Default)]
pub struct Counts {
    /// Acknowledged operations.
    pub acknowledged: u64,
    /// Operations of unknown outcome.
    pub unknown: u64,
    /// Operations that were not executed.
    pub not_executed: u64,
    /// Error responses by text.
    pub errors: BTreeMap<String, u64>,
}

#[derive(Default)]
struct Records {
    operations: Vec<Operation<Action>>,
    counts: Counts,
    last_acknowledged: u64,
    longest_gap: u64,
    unique_writes: Vec<(String, String)>,
}

/// Records a history.
pub struct Recorder {
    /// The keys that expire.
    pub expiring: ExpiringKeys,
    begun: Instant,
    started: AtomicU64,
    acknowledged: AtomicU64,
    records: Mutex<Records>,
}

impl Default for Recorder {
    fn default() -> Self {
        Recorder {
            expiring: ExpiringKeys::default(),
            begun: Instant::now(),
            started: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            records: Mutex::default(),
        }
    }
}

impl Recorder {
    /// Returns the time since the start of the history, in nanoseconds.
    pub fn now(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Counts an operation that is about to be sent, and returns the number of those before it.
    pub fn start(&self) -> u64 {
        self.started.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of operations that were started.
    pub fn started(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    /// Records an operation that was sent at `invoked` and has ended now.
    pub fn record(&self, key: u64, invoked: u64, outcome: Outcome) {
        let now = self.now();
        let mut records = self.records.lock();
        match outcome {
            Outcome::NotExecuted => records.counts.not_executed += 1,
            // A read without a response constrains nothing.
            Outcome::Unknown(Action::Get(_)) => records.counts.unknown += 1,
            Outcome::Unknown(action) => {
                records.counts.unknown += 1;
                records.push(key, action, invoked, None);
            }
            Outcome::Done(action) => {
                records.acknowledge(now);
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
                records.push(key, action, invoked, Some(now));
            }
        }
    }

    /// Records the acknowledged write of a key that is written only once.
    pub fn record_unique_write(&self, key: String, value: String) {
        let now = self.now();
        let mut records = self.records.lock();
        records.acknowledge(now);
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        records.unique_writes.push((key, value));
    }

    /// Counts an error response.
    pub fn record_error(&self, text: String) {
        *self.records.lock().counts.errors.entry(text).or_default() += 1;
    }

    /// Returns the number of acknowledged operations.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Starts the measurement of [`Recorder::longest_gap_ms`].
    pub fn watch_gaps(&self) {
        let now = self.now();
        let mut records = self.records.lock();
        records.last_acknowledged = now;
        records.longest_gap = 0;
    }

    /// Returns the longest time without an acknowledgement, in milliseconds.
    pub fn longest_gap_ms(&self) -> u64 {
        self.records.lock().longest_gap / 1_000_000
    }

    /// Returns the numbers of operations so far.
    pub fn counts(&self) -> Counts {
        self.records.lock().counts.clone()
    }

    /// Returns the operations so far.
    pub fn operations(&self) -> Vec<Operation<Action>> {
        self.records.lock().operations.clone()
    }

    /// Returns the acknowledged keys and values that were written only once.
    pub fn unique_writes(&self) -> Vec<(String, String)> {
        self.records.lock().unique_writes.clone()
    }
}

impl Records {
    fn push(&mut self, key: u64, action: Action, invoked: u64, returned: Option<u64>) {
        self.operations.push(Operation {
            key,
            action,
            invoked,
            returned,
        });
    }

    fn acknowledge(&mut self, now: u64) {
        self.counts.acknowledged += 1;
        let gap = now.saturating_sub(self.last_acknowledged);
        self.longest_gap = self.longest_gap.max(gap);
        self.last_acknowledged = now;
    }
}
