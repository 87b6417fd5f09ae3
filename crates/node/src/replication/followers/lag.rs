//! The time by which a follower is behind the commit index.

/// Measures a lag in ticks, by the rounds of the Raft dissertation (4.2.1). A round ends when the
/// follower has reached the entries that were committed at its start.
pub(super) struct Lag {
    /// The ticks since the start of the last complete round, or `None` if none is complete.
    ticks: Option<usize>,
    /// The commit index at the start of the current round.
    round_index: u64,
    /// The ticks since the start of the current round.
    round_ticks: usize,
}

impl Lag {
    pub(super) fn new(commit: u64) -> Self {
        Lag {
            ticks: None,
            round_index: commit,
            round_ticks: 0,
        }
    }

    /// Returns the ticks since the start of the current round.
    pub(super) fn round_ticks(&self) -> usize {
        self.round_ticks
    }

    /// Returns whether the lag of a follower at `reached_index` is at most `ticks_max`. This takes
    /// its progress since the last tick into account.
    pub(super) fn is_within(&self, ticks_max: usize, reached_index: u64, commit: u64) -> bool {
        if reached_index >= commit {
            true
        } else if reached_index >= self.round_index {
            // The follower has completed the current round, which `tick` has not noticed yet.
            self.round_ticks <= ticks_max
        } else {
            self.ticks.is_some_and(|ticks| ticks <= ticks_max)
        }
    }

    /// Counts a tick, and begins the next round if the follower has completed the current one.
    pub(super) fn tick(&mut self, reached_index: u64, commit: u64) {
        self.ticks = self.ticks.map(|ticks| ticks.saturating_add(1));
        self.round_ticks += 1;

        if reached_index >= self.round_index {
            *self = Lag {
                ticks: Some(self.round_ticks),
                ..Lag::new(commit)
            };
        }
    }
}
