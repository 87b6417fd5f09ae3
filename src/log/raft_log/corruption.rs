//! The corruption that reads find in an open group, and the check that looks for it.
//!
//! A corrupt group gets a *mark* in the snapshot directory, which makes its next open verify all of
//! its data.

use std::sync::Arc;

use super::RaftLog;
use super::snapshots::LoadedSnapshot;
use crate::db::Caching;
use crate::error::{Error, Reason, Result};
use crate::files::page_cache::evict_from_page_cache;
use crate::format::record;
use crate::log::stored_snapshot::StoredSnapshot;
use crate::snapshots::reader::SnapshotReader;

/// The most entries that one step of a check reads. With tiny entries, the limit in bytes alone
/// would allow a large allocation.
const STEP_ENTRIES_MAX: u64 = 4096;

impl RaftLog {
    /// Returns the description of the first corruption that a read has found.
    pub(crate) fn corruption(&self) -> Option<String> {
        self.corruption.read().cause.clone()
    }

    /// Marks the group on the disk if a read has failed with corruption, an I/O error or an error
    /// of RocksDB. Corruption is also recorded in memory, and reported to the store.
    ///
    /// The caller must hold no lock of the group, because the application's corruption callback may
    /// run.
    pub(super) fn record_read_error(&self, error: &Error) {
        if matches!(error, Error(Reason::Rocks { .. } | Reason::Io { .. })) {
            // This error does not prove corruption. Mark the group anyway, or a quick open would
            // let the node start and fail at the same read.
            self.shared.snapshots.mark_corrupt(self.group);
        }
        if !error.is_corruption() {
            return;
        }

        // Count every failed read, but log the corruption and mark the group only at the first one.
        let mut corruption = self.corruption.upgradable_read();
        corruption.with_upgraded(|corruption| corruption.findings += 1);
        let is_new = corruption.cause.is_none();
        if is_new {
            corruption.with_upgraded(|corruption| corruption.cause = Some(error.to_string()));
            log::error!("group {}: {error}", self.group);
            self.shared.snapshots.mark_corrupt(self.group);
        }
        drop(corruption);

        // The store counts each finding too, but reports only a new one to the application.
        self.db
            .health()
            .found_corruption(Some(self.group), None, is_new.then_some(error));
    }
}

/// The scrub of one group: reads its uncached entries and then its snapshot, a step at a time.
///
/// If a check has read all of this data, and no read of the group has found corruption meanwhile,
/// the group counts as intact again.
pub(crate) struct LogCheck {
    log: Arc<RaftLog>,
    /// The index of the next entry to read.
    next: u64,
    /// The end of the log when the check began, exclusive. Later entries are left out, because the
    /// check might otherwise never catch up with a busy group.
    end: u64,
    /// The group's count of failed reads when the check began. `None` if the check began in the
    /// middle of the log, and therefore cannot prove that the group is intact.
    findings_at_start: Option<u64>,
    snapshot: Option<SnapshotInProgress>,
}

/// A snapshot that a check has begun to read.
struct SnapshotInProgress {
    stored: Arc<StoredSnapshot>,
    reader: SnapshotReader,
}

impl LogCheck {
    /// Starts a check at index `from`, or at the first entry if the log begins later.
    pub(crate) fn new(log: Arc<RaftLog>, from: u64) -> Self {
        let (first, last) = log.state(|state| (state.first_index(), state.last_index()));

        // Only a check of the whole log can prove that the group is intact.
        let findings_at_start = if from <= first {
            Some(log.corruption.read().findings)
        } else {
            None
        };

        LogCheck {
            log,
            next: from,
            end: last + 1,
            findings_at_start,
            snapshot: None,
        }
    }

    /// Returns the index of the next entry to read, from which a later check can resume.
    pub(crate) fn next_index(&self) -> u64 {
        self.next
    }

