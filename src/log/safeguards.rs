//! The facts about a group's node by which the store refuses a start or a write that would lose
//! data. Does no I/O.

use crate::error::{Error, Result};
use crate::format::record::{ConfState, Owner};

/// The node that runs on a group, and the condition of its data.
///
/// All fields but `started_node` are stored with the applied index. A release that does not know
/// them drops them when it writes that record, so they cannot outlive a change of the members.
///
/// Invariants:
/// 1. A started node that is a stored member is the `owner`. Any other node takes the place of no
///    earlier owner, so a start under a mistyped id does not lock the right one out.
/// 2. The `owner` reaches the WAL before any vote of its node, and therefore needs no sync.
/// 3. `unimported_snapshot` is `None`, or the index of the stored snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Safeguards {
    /// The node whose votes the group holds.
    pub owner: Option<Owner>,
    /// Whether the last started node has kept its data in another database.
    pub has_external_data: bool,
    /// The index of a snapshot whose rows have not been imported completely.
    pub unimported_snapshot: Option<u64>,
    /// The last node that `start_node` has started in this process.
    pub started_node: Option<StartedNode>,
}

/// A node that `start_node` has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StartedNode {
    pub identity: Owner,
    pub data: DataPlace,
}

/// The place of a state machine's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataPlace {
    Memory,
    Store,
    External,
}

impl Safeguards {
    /// Refuses to let a running node continue on rows that lack their import.
    pub(crate) fn check_rows_are_usable(&self) -> Result<()> {
        match (self.started_node, self.unimported_snapshot) {
            (Some(node), Some(index)) if node.data == DataPlace::Store => {
                Err(missing_import(index))
            }
            _ => Ok(()),
        }
    }

    /// Copies the facts of the started node to the stored fields, for a write that leaves the group
    /// with these `members` (invariant 1).
    pub(crate) fn record_started_node(&mut self, members: &ConfState) {
        let Some(node) = self.started_node else {
            return;
        };
        self.has_external_data = node.data == DataPlace::External;

        // A joining node can vote before it learns the members.
        let is_first_of_empty_group = self.owner.is_none() && members.voters.is_empty();
        if members.contains(node.identity.node) || is_first_of_empty_group {
            self.owner = Some(node.identity);
        }
    }
}

/// Returns the error for the start of the node `id` on a group that has the votes of `owner`.
pub(crate) fn store_of_other_node(id: u64, owner: u64) -> Error {
    let reason = format!(
        "the store belongs to node {owner}, and lacks the votes of node {id}; correct the id or the \
         directory, or start a new node on an empty store; if an earlier start had the wrong id, \
         start once through with_unchecked_node_id"
    );
    Error::invalid("id", reason)
}

/// Returns the error for the start of the node `id` on its own backup.
pub(crate) fn restored_store(id: u64) -> Error {
    let reason = format!(
        "the store is a restored copy, and lacks the later votes and entries of node {id}; start it \
         under an id that the group has never had, or pass its state to bootstrap for a new group"
    );
    Error::invalid("id", reason)
}

/// Returns the error for the use of rows that are not those of the snapshot at `index`.
pub(crate) fn missing_import(index: u64) -> Error {
    let reason = format!(
        "the rows of the snapshot at index {index} are not imported; pass the result of \
         open_snapshot to OwnedFamilies::import first"
    );
    Error::invalid("state", reason)
}
