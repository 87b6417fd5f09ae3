//! The checks by which a leader accepts or refuses a command.

use raft::RawNode;
use raft_rocks::RaftMachineStorage;

use crate::calls::requests::{RequestId, Requests};
use crate::envelope::content::{Forward, Report, SpaceFor};
use crate::error::{Error, Reason, Result};
use crate::forwarding::decisions::Decisions;
use crate::forwarding::messages::Tag;
use crate::guards;
use crate::machine::{self, StateMachine};
use crate::membership::handover::Departure;
use crate::options::check_entry_size;
use crate::ready::backlog::Backlog;
use crate::replication::followers::Followers;
use crate::replication::overload::Proposal;
use crate::space::admission::NodeSpace;
use crate::state::AppliedState;

/// A leader's log, and the parts of the node that can refuse a command.
///
/// A refused command has changed nothing, except that a lack of space may have compacted the log.
pub(crate) struct Appender<'a, M: StateMachine> {
    pub raw: &'a mut RawNode<RaftMachineStorage>,
    pub state: &'a mut AppliedState<M>,
    pub space: &'a mut NodeSpace,
    pub followers: &'a mut Followers,
    pub requests: &'a mut Requests<M::Output>,
    pub decisions: &'a mut Decisions,
    pub backlog: &'a Backlog,
    pub departure: &'a Departure,
    pub command_bytes_max: u64,
}

impl<M: StateMachine> Appender<'_, M> {
    /// Appends a command of the leader's own caller, and returns the id of its request.
    pub(super) fn append_own(&mut self, command: Vec<u8>) -> Result<RequestId> {
        let command = self.checked_by_machine(command)?;
        let bytes = command.len() as u64;
        self.append(self.raw.raft.id, command, None)?;
        Ok(self.requests.add_proposal(&self.raw.raft, bytes))
    }

    /// Appends or refuses each command of a forward that needs a decision. Fails only if the store
    /// or the machine has failed.
    pub(crate) fn receive_forward(&mut self, forward: Forward, report: Report) -> Result<()> {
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

    /// Appends a command or a fence of `proposer`, unless that node would drop its entry.
    fn append_forwarded(
        &mut self,
        proposer: u64,
        report: Report,
        tag: Tag,
        mut command: Vec<u8>,
    ) -> Result<()> {
        check_proposer_space(report.space)?;

        let is_fence = command.is_empty();
        if !is_fence {
            command = self.checked_by_machine(command)?;
        }
        self.append(proposer, command, Some(tag))
    }

    /// Returns a command as the machine's check has left it, or the reason not to append it.
    fn checked_by_machine(&self, mut command: Vec<u8>) -> Result<Vec<u8>> {
        machine::check_command(&self.state.applier.machine, &mut command)?;
        check_command_size(&command, self.command_bytes_max)?;
        Ok(command)
    }

    /// Appends an entry to this leader's log, unless the group lacks the disk space or the
    /// capacity.
    fn append(&mut self, proposer: u64, data: Vec<u8>, tag: Option<Tag>) -> Result<()> {
        let raft = &self.raw.raft;
        self.space
            .admit_proposal(raft, self.state, data.len() as u64)?;
        let proposal = self.describe(proposer, &data);
        self.followers.overload.admit(raft, proposal)?;
        self.departure.check_not_begun()?;

        let context = tag.map(Tag::encode).unwrap_or_default();
        guards::propose_command(self.raw, context, data)
    }

    /// Collects the facts for the rule on overload.
    fn describe(&self, proposer: u64, data: &[u8]) -> Proposal {
        let raft = &self.raw.raft;
        let applied_index = self.state.index();
        let is_proposer_caught_up = if proposer == raft.id {
            !self.backlog.is_far_behind(raft, applied_index)
        } else {
            self.followers.is_caught_up(raft, proposer)
        };

        Proposal {
            proposer,
            is_fence: data.is_empty(),
            is_proposer_caught_up,
            is_commit_overdue: self.requests.is_commit_overdue(raft),
            own_report: Report {
                is_overloaded: self.backlog.is_overloaded(raft, applied_index),
                is_backlog_full: self.backlog.is_full(),
                space: self.space.free(),
                applied_index,
            },
        }
    }
}

pub(super) fn check_command_size(command: &[u8], bytes_max: u64) -> Result<()> {
    if command.is_empty() {
        let reason = "it is empty; pass at least one byte";
        return Err(Error::invalid("command", reason));
    }
    check_entry_size("command", command.len() as u64, bytes_max)
}

/// Refuses the commands of a proposer that would drop their entries.
pub(super) fn check_proposer_space(space: SpaceFor) -> Result<()> {
    if space < SpaceFor::Entries {
        return Err(Error(Reason::ProposerFull));
    }
    Ok(())
}
