//! The entries, snapshots and files that a group has to keep for its unacknowledged writes.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::format::record::{SnapshotFile, SnapshotRecord};
use crate::log::entry_cache::NO_PINNED_INDEX;

/// The first changed index of a write that changes no entry, and therefore pins none.
pub(super) const NO_CHANGED_INDEX: u64 = NO_PINNED_INDEX;

/// The submitted writes of a group that are not acknowledged yet.
///
/// The writes are numbered from 1 within the group, and are acknowledged in that order.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// The files to delete at later acknowledgements, in the order of their writes.
    replaced_files: VecDeque<ReplacedFile>,
    /// The first changed index of each pending write, oldest first. Only the minimum is needed, so
    /// a new write removes the items with the same or a higher index: it stays pending longer than
    /// their writes. The indexes therefore increase, and the first item is the minimum.
    log_changes: VecDeque<LogChange>,
    /// The snapshot of the newest pending write that has one. No read needs an earlier one.
    snapshot: Option<PendingSnapshot>,
    /// The number of the last submitted write.
    submitted: u64,
    /// The number of the last acknowledged write.
    acknowledged: u64,
}

/// A snapshot file that must stay on the disk until the write that replaces it is acknowledged.
struct ReplacedFile {
    write_number: u64,
    file: SnapshotFile,
}

/// A snapshot whose record may not be in RocksDB until its write is acknowledged.
struct PendingSnapshot {
    write_number: u64,
    /// Keeps the record readable through the weak reference in the group's state.
    _record: Arc<SnapshotRecord>,
}

/// The first index that a pending write changes.
struct LogChange {
    write_number: u64,
    first_index: u64,
}

impl PendingWrites {
    /// Returns the first index whose entry may not be in RocksDB yet, or [`NO_PINNED_INDEX`]. The
    /// cache must keep the entries from this index on.
    pub(super) fn pinned_from(&self) -> u64 {
        match self.log_changes.front() {
            Some(change) => change.first_index,
            None => NO_PINNED_INDEX,
        }
    }

    /// Adds a write that changes the log from index `changed_from` on, and returns its number.
    #[inline]
    pub(super) fn push(&mut self, changed_from: u64) -> u64 {
        // The new write pins the entries of these earlier writes too, and for longer.
        while let Some(newest) = self.log_changes.back()
            && newest.first_index >= changed_from
        {
            self.log_changes.pop_back();
        }

        self.submitted += 1;
        self.log_changes.push_back(LogChange {
            write_number: self.submitted,
            first_index: changed_from,
        });
        self.submitted
    }

    /// Keeps `file` on the disk until the write with this number, which replaces it, is
    /// acknowledged.
    pub(super) fn keep_file(&mut self, write_number: u64, file: SnapshotFile) {
        self.replaced_files
            .push_back(ReplacedFile { write_number, file });
    }

    /// Keeps the record of a snapshot in memory until its write is acknowledged.
    pub(super) fn keep_snapshot(&mut self, write_number: u64, record: Arc<SnapshotRecord>) {
        self.snapshot = Some(PendingSnapshot {
            write_number,
            _record: record,
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.submitted == self.acknowledged
    }

    /// Counts the oldest pending write as acknowledged. If that write has replaced a snapshot file,
    /// returns the file, which can now be deleted.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<SnapshotFile> {
        self.acknowledged += 1;
        self.snapshot
            .take_if(|snapshot| snapshot.write_number == self.acknowledged);

        if let Some(oldest) = self.log_changes.front()
            && oldest.write_number == self.acknowledged
        {
            self.log_changes.pop_front();
        }

        if self.replaced_files.front()?.write_number != self.acknowledged {
            return None;
        }
        self.replaced_files.pop_front().map(|oldest| oldest.file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_kept_exactly_until_its_write_is_acknowledged() {
        let record = Arc::new(SnapshotRecord::default());
        let mut pending = PendingWrites::default();
        pending.push(NO_CHANGED_INDEX);
        let second_write = pending.push(NO_CHANGED_INDEX);
        pending.keep_snapshot(second_write, Arc::clone(&record));

        pending.pop();
        assert_eq!(Arc::strong_count(&record), 2);
        pending.pop();
        assert_eq!(Arc::strong_count(&record), 1);
    }
}
