//! Entries of running nodes for groups whose own copies are corrupt.

use std::collections::BTreeMap;

use raft_rocks::repair::SuppliedEntries;

/// The entries that repair a group.
pub struct Supply {
    pub entries: Vec<SuppliedEntries>,
    /// The text of this step in the plan.
    pub description: String,
}

/// The supplies by group.
pub type Supplies = BTreeMap<u64, Supply>;
