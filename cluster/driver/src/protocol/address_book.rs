//! The members of a group as one node knows them: where its packets go, and whose packets it
//! accepts.

mod copies;
mod moving;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use raft::eraftpb::Message;

use super::transport::{Body, Envelope, Packet, bytes_of};
use crate::model::{GroupId, Identity, Membership, NodeId, NodeInfo, NodeReport, Request};

/// The most messages in one packet.
const PACKET_MESSAGES: usize = 1024;
/// The most bytes of messages in one packet. A larger message is sent alone.
const PACKET_BYTES: usize = 2 << 20;

/// The most learned addresses that a node remembers.
const LEARNED_MAX: usize = 64;

/// The reason why a node ignores a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("sender was removed from the cluster")]
    Removed,
    #[error("{0}")]
    Other(&'static str),
}

/// This node's identity, and the addresses of the other nodes of its group.
#[derive(Default)]
pub(crate) struct AddressBook {
    pub group: GroupId,
    /// This node's address.
    pub address: String,
    /// The level that this node supports.
    pub level: u32,
    /// The state of this node at the start of its turn.
    pub report: NodeReport,
    /// This node's identity. Until the node has joined, only the id of its store is set.
    pub identity: Identity,
    /// Whether the book has changed the identity since it was last saved.
    pub is_identity_unsaved: bool,
    /// Whether this node's current address is in the last membership that has listed the node since
    /// its start.
    pub is_published: bool,
    /// The committed membership.
    membership: Membership,
    /// The senders that the membership lacks, or lists with another address. They have moved, or
    /// were added while this node was down. This node can catch up only if it responds to them.
    learned: HashMap<NodeId, NodeInfo>,
    /// The learned nodes that have sent no packet since the last [`age`](Self::age).
    unconfirmed: HashSet<NodeId>,
    /// The listed addresses, and the stored ones that they have led to; empty without a list.
    trusted: BTreeSet<String>,
    /// The levels that other members have reported.
    levels: HashMap<NodeId, u32>,
}

impl AddressBook {
    pub(crate) fn new(group: GroupId, address: String, level: u32, identity: Identity) -> Self {
        AddressBook {
            group,
            address,
            level,
            identity,
            ..AddressBook::default()
        }
    }

    /// Returns the stored description of a member, or of a node that was one when this node joined.
    pub(crate) fn member(&self, id: impl Into<NodeId>) -> Option<&NodeInfo> {
        let id = id.into();
        let initial = || self.identity.members.iter().find(|node| node.id == id);
        self.membership.node(id).or_else(initial)
    }

    /// Returns the node with this id and its latest known address, unless that is abandoned.
    pub(crate) fn node(&self, id: impl Into<NodeId>) -> Option<&NodeInfo> {
        let id = id.into();
        let node = match (self.membership.node(id), self.learned.get(&id)) {
            // A sender with another store is not that member.
            (Some(known), Some(learned)) if learned.store_id != known.store_id => Some(known),
            (_, learned) => learned.or_else(|| self.member(id)),
        };
        node.filter(|node| !self.is_abandoned(id, &node.address))
    }

    /// Returns the stored descriptions of the members.
    fn members(&self) -> &[NodeInfo] {
        if self.membership.nodes.is_empty() {
            return &self.identity.members;
        }
        &self.membership.nodes
    }

    fn other_members(&self) -> impl Iterator<Item = &NodeInfo> {
        self.members()
            .iter()
            .filter(|node| node.id != self.identity.node_id)
    }

    /// Returns the other members that have an address in use, with the latest known one.
    pub(crate) fn others(&self) -> impl Iterator<Item = &NodeInfo> {
        self.other_members().filter_map(|node| self.node(node.id))
    }

