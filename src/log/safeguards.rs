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
    pub has_external_data: bool,
}

impl Safeguards {
    /// Refuses a node that could vote twice in a term if it started on this group, whose stored
    /// configuration is `members`.
    pub(crate) fn check_identity(&self, starting: Owner, members: &ConfState) -> Result<()> {
        let Some(owner) = self.owner else {
            return Ok(());
        };
        let id = starting.node;

        if id != owner.node && members.contains(id) {
            let reason = format!(
                "the store belongs to node {}, and lacks the votes of the member {id}; correct the \
                 id or the directory; a new node starts on a copy before it is added, or on an \
                 empty store",
                owner.node
            );
            return Err(Error::invalid("id", reason));
        }

        let is_restored = id == owner.node && starting != owner;
        let is_only_member = members.contains(id) && members.ids().all(|member| member == id);
        if is_restored && !is_only_member {
            let reason = format!(
                "the store is a restored copy, and lacks the later votes and entries of node {id}; \
                 start it under an id that the group has never had, or pass its state to bootstrap \
                 for a new group"
            );
            return Err(Error::invalid("id", reason));
        }
        Ok(())
    }

    /// Copies the facts of the started node to the stored fields, for a write that leaves the group
    /// with these `members` (invariant 1).
    pub(crate) fn record_started_node(&mut self, members: &ConfState) {
        let Some(node) = self.started_node else {
            return;
        };
        self.has_external_data = node.has_external_data;

        // A joining node can vote before it learns the members.
        let is_first_of_empty_group = self.owner.is_none() && members.voters.is_empty();
        if members.contains(node.identity.node) || is_first_of_empty_group {
            self.owner = Some(node.identity);
        }
    }
}
