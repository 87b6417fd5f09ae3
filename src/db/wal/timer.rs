//! Measures the writes and syncs of the WAL, so that the watchdog can warn about slow ones.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The duration from which a call is slow. A network volume takes a few milliseconds per sync, and
/// about 130 ms for a large write of 16 MiB.
pub(crate) const SLOW_CALL: Duration = Duration::from_millis(200);

/// Times one kind of call. At most one such call may run at a time.
#[derive(Default)]
pub(crate) struct CallTimer {
    state: Mutex<TimerState>,
}

#[derive(Default)]
struct TimerState {
    running_since: Option<Instant>,
    slow_calls: SlowCalls,
}

#[derive(Default)]
pub(crate) struct SlowCalls {
    pub count: u64,
    pub longest: Duration,
}

/// A call that ends when this value is dropped.
pub(crate) struct RunningCall<'a>(&'a CallTimer);

impl CallTimer {
    /// Begins to time a call, which ends when the result is dropped.
    pub(crate) fn start(&self) -> RunningCall<'_> {
        self.state.lock().running_since = Some(Instant::now());
        RunningCall(self)
    }

    /// Returns the duration of the running call so far, or zero if none is running.
    pub(crate) fn running_for(&self) -> Duration {
        let start = self.state.lock().running_since;
        start.map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// Returns the slow calls that have ended since the last use of this method.
    pub(crate) fn take_slow_calls(&self) -> SlowCalls {
        std::mem::take(&mut self.state.lock().slow_calls)
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let Some(start) = state.running_since.take() else {
            return;
        };

        let duration = start.elapsed();
        if duration >= SLOW_CALL {
            state.slow_calls.count += 1;
            state.slow_calls.longest = duration.max(state.slow_calls.longest);
        }
    }
}
