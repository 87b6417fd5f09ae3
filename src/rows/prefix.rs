//! The keys of one group in a column family that groups share.
//!
//! ```text
//! | id of the group: 8, big-endian | key of the application |
//! ```
//!
//! All prefixes have the same length, so no key belongs to two groups.

use super::changes::{RowBuffer, RowChange};
use super::ranges::KeyRange;

/// The first bytes of each key of a group.
#[derive(Clone, Copy)]
pub(crate) struct Prefix {
    group: u64,
}

impl Prefix {
    pub(crate) const LEN: usize = size_of::<u64>();

    pub(crate) fn of(group: u64) -> Self {
        Prefix { group }
    }

    /// Returns the stored form of a key.
    pub(crate) fn key(self, key: &[u8]) -> Vec<u8> {
        [&self.group.to_be_bytes(), key].concat()
    }

    /// Returns the stored form of a range. One without an end reaches to the next group.
    pub(crate) fn range(self, keys: &KeyRange) -> KeyRange {
        let end = match &keys.end {
            Some(end) => Some(self.key(end)),
            None => (self.group.checked_add(1)).map(|next| Prefix::of(next).key(&[])),
        };
        let start = self.key(&keys.start);
        KeyRange { start, end }
    }

    /// Returns the range of all stored keys of the group.
    pub(crate) fn all_keys(self) -> KeyRange {
        self.range(&KeyRange::new(..))
    }

    /// Gives the keys of a change their stored form.
    pub(crate) fn add_to(self, change: &mut RowChange) {
        match change {
            RowChange::Put { key, .. } | RowChange::Delete { key } => *key = self.key(key),
            RowChange::DeleteRange(range) => *range = self.range(range),
            RowChange::PutAll(buffer) => {
                let mut prefixed = RowBuffer::with_capacity(buffer.memtable_bytes());
                for (key, value) in buffer.rows() {
                    prefixed.push(&self.key(key), value);
                }
                *buffer = prefixed;
            }
        }
    }

    /// Returns a stored key without its prefix.
    pub(crate) fn strip(key: &[u8]) -> &[u8] {
        key.get(Prefix::LEN..).unwrap_or_default()
    }
}
