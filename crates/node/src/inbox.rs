//! The way of a received envelope to raft-rs.
//!
//! The node drops the messages that raft-rs would mishandle or that do not fit on the disk, keeps
//! the appends that arrive early, and collects the chunks of a snapshot. It stops if a message
//! proves that its store does not have the history of its cluster.

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, StateRole};
use raft_rocks::RaftMachineStorage;

use crate::envelope::Envelope;
use crate::envelope::content::{Attachment, Content, MembershipValue, Report, Route};
use crate::error::Result;
use crate::guards;
use crate::machine::StateMachine;
use crate::node::DurableNode;
use crate::replication::reorder::skip_committed;
use crate::snapshot::receiver::OfferedSnapshot;

impl<M: StateMachine> DurableNode<M> {
    /// Handles an envelope. Then handles the appends that had arrived too early, as far as the log
    /// now has the entries before them.
    pub(super) fn receive(&mut self, envelope: Envelope) -> Result<()> {
        let report = envelope.report;
        match envelope.content {
            Content::Raft(message, attachment) if attachment.offer.is_none() => {
                self.receive_message(message, attachment, report)?;
            }
            Content::Forward(forward) => self.appender().receive_forward(forward, report)?,
            Content::Refusal(refusal) => self.proposer.receive_refusal(&refusal),
            Content::Turn(turn) => {
                let election = &mut self.membership.election;
                election.receive_turn(&mut self.raw.raft, turn);
            }
            step_of_transfer => self.receive_transfer(step_of_transfer, report)?,
        }

        while let Some(append) = self
            .early_appends
            .take_next(|| self.raw.raft.raft_log.last_index())
        {
            // The report may be from another sender, but it is not used for an append.
            self.receive_message(append, Attachment::default(), report)?;
        }
        Ok(())
    }

    /// Handles an offer, a request or a chunk in the [transfer](super::snapshot) of a snapshot.
    /// Passes the `MsgSnapshot` to raft-rs once its data is complete, or if raft-rs needs no data.
    /// Drops a message of another term, and a snapshot that does not fit on the disk.
    fn receive_transfer(&mut self, content: Content, report: Report) -> Result<()> {
        let raft = &mut self.raw.raft;
        if !accept_transfer_step(raft, content.route()) {
            return Ok(());
        }

        let state = &mut self.state;
        let space = &mut self.space;
        let snapshot = match content {
            Content::Raft(
                message,
                Attachment {
                    offer: Some(offer),
                    membership_data,
                    ..
                },
            ) => {
                let offered = OfferedSnapshot::new(message, offer, membership_data);
                self.receiver
                    .receive_offer(raft, state, space, offered, offer)?
            }
            Content::Chunk(chunk) => self.receiver.receive_chunk(raft, state, space, chunk)?,
            Content::ChunkRequest(request) => {
                self.followers.record_request(raft, &request, report);
                None
            }
            _ => None,
        };

        let Some(snapshot) = snapshot else {
            return Ok(());
        };

        let verdict = self.disputes.judge(raft, &snapshot.message, None);
        if self
            .membership
            .enforce_verdict(raft, &mut self.followers, &snapshot.message, verdict)?
        {
            self.step_raft(snapshot.message, snapshot.membership_data, report);
        }
        Ok(())
    }

    /// Passes a message to raft-rs, unless the node has to drop it or hold it back.
    ///
    /// Fails as `Membership::enforce_verdict`, or if the check of the disk space fails for another
    /// reason than a full disk.
    fn receive_message(
        &mut self,
        mut message: Message,
        attachment: Attachment,
        sender_report: Report,
    ) -> Result<()> {
        // A heartbeat may ask for digests of the applied changes, and its response may bring them.
        let digests = &self.state.applier.digests;
        let metrics = &mut self.state.metrics;
        self.comparison
            .receive(&self.raw.raft, message.from, &attachment, digests, metrics);

        let raft = &mut self.raw.raft;
        let verdict = self.disputes.judge(raft, &message, attachment.leader);
        if !self
            .membership
            .enforce_verdict(raft, &mut self.followers, &message, verdict)?
        {
            return Ok(());
        }

        if !self.space.admit_message(raft, &mut self.state, &message)? {
            return Ok(());
        }

        let is_leader = raft.state == StateRole::Leader;
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if !self.membership.election.may_vote(raft, &message) =>
            {
                return Ok(());
            }

            MessageType::MsgRequestVote if is_of_handover(&message) => {}
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let readiness = self.backlog.readiness(raft, self.state.index());
                let election = &mut self.membership.election;
                election.receive_request(&mut self.raw, readiness, message, sender_report);
                return Ok(());
            }
            MessageType::MsgRequestPreVoteResponse => {
                let election = &mut self.membership.election;
                if !election.admit_response(raft, &message, sender_report) {
                    return Ok(());
                }
            }

            // On a follower, raft-rs would forward this request to the leader under the id of its
            // first sender. A transport that authenticates its peers takes such a message for a
            // forgery. The sender repeats the request at its next tick.
            MessageType::MsgReadIndex if !is_leader => return Ok(()),

            MessageType::MsgTimeoutNow => {
                // The leader asks this node to campaign, which has to wait until it is ready.
                self.membership.election.accept_handover(message);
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

        self.step_raft(message, attachment.membership_data, sender_report);
        Ok(())
    }

    /// Passes a message to raft-rs by way of `Followers::step`. Also keeps the membership data that
    /// comes with a snapshot, notes the answer to a roll call, and notices when a joined node has
    /// caught up for the first time.
    fn step_raft(
        &mut self,
        message: Message,
        membership_data: Option<MembershipValue>,
        sender_report: Report,
    ) {
        if let Some(value) = membership_data {
            self.membership.data.receive(value);
        }
        self.membership.note_answer(&message);

        self.followers.step(&mut self.raw, message, sender_report);
        self.membership
            .election
            .first_catch_up
            .update(&self.raw.raft);
        self.membership
            .end_decided_roll_call(&mut self.raw, &mut self.requests);
    }
}

/// Returns whether a leader has asked for the campaign of this request for a vote.
fn is_of_handover(request: &Message) -> bool {
    request.context == raft::CAMPAIGN_TRANSFER
}

/// Returns whether a step of a transfer is of the current term.
///
/// Heartbeats can wait behind a whole window of chunks, so such a step of the leader also resets
/// the election timer, as a heartbeat does.
fn accept_transfer_step(raft: &mut Raft<RaftMachineStorage>, route: Route) -> bool {
    if route.term != raft.term {
        return false;
    }

    if route.from == raft.leader_id {
        raft.election_elapsed = 0;
    }
    true
}
