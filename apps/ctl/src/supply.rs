//! Entries of running nodes for groups whose own copies are corrupt.

use std::collections::BTreeMap;

use raft_rocks::internal::SuppliedEntries;

/// The entries that repair a group.
pub struct Supply {
    pub entries: Vec<SuppliedEntries>,
    pub what: String,
}

/// The supplies by group.
pub type Supplies = BTreeMap<u64, Supply>;
