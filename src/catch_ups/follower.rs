//! The pauses and limits for one follower, from its need for a snapshot until it has caught up.
//!
//! A leader cannot tell a slow follower from one that will never catch up. Each limit therefore
//! begins low, and doubles only on evidence that it was too low:
//!
//! | limit | evidence |
//! |---|---|
//! | silence | The follower responds after its release. |
//! | entries and bytes | It acknowledges a snapshot after a compaction has overtaken one. |
//! | bytes | It responds, and a compaction overtakes the production of its snapshot. |
//! | longest pause | It acknowledges a snapshot that the leader has already replaced. |
//!
//! A follower that is dead, drops its snapshots, or takes entries more slowly than they arrive
//! gives no such evidence. Under a producer that never ends, the limit of entries still holds.

use raft::{Progress, ProgressState};

use super::silence::{Restoring, Silence};
use crate::RaftMachineStorage;

/// The longest pause before a snapshot is sent again, as a multiple of the first pause.
const PAUSE_GROWTH_MAX: usize = 32;

/// The first limit of the entries that a leader keeps for a follower.
const BACKLOG_ENTRIES: u64 = 100_000;

/// The first limit of their bytes is this multiple of the snapshot's size, or of the floor.
const BACKLOG_SNAPSHOTS: u64 = 8;
const SNAPSHOT_BYTES_FLOOR: u64 = 16 << 20;

/// The snapshot from which a follower will continue.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Snapshot {
    /// The snapshot is being produced, and will have at least this index.
    Awaited(u64),
    /// The snapshot with this index was sent.
    Sent(u64),
}

impl Snapshot {
    /// Returns the snapshot for which raft-rs waits, if the log begins at `first_index`.
    pub(super) fn pending(progress: &Progress, first_index: u64) -> Option<Snapshot> {
        if progress.state == ProgressState::Snapshot {
            Some(Snapshot::Sent(progress.pending_snapshot))
        } else if progress.recent_active && progress.next_idx < first_index {
            Some(Snapshot::Awaited(first_index - 1))
        } else {
            None
        }
    }

    fn index(self) -> u64 {
        match self {
            Snapshot::Awaited(index) | Snapshot::Sent(index) => index,
        }
    }
}

/// The leader's record of a follower that needs a snapshot or was sent one.
#[derive(Clone, Debug)]
pub(super) struct Follower {
    snapshot: Snapshot,
    /// The largest stored snapshot that was seen, because a loop may discard one that it has sent.
    snapshot_bytes: u64,
    /// The last index that the follower has acknowledged.
    matched: u64,

    /// The time for which the leader waits for an acknowledgement, in first pauses.
    pause_factor: usize,
    waited_ticks: usize,
    /// Whether the follower has acknowledged a replaced snapshot since the last pause ended.
    is_pause_too_short: bool,

    /// The time since the follower was last active.
    pub silence: Silence,

    entries_factor: u64,
    bytes_factor: u64,
    /// Whether a compaction has overtaken a sent snapshot since the last acknowledgement.
    was_overtaken: bool,
}

impl Follower {
    pub(super) fn new(snapshot: Snapshot, matched: u64) -> Self {
        Follower {
            snapshot,
            snapshot_bytes: 0,
            matched,
            pause_factor: 1,
            waited_ticks: 0,
            is_pause_too_short: false,
            silence: Silence::default(),
            entries_factor: 1,
            bytes_factor: 1,
            was_overtaken: false,
        }
    }

    /// Records the responses that raft-rs has got, and the snapshot for which it waits now.
    pub(super) fn update(
        &mut self,
        progress: &Progress,
        pending: Option<Snapshot>,
        storage: &RaftMachineStorage,
    ) {
        // The responses concern the former snapshot, so they come first.
        if progress.recent_active {
            self.record_response();
        }
        if progress.matched > self.matched {
            self.record_acknowledgement(progress.matched);
        }

        let Some(snapshot) = pending else {
            return;
        };
        if snapshot != self.snapshot {
            self.snapshot = snapshot;
            self.waited_ticks = 0;
        }

        // The limit of the bytes that are kept for the follower grows with the snapshot's size,
        // but only while the follower responds.
        if progress.recent_active {
            self.snapshot_bytes = self.snapshot_bytes.max(storage.snapshot_bytes());
        }
    }

    fn record_response(&mut self) {
        if self.is_released() {
            self.silence.record_late_return(self.restoring());
        }
        self.silence.record_response();
    }

    fn record_acknowledgement(&mut self, index: u64) {
        self.matched = index;
        self.is_pause_too_short |= index < self.snapshot.index();

        if self.was_overtaken {
            self.was_overtaken = false;
            self.entries_factor = self.entries_factor.saturating_mul(2);
            self.bytes_factor = self.bytes_factor.saturating_mul(2);
        }
    }

    /// Records that a compaction deletes the [needed entry](Self::needed_index), because the
    /// follower has reached a limit.
    pub(super) fn record_overtaking(&mut self) {
        match self.snapshot {
            Snapshot::Awaited(_) if self.silence.elections() == 0 => {
                self.bytes_factor = self.bytes_factor.saturating_mul(2);
            }
            Snapshot::Awaited(_) => {}
            Snapshot::Sent(_) => self.was_overtaken |= self.restoring() == Restoring::Likely,
        }
    }

    /// Counts a tick of the wait for an acknowledgement. Returns whether that ends the pause, and
    /// then prepares a longer one.
    pub(super) fn tick_pause(&mut self, first_pause_ticks: usize) -> bool {
        self.waited_ticks += 1;
        if self.waited_ticks < first_pause_ticks.saturating_mul(self.pause_factor) {
            return false;
        }

        if self.pause_factor < PAUSE_GROWTH_MAX || self.is_pause_too_short {
            self.pause_factor = self.pause_factor.saturating_mul(2);
        }
        self.waited_ticks = 0;
        self.is_pause_too_short = false;
        true
    }

    /// Returns the index of the first entry that the follower needs after its snapshot.
    pub(super) fn needed_index(&self) -> u64 {
        self.matched.max(self.snapshot.index()) + 1
    }

    /// Returns whether the follower has been silent for too long to keep entries for it.
    pub(super) fn is_released(&self) -> bool {
        self.silence.is_too_long(self.restoring())
    }

    pub(super) fn entries_max(&self) -> u64 {
        BACKLOG_ENTRIES.saturating_mul(self.entries_factor)
    }

    pub(super) fn bytes_max(&self) -> u64 {
        let snapshot_bytes = self.snapshot_bytes.max(SNAPSHOT_BYTES_FLOOR);
        let first_limit = snapshot_bytes.saturating_mul(BACKLOG_SNAPSHOTS);
        first_limit.saturating_mul(self.bytes_factor)
    }

    /// A loop may acknowledge the snapshot itself before the restore, so only the acknowledgement of
    /// a later entry counts against one.
    fn restoring(&self) -> Restoring {
        match self.snapshot {
            Snapshot::Sent(index) if self.matched <= index => Restoring::Likely,
            _ => Restoring::Unlikely,
        }
    }
}
