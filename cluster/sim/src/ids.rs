//! The relation between nodes and hosts.

use raft_rocks_driver::NodeId;

/// Returns the host of a node. All nodes of a host have its number.
pub fn host_of(id: impl Into<NodeId>) -> u64 {
    id.into().number().0
}
