//! A node's share in the snapshots that its host has in progress. This module does no I/O.

use std::sync::Arc;

use crate::budget::{Budget, Permit};

/// Takes and returns the [`Permit`] of a node. Without a host, the node needs none.
///
/// A snapshot for a follower keeps its permit from its beginning to the end of its transfer.
/// Otherwise all groups could write their snapshots before any is sent, and fill the disk.
#[derive(Default)]
pub(crate) struct SnapshotPermit {
    budget: Option<Arc<Budget>>,
    permit: Option<Permit>,
    /// The remaining ticks in which a finished snapshot waits for its transfer to begin.
    waiting_ticks: usize,
}

impl SnapshotPermit {
    pub(crate) fn set_budget(&mut self, budget: Arc<Budget>) {
        self.budget = Some(budget);
    }

    /// Takes a permit unless the node has one. Returns whether the node may work on a snapshot.
    pub(crate) fn take(&mut self) -> bool {
        let Some(budget) = &self.budget else {
            return true;
        };

        if self.permit.is_none() {
            self.permit = budget.take_permit();
        }
        self.permit.is_some()
    }

    /// Does the same for a transfer, which keeps the permit by its progress from now on.
    pub(crate) fn take_for_transfer(&mut self) -> bool {
        self.waiting_ticks = 0;
        self.take()
    }

    /// Keeps the permit after the end of the snapshot that has just begun, for at most `ticks`.
    pub(crate) fn await_transfer(&mut self, ticks: usize) {
        self.waiting_ticks = ticks;
    }

    /// Counts a tick in which no job is running.
    pub(super) fn tick(&mut self) {
        self.waiting_ticks = self.waiting_ticks.saturating_sub(1);
    }

    /// Returns the permit, unless a snapshot waits for its transfer or `is_working`.
    pub(crate) fn return_if_idle(&mut self, is_working: impl FnOnce() -> bool) {
        if self.permit.is_some() && self.waiting_ticks == 0 && !is_working() {
            self.permit = None;
        }
    }
}
