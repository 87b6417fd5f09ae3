//! Received packets, and the exchange of digests.

use std::time::Duration;

use raft::eraftpb::{ConfState, Message, MessageType};

use super::Replica;
use super::messages::Action;
use super::requests::Caller;
use crate::apply::{Digest, DigestReport};
use crate::model::{
    Error, LogStore, MembershipError, NodeInfo, RaftId, Request, RequestError, RequestKey,
};
use crate::protocol::{Body, Packet, Rejection, bytes_of, has_entries, node_at};

/// Refusals that are logged once.
const REFUSALS_MAX: usize = 100;

impl<S: LogStore, R> Replica<S, R> {
    pub(super) fn receive(&mut self, packet: Packet, now: Duration) {
        let checked = match &packet.body {
            Body::Question(question) => return self.answer(&packet, question.clone()),
            Body::Answer(question, answer) => {
                return self.on_answer(packet.from, question.clone(), answer.clone());
            }
            // The key proves the origin.
            Body::Response(key, _) if key.incarnation == self.forwarded.incarnation => Ok(()),
            Body::Response(..) => Err(Rejection::Other(
                "they answer requests from before the start of this node, so no action is needed",
            )),
            _ => self.book.check(&packet),
        };
        if let Err(error) = checked {
            return self.refuse(packet, error);
        }
        let from = packet.from;
        if matches!(packet.body, Body::Raft(_) | Body::Moved | Body::Members(_))
            && from != self.peer.core.id()
        {
            self.book.learn(&packet);
        }
        self.regain_contact(from.0);
        match packet.body {
            Body::Raft(messages) => {
                let own = messages
                    .into_iter()
                    .filter(|message| message.from == from.0);
                own.for_each(|message| self.step(message));
            }
            Body::Request(key, request) => {
                let from = node_at(from, packet.from_address);
                self.on_forwarded(from, packet.level, key, request);
            }
            Body::Shed(key) if self.received.insert(from, key) => {
                let busy = Body::Response(key, Err(RequestError::Busy));
                self.send(&node_at(from, packet.from_address), busy);
            }
            Body::Response(key, result) => self.on_response(from.0, key.counter, result),
            Body::Snapshot(stream, frame) => {
                if let Some(to) = self.book.node(from) {
                    let reply = self.book.envelope(to, Body::Raft(Vec::new()));
                    self.actions
                        .push(Action::SnapshotFrame(stream, frame, reply));
                }
            }
            Body::Members(_) | Body::Digest(_) | Body::Removed(_)
                if self.book.member(from).is_none() => {}
            Body::Moved => self.send_members(from.0),
            Body::Members(nodes) => nodes
                .into_iter()
                .for_each(|node| self.book.learn_indirectly(node)),
            Body::Digest(report) => self.compare_digest(from.0, &report, now),
            Body::Removed(successor) => {
                // The log will not report the removal; the node must not disturb elections.
                self.mark_removed(successor);
                self.is_quiet = true;
                self.expire(u64::MAX);
            }
            // A repetition, or a packet that is handled earlier.
            Body::Shed(_) | Body::Recovery(_) | Body::Question(_) | Body::Answer(..) => {}
        }
    }

    fn refuse(&mut self, packet: Packet, error: Rejection) {
        let (from, group) = (packet.from, self.book.group);
        self.packets_refused += 1;
        if self.refusals.len() >= REFUSALS_MAX {
            self.refusals.clear();
        }
        if self.refusals.insert((from, error)) {
            log::warn!("packets of node {from} for group {group} are refused: {error}");
        }
        if error == Rejection::Removed && !matches!(packet.body, Body::Removed(_)) {
            // A removed node does not learn of it from the log. A lost notice is repeated with the next packet.
            let successor = self.peer.members.membership().successor(from).cloned();
            self.send(
                &node_at(from, packet.from_address),
                Body::Removed(successor),
            );
        }
    }

    /// Passes a message to raft. Messages with entries wait while the disk is busy.
    fn step(&mut self, message: Message) {
        // The candidate still counts this removed node, and cannot win if its log is shorter.
        self.is_quiet &= message.get_msg_type() != MessageType::MsgRequestPreVote;
        // raft would reject an empty append that overtakes entries, and the leader would send those again.
        let follows_held =
            !self.held.is_empty() && message.get_msg_type() == MessageType::MsgAppend;
        if !has_entries(&message) && !follows_held {
            self.peer.step(message);
        } else if self.held.is_empty() && self.memory.unpersisted.has_room() {
            self.append(message);
        } else if let Some(reservation) = self.memory.held.try_reserve(bytes_of(&message)) {
            self.held.push_back((message, reservation));
        } else {
            // The leader repeats it.
            self.messages_dropped += 1;
        }
    }

    fn append(&mut self, message: Message) {
        self.unpersisted
            .resize(self.unpersisted.bytes() + bytes_of(&message));
        self.peer.step(message);
    }

    /// Continues with the inputs that have waited for the disk.
    pub(super) fn release_held(&mut self) {
        while self.memory.unpersisted.has_room()
            && let Some((message, _)) = self.held.pop_front()
        {
            self.append(message);
        }
        self.release_proposals();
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
        self.send(&from, Body::Response(key, Err(error)));
    }

    /// Sends a digest of this node to the other members. An interval whose digests are lost is not compared.
    pub(super) fn report_digest(&mut self, digest: (Digest, ConfState)) {
        let report = self.comparison.add(digest);
        let send = |to| Action::Send(self.book.envelope(to, Body::Digest(report.clone())));
        self.actions.extend(self.book.others().map(send));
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
                self.book.group,
                index + 1
            );
        }
        if let (Some(response), Some(to)) = (compared.response, self.book.node(from).cloned()) {
            self.send(&to, Body::Digest(response));
        }
        if compared.has_diverged && self.book.identity.diverged.is_none() {
            // The store is not opened again, whatever happens next.
            self.book.identity.diverged = Some(index);
            self.save_identity();
            self.begin_shutdown(Error::StateDiverged { index });
        }
    }
}
