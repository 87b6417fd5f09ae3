//! The facts about a group's node by which the store refuses a start or a write that would lose
//! data. Does no I/O.
//!
//! A guard acts only on what a caller has [declared](Declaration), or on what the store itself has
//! written. It never decides by a user's bytes, and a read changes nothing.

use crate::error::Error;
use crate::format::record::{AppliedConfState, Owner};

/// A statement of a caller about its group.
#[derive(Clone, Copy)]
pub(crate) enum Declaration {
    /// This node has been admitted. It becomes the owner once the group names it.
    Guest(Owner),
    /// This node has been admitted, and is the owner from now on.
    Owner(Owner),
    /// The node keeps its data in this place.
    Data(DataPlace),
    /// `start_node` has created the `RawNode`.
    Start,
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
/// 1. An admitted node is the `owner` from the first write that names it as a member, or from its
///    first vote in a group without members. Until then it takes the place of no earlier owner, so
///    a start under a mistyped id does not lock the right one out.
/// 2. The `owner` reaches the WAL before any vote of its node, and therefore needs no sync.
/// 3. `import` concerns the stored snapshot, and ends with it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Safeguards {
    /// The node whose votes the group holds, and the store in which it last ran.
    pub owner: Option<Owner>,
    /// The place of the last started node's data.
    pub data: Option<DataPlace>,
    pub requires_imports: bool,
    /// `None` while the rows are at the applied index.
    pub import: Option<Import>,
}

/// The reason why a group's rows are not at its applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Import {
    /// An import is incomplete, or that of the stored snapshot is missing.
    Missing,
    /// The import is complete, and has taken the rows back behind the applied index.
    Behind,
}

/// The place of a state machine's data. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataPlace {
    /// In memory.
    Memory = 1,
    /// In the store.
    Store = 2,
    /// In another database.
    External = 3,
    /// Outside the store, as are its snapshots. A stored one only marks the start of the log.
    OtherLibrary = 4,
}

impl DataPlace {
    /// Returns the place in a record. The first release of format 8 knows only external data.
    pub(crate) fn decode(record: &AppliedConfState) -> Option<Self> {
        use DataPlace::{External, Memory, OtherLibrary, Store};

        let mut places = [Memory, Store, External, OtherLibrary].into_iter();
        let numbered = places.find(|place| *place as u32 == record.data_place);
        numbered.or(record.has_external_data.then_some(External))
    }

    pub(crate) fn is_external(self) -> bool {
        matches!(self, DataPlace::External | DataPlace::OtherLibrary)
    }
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
            owner: record.owner.or(record.unnamed_owner),
            data: DataPlace::decode(record),
            requires_imports: record.requires_imports,
            import,
        }
    }

    /// Returns a record that has only these facts.
    pub(crate) fn encode(&self, snapshot_index: u64) -> AppliedConfState {
        AppliedConfState {
            owner: self.owner.filter(|owner| owner.id().is_some()),
            unnamed_owner: self.owner.filter(|owner| owner.id().is_none()),
            has_external_data: self.data.is_some_and(DataPlace::is_external),
            data_place: self.data.map_or(0, |place| place as u32),
            requires_imports: self.requires_imports,
            unimported_snapshot: self.import.map(|_| snapshot_index),
            is_import_behind: self.import == Some(Import::Behind),
            ..AppliedConfState::default()
        }
    }
}

impl Import {
    /// Returns the error for the use of the rows. `index` is that of the stored snapshot.
    pub(crate) fn refusal(self, index: u64) -> Error {
        let reason = match self {
            Import::Missing => format!(
                "the rows for index {index} are not imported; pass their export, such as the \
                 result of open_snapshot, to OwnedFamilies::import first, or call \
                 require_imports(false) if you restore them in another way"
            ),
            Import::Behind => format!(
                "an import has taken the rows back to the snapshot at index {index}; call \
                 start_node, which applies the later entries again; or, if the export was of \
                 another index, call require_imports(false) and record that index"
            ),
        };
        Error::invalid("state", reason)
    }
}
