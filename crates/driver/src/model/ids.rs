//! The ids of groups and nodes.

use std::collections::BTreeMap;

/// Identifies a group within a store, and in packets. A group has the same id on all its hosts.
pub type GroupId = u64;

/// Identifies a member of one group and its store, forever; a host may have another id in each group. It is
/// never 0, which raft-rs, packets and `member.toml` use for none.
///
/// A node that returns with a new store keeps its [number](node_number) and gets a later generation:
/// the id is `generation * 1_000_000_000 + number`, so that operators can read both.
pub type NodeId = u64;

/// The difference between the ids of two consecutive generations.
pub(crate) const GENERATION: u64 = 1_000_000_000;

/// Returns the number that a node keeps when it replaces a lost store. Certificates contain it.
pub fn node_number(id: NodeId) -> u64 {
    id % GENERATION
}

/// Returns the commit zone of a node. A replacement has that of its number.
pub(crate) fn zone_of(zones: &BTreeMap<NodeId, u64>, id: NodeId) -> Option<&u64> {
    zones.get(&id).or_else(|| zones.get(&node_number(id)))
}