    /// Returns the highest level that all members support.
    pub(crate) fn common_level(&self) -> u32 {
        let level = |node: &NodeInfo| self.levels.get(&node.id).copied().unwrap_or(0);
        self.other_members().map(level).fold(self.level, u32::min)
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub(crate) fn set_membership(&mut self, membership: Membership) {
        self.follow_log(&membership);
        self.levels.retain(|id, _| membership.node(*id).is_some());
        self.membership = membership;
        self.abandon_stored_addresses();
    }

    /// Remembers the level of a sender, and its address if the membership has another one, or none.
    pub(crate) fn learn(&mut self, packet: &Packet) {
        self.trust(packet.from, &packet.from_address);

        let id = packet.from;
        let known = self.membership.node(packet.from);
        if self.membership.level < self.level && known.is_some() {
            self.levels.insert(id, packet.level);
        }

        if known.is_some_and(|known| known.address == packet.from_address) {
            if !self.learned.is_empty() {
                self.learned.remove(&id);
            }
            return;
        }

        if self.learned.len() >= LEARNED_MAX && !self.learned.contains_key(&id) {
            self.learned.clear();
        }
        let mut node = node_at(id, packet.from_address.clone());
        node.store_id.clone_from(&packet.from_store);
        self.learned.insert(id, node);
        self.unconfirmed.remove(&id);
    }

    pub(crate) fn envelope(&self, to: &NodeInfo, body: Body) -> Envelope {
        let packet = Packet {
            group: self.group,
            cluster_id: self.identity.cluster_id.clone(),
            from: self.identity.node_id,
            from_store: self.identity.store_id.clone(),
            from_address: self.address.clone(),
            level: self.level,
            to: to.id,
            to_store: to.store_id.clone(),
            report: self.report,
            body,
        };
        let address = to.address.clone();
        Envelope { address, packet }
    }

    /// Puts messages into packets, in order per receiver. Those for unknown nodes are lost.
    pub(crate) fn envelopes(&self, messages: Vec<Message>) -> impl Iterator<Item = Envelope> {
        let mut by_node: BTreeMap<NodeId, Vec<Message>> = BTreeMap::new();
        for message in messages {
            by_node.entry(NodeId(message.to)).or_default().push(message);
        }

        let known = by_node
            .into_iter()
            .filter_map(|(to, all)| Some((self.node(to)?, all)));
        known.flat_map(move |(to, messages)| {
            let envelope = move |messages| self.envelope(to, Body::Raft(messages));
            packets(messages).into_iter().map(envelope)
        })
    }

    /// Checks that a packet, other than a response, is for this node and comes from a member.
    pub(crate) fn check(&self, packet: &Packet) -> Result<(), Rejection> {
        let identity = &self.identity;
        let membership = &self.membership;
        let is_retired = membership.is_retired(packet.from);
        let is_join = matches!(packet.body, Body::Request(_, Request::Join(_)));
        // A replacement names its cluster, because another one may have a member with the same id.
        let may_join = packet.cluster_id.is_empty() || packet.cluster_id == identity.cluster_id;
        if is_join && may_join && packet.to == 0 && !is_retired {
            return Ok(());
        }

        // This check comes first, because the others would give a misleading reason.
        if packet.cluster_id != identity.cluster_id {
            return Err(Rejection::Other("packet from another cluster"));
        }
        let is_announcement = packet.to == 0 && packet.body == Body::Moved;
        if packet.to != identity.node_id && !is_announcement {
            return Err(Rejection::Other("packet for another node"));
        }
        // The sender counts on entries that this store may lack.
        if !packet.to_store.is_empty() && packet.to_store != identity.store_id {
            return Err(Rejection::Other("packet for another store of this node"));
        }

        if is_retired {
            return Err(Rejection::Removed);
        }
        match membership.node(packet.from) {
            Some(known) if !known.store_id.is_empty() && known.store_id != packet.from_store => {
                Err(Rejection::Other(
                    "sender has a new store; join with a new id after the loss of a disk",
                ))
            }
            // Other packets may come from a node that has joined again, and leads while this one
            // lags.
            None if matches!(packet.body, Body::Request(..))
                && membership.has_left(packet.from) =>
            {
                Err(Rejection::Other("request of a node that has left"))
            }
            _ => Ok(()),
        }
    }
}

/// Describes a node of which only the address is known, and the id unless that is 0.
pub(crate) fn node_at(id: NodeId, address: String) -> NodeInfo {
    NodeInfo {
        id,
        address,
        ..NodeInfo::default()
    }
}

/// Splits messages into packets of bounded size.
fn packets(messages: Vec<Message>) -> Vec<Vec<Message>> {
    let mut packets: Vec<Vec<Message>> = Vec::new();
    let mut free_bytes = 0;
    for message in messages {
        let bytes = bytes_of(&message);
        match packets.last_mut() {
            Some(packet) if bytes <= free_bytes && packet.len() < PACKET_MESSAGES => {
                free_bytes -= bytes;
                packet.push(message);
            }
            _ => {
                free_bytes = PACKET_BYTES.saturating_sub(bytes);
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
    fn former_address_is_forgotten_unless_it_is_confirmed() {
        let mut book = AddressBook::default();
        book.set_membership(Membership::new(
            [7; 16],
            [2, 3].map(|id| node_at(NodeId(id), "stored".to_owned())),
        ));
        book.learn_indirectly(node_at(NodeId(2), "former".to_owned()));
        let mut moved = book.envelope(&NodeInfo::default(), Body::Moved).packet;
        moved.from = NodeId(3);
        moved.from_address = "new".to_owned();

        for expected in [["former", "new"], ["stored", "new"], ["stored", "new"]] {
            book.learn(&moved);
            book.age();
            assert_eq!([2, 3].map(|id| &book.node(id).unwrap().address), expected);
        }
    }

    /// Regression: only the size of a packet limited the addresses that a member could report.
    #[test]
    fn reported_addresses_are_bounded() {
        let mut book = AddressBook::default();
        (1..1000).for_each(|id| book.learn_indirectly(node_at(NodeId(id), "a".to_owned())));
        assert_eq!(book.learned().count(), LEARNED_MAX);
    }

    /// Operators find these texts in the log.
    #[test]
    fn refusals_name_their_reason() {
        let mut own = node_at(NodeId(1), "one".to_owned());
        own.store_id = vec![1];
        let mut book = AddressBook::default();
        book.identity.node_id = NodeId(1);
        book.identity.store_id = vec![1];
        let mut membership = Membership::new([], [own.clone()]);
        membership.retired = vec![NodeId(3)];
        book.set_membership(membership);
        let valid = book.envelope(&own, Body::Moved).packet;
        assert_eq!(book.check(&valid), Ok(()));

        let reason = |change: fn(&mut Packet)| {
            let mut packet = valid.clone();
            change(&mut packet);
            book.check(&packet).unwrap_err().to_string()
        };
        assert_eq!(
            reason(|packet| packet.cluster_id = vec![8]),
            "packet from another cluster"
        );
        assert_eq!(
            reason(|packet| packet.to = NodeId(2)),
            "packet for another node"
        );
        assert_eq!(
            reason(|packet| packet.to_store = vec![2]),
            "packet for another store of this node"
        );
        assert_eq!(
            reason(|packet| packet.from = NodeId(3)),
            "sender was removed from the cluster"
        );
        assert_eq!(
            reason(|packet| packet.from_store = vec![2]),
            "sender has a new store; join with a new id after the loss of a disk"
        );
    }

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
