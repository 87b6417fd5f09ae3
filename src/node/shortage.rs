//! The wait after a snapshot that did not fit on the disk.

use crate::rocks::space::rule::BulkWrite;
use crate::storage::RaftStore;

/// The most election timeouts between two attempts.
const PAUSE_MAX: usize = 64;

/// The disk space that a snapshot has lacked.
///
/// An attempt to create or receive a snapshot blocks a leader, so it is not repeated at once. It is
/// due when the space has returned, or else after a pause that grows, because the state may have
/// shrunk.
#[derive(Default)]
pub(super) struct Shortage {
    /// `None` if no space is lacking.
    bytes: Option<u64>,
    /// The election timeouts from the last refusal to the next attempt.
    pause: usize,
    /// The ticks since the last refusal.
    ticks: usize,
    is_paused: bool,
}

impl Shortage {
    pub(super) fn exists(&self) -> bool {
        self.bytes.is_some()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Records the refusal of a snapshot that needs at least `bytes`.
    pub(super) fn record(&mut self, bytes: u64) {
        *self = Shortage {
            bytes: Some(bytes),
            pause: (4 * self.pause).clamp(4, PAUSE_MAX),
            ticks: 0,
            is_paused: true,
        };
    }

    /// Looks at the free space once per election timeout.
    pub(super) fn tick(&mut self, store: &RaftStore, election_ticks: usize) {
        self.ticks += 1;
        if let Some(bytes) = self.bytes
            && self.ticks.is_multiple_of(election_ticks)
        {
            if store.check_space(BulkWrite::Snapshot, bytes).is_ok() {
                self.bytes = None;
            }
            self.is_paused = self.exists() && self.ticks < self.pause * election_ticks;
        }
    }
}
