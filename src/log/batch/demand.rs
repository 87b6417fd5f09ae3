//! The queue capacity and the disk space that a write needs, known before its group is locked.

use raft::eraftpb::{Entry, EntryType};

use super::request::{RareParts, Write};
use crate::commit::demand::Demand;
use crate::db::BulkWrite;
use crate::format::record;
use crate::rows::changes::MEMTABLE_ROW_OVERHEAD_BYTES;

/// The maximum size of tag, lengths and key in the put of an entry.
const PUT_OVERHEAD_BYTES: usize = 56;

/// The estimated size of the put of the last index, which every append changes.
const LAST_INDEX_BYTES: usize = 80;

/// The estimated size of the puts of hard state and commit index.
const STATES_BYTES: usize = 160;

/// The most bytes of empty entries, configuration changes or snapshot data that a write may have
/// without a check of the free disk space.
const EXEMPT_BYTES_MAX: usize = 4 << 10;

impl Write<'_> {
    /// Returns the resources that have to be reserved for the write.
    #[inline]
    pub(crate) fn demand(&self) -> Demand {
        Demand {
            bytes: self.estimated_len(),
            entries: self.runs().map(<[Entry]>::len).sum(),
            bulk: self.bulk(),
            data_bytes: self.rare_parts.as_deref().map_or(0, RareParts::data_bytes),
            is_unchecked: self.is_unchecked,
        }
    }

    /// Returns the size of the encoded write without compression. It leaves out the few small
    /// records that depend on the group's state, so that it is known before the group is locked.
    #[inline]
    pub(crate) fn estimated_len(&self) -> usize {
        let mut len = entries_len(&self.entries) + LAST_INDEX_BYTES;
        if self.hard_state.is_some() || self.commit.is_some() {
            len += STATES_BYTES;
        }
        if let Some(rare_parts) = &self.rare_parts {
            len += rare_parts.estimated_len();
        }
        len
    }

    /// Returns the kind of bulk write for which disk space has to be checked, or `None` if the
    /// write needs no check. A snapshot file does not count, because it is on the disk already.
    #[inline]
    fn bulk(&self) -> Option<BulkWrite> {
        let Some(rare_parts) = self.rare_parts.as_deref() else {
            return are_bulk(&self.entries).then_some(BulkWrite::Entries);
        };

        let has_bulk_entries =
            are_bulk(&self.entries) || rare_parts.runs.iter().any(|run| are_bulk(run));
        let has_bulk_snapshot = rare_parts
            .snapshot()
            .is_some_and(|snapshot| snapshot.record.data.len() > EXEMPT_BYTES_MAX);

        // An installed snapshot deletes the old log, so entries in the same write may use the disk
        // space that the store keeps free for snapshots.
        if has_bulk_entries && rare_parts.install.is_none() {
            Some(BulkWrite::Entries)
        } else if has_bulk_entries || has_bulk_snapshot {
            Some(BulkWrite::Snapshot)
        } else {
            None
        }
    }
}

impl RareParts<'_> {
    /// Estimates the size of the rows and the metadata records in the memtables.
    fn data_bytes(&self) -> u64 {
        let mut bytes = 0;
        for change in &self.application {
            bytes += change.memtable_bytes();
        }
        for (name, value) in &self.metadata {
            let value_len = value.as_ref().map_or(0, Vec::len);
            bytes += (name.len() + value_len + MEMTABLE_ROW_OVERHEAD_BYTES) as u64;
        }
        bytes
    }

    /// Returns the share of these parts in [`Write::estimated_len`].
    fn estimated_len(&self) -> usize {
        let mut len = 0;
        for run in &self.runs {
            len += entries_len(run);
        }
        if let Some(snapshot) = self.snapshot() {
            len += snapshot.record.data.len() + PUT_OVERHEAD_BYTES;
        }
        for (name, value) in &self.metadata {
            len += name.len() + value.as_ref().map_or(0, Vec::len) + PUT_OVERHEAD_BYTES;
        }
        for change in &self.application {
            len += change.len_max();
        }
        len
    }
}

/// Returns an upper bound of the bytes that these entries take in a write.
#[inline]
fn entries_len(entries: &[Entry]) -> usize {
    entries
        .iter()
        .map(|entry| record::entry_len(entry, None) + PUT_OVERHEAD_BYTES)
        .sum()
}

/// Returns whether these entries are a bulk write, which the store refuses when disk space is low.
///
/// Any command of the application makes them one. The empty entry of a new leader and configuration
/// changes are exempt, up to a total of `EXEMPT_BYTES_MAX`.
#[inline]
fn are_bulk(entries: &[Entry]) -> bool {
    let is_command =
        |entry: &Entry| !entry.data.is_empty() && entry.get_entry_type() == EntryType::EntryNormal;
    entries.iter().any(is_command) || entries_len(entries) > EXEMPT_BYTES_MAX
}