    /// Verifies about `bytes_max` more bytes: of the entries as long as any are left, and then of
    /// the snapshot. Returns the number of bytes read, or `None` if the check is complete or the
    /// group was destroyed.
    ///
    /// After an error, the next call retries the failed read. It begins at the same entry, or at
    /// the start of the snapshot file.
    pub(crate) fn advance(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let read = match self.read_entries(bytes_max) {
            Ok(None) => self.read_snapshot(bytes_max),
            read => read,
        };

        // A complete check may prove the group intact, and a failed read may prove it corrupt.
        match read {
            Ok(None) => self.clear_corruption_if_intact(),
            Err(Error(Reason::GroupDestroyed { .. })) => return Ok(None),
            Err(ref e) => self.log.record_read_error(e),
            Ok(Some(_)) => {}
        }
        read
    }

    /// Verifies about `bytes_max` bytes of entries. Returns the bytes read, which may be 0, or
    /// `None` if no entries are left to check.
    fn read_entries(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let (first, last) = self
            .log
            .state(|state| (state.first_index(), state.last_index()));

        // Skip the entries that were compacted since the last step.
        self.next = self.next.max(first);

        // Stop at the first cached entry. A read from the cache neither reaches the disk nor
        // verifies a checksum, so it cannot find corruption.
        let cached_from = self.log.shared.memory.read().cache.first_index();
        let end = self.end.min(last + 1).min(cached_from.unwrap_or(u64::MAX));
        if self.next >= end {
            return Ok(None);
        }

        let end = end.min(self.next.saturating_add(STEP_ENTRIES_MAX));
        let entries = match self
            .log
            .read(self.next, end, Some(bytes_max), Caching::Never)
        {
            // A write has changed the bounds of the log. The next step uses the new bounds.
            Err(Error(Reason::Compacted { .. } | Reason::Unavailable { .. })) => {
                return Ok(Some(0));
            }
            fetched => fetched?.entries,
        };

        self.next += entries.len() as u64;
        let bytes = entries.iter().map(|entry| record::entry_len(entry, None));
        Ok(Some(bytes.sum::<usize>() as u64))
    }

    /// Reads the next part of the snapshot and returns its size, or `None` if nothing is left.
    fn read_snapshot(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        if self.snapshot.is_none() {
            self.snapshot = self.open_snapshot()?;
        }

        // The reader is put back only after a successful step, so a retry opens the file again.
        let Some(mut snapshot) = self.snapshot.take() else {
            return Ok(None);
        };

        // The reader verifies the data that it skips.
        let read = snapshot.reader.skip(bytes_max);

        // Stop if the snapshot has been replaced: the open reader would keep its file on the disk.
        // The new snapshot has only just been written, and is left to the next check.
        if !self.log.stores_snapshot(&snapshot.stored) {
            return Ok(None);
        }

        let bytes = read?;
        let is_at_end = bytes == 0;
        if is_at_end {
            return Ok(None);
        }

        self.snapshot = Some(snapshot);
        Ok(Some(bytes))
    }

    /// Opens the stored snapshot. Its file is evicted from the page cache first, so that the check
    /// reads the disk.
    fn open_snapshot(&self) -> Result<Option<SnapshotInProgress>> {
        let dir = &self.log.shared.snapshots;
        self.log.with_snapshot(|LoadedSnapshot { stored, record }| {
            if let Some(file) = &record.file {
                evict_from_page_cache(dir.file_path(file));
            }

            let reader = SnapshotReader::open(dir, self.log.group, record)?;
            Ok(SnapshotInProgress {
                stored: Arc::clone(stored),
                reader,
            })
        })
    }

    /// Clears the known corruption of the group if the finished check has proved the group intact.
    fn clear_corruption_if_intact(&self) {
        let mut corruption = self.log.corruption.upgradable_read();

        // The check must have covered the whole log, and no read may have failed since its start.
        let is_intact = self.findings_at_start == Some(corruption.findings);

        // Leave the mark of a destroyed group alone: it may belong to a new group with the same id.
        if is_intact && self.log.check_alive().is_ok() && corruption.cause.is_some() {
            log::warn!("group {} has no corruption any more", self.log.group);
            self.log.shared.snapshots.unmark_corrupt(self.log.group);
            corruption.with_upgraded(|corruption| corruption.cause = None);
        }
    }
}
