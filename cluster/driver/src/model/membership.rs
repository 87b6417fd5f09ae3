//! The membership of a cluster: its nodes with their addresses, and the ids of former ones.
//!
//! Invariants:
//! 1. It is a function of the committed log, so equal on every node at the same applied index.
//!    It travels in the context of configuration changes, is stored with the applied index, and is
//!    part of every snapshot.
//! 2. It contains exactly the nodes of its configuration.
//! 3. An id names one store forever: a node that lost its disk has forgotten its votes and would
//!    vote twice under its old id. Ids of removed nodes are kept and never assigned again.
//! 4. Every member supports the application's level in force. It never falls, and nodes that do not
//!    support it can neither join nor restart.

use std::collections::BTreeSet;
use std::iter::successors;

use arrayvec::ArrayVec;
use prost::Message;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType};
use raft_rocks::RaftMessage;
use serde::{Deserialize, Deserializer, Serialize};

use crate::model::error::{Error, ErrorKind, Result, decode};
use crate::model::ids::{GENERATION, NodeId, RaftId};
use crate::model::protobuf::message;

/// A node, as the others know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The node's raft id, never 0.
    pub id: NodeId,
    /// The address for other nodes. Only the transport interprets it.
    pub address: String,
    /// The id of the node's storage: 16 random bytes that change when it is destroyed or restored
    /// from a backup.
    pub store_id: Vec<u8>,
    /// Data of the application about this node, such as the address for clients.
    pub context: Vec<u8>,
    /// Whether the leader promotes this learner to a voter once it has caught up.
    pub promote: bool,
    /// The id under which this node was a member before it lost its store or left. The leader
    /// removes a member with that id once this one has caught up.
    pub replaces: Option<NodeId>,
}

message!(NodeInfo {
    id: 1,
    address: 2,
    store_id: 3,
    context: 4,
    promote: 5,
    replaces: 6
});

impl NodeInfo {
    /// Describes a node by its id and address alone.
    ///
    /// Prefer [`Builder::node_info`](crate::Builder::node_info), which adds the id of the node's
    /// store. Without that id, the cluster may not notice that the node has lost its store.
    pub fn new(id: impl Into<NodeId>, address: impl Into<String>) -> Self {
        NodeInfo {
            id: id.into(),
            address: address.into(),
            ..NodeInfo::default()
        }
    }
}

/// The highest valid node id. The range above it lets the search for an unused id always end.
const ID_MAX: u64 = u64::MAX / 2;
pub(crate) const STORE_ID_BYTES: usize = 16;

// These limits ensure that the whole membership fits into a packet, together with a message.
const NODES_MAX: usize = 256;
pub(crate) const ADDRESS_BYTES_MAX: usize = 1 << 10;
pub(crate) const CONTEXT_BYTES_MAX: usize = 16 << 10;
pub(crate) const CHANGES_MAX: usize = 64;

/// Reads at most [`NODES_MAX`] nodes or changes: in memory, one can take fifty times its encoded
/// size.
pub(crate) fn bounded<'a, D: Deserializer<'a>, T: Deserialize<'a>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    ArrayVec::<T, NODES_MAX>::deserialize(from).map(Vec::from_iter)
}

/// The members of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Membership {
    /// The cluster's id, 16 random bytes. Packets of other clusters are refused.
    pub cluster_id: Vec<u8>,
    /// The nodes of the configuration, by ascending id.
    #[serde(deserialize_with = "bounded")]
    pub nodes: Vec<NodeInfo>,
    /// The ids of removed nodes, ascending.
    pub retired: Vec<NodeId>,
    /// The [level](crate::NodeOptions::level) in force.
    pub level: u32,
}

// Tag 4 is reserved.
message!(Membership {
    cluster_id: 1,
    nodes: 2,
    retired: 3,
    level: 5
});

