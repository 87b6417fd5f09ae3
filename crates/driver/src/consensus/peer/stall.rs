//! Leaders whose disk hangs. Nobody else notices: heartbeats need no disk, and the other nodes
//! commit entries that this leader never applies.
//!
//! Invariants:
//! 1. A node hands over only if the others have committed what it could not store: then they can
//!    elect a leader without its vote, which would wait for the disk too. If all disks are equally
//!    slow, they have not.
//! 2. A node hands over at most once in [`PAUSE`] election timeouts, so that leadership does not
//!    wander between slow disks. Within a term it may repeat an attempt that failed.
//! 3. The groups of a host share the disk, so the oldest write of any of them counts. A leader without a waiting
//!    entry appends an empty one for the first invariant. That entry ignores the host's limit, which another
//!    group may have filled.

use super::{Handover, Peer, Unpersisted};
use crate::model::LogStore;

/// Election timeouts between two handovers.
const PAUSE: u64 = 10;

impl<S: LogStore> Peer<S> {
    /// Returns for how many whole ticks the oldest write that is not durable has been waiting.
    pub(crate) fn stalled_ticks(&self) -> u64 {
        let waited = |ready: &Unpersisted| self.ticks - ready.tick;
        let oldest = self.unpersisted.iter().find(|ready| !ready.is_durable);
        // It began during a tick.
        oldest.map_or(0, waited).saturating_sub(1)
    }

    /// Returns whether this node has handed over so recently that it would not do so again.
    pub(super) fn has_left_stalled_disk(&self) -> bool {
        let pause = PAUSE * self.options.election_ticks as u64;
        self.handover
            .is_some_and(|last| self.ticks < last.tick + pause)
    }

    /// Returns whether a write of any group of this host has waited too long.
    pub(super) fn is_host_stalled(&self) -> bool {
        let limit = self.options.stall_ticks;
        limit > 0 && self.stalled_ticks().max(self.host.stalled_ticks) >= limit
    }

    /// Hands leadership over if this node's disk hangs and another one's does not.
    pub(super) fn leave_stalled_disk(&mut self) {
        if !self.is_leader() || !self.is_host_stalled() {
            return;
        }
        let election_ticks = self.options.election_ticks as u64;
        let term = self.term();
        let is_recent = self.handover.is_some_and(|last| {
            let pause = if last.term == term { 1 } else { PAUSE };
            self.ticks < last.tick + pause * election_ticks
        });
        if is_recent || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        let has_entries = |ready: &&Unpersisted| !ready.is_durable && ready.last > 0;
        let Some(to) = self.successor() else { return };
        let Some(oldest) = self.unpersisted.iter().find(has_entries) else {
            if self.ticks >= self.disk_test_at {
                self.disk_test_at = self.ticks + election_ticks;
                // A dropped proposal is repeated.
                let _ = self.raw.propose(Vec::new(), Vec::new());
            }
            return;
        };
        if oldest.last <= self.commit() && self.stalled_ticks() > 0 {
            let ticks = self.stalled_ticks().max(self.host.stalled_ticks);
            let tick = self.ticks;
            self.handover = Some(Handover { tick, term });
            self.transfer_leader(to);
            let id = self.id();
            log::warn!(
                "node {id}: a write has waited for the disk for {ticks} ticks; node {to} leads"
            );
        }
    }
}
