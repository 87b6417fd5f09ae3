//! The way of a command to the leader's log.
//!
//! A command comes from the leader's own caller, or in a [forward](super::forwarding). In each case
//! the leader's machine checks it first.

use super::calls::requests::RequestId;
use super::envelope::content::{Forward, Report, SpaceFor};
use super::forwarding::messages::Tag;
use super::forwarding::proposer::can_forward;
use super::machine::{self, StateMachine};
use super::options::check_entry_size;
use super::{DurableNode, guards};
use crate::error::{Error, Reason, Result};

impl<M: StateMachine> DurableNode<M> {
    /// Forwards a command if the node follows a leader. Otherwise appends it if
    /// the node leads. The errors are those of `propose`.
    pub(super) fn propose_command(&mut self, command: Vec<u8>) -> Result<RequestId> {
        self.check_command_size(&command)?;
        if can_forward(&self.raw.raft) {
            return self.forward(command);
        }

        guards::check_is_leader(&self.raw.raft)?;
        let command = self.checked_by_machine(command)?;
        let bytes = command.len() as u64;
        self.append(command, None)?;
        Ok(self.requests.add_proposal(&self.raw.raft, bytes))
    }

    /// Queues a command for the leader, unless this node knows that it would not get the entry.
    fn forward(&mut self, command: Vec<u8>) -> Result<RequestId> {
        let raft = &self.raw.raft;
        if raft.prs().get(raft.id).is_none() {
            let cause = "it waits for its first snapshot, or was removed";
            return Err(Error(Reason::ProposerBusy { cause }));
        }
        check_proposer_space(self.space.free())?;
        self.proposer.check_window()?;

        let request = self.requests.new_id();
        self.proposer.add(raft, request, command);
        Ok(request)
    }

    /// Appends or refuses each command of a forward that needs a decision. Fails only if the store
    /// or the machine has failed.
    pub(super) fn receive_forward(&mut self, forward: Forward, report: Report) -> Result<()> {
        let proposer = forward.route.from;
        let mut has_appended = false;

        for (tag, command) in self.decisions.take_undecided(&self.raw.raft, forward) {
            match self.append_forwarded(proposer, report, tag, command) {
                Ok(()) => has_appended = true,
                Err(error) if error.is_fatal() => return Err(error),
                Err(error) => self.decisions.refuse(&self.raw.raft, proposer, tag, &error),
            }
        }

        let raft = &mut self.raw.raft;
        if has_appended {
            self.requests.add_forwarded(raft);
            self.followers
                .await_commit(proposer, raft.raft_log.last_index());
        }

        if self.decisions.has_too_many_starts(raft) {
            log::warn!(
                "node {} gives up term {}, in which it has got commands from too many starts of \
                 its members; check why they restart",
                raft.id,
                raft.term
            );
            guards::step_down(raft);
            self.followers.update_role(raft);
        }
        Ok(())
    }

    /// Appends a command or a fence of `proposer`, unless that node would not see its entry in time.
    fn append_forwarded(
        &mut self,
        proposer: u64,
        report: Report,
        tag: Tag,
        mut command: Vec<u8>,
    ) -> Result<()> {
        check_proposer_space(report.space)?;
        if !self.followers.is_caught_up(&self.raw.raft, proposer) {
            let cause = "it has not caught up with the leader";
            return Err(Error(Reason::ProposerBusy { cause }));
        }

        let is_fence = command.is_empty();
        if !is_fence {
            command = self.checked_by_machine(command)?;
        }
        self.append(command, Some(tag))
    }

    /// Returns a command as the machine's check has left it, or the reason not to append it.
    fn checked_by_machine(&self, mut command: Vec<u8>) -> Result<Vec<u8>> {
        machine::check_command(self.machine(), &mut command)?;
        self.check_command_size(&command)?;
        Ok(command)
    }

    fn check_command_size(&self, command: &[u8]) -> Result<()> {
        if command.is_empty() {
            let reason = "it is empty; pass at least one byte";
            return Err(Error::invalid("command", reason));
        }
        check_entry_size("command", command.len() as u64, self.command_bytes_max)
    }

    /// Returns whether the machine needs more than half an election timeout for the node's log.
    pub(super) fn is_overloaded(&self) -> bool {
        let last_index = self.raw.raft.raft_log.last_index();
        self.is_paused && self.pace.is_far_from(last_index, self.state.index())
    }

    /// Appends an entry to this leader's log, unless the group lacks the disk space or the capacity.
    fn append(&mut self, data: Vec<u8>, tag: Option<Tag>) -> Result<()> {
        let raft = &self.raw.raft;
        self.followers.check_space(raft)?;
        self.space
            .admit_proposal(raft, &mut self.state, data.len() as u64)?;
        self.requests.check_load()?;
        if self.is_overloaded() {
            return Err(Error::busy("its state machine has many commands to apply"));
        }
        self.followers.check_load(raft)?;
        self.departure.check_not_begun()?;

        let context = tag.map(Tag::encode).unwrap_or_default();
        guards::propose_command(&mut self.raw, context, data)
    }
}

/// Refuses the commands of a proposer that would drop their entries.
fn check_proposer_space(space: SpaceFor) -> Result<()> {
    if space < SpaceFor::Entries {
        return Err(Error(Reason::ProposerFull));
    }
    Ok(())
}
