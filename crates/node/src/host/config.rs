//! The options of a host.

use crate::error::{Error, Result};
use crate::options::NodeConfig;

/// The configuration of a [`Host`](super::Host). Begin with [`new`](Self::new), and then change its
/// fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HostConfig {
    /// The options of each node. The host replaces the id in them by that of the node.
    pub node: NodeConfig,
    /// The bytes of applied entries that all logs keep together; the default is 512 MiB, and any
    /// value is valid. Beyond it, the longest logs are compacted at the next tick, although they are
    /// within [`NodeConfig::kept_bytes`]. A busy group can thus use the share of idle ones.
    ///
    /// As that option describes, a log may still grow for a follower that catches up, and up to
    /// twice the size of a state whose compactions need snapshots.
    pub kept_bytes: u64,
    /// The most groups that write or send a snapshot at once; the default is 4, and the minimum 1.
    /// The others wait, and get their turns in order. It also limits the snapshots for whose syncs
    /// one call of [`handle_readies`](super::Host::handle_readies) blocks, apart from received ones.
    pub snapshots_max: usize,
}

impl HostConfig {
    /// Returns the defaults for the [cluster](NodeConfig::cluster) with this name.
    pub fn new(cluster: impl Into<String>) -> Self {
        let any_id = 1;
        HostConfig {
            node: NodeConfig::new(cluster, any_id),
            kept_bytes: 512 << 20,
            snapshots_max: 4,
        }
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.snapshots_max == 0 {
            let reason = "with 0, no member could join or compact; pass at least 1";
            return Err(Error::invalid("snapshots_max", reason));
        }

        let any_id = 1;
        self.of_node(any_id).check()
    }

    pub(super) fn of_node(&self, id: u64) -> NodeConfig {
        let mut config = self.node.clone();
        config.raft.id = id;
        config
    }
}
