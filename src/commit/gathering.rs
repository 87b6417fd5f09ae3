//! The committer's wait for the callers that it has just acknowledged.
//!
//! Such callers usually submit again within microseconds. If the next sync began with the first of
//! them, the others would wait for two syncs, and would stay in two groups from then on.
//!
//! Gain: on a network volume, with 5 us of the caller's work for each Ready, 128 groups append at
//! 1.2 times the rate and 32 groups at 1.4 times. One group, or a caller without work, gains
//! nothing.

use std::collections::VecDeque;

use super::journal::Journal;
use super::request::{Accepted, Caller};

/// With this many queued requests the committer writes without waiting for the remaining callers.
pub(super) const WRITES_AT_ONCE_MIN: usize = 16;

#[derive(Default)]
pub(super) struct Gathering {
    /// The acknowledged callers that have not submitted again yet.
    missing_callers: usize,
    /// How often the committer has paused for them.
    pub pauses: u32,
    /// The ticket that wakes the committer, while it sleeps for them.
    pub wake_ticket: Option<u64>,
}

impl Gathering {
    /// Begins to expect a further request from each caller of the `completed` ones, if there is
    /// any such caller. `pending` are the requests that remain in the queue.
    pub(super) fn begin<'a, J: Journal + 'a>(
        &mut self,
        completed: &VecDeque<Accepted<J>>,
        pending: impl Iterator<Item = &'a Accepted<J>>,
    ) {
        let mut callers = 0;
        let mut pipelines = Vec::new();
        for accepted in completed {
            match accepted.request.caller {
                Caller::Waits => callers += 1,
                Caller::Pipelines(pipeline) => pipelines.push(pipeline),
                Caller::Writes => {}
            }
        }

        if !pipelines.is_empty() {
            callers += count_idle(pipelines, pending.map(|accepted| accepted.request.caller));
        }
        if callers > 0 {
            self.missing_callers = callers;
            self.pauses = 0;
        }
    }

    pub(super) fn count_arrival(&mut self, caller: Caller) {
        if caller != Caller::Writes {
            self.missing_callers = self.missing_callers.saturating_sub(1);
        }
    }

    pub(super) fn give_up(&mut self) {
        self.missing_callers = 0;
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing_callers == 0
    }

    /// Returns the number of further requests that end the wait: those of all missing callers, or
    /// enough for a large batch with the `queued` ones. An incomplete wait needs at least one.
    pub(super) fn awaited_requests(&self, queued: usize) -> usize {
        let for_large_batch = WRITES_AT_ONCE_MIN.saturating_sub(queued).max(1);
        self.missing_callers.min(for_large_batch)
    }
}

/// Returns the number of different `pipelines` that are not among the `pending` callers. A pipeline
/// with a further request is already waiting for the next sync.
fn count_idle(mut pipelines: Vec<u64>, pending: impl Iterator<Item = Caller>) -> usize {
    pipelines.sort_unstable();
    pipelines.dedup();

    let mut are_idle = vec![true; pipelines.len()];
    for caller in pending {
        if let Caller::Pipelines(pipeline) = caller
            && let Ok(position) = pipelines.binary_search(&pipeline)
            && let Some(is_idle) = are_idle.get_mut(position)
        {
            *is_idle = false;
        }
    }
    are_idle.iter().filter(|is_idle| **is_idle).count()
}