/// The reason why a membership change is invalid.
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MembershipError {
    /// The id belonged to a node that was removed.
    #[doc(hidden)]
    #[error("node id {0} belonged to a removed node; join with a new id")]
    RetiredId(NodeId),
    /// The id belongs to a member with another store.
    #[doc(hidden)]
    #[error(
        "node id {0} belongs to a member with another store; replace that member if it has lost \
         its store, or else join with a new id"
    )]
    StoreMismatch(NodeId),
    /// The address of a new node belongs to this member.
    #[doc(hidden)]
    #[error("the address belongs to member {0}; replace or remove it, or use another address")]
    AddressInUse(NodeId),
    /// The node is not a member, and the change does not describe it.
    #[doc(hidden)]
    #[error(
        "node {0} is not a member, or is a learner and cannot lead; add it with its NodeInfo, or promote it"
    )]
    UnknownNode(NodeId),
    /// No node can have this id.
    #[doc(hidden)]
    #[error("invalid node id {0}; use an id from 1 to 2^63 - 1")]
    InvalidId(NodeId),
    /// The change describes this node twice, or does not add it.
    #[doc(hidden)]
    #[error("unexpected NodeInfo of node {0}; include exactly one for each new node")]
    UnexpectedNode(NodeId),
    /// The change would not fit a packet.
    #[doc(hidden)]
    #[error(
        "membership change too large; limits: address 1024 bytes, context 16384 bytes, store id \
         16 bytes, 64 changes, 256 nodes"
    )]
    TooLarge,
    /// The new node's version does not support the level in force.
    #[doc(hidden)]
    #[error("this node runs an earlier version than the cluster allows; upgrade it")]
    EarlierVersion,
    /// The configuration differs from the one that the caller has seen.
    #[doc(hidden)]
    #[error("the configuration has changed since it was read; read it again")]
    ConfigurationChanged,
    /// raft-rs rejected the change.
    #[doc(hidden)]
    #[error("rejected by raft: {0}")]
    Raft(String),
    /// The voters after the change could commit nothing: too few of them have responded to the
    /// leader within two election timeouts, or only those of one
    /// [zone](crate::PeerOptions::commit_zones).
    #[doc(hidden)]
    #[error(
        "no live majority would remain: nodes {silent:?} do not respond, or their disks hang; start or \
         remove them first, and add a new node as a learner"
    )]
    NoLiveMajority {
        /// The future voters that have not responded, ascending.
        #[serde(deserialize_with = "bounded")]
        silent: Vec<NodeId>,
    },
}

impl MembershipError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidId(_) | Self::UnexpectedNode(_) | Self::TooLarge | Self::Raft(_) => {
                ErrorKind::InvalidInput
            }
            Self::RetiredId(_)
            | Self::StoreMismatch(_)
            | Self::AddressInUse(_)
            | Self::UnknownNode(_)
            | Self::EarlierVersion
            | Self::ConfigurationChanged
            | Self::NoLiveMajority { .. } => ErrorKind::Refused,
        }
    }

    /// Returns whether a conditional change has found another configuration than the expected one.
    pub fn is_configuration_changed(&self) -> bool {
        matches!(self, Self::ConfigurationChanged)
    }

    /// Returns the voters that do not respond, if the change would leave no live majority.
    pub fn silent_voters(&self) -> Option<&[NodeId]> {
        match self {
            Self::NoLiveMajority { silent } => Some(silent),
            _ => None,
        }
    }
}

/// A part of a membership change. A member keeps its stored address and context, unless a
/// [conditional change](crate::Node::change_membership_from) repeats its role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberChange {
    /// Adds a node that replicates the log without a vote, or demotes a voter, which then stays a
    /// learner until it is promoted on request.
    Learner(NodeInfo),
    /// Adds a node with a vote.
    Voter(NodeInfo),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Removes a node; its id is never assigned again.
    Remove(NodeId),
}

/// The voters, learners, outgoing voters and future learners of a configuration. Unlike a
/// `ConfState`, sets compare equal in any order.
pub type Roles = [BTreeSet<RaftId>; 4];

