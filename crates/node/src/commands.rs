//! The way of a command to the leader's log.
//!
//! A command comes from the leader's own caller, or in a [forward](super::forwarding). In each case
//! it passes the [`Appender`], which has the leader's checks.

pub(crate) mod appender;

use self::appender::{Appender, check_command_size, check_proposer_space};
use crate::calls::requests::RequestId;
use crate::error::{Error, Reason, Result};
use crate::forwarding::proposer::can_forward;
use crate::guards;
use crate::machine::StateMachine;
use crate::node::DurableNode;

impl<M: StateMachine> DurableNode<M> {
    /// Appends a command if the node leads, and queues it for the leader if the node follows one.
    /// The errors are those of `propose`.
    pub(super) fn propose_command(&mut self, command: Vec<u8>) -> Result<RequestId> {
        check_command_size(&command, self.command_bytes_max)?;

        let raft = &self.raw.raft;
        if !can_forward(raft) {
            guards::check_is_leader(raft)?;
            return self.appender().append_own(command);
        }

        // Forward nothing if this node knows that it would not get the entry.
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

    pub(super) fn appender(&mut self) -> Appender<'_, M> {
        Appender {
            raw: &mut self.raw,
            state: &mut self.state,
            space: &mut self.space,
            followers: &mut self.followers,
            requests: &mut self.requests,
            decisions: &mut self.decisions,
            backlog: &self.backlog,
            departure: &self.membership.departure,
            command_bytes_max: self.command_bytes_max,
        }
    }
}
