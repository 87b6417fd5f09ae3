//! A time limit for loops that would never end after a regression.

use std::time::{Duration, Instant};

use raft_rocks_testkit::DEADLINE;

/// Bounds a loop that works toward its goal. A loop that only waits uses
/// [`raft_rocks_testkit::until_blocking`], which sleeps between its rounds.
pub struct LoopDeadline {
    goal: &'static str,
    start: Instant,
}

impl LoopDeadline {
    /// Far more than a slow machine needs, but less than the limit in `.config/nextest.toml`.
    const LIMIT: Duration = DEADLINE.saturating_mul(5);

    pub fn start(goal: &'static str) -> Self {
        let start = Instant::now();
        LoopDeadline { goal, start }
    }

    /// Panics with the loop's goal if the time is up.
    #[track_caller]
    pub fn check(&self) {
        let elapsed = self.start.elapsed();
        assert!(
            elapsed < Self::LIMIT,
            "timed out after {elapsed:?}: {}",
            self.goal
        );
    }
}
