//! The way of a received envelope to raft-rs.
//!
//! The node drops the messages that raft-rs would mishandle or that do not fit on the disk, keeps
//! the appends that arrive early, and collects the chunks of a snapshot. It stops if a message
//! proves that its store does not have the history of its cluster.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::envelope::{Envelope, Report, TransferHeader, TransferStep};
use super::forwarding::messages::{FORWARD_TYPE, REFUSAL_TYPE};
use super::machine::StateMachine;
use super::membership::roll_call;
use super::replication::disputes::Verdict;
use super::replication::reorder::skip_committed;
use super::space::restore_size;
use super::{DurableNode, guards};
use crate::error::{ErrorKind, Result};

impl<M: StateMachine> DurableNode<M> {
    /// Handles an envelope. Then handles the appends that had arrived too early, as far as the log
    /// now has the entries before them.
    pub(super) fn receive(&mut self, envelope: Envelope) -> Result<()> {
        // A heartbeat may ask for digests of the applied changes, and its response may bring them.
        let digests = &self.state.applier.digests;
        self.comparison.respond(&envelope.message, digests);
        if !envelope.checkpoints.is_empty() {
            self.comparison
                .compare(&self.raw.raft, &envelope, digests, &mut self.state.metrics);
        }

        let sender_report = envelope.sender;
        let sender = envelope.message.from;
        match (envelope.transfer, envelope.message.get_msg_type()) {
            (Some(header), _) => {
                if let Some(snapshot) =
                    self.receive_transfer(envelope.message, &header, sender_report)?
                    && self.check_history(&snapshot)?
                {
                    self.step_raft(snapshot, sender_report);
                }
            }
            (None, FORWARD_TYPE) => self.receive_forward(envelope.message, sender_report)?,
            (None, REFUSAL_TYPE) => self.proposer.receive_refusal(&envelope.message),
            (None, _) => self.receive_message(envelope.message, sender_report)?,
        }

        let raft = &self.raw.raft;
        if sender == raft.leader_id && !sender_report.is_plain_raw_node {
            self.proposer.record_durable_leader(raft.term);
        }

        while let Some(append) = self
            .early_appends
            .take_next(|| self.raw.raft.raft_log.last_index())
        {
            // The report may be from another sender, but it is not used for an append.
            self.receive_message(append, sender_report)?;
        }
        Ok(())
    }

    /// Handles an offer, a request or a chunk in the [transfer](super::snapshot) of a snapshot.
    /// Returns the `MsgSnapshot` for raft-rs once its data is complete, or if raft-rs needs no
    /// data. Drops a message of another term, and a snapshot that does not fit on the disk.
    fn receive_transfer(
        &mut self,
        message: Message,
        header: &TransferHeader,
        sender_report: Report,
    ) -> Result<Option<Message>> {
        let raft = &mut self.raw.raft;
        if message.term != raft.term {
            return Ok(None);
        }

        // Heartbeats can wait behind a whole window of chunks, so each of the leader's messages
        // resets the election timer, as a heartbeat does.
        if message.from == raft.leader_id {
            raft.election_elapsed = 0;
        }

        let result = match header.step {
            TransferStep::Offer => {
                self.receiver
                    .receive_offer(raft, &mut self.state, message, header)
            }
            TransferStep::Chunk => {
                self.receiver
                    .receive_chunk(raft, &self.state, &mut self.space, message, header)
            }
            TransferStep::Request => {
                self.followers
                    .record_request(raft, message.from, header, sender_report);
                Ok(None)
            }
        };

        match result {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                let bytes =
                    restore_size::offered_bytes(&self.state.applier, header.snapshot.data_bytes)?;
                self.space
                    .record_dropped_snapshot(&self.raw.raft, bytes, &error);
                Ok(None)
            }
            result => result,
        }
    }

    /// Returns whether a message agrees with this node's history, so that raft-rs may get it.
    ///
    /// Fails if the message proves that this node has lost acknowledged entries, or that a working
    /// majority has another history. The store records either, and refuses each restart.
    fn check_history(&mut self, message: &Message) -> Result<bool> {
        let raft = &mut self.raw.raft;
        match self.disputes.judge(raft, message) {
            Verdict::Accept if guards::proves_lost_entries(raft, message) => {
                self.identity.lost_index = Some(message.commit);
            }
            Verdict::Accept => return Ok(true),
            Verdict::Ignore => {
                self.followers.update_role(raft);
                return Ok(false);
            }
            Verdict::Stop { evidence } => self.identity.divergence = Some(evidence),
        }

        // With either finding, the check fails with the error that stops the node.
        self.identity.record_finding(raft.store());
        let last_index = raft.store().log_range().end - 1;
        self.identity.check_history(last_index).map(|()| false)
    }

    /// Passes a message to raft-rs, unless the node has to drop it or hold it back.
    ///
    /// Fails as `check_history`, or if the check of the disk space fails for another reason than a
    /// full disk.
    fn receive_message(&mut self, mut message: Message, sender_report: Report) -> Result<()> {
        if !self.check_history(&message)? {
            return Ok(());
        }

        let raft = &self.raw.raft;
        if !self.space.admit_message(raft, &mut self.state, &message)? {
            return Ok(());
        }

        let is_leader = raft.state == StateRole::Leader;
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if !self.election.may_vote(raft, &message) =>
            {
                return Ok(());
            }

            // On a follower, raft-rs would forward these requests to the leader under the id of
            // their first sender. A transport that authenticates its peers takes such a message for
            // a forgery. The sender of a `ReadIndex` request repeats it at its next tick.
            MessageType::MsgPropose
            | MessageType::MsgTransferLeader
            | MessageType::MsgReadIndex
                if !is_leader =>
            {
                return Ok(());
            }

            MessageType::MsgPropose => {
                self.check_plain_proposal(&mut message);

                // raft-rs panics at a proposal without entries.
                if message.entries.is_empty() {
                    return Ok(());
                }
            }

            MessageType::MsgTimeoutNow => {
                // The leader asks this node to campaign, which has to wait until its log is written
                // and applied.
                self.election.accept_handover(message);
                return Ok(());
            }

            // A follower with another history would serve the read from its own data, if that is
            // beyond the leader's index. Any other follower needs the leader's entry anyway.
            MessageType::MsgReadIndex if !self.followers.will_vote(raft, message.from) => {
                return Ok(());
            }
            MessageType::MsgReadIndex => {
                guards::tag_read_request(&mut message, self.requests.next_number());
            }
            MessageType::MsgAppend if message.index > raft.raft_log.last_index() => {
                // raft-rs will reject this append, so keep a copy until the gap before it is
                // closed.
                self.early_appends.insert(message.clone());
            }
            MessageType::MsgAppend => skip_committed(&mut message, raft.raft_log.committed),
            MessageType::MsgHeartbeat => self.space.leader_space = sender_report.space,
            _ => {}
        }

        self.step_raft(message, sender_report);
        Ok(())
    }

    /// Passes a message to raft-rs by way of `Followers::step`. Also keeps the membership data that
    /// comes with a snapshot, notes the answer to a roll call, and notices when a joined node has
    /// caught up for the first time.
    fn step_raft(&mut self, message: Message, sender_report: Report) {
        self.membership_data.receive(&message);
        if let Some(roll_call) = &mut self.roll_call {
            roll_call.receive(&message);
        }

        self.followers.step(&mut self.raw, message, sender_report);
        self.election.first_catch_up.update(&self.raw.raft);
        roll_call::end_if_decided(&mut self.roll_call, &mut self.raw, &mut self.requests);
    }
}
