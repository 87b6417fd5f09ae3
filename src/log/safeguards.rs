//! The facts about a group's node by which the store refuses a start or a write that would lose
//! data. Does no I/O.
//!
//! A guard acts only on what a caller has [declared](Declaration), or on what the store itself has
//! written. It never decides by a user's bytes, and a read changes nothing.

use crate::error::Error;
use crate::format::record::{AppliedConfState, ConfState, Owner};

/// A statement of a caller about its group.
#[derive(Clone, Copy)]
pub(crate) enum Declaration {
    /// `start_node` has started this node.
    Start(StartedNode),
    /// Whether each installed snapshot is an export that has to be imported.
    RequiresImports(bool),
    /// An import has begun while the snapshot with this index was stored.
    ImportBegins(u64),
    /// That import is complete.
    ImportEnds(u64),
}

/// The facts that are stored with the applied index. A release that does not know one of them drops
/// it when it writes that record, so no fact can outlive a change of the members.
///
/// Invariants:
/// 1. A started node that is a stored member is the `owner`. Any other node takes the place of no
///    earlier owner, so a start under a mistyped id does not lock the right one out.
/// 2. The `owner` reaches the WAL before any vote of its node, and therefore needs no sync.
/// 3. `import` concerns the stored snapshot, and ends with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Safeguards {
    /// The node whose votes the group holds.
    pub owner: Option<Owner>,
    /// Whether the last started node has kept its data in another database.
    pub has_external_data: bool,
    pub requires_imports: bool,
    /// `None` while the rows are at the applied index.
    pub import: Option<Import>,
}

/// The reason why a group's rows are not at its applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Import {
    /// The import of the stored snapshot is missing or incomplete.
    Missing,
    /// The import is complete, and has taken the rows back behind the applied index.
    Behind,
}

/// A node that `start_node` has started in this process.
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
    /// Reads the facts of a group whose stored snapshot has this index, or 0 without one.
    pub(crate) fn decode(record: &AppliedConfState, snapshot_index: u64) -> Self {
        // An earlier release can delete or replace the snapshot, and leave the mark of its import.
        let import = if record.unimported_snapshot != Some(snapshot_index) {
            None
        } else if record.is_import_behind {
            Some(Import::Behind)
        } else {
            Some(Import::Missing)
        };

        Safeguards {
            owner: record.owner,
            has_external_data: record.has_external_data,
            requires_imports: record.requires_imports,
            import,
        }
    }

    /// Returns a record that has only these facts.
    pub(crate) fn encode(&self, snapshot_index: u64) -> AppliedConfState {
        AppliedConfState {
            owner: self.owner,
            has_external_data: self.has_external_data,
            requires_imports: self.requires_imports,
            unimported_snapshot: self.import.map(|_| snapshot_index),
            is_import_behind: self.import == Some(Import::Behind),
            ..AppliedConfState::default()
        }
    }

    /// Copies the facts of the started node to the stored fields, for a write that leaves the group
    /// with these `members` (invariant 1).
    pub(crate) fn record_started_node(&mut self, node: StartedNode, members: &ConfState) {
        self.has_external_data = node.data == DataPlace::External;

        // A joining node can vote before it learns the members.
        let is_first_of_empty_group = self.owner.is_none() && members.voters.is_empty();
        if members.contains(node.identity.node) || is_first_of_empty_group {
            self.owner = Some(node.identity);
        }
    }
}

impl Import {
    /// Returns the error for the use of the rows. `index` is that of the stored snapshot.
    pub(crate) fn refusal(self, index: u64) -> Error {
        let reason = match self {
            Import::Missing => format!(
                "the rows of the snapshot at index {index} are not imported; pass the result of \
                 open_snapshot to OwnedFamilies::import first, or call require_imports(false) if \
                 you restore them in another way"
            ),
            Import::Behind => format!(
                "an import has taken the rows back to the snapshot at index {index}; call \
                 start_node, which applies the later entries again"
            ),
        };
        Error::invalid("state", reason)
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
