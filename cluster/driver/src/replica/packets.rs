//! Received packets, and the exchange of digests.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::messages::Action;
use super::outbox::Caller;
use super::{Replica, listed, moving};
use crate::apply::DigestReport;
use crate::model::{
    Error, LogStore, MembershipError, NodeInfo, NodeReport, RaftId, Request, RequestError,
    RequestKey,
};
use crate::protocol::{Body, Packet, Rejection, node_at};

impl<S: LogStore, R> Replica<S, R> {
    /// Checks the origin of a packet, and handles or refuses it. Any host may ask and answer
    /// questions.
    pub(super) fn receive(&mut self, packet: Packet, now: Duration) {
        let checked = match &packet.body {
            Body::Question(question) => {
                // An empty host would begin to join this cluster, which has no leader, and would
                // no longer report that it is empty.
                let identity = &self.outbox.book.identity;
                if packet.cluster_id.is_empty() && self.listed.is_contradicted(&self.peer, identity)
                {
                    return;
                }
                return listed::answer(&self.peer, &mut self.outbox, &packet, question.clone());
            }
            Body::Answer(question, answer) => {
                return self.listed.on_answer(
                    &mut self.peer,
                    &mut self.outbox,
                    &mut self.lifecycle,
                    packet.from,
                    question.clone(),
                    answer.clone(),
                );
            }
            // The key proves the origin.
            Body::Response(key, _) if key.incarnation == self.peer.core.incarnation() => Ok(()),
            Body::Response(..) => Err(Rejection::Other(
                "they answer requests from before the start of this node, so no action is needed",
            )),
            _ => self.outbox.book.check(&packet),
        };

        if let Err(error) = checked {
            return self.rejections.refuse(&mut self.outbox, packet, error);
        }

        let from = packet.from;
        if matches!(packet.body, Body::Raft(_) | Body::Moved | Body::Members(_))
            && from != self.peer.core.id()
        {
            self.outbox.book.learn(&packet);
        }
        self.forwarder
            .regain_contact(&mut self.requests, &mut self.outbox, from.0);
        self.dispatch(packet, now);
    }

    /// Handles the body of an accepted packet.
    fn dispatch(&mut self, packet: Packet, now: Duration) {
        let from = packet.from;
        match packet.body {
            Body::Raft(messages) => self.step_messages(from.0, messages, packet.report),
            Body::Request(key, request) => {
                let from = node_at(from, packet.from_address);
                self.on_forwarded(from, packet.level, key, request);
            }
            Body::Shed(key) if self.received.insert(from, key) => {
                let busy = Body::Response(key, Err(RequestError::Busy));
                self.outbox.send(&node_at(from, packet.from_address), busy);
            }
            Body::Response(key, result) => {
                let requests = &mut self.requests;
                let outbox = &mut self.outbox;
                let returned =
                    self.forwarder
                        .on_response(requests, outbox, from.0, key.counter, result);
                if let Some((request, waiting)) = returned {
                    self.start_in_order(request, waiting);
                }
            }
            Body::Snapshot(stream, frame) => {
                if let Some(to) = self.outbox.book.node(from) {
                    let reply = self.outbox.book.envelope(to, Body::Raft(Vec::new()));
                    self.outbox
                        .push(Action::SnapshotFrame(stream, frame, reply));
                }
            }
            // Only a member may send these.
            Body::Members(_) | Body::Digest(_) | Body::Removed(_)
                if self.outbox.book.member(from).is_none() => {}
            Body::Moved => moving::send_members(&self.peer, &mut self.outbox, from.0),
            Body::Members(nodes) => {
                for node in nodes {
                    self.outbox.book.learn_indirectly(node);
                }
            }
            Body::Digest(report) => self.compare_digest(from.0, &report, now),
            Body::Removed(successor) => {
                // The log will not report the removal; the node must not disturb elections.
                self.lifecycle
                    .mark_removed(&mut self.peer, &mut self.outbox, successor);
                self.lifecycle.is_quiet = true;
                self.lifecycle.notified_by.insert(from.0);
                self.requests
                    .expire_at_removal(&self.peer.core, &mut self.outbox);
            }
            // The request is a repetition, or the packet is handled before this function.
            Body::Shed(_) | Body::Recovery(_) | Body::Question(_) | Body::Answer(..) => {}
        }
    }

    /// Passes the messages of a packet to raft-rs, except for those that name another sender.
    fn step_messages(&mut self, from: RaftId, messages: Vec<Message>, report: NodeReport) {
        for message in messages.into_iter().filter(|message| message.from == from) {
            // A removed node campaigns again if a candidate still counts it, because that candidate
            // cannot win with a shorter log.
            if message.get_msg_type() == MessageType::MsgRequestPreVote {
                self.lifecycle.is_quiet = false;
            }

            self.peer
                .followers
                .record_report(&self.peer.core, &message, report);
            self.admission.step(&mut self.peer, message);
        }
    }

    /// Handles the request of a node that supports `level`.
    fn on_forwarded(&mut self, from: NodeInfo, level: u32, key: RequestKey, request: Request) {
        // Ignore a packet that was delivered twice, or a command that was sent again. A repeated
        // join does no harm.
        let is_joining = matches!(request, Request::Join(_));
        if !is_joining && !self.received.insert(from.id, key) {
            return;
        }

        let membership = self.peer.members.membership();
        let error = if is_joining && level < membership.level {
            MembershipError::EarlierVersion.into()
        } else if let Request::Publish(node) = &request
            && node.id != from.id
        {
            MembershipError::UnexpectedNode(node.id).into()
        } else if !is_joining && self.peer.core.is_leader() && membership.node(from.id).is_none() {
            // An unknown node could add itself in spite of the join filter. The error allows a
            // retry, because a new leader may not know a new member yet.
            RequestError::Dropped
        } else {
            return self.admit(request, Caller::Remote(Box::new(from), key));
        };
        self.outbox.send(&from, Body::Response(key, Err(error)));
    }

    /// Compares the digest of another member, and stops this node if its state has diverged.
    fn compare_digest(&mut self, from: RaftId, report: &DigestReport, now: Duration) {
        let compared = self.comparison.receive(from, report, now);
        let index = report.digest.last;
        if compared.is_new {
            log::error!(
                "node {from} of group {} has applied other entries than this one before index {}, or with other \
                 results: the state of one of them is wrong",
                self.outbox.book.group,
                index + 1
            );
        }

        if let (Some(response), Some(to)) =
            (compared.response, self.outbox.book.node(from).cloned())
        {
            self.outbox.send(&to, Body::Digest(response));
        }

        if compared.has_diverged && self.outbox.book.identity.diverged.is_none() {
            // The store is not opened again, whatever happens next.
            self.outbox.book.identity.diverged = Some(index);
            self.outbox.save_identity();
            self.lifecycle
                .begin_shutdown(&mut self.peer, Error::StateDiverged { index });
        }
    }
}