/// The context of a configuration change.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ChangeContext {
    /// The nodes that it adds.
    #[prost(message, repeated, tag = "1")]
    pub nodes: Vec<NodeInfo>,
    /// The level that it puts in force, or 0. Tag 2 had the driver's former protocol levels.
    #[prost(uint32, tag = "3")]
    pub level: u32,
}

impl Membership {
    /// Returns the membership of a new cluster.
    pub fn new(cluster_id: impl Into<Vec<u8>>, nodes: impl IntoIterator<Item = NodeInfo>) -> Self {
        let mut membership = Membership {
            cluster_id: cluster_id.into(),
            ..Membership::default()
        };
        for node in nodes {
            membership.put(node);
        }
        membership
    }

    /// Returns the node with this id.
    pub fn node(&self, id: impl Into<NodeId>) -> Option<&NodeInfo> {
        let id = id.into();
        let at = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        self.nodes.get(at)
    }

    /// Returns whether a node with this id was removed.
    pub fn is_retired(&self, id: impl Into<NodeId>) -> bool {
        self.retired.binary_search(&id.into()).is_ok()
    }

    /// Returns the latest member with the [number](crate::NodeNumber) of this id.
    pub(crate) fn node_with_number(&self, id: impl Into<NodeId>) -> Option<&NodeInfo> {
        let id = id.into();
        self.nodes
            .iter()
            .rfind(|node| node.id.number() == id.number())
    }

    /// Returns whether a node with the [number](crate::NodeNumber) of this id was removed, and no
    /// member has that number.
    pub fn has_left(&self, id: impl Into<NodeId>) -> bool {
        let id = id.into();
        let is_same = |other: &NodeId| other.number() == id.number();
        self.retired.iter().any(is_same) && self.node_with_number(id).is_none()
    }

    /// Returns the member that has taken the place of node `id`, with a later store.
    pub(crate) fn successor(&self, id: impl Into<NodeId>) -> Option<&NodeInfo> {
        let id = id.into();
        let is_later = |node: &&NodeInfo| node.id > id && node.id.number() == id.number();
        self.nodes.iter().rfind(is_later)
    }

    /// Returns an id that no node has had.
    pub(crate) fn next_id(&self) -> NodeId {
        let ids = self.nodes.iter().map(|node| node.id);
        let numbers = ids.chain(self.retired.iter().copied()).map(NodeId::number);
        let highest = numbers.max().unwrap_or_default();
        self.first_unused_id(highest.0 + 1, 1)
    }

    /// Returns an id that no node has had, with the [number](crate::NodeNumber) of `lost`.
    pub(crate) fn next_id_of(&self, lost: NodeId) -> NodeId {
        self.first_unused_id(lost.0.saturating_add(GENERATION), GENERATION)
    }

    /// Returns the first of the ids `from`, `from + step` and so on that no node has had.
    fn first_unused_id(&self, from: RaftId, step: u64) -> NodeId {
        let is_used = |id: RaftId| self.node(id).is_some() || self.is_retired(id);
        let mut id = from;
        while is_used(id) {
            id = id.saturating_add(step);
        }
        NodeId(id)
    }

    /// Returns the members that `node` replaces: its last id, and earlier ones if it has lost its
    /// store again meanwhile.
    pub(crate) fn replaced_by(&self, node: &NodeInfo) -> Vec<NodeId> {
        // Ids rise with each replacement. Without this check, invalid data could form a circle.
        let earlier = |node: &NodeInfo| self.node(node.replaces.filter(|id| *id < node.id)?);
        let replaced = successors(earlier(node), |node| earlier(node));
        replaced.map(|node| node.id).collect()
    }

