//! The decision whether a node may start on a group. Does no I/O.
//!
//! | the starting node | its start |
//! |---|---|
//! | has another id than the owner, and cannot become a member | starts |
//! | has another id than the owner, and is or can become a member | is refused |
//! | is the only member | starts |
//! | any other | starts only on the [original](Provenance::Original) store |

use std::collections::BTreeSet;

use raft::eraftpb::Entry;

use super::conf_changes::added_ids;
use super::group_state::GroupState;
use crate::db::Incarnation;
use crate::error::{Error, Provenance, Result};
use crate::format::record::{ConfState, Owner};

/// The node for which a driver asks to be [admitted](crate::RaftMachineStorage::admit).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartingNode {
    /// A node of raft-rs with this id, under the rules of
    /// [`start_node`](crate::RaftMachineStorage::start_node).
    Id(u64),
    /// A node of raft-rs whose driver has stored a node id and the store id at its first start.
    ///
    /// It starts only under these two ids, even if it is the only member or its handle is
    /// [unchecked](crate::RaftMachineStorage::with_unchecked_node_id). They take precedence over
    /// the group's own record, which a store of an earlier release lacks.
    Restart {
        /// The id under which the node starts now.
        id: u64,
        /// The id of its first start.
        first_id: u64,
        /// The [store id](crate::RaftStore::store_id) at its first start.
        first_store_id: [u8; 16],
    },
    /// A node of another Raft library. The store knows neither its id nor its members, so it starts
    /// on no copy, and on no group of raft-rs. Its state and its snapshots are outside the store.
    OtherLibrary,
}

impl StartingNode {
    pub(crate) fn id(self) -> Option<u64> {
        match self {
            StartingNode::Id(id) | StartingNode::Restart { id, .. } => Some(id),
            StartingNode::OtherLibrary => None,
        }
    }
}

/// The ids that are or can become members of a group.
pub(crate) struct Members {
    /// The members at the applied index, and the ids that later changes in the log add.
    present: BTreeSet<u64>,
    /// The members at an earlier index from which the node starts, and those added since.
    past: BTreeSet<u64>,
    /// Whether the group has voted before it knew any member, so that each id may be one.
    are_unknown: bool,
}

impl Members {
    /// Returns the members of a group whose unapplied configuration changes are `changes`.
    pub(crate) fn of(state: &GroupState, changes: &[Entry]) -> Self {
        let added = changes.iter().flat_map(added_ids);
        let has_voted = state.hard_state.vote != raft::INVALID_ID;
        Members {
            present: state.conf_state.ids().chain(added).collect(),
            past: BTreeSet::new(),
            are_unknown: state.conf_state.voters.is_empty() && has_voted,
        }
    }

    /// Adds the `members` at a start before the applied index, and the `changes` since.
    pub(crate) fn add_past(&mut self, members: &ConfState, changes: &[Entry]) {
        self.past.extend(members.ids());
        self.past.extend(changes.iter().flat_map(added_ids));
    }

    pub(crate) fn may_include(&self, id: u64) -> bool {
        self.are_unknown || self.present.contains(&id) || self.past.contains(&id)
    }

    fn are_only(&self, id: u64) -> bool {
        !self.are_unknown && self.present.iter().eq([&id])
    }
}

/// Refuses a node that could vote twice in a term if it started on the group of this `owner`.
pub(crate) fn decide(
    starting: StartingNode,
    mut owner: Option<Owner>,
    members: &Members,
    store: &Incarnation,
) -> Result<()> {
    let id = match starting {
        StartingNode::OtherLibrary => {
            return match owner.and_then(Owner::id) {
                Some(owner_id) => Err(store_of_raft_rs(owner_id)),
                None => store.check(store.provenance(owner)),
            };
        }
        StartingNode::Id(id) => {
            let is_owner = owner.and_then(Owner::id) == Some(id);
            if !is_owner && !members.may_include(id) {
                return Ok(());
            }
            id
        }
        StartingNode::Restart {
            id,
            first_id,
            first_store_id,
        } => {
            if first_store_id != store.store_id {
                return store.check(Provenance::Restored);
            }
            let directory = owner.and_then(|owner| owner.directory);
            owner = Some(Owner::new(first_id, first_store_id, directory));
            id
        }
    };

    match owner.and_then(Owner::id) {
        Some(owner_id) if owner_id != id => Err(store_of_other_node(starting, id, owner_id)),
        _ if members.are_only(id) => Ok(()),
        _ => store.check(store.provenance(owner)),
    }
}

fn store_of_other_node(starting: StartingNode, id: u64, owner: u64) -> Error {
    let mut reason = format!(
        "the store belongs to node {owner}, and lacks the votes of node {id}; correct the id or the \
         directory, or start a new node on an empty store"
    );
    if starting == StartingNode::Id(id) {
        reason +=
            "; if an earlier start had the wrong id, start once through with_unchecked_node_id";
    }
    Error::invalid("id", reason)
}

fn store_of_raft_rs(owner: u64) -> Error {
    let reason = format!(
        "the group belongs to node {owner} of raft-rs; correct the directory or the group, or \
         begin with an empty one"
    );
    Error::invalid("storage", reason)
}
