//! The back-off after a snapshot that did not fit on the disk.

use raft_rocks::{BulkWrite, RaftStore};

/// The first delay between two attempts, in election timeouts.
const DELAY_MIN: usize = 4;
/// The longest delay between two attempts, in election timeouts.
const DELAY_MAX: usize = 64;
/// The factor by which each further refusal lengthens the delay.
const DELAY_GROWTH: usize = 4;

#[derive(Clone, Copy, Default)]
enum Phase {
    /// No snapshot was refused, or the space for it has returned.
    #[default]
    HasSpace,
    /// The space for the refused snapshot is missing, and the retry has to wait.
    Waiting { required_bytes: u64 },
    /// The space is still missing, but the delay has passed.
    MayRetry { required_bytes: u64 },
}

/// Delays the retry of a snapshot that was refused for lack of disk space.
///
/// Creating or sending a snapshot is expensive, so the retry waits until enough space is free. The
/// wait also ends after a delay that grows with each refusal, because the state may have shrunk
/// enough to fit.
#[derive(Default)]
pub(crate) struct SnapshotBackoff {
    phase: Phase,
    /// The last delay in election timeouts, from which the next one grows in any phase.
    delay_elections: usize,
    ticks_since_refusal: usize,
}

impl SnapshotBackoff {
    /// Returns whether the space for the refused snapshot was still missing at the last check.
    pub(crate) fn lacks_space(&self) -> bool {
        !matches!(self.phase, Phase::HasSpace)
    }

    /// Returns whether the retry has to wait.
    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
    }

    /// Records the refusal of a snapshot that needs at least `required_bytes`.
    pub(crate) fn record_refusal(&mut self, required_bytes: u64) {
        self.phase = Phase::Waiting { required_bytes };
        self.delay_elections = (DELAY_GROWTH * self.delay_elections).clamp(DELAY_MIN, DELAY_MAX);
        self.ticks_since_refusal = 0;
    }

    /// Counts a tick, and checks once per election timeout whether the space has returned or the
    /// delay has passed.
    pub(crate) fn tick(&mut self, store: &RaftStore, election_ticks: usize) {
        let required_bytes = match self.phase {
            Phase::HasSpace => return,
            Phase::Waiting { required_bytes } | Phase::MayRetry { required_bytes } => {
                required_bytes
            }
        };

        self.ticks_since_refusal += 1;
        if !self.ticks_since_refusal.is_multiple_of(election_ticks) {
            return;
        }

        let space_check = store.check_space(BulkWrite::Snapshot, required_bytes);
        if space_check.is_ok() {
            self.phase = Phase::HasSpace;
        } else if self.ticks_since_refusal >= self.delay_elections * election_ticks {
            self.phase = Phase::MayRetry { required_bytes };
        }
    }
}
