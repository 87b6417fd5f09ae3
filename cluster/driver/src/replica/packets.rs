//! Received packets, and the exchange of digests.

use std::time::Duration;

use raft::eraftpb::MessageType;

use super::messages::Action;
use super::outbox::Caller;
use super::{Replica, listed, moving};
use crate::apply::DigestReport;
use crate::model::{
    Error, LogStore, MembershipError, NodeInfo, RaftId, Request, RequestError, RequestKey,
};
use crate::protocol::{Body, Packet, Rejection, node_at};

impl<S: LogStore, R> Replica<S, R> {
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
        match packet.body {
            Body::Raft(messages) => {
                let own = messages
                    .into_iter()
                    .filter(|message| message.from == from.0);
                for message in own {
                    // The candidate still counts this removed node, and cannot win if its log is shorter.
                    self.lifecycle.is_quiet &=
                        message.get_msg_type() != MessageType::MsgRequestPreVote;
                    self.peer
                        .followers
                        .record_report(&self.peer.core, &message, packet.report);
                    self.admission.step(&mut self.peer, message);
                }
            }
            Body::Request(key, request) => {
                let from = node_at(from, packet.from_address);
                self.on_forwarded(from, packet.level, key, request);
            }
            Body::Shed(key) if self.received.insert(from, key) => {
                let busy = Body::Response(key, Err(RequestError::Busy));
                self.outbox.send(&node_at(from, packet.from_address), busy);
            }
            Body::Response(key, result) => {
                let (requests, outbox) = (&mut self.requests, &mut self.outbox);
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
            Body::Members(_) | Body::Digest(_) | Body::Removed(_)
                if self.outbox.book.member(from).is_none() => {}
            Body::Moved => moving::send_members(&self.peer, &mut self.outbox, from.0),
            Body::Members(nodes) => nodes
                .into_iter()
                .for_each(|node| self.outbox.book.learn_indirectly(node)),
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
            // A repetition, or a packet that is handled earlier.
            Body::Shed(_) | Body::Recovery(_) | Body::Question(_) | Body::Answer(..) => {}
        }
    }

    /// Handles the request of a node that supports `level`.
    fn on_forwarded(&mut self, from: NodeInfo, level: u32, key: RequestKey, request: Request) {
        // A packet that was delivered twice, or a command that was sent again. A repeated join does no harm.
        let is_joining = matches!(request, Request::Join(_));
        if !is_joining && !self.received.insert(from.id, key) {
            return;
        }
        let error = match &request {
            _ if is_joining && level < self.peer.members.membership().level => {
                MembershipError::EarlierVersion.into()
            }
            Request::Publish(node) if node.id != from.id => {
                MembershipError::UnexpectedNode(node.id).into()
            }
            // A stranger could add itself in spite of the join filter. A new leader may not know a new member yet.
            _ if !is_joining
                && self.peer.core.is_leader()
                && self.peer.members.membership().node(from.id).is_none() =>
            {
                RequestError::Dropped
            }
            _ => return self.admit(request, Caller::Remote(Box::new(from), key)),
        };
        self.outbox.send(&from, Body::Response(key, Err(error)));
    }

    /// Compares the digest of another member, and stops this node if its state has diverged.
    fn compare_digest(&mut self, from: RaftId, report: &DigestReport, now: Duration) {
        let (compared, index) = (
            self.comparison.receive(from, report, now),
            report.digest.last,
        );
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
