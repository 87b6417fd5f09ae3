//! Encoding of entries and hard states as raft's messages, for all contenders but raft-rocks.

use anyhow::Result;
use protobuf::Message as _;
use raft_engine::MessageExt;
use raft_rocks::raft::eraftpb::{Entry, HardState};

/// Tells `raft-engine` the index of an entry.
pub struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// Encodes an entry to the end of `bytes`.
pub fn encode(entry: &Entry, bytes: &mut Vec<u8>) -> Result<()> {
    Ok(entry.write_to_vec(bytes)?)
}

/// Decodes an entry.
pub fn decode(bytes: &[u8]) -> Result<Entry> {
    Ok(Entry::parse_from_bytes(bytes)?)
}

/// Encodes a hard state.
pub fn encode_hard_state(hard_state: &HardState) -> Result<Vec<u8>> {
    Ok(hard_state.write_to_bytes()?)
}
