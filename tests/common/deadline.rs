//! A time limit for loops that would never end after a regression.

use std::time::Instant;

use raft_rocks_testkit::WORK_DEADLINE;

/// Bounds a loop that works toward its goal. A loop that only waits uses
/// [`raft_rocks_testkit::until_blocking`], which sleeps between its rounds.
pub struct LoopDeadline {
    goal: &'static str,
    start: Instant,
}

impl LoopDeadline {
    pub fn start(goal: &'static str) -> Self {
        let start = Instant::now();
        LoopDeadline { goal, start }
    }

    /// Panics with the loop's goal if the time is up.
    #[track_caller]
    pub fn check(&self) {
        let elapsed = self.start.elapsed();
        assert!(
            elapsed < WORK_DEADLINE,
            "timed out after {elapsed:?}: {}",
            self.goal
        );
    }
}