    /// Checks whether `change` may be carried out; `added` describes its new nodes.
    pub(crate) fn check(
        &self,
        change: &ConfChangeV2,
        added: &[NodeInfo],
    ) -> Result<(), MembershipError> {
        let fits = |node: &NodeInfo| {
            node.address.len() <= ADDRESS_BYTES_MAX
                && node.context.len() <= CONTEXT_BYTES_MAX
                && node.store_id.len() <= STORE_ID_BYTES
        };
        let part_count = added.len().max(change.get_changes().len());
        let new_nodes = added.iter().filter(|node| self.node(node.id).is_none());
        if part_count > CHANGES_MAX
            || !added.iter().all(fits)
            || self.nodes.len() + new_nodes.count() > NODES_MAX
        {
            return Err(MembershipError::TooLarge);
        }

        for (position, node) in added.iter().enumerate() {
            let is_repeated = added.iter().take(position).any(|other| other.id == node.id);
            let is_added = changes(change, node.id, ConfChangeType::AddNode)
                || changes(change, node.id, ConfChangeType::AddLearnerNode);
            if is_repeated || !is_added {
                return Err(MembershipError::UnexpectedNode(node.id));
            }
        }

        for single in change.get_changes() {
            let id = NodeId(single.node_id);
            if !(1..=ID_MAX).contains(&id.0) {
                // raft-rs silently ignores changes of id 0.
                return Err(MembershipError::InvalidId(id));
            }
            if single.get_change_type() == ConfChangeType::RemoveNode {
                continue;
            }

            let described = added.iter().find(|node| node.id == id);
            match (self.node(id), described) {
                (Some(known), Some(described)) if known.store_id != described.store_id => {
                    return Err(MembershipError::StoreMismatch(id));
                }
                (None, _) if self.is_retired(id) => return Err(MembershipError::RetiredId(id)),
                (None, None) => return Err(MembershipError::UnknownNode(id)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Refuses new nodes at the address of a member that stays: that member would count for the
    /// quorum but never respond. The leader checks this before it proposes the change.
    pub(crate) fn check_addresses(
        &self,
        change: &ConfChangeV2,
        added: &[NodeInfo],
    ) -> Result<(), MembershipError> {
        for new in added.iter().filter(|node| self.node(node.id).is_none()) {
            // A replacement adds no member, and may get the address that another one has left.
            if !self.replaced_by(new).is_empty() {
                continue;
            }

            let holder = self.nodes.iter().chain(added).rfind(|other| {
                let is_removed = changes(change, other.id, ConfChangeType::RemoveNode);
                other.id != new.id && other.address == new.address && !is_removed
            });
            if let Some(holder) = holder {
                return Err(MembershipError::AddressInUse(holder.id));
            }
        }
        Ok(())
    }

    /// Applies a change that has led to `conf_state`. A node stays until it is in neither half of a
    /// joint configuration.
    pub(crate) fn follow(&mut self, conf_state: &ConfState, context: ChangeContext) {
        self.level = self.level.max(context.level);
        for node in context.nodes {
            if contains(conf_state, node.id) {
                self.put(node);
            }
        }

        let removed = self
            .nodes
            .extract_if(.., |node| !contains(conf_state, node.id));
        self.retired.extend(removed.map(|node| node.id));
        self.retired.sort_unstable();
    }

    /// Inserts or replaces a node, and keeps the nodes sorted by id.
    fn put(&mut self, node: NodeInfo) {
        self.nodes.retain(|known| known.id != node.id);
        let at = self.nodes.partition_point(|known| known.id < node.id);
        self.nodes.insert(at, node);
    }
}

fn parts(conf_state: &ConfState) -> [&[RaftId]; 4] {
    [
        conf_state.get_voters(),
        conf_state.get_learners(),
        conf_state.get_voters_outgoing(),
        conf_state.get_learners_next(),
    ]
}

/// Returns the nodes in each part of a configuration.
pub(crate) fn roles(conf_state: &ConfState) -> Roles {
    parts(conf_state).map(|part| part.iter().copied().collect())
}

/// Returns whether a node is in any part of a configuration.
pub(crate) fn contains(conf_state: &ConfState, id: impl Into<NodeId>) -> bool {
    let id = id.into();
    parts(conf_state).iter().any(|part| part.contains(&id.0))
}

/// Returns whether a change has a part of this kind for a node.
pub(crate) fn changes(change: &ConfChangeV2, id: NodeId, kind: ConfChangeType) -> bool {
    let mut parts = change.get_changes().iter();
    parts.any(|part| part.node_id == id.0 && part.get_change_type() == kind)
}

/// Returns raft's form of a change, and the nodes that it adds. Several parts become one joint
/// change.
pub(crate) fn encode_changes(changes: Vec<MemberChange>) -> (ConfChangeV2, Vec<NodeInfo>) {
    let mut joint = ConfChangeV2::default();
    let mut nodes = Vec::new();
    for change in changes {
        let (kind, id, node) = match change {
            MemberChange::Learner(node) => (ConfChangeType::AddLearnerNode, node.id, Some(node)),
            MemberChange::Voter(node) => (ConfChangeType::AddNode, node.id, Some(node)),
            MemberChange::Promote(id) => (ConfChangeType::AddNode, id, None),
            MemberChange::Remove(id) => (ConfChangeType::RemoveNode, id, None),
        };

        let mut single = ConfChangeSingle::default();
        single.set_change_type(kind);
        single.node_id = id.0;
        joint.mut_changes().push(single);
        nodes.extend(node);
    }
    (joint, nodes)
}

/// Returns the configuration change in an entry with its context.
pub(crate) fn decode_change(entry: &Entry) -> Result<Option<(ConfChangeV2, ChangeContext)>> {
    if entry.get_entry_type() == EntryType::EntryNormal {
        return Ok(None);
    }

    // The driver proposes only `ConfChangeV2`, never the older `ConfChange`.
    let change =
        ConfChangeV2::from_bytes(&entry.data).map_err(|e| Error::format("membership change", e))?;
    let context = decode("membership change", &entry.context)?;
    Ok(Some((change, context)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER_ID: [u8; 16] = [7; 16];

    fn conf_change(parts: &[(ConfChangeType, u64)]) -> ConfChangeV2 {
        let mut change = ConfChangeV2::default();
        for (kind, id) in parts {
            let mut single = ConfChangeSingle::default();
            single.set_change_type(*kind);
            single.node_id = *id;
            change.mut_changes().push(single);
        }
        change
    }

    /// Describes node `id`, whose store id repeats the byte `store`.
    fn node(id: u64, store: u8) -> NodeInfo {
        NodeInfo {
            id: NodeId(id),
            address: format!("node-{id}"),
            store_id: vec![store; 16],
            ..NodeInfo::default()
        }
    }

    fn adding<const N: usize>(nodes: [NodeInfo; N]) -> ChangeContext {
        ChangeContext {
            nodes: nodes.into(),
            ..ChangeContext::default()
        }
    }

    const VOTER: ConfChangeType = ConfChangeType::AddNode;
    const LEARNER: ConfChangeType = ConfChangeType::AddLearnerNode;
    const REMOVED: ConfChangeType = ConfChangeType::RemoveNode;

    #[test]
    fn changes_of_later_versions_are_refused() {
        // These bytes are protobuf. 0x08 begins an enum, in which 2 is a known value and 99 is not.
        // 0x12 and a length begin a part of the change.
        let unknown_transition = [0x08, 99];
        let unknown_change_type = [0x12, 2, 0x08, 99];
        let both_known = [0x08, 2, 0x12, 2, 0x08, 2];

        assert!(ConfChangeV2::from_bytes(&unknown_transition).is_err());
        assert!(ConfChangeV2::from_bytes(&unknown_change_type).is_err());
        assert!(ConfChangeV2::from_bytes(&both_known).is_ok());
    }

    #[test]
    fn node_id_is_assigned_once() {
        let mut membership = Membership::new(CLUSTER_ID, [node(1, 1), node(2, 2)]);
        assert_eq!(membership.next_id(), 3);

        // The new configuration lacks node 2.
        membership.follow(&ConfState::from((vec![1], vec![])), adding([]));
        assert!(membership.is_retired(2));
        assert_eq!(membership.next_id(), 3);
        let refused = membership.check(&conf_change(&[(LEARNER, 2)]), &[node(2, 2)]);
        assert_eq!(refused, Err(MembershipError::RetiredId(NodeId(2))));
    }

    /// The ids 0 and above `ID_MAX` are invalid. A cluster with the highest valid id can still
    /// assign a next one.
    #[test]
    fn check_refuses_id_without_successor() {
        let mut membership = Membership::new(CLUSTER_ID, [node(1, 1)]);
        for id in [0, ID_MAX + 1, u64::MAX] {
            let refused = membership.check(&conf_change(&[(LEARNER, id)]), &[node(id, 2)]);
            assert_eq!(refused, Err(MembershipError::InvalidId(NodeId(id))));
        }

        let highest = conf_change(&[(LEARNER, ID_MAX)]);
        membership.check(&highest, &[node(ID_MAX, 2)]).unwrap();
        let conf_state = ConfState::from((vec![1], vec![ID_MAX]));
        membership.follow(&conf_state, adding([node(ID_MAX, 2)]));
        assert_eq!(membership.next_id(), NodeId(ID_MAX).number().0 + 1);
    }

    #[test]
    fn member_changes_address_but_not_store() {
        let mut membership = Membership::new(CLUSTER_ID, [node(1, 1), node(2, 2)]);
        let same = conf_change(&[(VOTER, 2)]);
        let refused = membership.check(&same, &[node(2, 9)]);
        assert_eq!(refused, Err(MembershipError::StoreMismatch(NodeId(2))));

        let mut moved = node(2, 2);
        moved.address = "elsewhere".to_owned();
        membership.check(&same, &[moved.clone()]).unwrap();
        membership.follow(
            &ConfState::from((vec![1, 2], vec![])),
            adding([moved.clone()]),
        );
        assert_eq!(membership.node(2), Some(&moved));
    }

    /// Regression: an entry that fitted into no packet was sent again indefinitely, which stopped
    /// the cluster.
    #[test]
    fn check_refuses_change_that_exceeds_a_packet() {
        let membership = Membership::new(CLUSTER_ID, [node(1, 1)]);
        let mut large_context = node(2, 2);
        large_context.context = vec![0; CONTEXT_BYTES_MAX + 1];
        let mut long_address = node(2, 2);
        long_address.address = "x".repeat(ADDRESS_BYTES_MAX + 1);
        let full = Membership::new(CLUSTER_ID, (1..=NODES_MAX as u64).map(|id| node(id, 1)));
        let many = (2..=CHANGES_MAX as u64 + 2).map(|id| node(id, 2));

        for (membership, added) in [
            (&membership, vec![large_context]),
            (&membership, vec![long_address]),
            (&membership, many.collect()),
            (&full, vec![node(full.next_id().0, 2)]),
        ] {
            let parts: Vec<_> = added.iter().map(|node| (LEARNER, node.id.0)).collect();
            let refused = membership.check(&conf_change(&parts), &added);
            assert_eq!(refused, Err(MembershipError::TooLarge));
        }
    }

    /// Regression: nodes that a change described without adding them were accepted unchecked, so
    /// any change could replace a member's store.
    #[test]
    fn check_refuses_nodes_that_the_change_does_not_add() {
        let membership = Membership::new(CLUSTER_ID, [node(1, 1), node(2, 2)]);
        for (parts, added, refused) in [
            (vec![(LEARNER, 3)], vec![node(3, 3), node(2, 9)], 2),
            (vec![(REMOVED, 2)], vec![node(2, 9)], 2),
            (vec![(VOTER, 2)], vec![node(2, 2), node(2, 9)], 2),
            (vec![], vec![node(1, 9)], 1),
        ] {
            let found = membership.check(&conf_change(&parts), &added);
            assert_eq!(found, Err(MembershipError::UnexpectedNode(NodeId(refused))));
        }

        let unknown = membership.check(&conf_change(&[(LEARNER, 3)]), &[]);
        assert_eq!(unknown, Err(MembershipError::UnknownNode(NodeId(3))));

        let replaced = conf_change(&[(REMOVED, 2), (LEARNER, 3)]);
        membership.check(&replaced, &[node(3, 3)]).unwrap();
    }
}
