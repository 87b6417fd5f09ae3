//! The addresses of the cluster's nodes, and the packets to them.

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::RwLock;
use raft::eraftpb::Message;

use crate::model::identity::Identity;
use crate::model::membership::{Membership, NodeInfo, node_number};
use crate::protocol::transport::{Body, Packet, ReceiveError, SendError, Transport, bytes_of};

/// Messages in one packet.
const PACKET_MESSAGES: usize = 1024;
/// Bytes of messages in one packet, but at least one message.
const PACKET_BYTES: usize = 2 << 20;

/// Maximum length of `learned`.
const LEARNED_MAX: usize = 64;

pub(crate) struct Network {
    transport: Arc<dyn Transport>,
    /// This node's address.
    pub address: String,
    /// The protocol level that this node supports.
    level: u32,
    nodes: RwLock<Nodes>,
}

#[derive(Default)]
struct Nodes {
    /// This node; the default until it is known.
    identity: Identity,
    /// The committed membership.
    membership: Membership,
    /// Senders with another address than in the membership, or not in it: they have moved, or were
    /// added while this node was down, and it can hear of that only if it responds to them.
    learned: HashMap<u64, NodeInfo>,
    /// The protocol levels that other members have reported, until all levels are in force.
    levels: HashMap<u64, u32>,
    /// The last addresses of removed nodes, which need a notice.
    removed: HashMap<u64, NodeInfo>,
}

impl Nodes {
    fn node(&self, id: u64) -> Option<&NodeInfo> {
        match (self.membership.node(id), self.learned.get(&id)) {
            (Some(known), Some(learned)) if learned.store_id != known.store_id => Some(known),
            (_, Some(learned)) => Some(learned),
            (Some(known), None) => Some(known),
            (None, None) => self.identity.members.iter().find(|node| node.id == id),
        }
    }
}

impl Network {
    pub(crate) fn new(transport: Arc<dyn Transport>, address: String, level: u32) -> Self {
        Network {
            transport,
            address,
            level,
            nodes: RwLock::default(),
        }
    }

    /// Returns this node's id, 0 until it is known.
    pub(crate) fn id(&self) -> u64 {
        self.nodes.read().identity.node_id
    }

    pub(crate) fn cluster_id(&self) -> Vec<u8> {
        self.nodes.read().identity.cluster_id.clone()
    }

    pub(crate) fn membership(&self) -> Membership {
        self.nodes.read().membership.clone()
    }

    /// Returns the node with this id and its latest known address.
    pub(crate) fn node(&self, id: u64) -> Option<NodeInfo> {
        self.nodes.read().node(id).cloned()
    }

    /// Returns the last known address of a removed node.
    pub(crate) fn removed_node(&self, id: u64) -> Option<NodeInfo> {
        self.nodes.read().removed.get(&id).cloned()
    }

    /// Returns whether a node is a member, or was one when this node joined.
    pub(crate) fn is_member(&self, id: u64) -> bool {
        let nodes = self.nodes.read();
        nodes.membership.node(id).is_some()
            || nodes.identity.members.iter().any(|node| node.id == id)
    }

    /// Returns the protocol level that all members support.
    pub(crate) fn level_in_force(&self) -> u32 {
        self.nodes.read().membership.level
    }

    /// Returns the protocol level that a member supports, 0 if it has not reported any.
    pub(crate) fn level(&self, id: u64) -> u32 {
        self.nodes.read().levels.get(&id).copied().unwrap_or(0)
    }

    /// Remembers the protocol level of the members with this [number](node_number), which a node is
    /// about to replace: they cannot report it.
    pub(crate) fn learn_level_of_lost(&self, number: u64, level: u32) {
        let mut nodes = self.nodes.write();
        let ids = nodes.membership.nodes.iter().map(|node| node.id);
        let lost: Vec<u64> = ids.filter(|id| node_number(*id) == number).collect();
        nodes.levels.extend(lost.into_iter().map(|id| (id, level)));
    }

    pub(crate) fn set_identity(&self, identity: Identity) {
        self.nodes.write().identity = identity;
    }

    pub(crate) fn set_membership(&self, membership: Membership) {
        let mut nodes = self.nodes.write();
        let nodes = &mut *nodes;
        let old = std::mem::replace(&mut nodes.membership, membership);
        // What the log says now is newer.
        nodes.learned.retain(|id, _| {
            let (old, new) = (old.node(*id), nodes.membership.node(*id));
            old.map(|node| &node.address) == new.map(|node| &node.address)
        });
        for node in old.nodes {
            if nodes.membership.node(node.id).is_none() {
                nodes.removed.insert(node.id, node);
            }
        }
    }

    /// Remembers the protocol level of a sender, and its address if the membership has another one, or
    /// none.
    pub(crate) fn learn(&self, id: u64, address: String, store_id: Vec<u8>, level: u32) {
        let mut nodes = self.nodes.write();
        if nodes.membership.level < self.level && nodes.membership.node(id).is_some() {
            nodes.levels.insert(id, level);
        }
        let known = nodes.membership.node(id);
        if known.is_some_and(|known| known.address == address) {
            nodes.learned.remove(&id);
            return;
        }
        if nodes.learned.len() >= LEARNED_MAX && !nodes.learned.contains_key(&id) {
            nodes.learned.clear();
        }
        let node = NodeInfo {
            id,
            address,
            store_id,
            ..NodeInfo::default()
        };
        nodes.learned.insert(id, node);
    }

