//! The state that a node reports to the others, in addition to raft's messages.

use serde::{Deserialize, Serialize};

/// The state of a packet's sender. It has no effect on a vote or a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The applied index of its machine, or 0 until the machine has restored the stored snapshot.
    pub applied: u64,
    /// The number of leaders on its host.
    pub host_leaders: u64,
    /// On a leader, the last entry that all live followers have, unless they need a snapshot
    /// anyway.
    pub replicated: u64,
    pub is_disk_full: bool,
    pub is_disk_stalled: bool,
}
