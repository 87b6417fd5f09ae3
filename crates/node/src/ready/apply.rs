//! The way of committed entries and received snapshots to the machine.

use std::ops::ControlFlow;

use raft::RawNode;
use raft::eraftpb::Entry;
use raft_rocks::RaftMachineStorage;

use super::backlog::{Backlog, Pause, runs};
use crate::calls::requests::Requests;
use crate::error::Result;
use crate::forwarding::proposer::Proposer;
use crate::machine::StateMachine;
use crate::machine::applier::is_conf_change;
use crate::membership::Membership;
use crate::membership::handover::Departure;
use crate::mode::Mode;
use crate::replication::followers::Followers;
use crate::state::AppliedState;

/// The committed entries, the applied state, and the parts of a node that have to follow it.
pub(super) struct Application<'a, M: StateMachine> {
    pub mode: Mode,
    pub backlog: &'a mut Backlog,
    pub state: &'a mut AppliedState<M>,
    pub requests: &'a mut Requests<M::Output>,
    pub proposer: &'a mut Proposer<M::Output>,

    // Only a configuration change concerns these.
    pub raw: &'a mut RawNode<RaftMachineStorage>,
    pub membership: &'a mut Membership,
    pub followers: &'a mut Followers,
}

impl<M: StateMachine> Application<'_, M> {
    /// Restores the snapshot that the last Ready has stored, and discards the work that it
    /// replaces.
    pub(super) fn restore_snapshot(&mut self) -> Result<()> {
        self.state.restore()?;
        self.requests.skip_through(self.state.index());

        let snapshot_term = self.state.storage.term_at(self.state.index())?;
        self.proposer.skip_through(snapshot_term);

        // The snapshot includes the entries that a pause or a departure has delayed.
        self.backlog.remove_through(self.state.index());
        self.membership.departure = Departure::default();
        Ok(())
    }

    /// Applies the entries of the backlog and ends their requests. Stops at the caller's pause, and
    /// before a change that the [`Departure`] delays. Returns whether it has applied any entry.
    pub(super) fn apply(&mut self, pause: &mut Pause) -> Result<bool> {
        let former_index = self.state.index();
        self.backlog.refill(&self.state.storage)?;

        let entries = self.backlog.take_entries();
        for run in runs(&entries) {
            let Some(last) = run.last() else { break };
            if pause.has_begun() {
                break;
            }

            if is_conf_change(last) {
                let departure = &mut self.membership.departure;
                let wait = departure.wait_or_hand_over(&mut self.raw.raft, self.followers, last);
                if wait.is_break() {
                    break;
                }
                self.apply_change(last)?;
            }
            self.apply_run(run, pause)?;
        }

        self.backlog.return_entries(entries, self.state.index());
        Ok(self.state.index() > former_index)
    }

    fn apply_change(&mut self, entry: &Entry) -> Result<()> {
        let members =
            self.membership
                .apply_change(self.raw, self.followers, self.requests, entry)?;
        if let Some(members) = members {
            self.state.members = members;
        }
        Ok(())
    }

    /// Passes a run of commands, or one configuration change, to the machine, and ends their
    /// requests. Stops early if the pause begins.
    fn apply_run(&mut self, run: &[Entry], pause: &mut Pause) -> Result<()> {
        let applied = self.state.apply(run, self.mode, |entry, output| {
            if self.proposer.has_sent(entry) {
                self.proposer.end_command(entry, output);
            } else {
                self.requests.end_command(entry, output);
            }

            pause.poll();
            if pause.has_begun() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;

        // A request whose place these entries have taken or passed can never commit.
        self.proposer.end_superseded(applied);
        if let Some(last) = applied.last() {
            self.requests.end_superseded(last);
        }
        Ok(())
    }
}
