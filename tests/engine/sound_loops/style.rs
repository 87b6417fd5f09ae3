//! The choices that the documents leave to the author of a loop.

use fastrand::Rng;

/// The column family of the rows. The state is the concatenation of their values.
pub const FAMILY: &str = "state";

/// The place of the data, which also determines the form of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Memory,
    /// Rows in the store. A snapshot has the bare state.
    Rows,
    /// Rows in the store. A snapshot has their export between a header and a trailer.
    Exports {
        header: &'static [u8],
        trailer: &'static [u8],
    },
    External,
}

/// The choices on which all nodes of a cluster agree.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    pub place: Place,
    pub rejects_changes: bool,
}

impl Protocol {
    /// Consecutive seeds take the places in turn, so that a few of them cover all.
    pub fn choose(seed: u64, rng: &mut Rng) -> Protocol {
        let exports = Place::Exports {
            header: [&b""[..], b"version 1", b"RRROWS"][rng.usize(..3)],
            trailer: [&b""[..], b"end"][rng.usize(..2)],
        };
        let places = [Place::Memory, Place::Rows, exports, Place::External];
        Protocol {
            place: places[(seed % 4) as usize],
            rejects_changes: rng.u8(..3) == 0,
        }
    }
}

/// The choices of one node.
#[derive(Clone, Copy, Debug)]
pub struct Style {
    pub applies_before_write: bool,
    /// Whether changes go to `RawNode::apply_conf_change` instead of the store's function.
    pub applies_changes_itself: bool,
    /// Whether a state in memory records its applied index, although it gains nothing from that.
    pub records_index_of_memory: bool,
    pub requires_imports: bool,
    /// Whether each start imports the stored snapshot, even if the rows are newer.
    pub always_imports: bool,
    pub has_producer: bool,
    pub has_snapshot_files: bool,
}

impl Style {
    pub fn choose(place: Place, rng: &mut Rng) -> Style {
        let has_exports = matches!(place, Place::Exports { .. });
        let always_imports = has_exports && rng.u8(..3) == 0;
        let starts_from_snapshot = always_imports || place == Place::Memory;
        Style {
            applies_before_write: rng.bool(),
            applies_changes_itself: rng.bool(),
            records_index_of_memory: rng.bool(),
            requires_imports: has_exports && rng.bool(),
            always_imports,
            has_producer: !starts_from_snapshot && rng.bool(),
            has_snapshot_files: rng.u8(..4) == 0,
        }
    }
}
