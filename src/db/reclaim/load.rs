//! Classifies the load of a store, which decides how many dead bytes it keeps.

use std::time::Instant;

use super::backoff::TICK;
use super::plan::Load;
use crate::db::subsystems::Subsystems;

/// The most bytes that a quiet store writes in a tick.
const QUIET_BYTES_MAX: u64 = 64 << 10;

/// Measures the writes of a store.
pub(super) struct LoadMeter {
    /// The time at which the writes were last measured.
    last_tick: Instant,
    /// The bytes that the store had written to WALs at that time.
    written_at_last_tick: u64,
}

impl LoadMeter {
    pub(super) fn new(subsystems: &Subsystems) -> Self {
        LoadMeter {
            last_tick: Instant::now(),
            written_at_last_tick: subsystems.wal.written_bytes(),
        }
    }

    /// Classifies the load for the plan.
    ///
    /// The written bytes are compared only once per `TICK`. Only that call can return `Quiet`,
    /// which takes precedence over all other loads.
    pub(super) fn measure(&mut self, subsystems: &Subsystems, space: SpaceState) -> Load {
        if self.last_tick.elapsed() >= TICK {
            let written_before = self.written_at_last_tick;
            self.last_tick = Instant::now();
            self.written_at_last_tick = subsystems.wal.written_bytes();
            if self.written_at_last_tick - written_before <= QUIET_BYTES_MAX {
                return Load::Quiet;
            }
        }

        match space {
            // A store that never refuses entries has no use for the costliest steps.
            SpaceState::Lacking if subsystems.space.refuses_entries() => Load::Refused,
            SpaceState::Lacking | SpaceState::Scarce => Load::Urgent,
            SpaceState::Enough => Load::Busy,
        }
    }
}

/// The free space at the start of a round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceState {
    Enough,
    /// The store is close to refusing proposals.
    Scarce,
    /// A write has not fitted.
    Lacking,
}