    /// Remembers that a member has another address than in the membership.
    pub(crate) fn learn_address(&self, id: u64, address: &str) {
        let mut nodes = self.nodes.write();
        if let Some(known) = nodes.membership.node(id) {
            let moved = NodeInfo {
                address: address.to_owned(),
                ..known.clone()
            };
            nodes.learned.insert(id, moved);
        }
    }

    /// Sends a packet without content to all members, which learn this node's address from it.
    pub(crate) fn announce(&self) {
        let own = self.id();
        let members = self.membership().nodes.into_iter();
        for member in members.filter(|member| member.id != own) {
            // It may have moved too.
            let member = self.node(member.id).unwrap_or(member);
            // The caller repeats it as long as no leader responds.
            let _ = self.send(&member, Body::Raft(Vec::new()));
        }
    }

    /// Sends messages in order per receiver, several in one packet. Returns the nodes that miss
    /// some.
    ///
    /// # Errors
    /// The cause that must stop the node, if the transport panicked.
    pub(crate) fn send_messages(&self, messages: Vec<Message>) -> Result<Vec<u64>, String> {
        let send = || self.send_by_node(messages);
        catch_unwind(AssertUnwindSafe(send)).map_err(|_| "the transport panicked".to_owned())
    }

    fn send_by_node(&self, messages: Vec<Message>) -> Vec<u64> {
        let mut by_node: BTreeMap<u64, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_node.entry(message.to).or_default().push(message);
        }
        let mut unreachable = Vec::new();
        for (to, messages) in by_node {
            let is_sent = self.node(to).is_some_and(|node| {
                let send = |packet| self.send(&node, Body::Raft(packet)).is_ok();
                packets(messages).into_iter().all(send)
            });
            if !is_sent {
                unreachable.push(to);
            }
        }
        unreachable
    }

    pub(crate) fn send(&self, to: &NodeInfo, body: Body) -> Result<(), SendError> {
        let packet = {
            let identity = &self.nodes.read().identity;
            Packet {
                cluster_id: identity.cluster_id.clone(),
                from: identity.node_id,
                from_store: identity.store_id.clone(),
                from_address: self.address.clone(),
                level: self.level,
                to: to.id,
                to_store: to.store_id.clone(),
                body,
            }
        };
        self.transport.send(to, packet)
    }

    /// Checks whether a packet, other than a response, is for this node and of a member.
    pub(crate) fn check(&self, packet: &Packet, is_join: bool) -> Result<(), ReceiveError> {
        let nodes = self.nodes.read();
        let (identity, membership) = (&nodes.identity, &nodes.membership);
        let is_retired = membership.is_removed(packet.from);
        if identity.node_id == 0 {
            return Err(ReceiveError::NotStarted);
        }
        if is_join && packet.cluster_id.is_empty() && packet.to == 0 && !is_retired {
            return Ok(());
        }
        // First the reason for most packets of another cluster.
        if packet.cluster_id != identity.cluster_id {
            return Err(ReceiveError::ForeignCluster);
        }
        if packet.to != identity.node_id {
            return Err(ReceiveError::WrongNode);
        }
        if !packet.to_store.is_empty() && packet.to_store != identity.store_id {
            return Err(ReceiveError::WrongStore);
        }
        if is_retired {
            return Err(ReceiveError::RemovedSender);
        }
        match membership.node(packet.from) {
            Some(known) if !known.store_id.is_empty() && known.store_id != packet.from_store => {
                Err(ReceiveError::ReplacedStore)
            }
            _ => Ok(()),
        }
    }
}

/// Splits messages into packets of bounded size.
fn packets(messages: Vec<Message>) -> Vec<Vec<Message>> {
    let mut packets: Vec<Vec<Message>> = Vec::new();
    let mut room = 0;
    for message in messages {
        let bytes = bytes_of(&message);
        match packets.last_mut() {
            Some(packet) if bytes <= room && packet.len() < PACKET_MESSAGES => {
                room -= bytes;
                packet.push(message);
            }
            _ => {
                room = PACKET_BYTES.saturating_sub(bytes);
                packets.push(vec![message]);
            }
        }
    }
    packets
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft::eraftpb::Entry;

    #[test]
    fn packets_are_bounded_and_in_order() {
        let message = |index: u64, bytes| {
            let mut entry = Entry::default();
            entry.data = vec![0; bytes].into();
            let mut message = Message::default();
            message.index = index;
            message.set_entries(vec![entry].into());
            message
        };
        let sizes = [100, 100, PACKET_BYTES - 10, 200, PACKET_BYTES + 10];
        let messages = (0..).zip(sizes).map(|(index, bytes)| message(index, bytes));
        let packets = packets(messages.collect());
        let order: Vec<Vec<u64>> = packets
            .iter()
            .map(|packet| packet.iter().map(|message| message.index).collect())
            .collect();
        assert_eq!(order, [vec![0, 1], vec![2], vec![3], vec![4]]);
    }
}
