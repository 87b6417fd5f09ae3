//! The commands of clients. The state is a string of bytes, which a command replaces or extends.

use std::sync::LazyLock;

use fastrand::Rng;
use raft_rocks::{RaftMachineStorage, SnapshotReference};
use raft_rocks_testkit::{scratch, small_files};

use super::style::FAMILY;

const REPLACE: u8 = b'=';
const EXTEND: u8 = b'+';

/// A valid export of a row in the family of the nodes.
static EXPORT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let dir = scratch().unwrap();
    let options = small_files().with_column_families([FAMILY]);
    let storage = RaftMachineStorage::create(&dir, options).unwrap();
    storage.batch().put(FAMILY, "key", "value").write().unwrap();

    let mut export = Vec::new();
    let reader = storage.store().pinned_reader();
    reader.export(&[FAMILY], &mut export).unwrap();
    export
});

pub enum Command<'a> {
    Replace(&'a [u8]),
    Extend(&'a [u8]),
}

impl Command<'_> {
    /// Returns `None` for the empty entry of a new leader.
    pub fn decode(data: &[u8]) -> Option<Command<'_>> {
        match data.split_first()? {
            (&REPLACE, value) => Some(Command::Replace(value)),
            (_, value) => Some(Command::Extend(value)),
        }
    }

    pub fn apply_to(&self, state: &mut Vec<u8>) {
        match self {
            Command::Replace(value) => *state = value.to_vec(),
            Command::Extend(value) => state.extend_from_slice(value),
        }
    }
}

/// Returns an encoded command that will get about this index and term.
pub fn command(rng: &mut Rng, index: u64, term: u64) -> Vec<u8> {
    match rng.bool() {
        true => [vec![REPLACE], value(rng, index, term)].concat(),
        false => vec![EXTEND, rng.u8(..)],
    }
}

/// Returns a state, which often looks like data of the store itself.
pub fn value(rng: &mut Rng, index: u64, term: u64) -> Vec<u8> {
    // A received reference to its own snapshot needs a staged file, so each has a field of 0.
    let reference = |index, term| SnapshotReference {
        index,
        term,
        data_bytes: 5,
        data_crc: 7,
    };

    match rng.u8(..8) {
        0 => Vec::new(),
        1 => b"RRROWS is my value".to_vec(),
        2 | 3 => EXPORT.clone(),
        4 => EXPORT[..rng.usize(..EXPORT.len())].to_vec(),
        5 => reference(index, 0).to_bytes(),
        6 => reference(0, term).to_bytes(),
        _ => (0..rng.u8(1..40)).map(|_| rng.u8(..)).collect(),
    }
}
