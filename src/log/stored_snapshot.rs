//! The description of a group's snapshot in memory, without its data. Does no I/O.

use std::sync::{Arc, Weak};

use raft::eraftpb::{self, SnapshotMetadata};

use crate::format::record::{ConfState, SnapshotFile, SnapshotRecord};
use crate::snapshots::{SnapshotReference, reference_of};

/// A [`SnapshotRecord`] without its data, so that the memory of a group does not grow with its
/// snapshot. The data is in `file`, or else in the record in RocksDB.
///
/// A value is equal only to itself, and the states of a group share it. Equal checksums do not
/// prove equal data, so each write of a snapshot counts as a change.
#[derive(Debug)]
pub(crate) struct StoredSnapshot {
    pub index: u64,
    pub term: u64,
    pub conf_state: ConfState,
    pub file: Option<SnapshotFile>,
    pub data_bytes: u64,
    pub data_crc: u32,
    /// The whole record, as long as its write keeps it. A submitted write does so until it is
    /// acknowledged, because RocksDB may not have the record before.
    record_of_write: Weak<SnapshotRecord>,
}

impl StoredSnapshot {
    pub(crate) fn of(record: &Arc<SnapshotRecord>) -> Self {
        let reference = reference_of(record);
        StoredSnapshot {
            index: record.index,
            term: record.term,
            conf_state: record.conf_state.clone(),
            file: record.file.clone(),
            data_bytes: reference.data_bytes,
            data_crc: reference.data_crc,
            record_of_write: Arc::downgrade(record),
        }
    }

    /// Returns the metadata in raft-rs's type.
    pub(crate) fn metadata(&self) -> SnapshotMetadata {
        let mut metadata = SnapshotMetadata::default();
        metadata.index = self.index;
        metadata.term = self.term;
        metadata.set_conf_state(eraftpb::ConfState::from(&self.conf_state));
        metadata
    }

    pub(crate) fn reference(&self) -> SnapshotReference {
        SnapshotReference {
            index: self.index,
            term: self.term,
            data_bytes: self.data_bytes,
            data_crc: self.data_crc,
        }
    }

    /// Returns the record, unless it has to be read from RocksDB for its data.
    pub(crate) fn record_in_memory(&self) -> Option<Arc<SnapshotRecord>> {
        let has_data_in_record = self.file.is_none() && self.data_bytes > 0;
        if has_data_in_record {
            return self.record_of_write.upgrade();
        }

        Some(Arc::new(SnapshotRecord {
            index: self.index,
            term: self.term,
            conf_state: self.conf_state.clone(),
            data: Vec::new(),
            file: self.file.clone(),
        }))
    }

    /// Returns whether `record` has the metadata of this snapshot, and data of the same length and
    /// checksum.
    pub(crate) fn describes(&self, record: &SnapshotRecord) -> bool {
        self.reference() == reference_of(record)
            && self.conf_state == record.conf_state
            && self.file == record.file
    }
}

impl PartialEq for StoredSnapshot {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}
