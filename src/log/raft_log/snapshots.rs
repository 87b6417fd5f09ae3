//! Stages the snapshots that a write will store, and reads the stored one.

use std::sync::Arc;

use raft::eraftpb::SnapshotMetadata;

use super::{RaftLog, events};
use crate::db::BulkWrite;
use crate::error::{CorruptionKind, Error, Result};
use crate::fork;
use crate::format::keys::{self, Meta};
use crate::format::record::{self, SnapshotRecord};
use crate::log::batch::request::IncomingSnapshot;
use crate::log::recovery;
use crate::log::stored_snapshot::StoredSnapshot;
use crate::snapshots::SnapshotId;
use crate::snapshots::reader::{SnapshotReader, read_all};
use crate::snapshots::writer::{SnapshotWriter, StagedSnapshot};

/// A snapshot of a group with its record, which has the data or names its file.
pub(super) struct LoadedSnapshot {
    pub stored: Arc<StoredSnapshot>,
    pub record: Arc<SnapshotRecord>,
}

impl RaftLog {
    /// Creates a snapshot file for this group, and returns the writer for its data. The file
    /// becomes the snapshot of the group only when a later write stores its record.
    pub(crate) fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: record::ConfState,
    ) -> Result<SnapshotWriter> {
        fork::check()?;
        self.check_writable()?;

        let id = SnapshotId {
            group: self.group,
            index,
            term,
        };
        SnapshotWriter::create(&self.shared.snapshots, id, conf_state)
    }

    /// Refuses a snapshot file that was written for another store or group.
    pub(crate) fn check_staged(&self, staged: &StagedSnapshot) -> Result<()> {
        staged.check_owner(&self.shared.snapshots, self.group)
    }

    /// Prepares the data of a snapshot for a write. Small data is copied into the record of the
    /// snapshot. Larger data is written to a file, which is durable when the method returns.
    pub(crate) fn stage_incoming(
        &self,
        metadata: &SnapshotMetadata,
        data: &[u8],
    ) -> Result<IncomingSnapshot> {
        // The store's own reference must never replace the data that it names.
        let stored = self
            .stored_snapshot()
            .filter(|stored| stored.index == metadata.index);
        if stored.is_some_and(|stored| stored.reference().to_bytes() == data) {
            let reason = "it is the reference to the stored snapshot; pass the state itself, which \
                          open_snapshot reads";
            return Err(Error::invalid("data", reason));
        }

        if data.len() <= self.snapshot_inline_bytes_max {
            return Ok(IncomingSnapshot::inline(metadata, data));
        }

        self.db.wal().check_poison()?;
        self.db
            .space()
            .wait_until_fits(BulkWrite::Snapshot, data.len() as u64)
            .inspect_err(|error| events::write_refused(self.group, error))?;

        let conf_state = metadata.get_conf_state().into();
        let mut writer = self.stage_snapshot(metadata.index, metadata.term, conf_state)?;
        writer.add(data)?;
        Ok(IncomingSnapshot::staged(writer.finish()?))
    }

    /// Returns the description of the stored snapshot, from memory.
    pub(crate) fn stored_snapshot(&self) -> Option<Arc<StoredSnapshot>> {
        self.state(|state| state.snapshot.clone())
    }

    /// Returns a reader of the stored snapshot, or `None` if there is no snapshot. Corruption that
    /// the open or the reader finds is recorded for the group.
    pub(crate) fn open_snapshot(self: &Arc<Self>) -> Result<Option<SnapshotReader>> {
        let open = |LoadedSnapshot { stored, record }: &LoadedSnapshot| {
            let reader = SnapshotReader::open(&self.shared.snapshots, self.group, record)?;

            // An error of the reader counts as corruption of the group only while the group still
            // stores this snapshot.
            let log = Arc::downgrade(self);
            let stored = Arc::clone(stored);
            Ok(reader.observed(move |error| {
                if let Some(log) = log.upgrade()
                    && log.stores_snapshot(&stored)
                {
                    log.record_read_error(error);
                }
            }))
        };

        self.with_snapshot(open)
            .inspect_err(|e| self.record_read_error(e))
    }

    /// Returns whether the group still exists, and still has this snapshot.
    pub(super) fn stores_snapshot(&self, snapshot: &Arc<StoredSnapshot>) -> bool {
        self.check_alive().is_ok() && self.stored_snapshot().as_ref() == Some(snapshot)
    }

    /// Returns the description and all data of the stored snapshot.
    pub(crate) fn read_snapshot(&self) -> Result<Option<(Arc<StoredSnapshot>, Vec<u8>)>> {
        self.with_snapshot(|LoadedSnapshot { stored, record }| {
            let data = read_all(&self.shared.snapshots, self.group, record)?;
            Ok((Arc::clone(stored), data))
        })
        .inspect_err(|e| self.record_read_error(e))
    }

    /// Calls `read` with the stored snapshot, or returns `None` if there is none. If the read fails
    /// because a newer snapshot has replaced the file meanwhile, it is retried with the newer one.
    pub(super) fn with_snapshot<R>(
        &self,
        mut read: impl FnMut(&LoadedSnapshot) -> Result<R>,
    ) -> Result<Option<R>> {
        loop {
            let Some(snapshot) = self.load_snapshot()? else {
                return Ok(None);
            };

            match read(&snapshot) {
                Ok(value) => return Ok(Some(value)),
                Err(e) if self.stored_snapshot().as_ref() == Some(&snapshot.stored) => {
                    // The destruction of a group deletes the file but leaves the state in memory.
                    // Report the destruction then, and not the missing file.
                    self.check_alive()?;
                    return Err(e);
                }
                // The snapshot was replaced during the read, so try the new one.
                Err(_) => {}
            }
        }
    }

    /// Returns the stored snapshot with its record, or `None` if there is no snapshot. The caller
    /// must hold no lock of the group.
    pub(super) fn load_snapshot(&self) -> Result<Option<LoadedSnapshot>> {
        self.check_alive()?;
        let Some(stored) = self.stored_snapshot() else {
            return Ok(None);
        };
        if let Some(snapshot) = self.find_record(&stored)? {
            return Ok(Some(snapshot));
        }

        // Either a concurrent write has replaced the record, or the disk is corrupt. Read again with
        // writes blocked to find out.
        self.at_rest(|state| {
            let Some(stored) = &state.snapshot else {
                return Ok(None);
            };
            match self.find_record(stored)? {
                Some(snapshot) => Ok(Some(snapshot)),
                None => Err(lost_record(self.group, stored.index)),
            }
        })?
    }

    /// Returns `stored` with its record, or `None` if RocksDB has another record, or none.
    fn find_record(&self, stored: &Arc<StoredSnapshot>) -> Result<Option<LoadedSnapshot>> {
        let record = match stored.record_in_memory() {
            Some(record) => Some(record),
            None => recovery::snapshot_record(&self.db, self.group)?
                .filter(|record| stored.describes(record))
                .map(Arc::new),
        };

        Ok(record.map(|record| LoadedSnapshot {
            stored: Arc::clone(stored),
            record,
        }))
    }
}

/// Returns the error for a snapshot at `index` whose record RocksDB no longer has.
fn lost_record(group: u64, index: u64) -> Error {
    Error::corruption(
        CorruptionKind::StateRecord,
        keys::display(&keys::meta(group, Meta::Snapshot)),
        format!("the snapshot that was stored at index {index}"),
        "another snapshot, or none",
    )
    .located(group, None)
}
