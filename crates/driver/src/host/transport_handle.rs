//! The entrance for received packets.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use crate::host::mailbox::Event;
use crate::host::routes::ReceivedFrame;
use crate::host::shared::Shared;
use crate::model::membership::{MembershipError, NodeInfo, node_number};
use crate::model::request::{Request, RequestError, RequestKey, RequestResult, Response};
use crate::protocol::transport::{Body, Packet, ReceiveError};
use crate::protocol::wire::PacketError;

/// Refusals that are logged once.
const REFUSALS_MAX: usize = 1000;

/// Passes received packets to a node. A clone is another handle; it does not keep the node
/// running.
#[derive(Clone)]
pub struct TransportHandle {
    shared: Weak<Shared>,
}

impl TransportHandle {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        let shared = Arc::downgrade(shared);
        TransportHandle { shared }
    }

    /// Decodes a packet for [`receive`](Self::receive). Raft messages of another cluster are not
    /// decoded, because `receive` refuses their packet.
    ///
    /// # Errors
    /// As [`Packet::decode`].
    pub fn decode(&self, bytes: &[u8]) -> Result<Packet, PacketError> {
        let cluster_id = self
            .shared
            .upgrade()
            .map(|shared| shared.network.cluster_id());
        Packet::decode_for(bytes, Some(&cluster_id.unwrap_or_default()))
    }

    /// Handles a packet without blocking.
    ///
    /// # Errors
    /// The node refuses the packet, and logs the first refusal of each kind.
    pub fn receive(&self, packet: Packet) -> Result<(), ReceiveError> {
        let shared = self.shared.upgrade().ok_or(ReceiveError::Stopped)?;
        let from = packet.from;
        let checked = shared.check(&packet);
        if let Err(error) = checked {
            shared.packets_refused.fetch_add(1, Ordering::Relaxed);
            let mut refusals = shared.refusals.lock();
            if refusals.len() >= REFUSALS_MAX {
                refusals.clear();
            }
            // The first messages to a new member may arrive before the response to its request.
            if error != ReceiveError::NotStarted && refusals.insert((from, error)) {
                log::warn!("packets of node {from} are refused: {error}");
            }
        } else {
            shared.forwarder.reached(from);
            shared.handle(packet);
        }
        checked
    }

    /// Reports that packets to a node were lost, or may have been.
    pub fn unreachable(&self, id: u64) {
        if let Some(shared) = self.shared.upgrade() {
            shared.mailbox.unreachable(id);
            shared.forwarder.unreachable(id);
        }
    }

    /// Returns whether the node is running.
    pub fn is_open(&self) -> bool {
        let shared = self.shared.upgrade();
        shared.is_some_and(|shared| shared.stopped.borrow().is_none())
    }
}

impl Shared {
    fn check(&self, packet: &Packet) -> Result<(), ReceiveError> {
        let (is_join, reply_to) = match &packet.body {
            // The key proves the origin; a node that joins has no other proof yet.
            Body::Response { key, .. } if self.forwarder.is_own(*key) => return Ok(()),
            Body::Response { .. } => return Err(ReceiveError::UnknownRequest),
            Body::Request {
                request, reply_to, ..
            } => (request.joining().is_some(), reply_to),
            _ => (false, &packet.from_address),
        };
        let checked = self.network.check(packet, is_join);
        if checked == Err(ReceiveError::RemovedSender) && packet.body != Body::Removed {
            // A removed node does not learn of it from the log.
            let to = if reply_to.is_empty() {
                self.network.removed_node(packet.from)
            } else {
                Some(node_at(packet.from, reply_to.clone()))
            };
            // A lost notice is repeated with the next packet.
            let _ = to.map(|to| self.network.send(&to, Body::Removed));
        }
        checked
    }

    fn handle(&self, packet: Packet) {
        let (from, level) = (packet.from, packet.level);
        match packet.body {
            Body::Raft(messages) => {
                self.network
                    .learn(from, packet.from_address, packet.from_store, level);
                let own = messages.into_iter().filter(|message| message.from == from);
                self.mailbox.send_messages(own);
            }
            Body::Request {
                key,
                reply_to,
                request,
            } => self.handle_request(node_at(from, reply_to), key, level, request),
            Body::Response { key, result } => self.forwarder.respond(from, key, result),
            Body::Snapshot { transfer, frame } => self.frames.route(ReceivedFrame {
                from,
                transfer,
                frame,
            }),
            Body::Digest(report) => self.compare_digest(from, &report),
            Body::Removed => {
                if self.network.is_member(from) {
                    self.mailbox.send(Event::Removed);
                }
            }
        }
    }

    /// Handles a forwarded request of a node that supports protocol level `level`.
    fn handle_request(&self, from: NodeInfo, key: RequestKey, level: u32, request: Request) {
        if !self.received_requests.lock().insert(from.id, key) {
            // A packet that was delivered twice, or a command that was sent again.
            return;
        }
        let network = Arc::clone(&self.network);
        let respond = move |result: RequestResult| {
            let result = result.map(Response::fit_to_send);
            // The requester has a timeout.
            let _ = network.send(&from, Body::Response { key, result });
        };
        let admitted = self.check_level(level, &request);
        match admitted.and_then(|()| self.try_admit(request.bytes())) {
            Err(error) => respond(Err(error)),
            Ok(permit) => {
                let forwarded = Arc::clone(&self.forwarded);
                let respond = Box::new(move |result| {
                    respond(result);
                    drop((permit, forwarded));
                });
                self.mailbox.send(Event::Request(request, respond));
            }
        }
    }

    /// Refuses new members whose version does not support what the others may use.
    fn check_level(&self, level: u32, request: &Request) -> Result<(), RequestError> {
        if let Request::Replace(node) = request {
            // The node may not know its last id.
            let number = node_number(node.replaces);
            self.network.learn_level_of_lost(number, level);
        }
        if request.joining().is_some() && level < self.network.membership().level {
            return Err(MembershipError::EarlierVersion.into());
        }
        Ok(())
    }
}

fn node_at(id: u64, address: String) -> NodeInfo {
    NodeInfo {
        id,
        address,
        ..NodeInfo::default()
    }
}
