//! Leaders whose disk hangs. The other nodes do not notice: heartbeats need no disk, and they
//! commit entries that this leader never applies.
//!
//! Invariants:
//! 1. A node hands over only if the others have committed what it could not store: then they can
//!    elect a leader without its vote, which would wait for the disk too. If all disks are equally
//!    slow, they have not.
//! 2. A node hands over at most once in [`PAUSE_ELECTIONS`] election timeouts, so that leadership
//!    does not wander between slow disks. Within a term it may repeat an attempt that failed.
//! 3. The groups of a host share the disk, so the oldest write of any of them counts. A leader
//!    without a waiting entry appends an empty one for the first invariant. That entry ignores the
//!    host's limit, which another group may have filled.

use super::core::Core;
use super::persistence::Persistence;
use crate::model::{LogStore, RaftId};

/// Election timeouts between two handovers.
const PAUSE_ELECTIONS: u64 = 10;

/// An attempt to hand over leadership because of a stalled disk.
#[derive(Clone, Copy, Debug)]
struct Handover {
    tick: u64,
    term: u64,
}

/// The handovers of a leader whose disk hangs.
#[derive(Default)]
pub(super) struct Stall {
    /// The last attempt.
    handover: Option<Handover>,
    /// The first tick at which another empty entry may test the disks.
    disk_test_at: u64,
}

impl Stall {
    /// Returns whether this node has handed over so recently that it would not do so again.
    pub(super) fn has_left_stalled_disk(&self, core: &Core<impl LogStore>) -> bool {
        let pause = PAUSE_ELECTIONS * core.election_ticks();
        self.handover
            .is_some_and(|last| core.ticks() < last.tick + pause)
    }

    /// Returns whether a leader on a stalled host should hand over to `to` now, and records that
    /// attempt. If no entry waits for the disk, it proposes an empty one to test the disks.
    pub(super) fn try_begin_handover(
        &mut self,
        core: &mut Core<impl LogStore>,
        persistence: &Persistence,
        to: RaftId,
    ) -> bool {
        let id = core.id();
        let tick = core.ticks();
        let term = core.term();
        let is_recent = self.handover.is_some_and(|last| {
            let pause = if last.term == term {
                1
            } else {
                PAUSE_ELECTIONS
            };
            tick < last.tick + pause * core.election_ticks()
        });
        if is_recent || core.raw.raft.lead_transferee.is_some() {
            return false;
        }

        let Some(oldest) = persistence.oldest_entries() else {
            if tick >= self.disk_test_at {
                self.disk_test_at = tick + core.election_ticks();
                // A dropped proposal is repeated.
                let _ = core.raw.propose(Vec::new(), Vec::new());
            }
            return false;
        };

        let ticks = persistence.stalled_ticks(core);
        if oldest > core.commit() || ticks == 0 {
            return false;
        }

        self.handover = Some(Handover { tick, term });
        let ticks = ticks.max(core.host.stalled_ticks);
        log::warn!("node {id}: a write has waited for the disk for {ticks} ticks; node {to} leads");
        true
    }
}
