//! The corruption that reads find in an open group, and the check that looks for it.

use std::sync::Arc;

use super::RaftLog;
use crate::error::{Error, Reason, Result};
use crate::files::fs::forget_file;
use crate::files::snapshot::reader::SnapshotReader;
use crate::format::record::{self, SnapshotRecord};
use crate::rocks::records::entries::Caching;

/// The entries of a group that are checked at once, so that tiny ones need no large allocation.
const ENTRIES_MAX: u64 = 4096;

impl RaftLog {
    /// Returns the description of the first corruption that a read has found.
    pub(crate) fn corruption(&self) -> Option<String> {
        self.corruption.read().cause.clone()
    }

    pub(crate) fn corruption_episode(&self) -> Option<u64> {
        let corruption = self.corruption.read();
        corruption.cause.is_some().then_some(corruption.episodes)
    }

    /// Records the error of a read if it is corruption. The caller holds no lock of the group.
    pub(super) fn note(&self, error: &Error) {
        if matches!(error, Error(Reason::Rocks { .. } | Reason::Io { .. })) {
            // This error does not prove corruption. Mark the group anyway, or a quick open would
            // let the node start and fail at the same read.
            self.shared.snapshots.mark_corrupt(self.group);
        }
        if !error.is_corruption() {
            return;
        }
        let mut corruption = self.corruption.upgradable_read();
        corruption.with_upgraded(|corruption| corruption.findings += 1);
        let is_new = corruption.cause.is_none();
        if is_new {
            corruption.with_upgraded(|corruption| {
                corruption.cause = Some(error.to_string());
                corruption.episodes += 1;
            });
            log::error!("group {}: {error}", self.group);
            self.shared.snapshots.mark_corrupt(self.group);
        }
        drop(corruption);
        self.db
            .health
            .found_corruption(Some(self.group), None, is_new.then_some(error));
    }
}

/// Reads the uncached entries and then the snapshot file of a group, a part at a time. A check that
/// has read all of them while no read found corruption clears the corruption of the group.
pub(crate) struct LogCheck {
    log: Arc<RaftLog>,
    next: u64,
    /// The end of the log at the start: a check would never catch up with a busy group.
    end: u64,
    /// The findings of the group at the start, if the check began at its first entry.
    findings: Option<u64>,
    snapshot: Option<(Arc<SnapshotRecord>, SnapshotReader)>,
}

impl LogCheck {
    /// Starts at index `from`, or at the first entry.
    pub(crate) fn new(log: Arc<RaftLog>, from: u64) -> Self {
        let (first, last) = log.state(|state| (state.first_index(), state.last_index()));
        let findings = (from <= first).then(|| log.corruption.read().findings);
        LogCheck {
            log,
            next: from,
            end: last + 1,
            findings,
            snapshot: None,
        }
    }

    pub(crate) fn next_index(&self) -> u64 {
        self.next
    }

    /// Reads about `bytes_max` bytes and returns their number, or `None` at the end. After an
    /// error, the next call reads the same entries, or the whole file, again.
    pub(crate) fn advance(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let read = match self.read_entries(bytes_max) {
            Ok(None) => self.read_snapshot(bytes_max),
            read => read,
        };
        match read {
            Ok(None) => self.clear(),
            Err(Error(Reason::GroupDestroyed { .. })) => return Ok(None),
            Err(ref e) => self.log.note(e),
            Ok(Some(_)) => {}
        }
        read
    }

    fn read_entries(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let (first, last) = self.log.state(|s| (s.first_index(), s.last_index()));
        self.next = self.next.max(first);
        // A read of cached entries neither reaches the disk nor verifies a checksum, so it cannot
        // find corruption.
        let cached = self.log.shared.memory.read().cache.first_index();
        let end = self.end.min(last + 1).min(cached.unwrap_or(u64::MAX));
        if self.next >= end {
            return Ok(None);
        }
        let end = end.min(self.next.saturating_add(ENTRIES_MAX));
        let entries = match self
            .log
            .read(self.next, end, Some(bytes_max), Caching::Never)
        {
            // A write has changed the bounds meanwhile.
            Err(Error(Reason::Compacted { .. } | Reason::Unavailable { .. })) => {
                return Ok(Some(0));
            }
            fetched => fetched?.entries,
        };
        self.next += entries.len() as u64;
        let bytes = entries.iter().map(|entry| record::entry_len(entry, None));
        Ok(Some(bytes.sum::<usize>() as u64))
    }

    fn read_snapshot(&mut self, bytes_max: u64) -> Result<Option<u64>> {
        let (log, dir) = (&self.log, &self.log.shared.snapshots);
        let open = |record: &Arc<SnapshotRecord>| {
            if let Some(file) = &record.file {
                forget_file(dir.file_path(file));
            }
            let reader = SnapshotReader::open(dir, log.group, record)?;
            Ok((Arc::clone(record), reader))
        };
        let begun = self.snapshot.take();
        let Some((record, mut reader)) =
            begun.map_or_else(|| log.with_snapshot(open), |begun| Ok(Some(begun)))?
        else {
            return Ok(None);
        };
        let read = reader.skip(bytes_max);
        // A replaced file is no longer needed, and must not be kept on the disk. Its successor is
        // new.
        if !log.stores_snapshot(&record) || matches!(read, Ok(0)) {
            return Ok(None);
        }
        let bytes = read?;
        self.snapshot = Some((record, reader));
        Ok(Some(bytes))
    }

    fn clear(&self) {
        let mut corruption = self.log.corruption.upgradable_read();
        // If the group was destroyed, the mark may now belong to a new group with the same id.
        let is_whole = self.findings == Some(corruption.findings) && self.log.check_alive().is_ok();
        if is_whole && corruption.cause.is_some() {
            log::warn!("group {} has no corruption any more", self.log.group);
            self.log.shared.snapshots.unmark_corrupt(self.log.group);
            corruption.with_upgraded(|corruption| corruption.cause = None);
        }
    }
}
