//! A node's share in the snapshots that its host has in progress. This module does no I/O.

use std::sync::Arc;

use crate::budget::{Budget, Permit, Ticket};

/// Takes and returns the [`Permit`] of a node. Without a host, the node needs none.
///
/// A snapshot for a follower keeps its permit from its beginning to the end of its transfer.
/// Otherwise all groups could write their snapshots before any is sent, and fill the disk.
///
/// Invariant: the node never has both a ticket and a permit.
#[derive(Default)]
pub(crate) struct SnapshotPermit {
    budget: Option<Arc<Budget>>,
    ticket: Option<Ticket>,
    permit: Option<Permit>,
    /// The remaining ticks for which the node keeps an unused ticket or permit. A follower asks for
    /// its snapshot only once per heartbeat.
    waiting_ticks: usize,
    election_ticks: usize,
}

impl SnapshotPermit {
    pub(crate) fn new(budget: Arc<Budget>, election_ticks: usize) -> Self {
        SnapshotPermit {
            budget: Some(budget),
            election_ticks,
            ..SnapshotPermit::default()
        }
    }

    /// Takes a permit unless the node has one. Returns whether the node may work on a snapshot. If
    /// not, it keeps its place in the queue for an election timeout.
    pub(crate) fn take(&mut self) -> bool {
        let Some(budget) = &self.budget else {
            return true;
        };
        if self.permit.is_some() {
            return true;
        }

        let ticket = self.ticket.take().unwrap_or_else(|| budget.take_ticket());
        match ticket.redeem() {
            Ok(permit) => {
                self.permit = Some(permit);
                self.waiting_ticks = 0;
            }
            Err(ticket) => {
                self.ticket = Some(ticket);
                self.waiting_ticks = self.election_ticks;
            }
        }
        self.permit.is_some()
    }

    /// Does the same for a transfer, which keeps the permit by its progress from now on.
    pub(crate) fn take_for_transfer(&mut self) -> bool {
        self.waiting_ticks = 0;
        self.take()
    }

    /// Keeps the permit after the end of the snapshot that has just begun, for at most an election
    /// timeout.
    pub(crate) fn await_transfer(&mut self) {
        self.waiting_ticks = self.election_ticks;
    }

    /// Counts a tick in which no job is running.
    pub(super) fn tick(&mut self) {
        self.waiting_ticks = self.waiting_ticks.saturating_sub(1);
    }

    /// Returns the ticket or permit after the node's wait. It keeps a permit while it `is_working`.
    pub(crate) fn return_if_idle(&mut self, is_working: impl FnOnce() -> bool) {
        if self.waiting_ticks > 0 {
            return;
        }

        self.ticket = None;
        if self.permit.is_some() && !is_working() {
            self.permit = None;
        }
    }
}
