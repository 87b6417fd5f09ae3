//! Stages the snapshots that a write will store, and reads the stored one.

use std::sync::Arc;

use raft::eraftpb::SnapshotMetadata;

use super::{RaftLog, events};
use crate::db::BulkWrite;
use crate::error::{Error, Result};
use crate::format::record::{self, SnapshotRecord};
use crate::log::batch::request::IncomingSnapshot;
use crate::snapshots::reader::{SnapshotReader, read_all};
use crate::snapshots::writer::{SnapshotWriter, StagedSnapshot};
use crate::snapshots::{SnapshotId, SnapshotReference};

impl RaftLog {
    /// Creates a snapshot file for this group, and returns the writer for its data. The file
    /// becomes the snapshot of the group only when a later write stores its record.
    pub(crate) fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: record::ConfState,
    ) -> Result<SnapshotWriter> {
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
        // A reference must never replace the data that it names.
        if SnapshotReference::decode(data).is_some() {
            let reason = "it is a reference to a snapshot; pass the state itself, or write it with \
                          stage_snapshot if it has this form";
            return Err(Error::invalid("data", reason));
        }

        if data.len() <= self.snapshot_inline_bytes_max {
            return Ok(IncomingSnapshot::inline(metadata, data));
        }

        self.db.check_poison()?;
        self.db
            .wait_until_fits(BulkWrite::Snapshot, data.len() as u64)
            .inspect_err(|error| events::write_refused(self.group, error))?;

        let conf_state = metadata.get_conf_state().into();
        let mut writer = self.stage_snapshot(metadata.index, metadata.term, conf_state)?;
        writer.add(data)?;
        Ok(IncomingSnapshot::staged(writer.finish()?))
    }

    /// Returns the record of the stored snapshot.
    pub(crate) fn snapshot_record(&self) -> Option<Arc<SnapshotRecord>> {
        self.state(|state| state.snapshot.clone())
    }

    /// Returns a reader of the stored snapshot, or `None` if there is no snapshot. Corruption that
    /// the open or the reader finds is recorded for the group.
    pub(crate) fn open_snapshot(self: &Arc<Self>) -> Result<Option<SnapshotReader>> {
        let open = |record: &Arc<SnapshotRecord>| {
            let reader = SnapshotReader::open(&self.shared.snapshots, self.group, record)?;

            // An error of the reader counts as corruption of the group only while the group still
            // stores this snapshot.
            let log = Arc::downgrade(self);
            let record = Arc::clone(record);
            Ok(reader.observed(move |error| {
                if let Some(log) = log.upgrade()
                    && log.stores_snapshot(&record)
                {
                    log.record_read_error(error);
                }
            }))
        };

        self.with_snapshot(open)
            .inspect_err(|e| self.record_read_error(e))
    }

    /// Returns whether the group still exists, and `record` is still its snapshot.
    pub(super) fn stores_snapshot(&self, record: &Arc<SnapshotRecord>) -> bool {
        self.check_alive().is_ok() && self.snapshot_record().as_ref() == Some(record)
    }

    /// Returns the record and all data of the stored snapshot.
    pub(crate) fn read_snapshot(&self) -> Result<Option<(Arc<SnapshotRecord>, Vec<u8>)>> {
        self.with_snapshot(|record| {
            let data = read_all(&self.shared.snapshots, self.group, record)?;
            Ok((Arc::clone(record), data))
        })
        .inspect_err(|e| self.record_read_error(e))
    }

    /// Calls `read` with the stored snapshot, or returns `None` if there is none. If the read fails
    /// because a newer snapshot has replaced the file meanwhile, it is retried with the newer one.
    pub(super) fn with_snapshot<R>(
        &self,
        mut read: impl FnMut(&Arc<SnapshotRecord>) -> Result<R>,
    ) -> Result<Option<R>> {
        loop {
            self.check_alive()?;
            let Some(record) = self.snapshot_record() else {
                return Ok(None);
            };

            match read(&record) {
                Ok(value) => return Ok(Some(value)),
                Err(e) if self.snapshot_record().as_ref() == Some(&record) => {
                    // The destruction of a group deletes the file but leaves the record in memory.
                    // Report the destruction then, and not the missing file.
                    self.check_alive()?;
                    return Err(e);
                }
                // The snapshot was replaced during the read, so try the new one.
                Err(_) => {}
            }
        }
    }
}
