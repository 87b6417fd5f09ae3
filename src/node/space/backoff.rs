//! The wait after a snapshot that did not fit on the disk.

use crate::rocks::space::rule::BulkWrite;
use crate::storage::RaftStore;

/// The first pause between two attempts, in election timeouts.
const PAUSE_MIN: usize = 4;
/// The longest pause between two attempts, in election timeouts.
const PAUSE_MAX: usize = 64;
/// The factor by which each further refusal lengthens the pause.
const PAUSE_GROWTH: usize = 4;

/// A lack of disk space for a snapshot, and the pause before the next attempt.
///
/// Creating or sending a snapshot is expensive, so a refused snapshot is not tried again at
/// once. The pause ends when enough space is free. It also ends after a time that grows with each
/// refusal, because the state may have shrunk enough to fit.
#[derive(Default)]
pub(in crate::node) struct Shortage {
    /// The space that the refused snapshot needs, or `None` if there is no shortage.
    required_bytes: Option<u64>,
    /// The election timeouts from the last refusal to the next attempt.
    pause_elections: usize,
    /// The ticks since the last refusal.
    ticks: usize,
    is_paused: bool,
}

impl Shortage {
    /// Returns whether the space for the refused snapshot was still missing at the last check.
    pub(in crate::node) fn exists(&self) -> bool {
        self.required_bytes.is_some()
    }

    /// Returns whether the next attempt has to wait. A shortage can outlast its pause.
    pub(in crate::node) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Records the refusal of a snapshot that needs at least `bytes`.
    pub(in crate::node) fn record(&mut self, bytes: u64) {
        *self = Shortage {
            required_bytes: Some(bytes),
            pause_elections: (PAUSE_GROWTH * self.pause_elections).clamp(PAUSE_MIN, PAUSE_MAX),
            ticks: 0,
            is_paused: true,
        };
    }

    /// Counts a tick, and checks once per election timeout whether the shortage or its pause is
    /// over.
    pub(in crate::node) fn tick(&mut self, store: &RaftStore, election_ticks: usize) {
        self.ticks += 1;

        if let Some(bytes) = self.required_bytes
            && self.ticks.is_multiple_of(election_ticks)
        {
            if store.check_space(BulkWrite::Snapshot, bytes).is_ok() {
                self.required_bytes = None;
            }
            self.is_paused = self.exists() && self.ticks < self.pause_elections * election_ticks;
        }
    }
}
