//! The committer's wait for further entries before a sync. Reads no clock.
//!
//! Clients that wait for their commands send the next ones soon after an acknowledgement. If a sync
//! began with the first of these, the others would wait for two syncs, and the clients would stay
//! in two cohorts from then on. Commands that arrive at random gain nothing, and a wait only delays
//! them. The rule cannot see the clients, so it tries: it waits for as many entries as were just
//! acknowledged, and backs off while they do not come.

use std::time::Duration;

use crate::attempts::Attempts;

/// A wait lasts at most the duration of a sync divided by this number.
const SYNC_TO_WAIT_RATIO: u32 = 2;

/// A wait has paid once all but this fraction of the entries have come.
const STRAGGLERS_DIVISOR: usize = 8;

/// The stragglers then get the duration of a sync divided by this number. That delays the other
/// entries by about half of what the stragglers save together.
const SYNC_TO_GRACE_RATIO: u32 = 16;

/// The committer spins for this part of the wait, and sleeps for the rest. A shorter sleep would
/// not be precise, because Linux lets a timer expire up to 50 us late.
const SPIN_TIME_MAX: Duration = Duration::from_micros(50);

/// The committer's next step. An arrival that [matters](Gathering::count_arrival) cuts it short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It yields until this time, because entries may arrive sooner than a thread wakes up.
    SpinUntil(Duration),
    SleepFor(Duration),
    /// The wait is over.
    Sync,
}

/// A wait that has delayed a sync.
struct Wait {
    start: Duration,
    deadline: Duration,
}

/// Decides whether a sync waits, and how long.
///
/// Invariants:
/// 1. A sync is delayed at most once, and by at most half the duration of a sync.
/// 2. Only a wait that has delayed a sync counts as a success or a failure. Entries that arrive
///    together in any case, such as the next Ready of a lone caller, prove nothing.
#[derive(Default)]
pub(super) struct Gathering {
    /// The expected entries that have not arrived yet.
    missing: usize,
    /// The most missing entries with which the wait has paid.
    stragglers_max: usize,
    wait: Option<Wait>,
    attempts: Attempts,
}

impl Gathering {
    /// Expects as many entries as a sync has just acknowledged, unless recent waits have failed.
    pub(super) fn expect(&mut self, entries: usize) {
        if entries == 0 {
            return;
        }

        self.missing = if self.attempts.is_due() { entries } else { 0 };
        self.stragglers_max = entries / STRAGGLERS_DIVISOR;
        self.wait = None;
    }

    /// Returns whether the next sync should wait.
    pub(super) fn is_incomplete(&self) -> bool {
        self.missing > 0
    }

    /// Returns whether the next sync should wait even after the arrival of these entries.
    #[inline]
    pub(super) fn expects_more_than(&self, entries: usize) -> bool {
        self.missing.saturating_sub(entries) > self.stragglers_max
    }

    /// Counts entries that need a sync. Returns whether that changes the committer's next step.
    #[inline]
    pub(super) fn count_arrival(&mut self, entries: usize) -> bool {
        if self.missing == 0 {
            return false;
        }

        let had_most = self.has_most();
        self.missing = self.missing.saturating_sub(entries);
        if had_most || !self.has_most() {
            return self.missing == 0;
        }

        match self.wait {
            Some(_) => self.attempts.record_success(),
            None => self.missing = 0,
        }
        true
    }

    /// Returns the next step of the wait for a sync that could begin `now`. The first call after
    /// [`expect`](Self::expect) begins that wait. `sync_time` is the usual duration of a sync.
    pub(super) fn next_step(&mut self, now: Duration, sync_time: Duration) -> Step {
        let has_most = self.has_most();
        let wait = self.wait.get_or_insert(Wait {
            start: now,
            deadline: now + sync_time / SYNC_TO_WAIT_RATIO,
        });
        if has_most {
            wait.deadline = wait.deadline.min(now + sync_time / SYNC_TO_GRACE_RATIO);
        }

        let spin_end = wait.start + SPIN_TIME_MAX;
        if now < spin_end.min(wait.deadline) {
            return Step::SpinUntil(spin_end.min(wait.deadline));
        }
        if now < wait.deadline {
            return Step::SleepFor(wait.deadline - now);
        }

        if !has_most {
            self.attempts.record_failure();
        }
        self.missing = 0;
        Step::Sync
    }

    fn has_most(&self) -> bool {
        self.missing <= self.stragglers_max
    }
}

#[cfg(test)]
#[path = "gathering/tests.rs"]
mod tests;
