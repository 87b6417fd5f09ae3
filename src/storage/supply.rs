//! Supplies entries to a node whose own copies are corrupt.

use std::ops::Range;
use std::sync::{Arc, Weak};

use raft::eraftpb::Entry;

use super::RaftMachineStorage;
use crate::error::Result;
use crate::format::record;
use crate::log::group_state::GroupState;
use crate::log::raft_log::RaftLog;

/// The index and the term of an entry. If two logs of a raft group have an entry with the same
/// index and term, they are identical up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    /// The index.
    pub index: u64,
    /// The term, 0 if the log has no entry at the index.
    pub term: u64,
}

/// Consecutive entries of a running node. With `anchor` and `commit`, the receiver can verify that
/// they belong to its own log. All fields describe the supplier's log at the same moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SuppliedEntries {
    /// The index of the first entry.
    pub first: u64,
    /// The entries in the format of the store, which binds each one to its group and index by a
    /// checksum.
    pub records: Vec<Vec<u8>>,
    /// The index that the receiver has asked about, with the supplier's term at that index.
    pub anchor: EntryId,
    /// The supplier's commit index.
    pub commit: u64,
}

/// Reads the log of a running node for the repair of other nodes. It does not keep the store open.
#[derive(Clone, Debug)]
pub struct EntrySupplier {
    log: Weak<RaftLog>,
    group: u64,
}

impl RaftMachineStorage {
    /// Returns a reader of this log for the [repair](crate::docs::repair) of another node whose
    /// entries are corrupt. The gRPC runtime serves its results to `raft-rocks-ctl repair --from`.
    pub fn entry_supplier(&self) -> EntrySupplier {
        EntrySupplier {
            log: Arc::downgrade(&self.group.log),
            group: self.group_id(),
        }
    }
}

impl EntrySupplier {
    /// Reads the entries in `indexes`, and this log's term at the index `anchor`.
    ///
    /// The result has at least one entry. It ends early at `bytes_max` bytes, at the end of the
    /// log, or before an entry that is corrupt on this node too. Returns `None` once the store is
    /// closed.
    ///
    /// # Errors
    /// As [`RaftMachineStorage::read_entries`]: there is no first entry, or it cannot be read.
    pub fn read(
        &self,
        indexes: Range<u64>,
        anchor: u64,
        bytes_max: u64,
    ) -> Result<Option<SuppliedEntries>> {
        let Some(log) = self.log.upgrade() else {
            return Ok(None);
        };

        // Stop at the end of the log, but always ask for the first entry, so that its absence is an
        // error.
        let first = indexes.start;
        let last = log.state(|state| state.last_index());
        let mut end = indexes.end.min(last.saturating_add(1));
        end = end.max(first.saturating_add(1));

        loop {
            let entries = match log.fetch(first, end, Some(bytes_max)) {
                Err(e) if e.is_corruption() && end - first > 1 => {
                    // Retry with the first half, which may end before the corrupt entry.
                    end = first + (end - first) / 2;
                    continue;
                }
                entries => entries?,
            };

            // The log may have changed since the read. Index and term identify an entry, so the
            // entries are still in the log if their terms match. Otherwise read them again.
            let state = log.state(GroupState::clone);
            let is_in_log = |entry: &Entry| state.terms.term(entry.index) == Some(entry.term);
            if !entries.iter().all(is_in_log) {
                continue;
            }

            return Ok(Some(SuppliedEntries {
                first,
                records: self.encode(&entries)?,
                anchor: EntryId {
                    index: anchor,
                    term: state.terms.term(anchor).unwrap_or(0),
                },
                commit: state.commit(),
            }));
        }
    }

    /// Returns the record of each entry in the format of the store.
    fn encode(&self, entries: &[Entry]) -> Result<Vec<Vec<u8>>> {
        let mut records = Vec::with_capacity(entries.len());
        for entry in entries {
            let mut bytes = Vec::new();
            record::encode_entry(self.group, entry, &mut bytes)?;
            records.push(bytes);
        }
        Ok(records)
    }
}
