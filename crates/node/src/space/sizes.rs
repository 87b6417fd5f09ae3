//! The sizes of entries, as [`check_space`](raft_rocks::RaftStore::check_space) wants them counted.

use raft::eraftpb::{Entry, EntryType};

/// The bytes that an entry takes in the store, in addition to its data and its context.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 80;

/// The most bytes of empty entries and configuration changes that the store never refuses.
const EXEMPT_BYTES_MAX: usize = 4 << 10;

/// Returns an upper bound of the bytes that these entries take in a write.
///
/// It uses the documented overhead. The store's own count is private, and follows its encoding.
pub(crate) fn entries_len(entries: &[Entry]) -> usize {
    let len = |entry: &Entry| entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES;
    entries.iter().map(len).sum()
}

/// Returns whether the store checks the disk space for these entries. The empty entry of a new
/// leader and configuration changes are exempt, so that a full node can still elect and be removed.
pub(super) fn are_bulk(entries: &[Entry]) -> bool {
    let is_command =
        |entry: &Entry| !entry.data.is_empty() && entry.get_entry_type() == EntryType::EntryNormal;
    entries.iter().any(is_command) || entries_len(entries) > EXEMPT_BYTES_MAX
}
