//! The disk space of RocksDB's compactions in a store's own database.

use std::sync::Arc;

use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, LIVE_SST_FILES_SIZE};

use crate::config::{GROUP_ZERO_COLUMN_FAMILY, RAFT_COLUMN_FAMILY, STATE_COLUMN_FAMILY};
use crate::db::rocks::families::Families;
use crate::db::space::background::BackgroundWork;
use crate::db::space::rule::COMPACTION_BYTES_MAX;

pub(crate) struct StoreWork(pub Arc<Families>);

impl BackgroundWork for StoreWork {
    fn can_make_room(&self) -> bool {
        true
    }

    fn compaction_bytes(&self) -> u64 {
        let size = |family, property| self.0.property(family, property).unwrap_or(0);

        // RocksDB merges all SST files of the raft family. The memtables count too, because their
        // flush adds such a file.
        let raft_bytes = size(RAFT_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES)
            + size(RAFT_COLUMN_FAMILY, LIVE_SST_FILES_SIZE);

        // RocksDB also merges the SST files of the states.
        let state_bytes = size(STATE_COLUMN_FAMILY, LIVE_SST_FILES_SIZE);

        // RocksDB merges a new SST file of group 0 only if a truncation of the log has made it
        // overlap an older file. Only the new file is counted.
        let group_zero_bytes = size(GROUP_ZERO_COLUMN_FAMILY, CUR_SIZE_ALL_MEM_TABLES);

        // A larger compaction runs in parts, and deletes its inputs after each part.
        (raft_bytes + state_bytes + group_zero_bytes).min(COMPACTION_BYTES_MAX)
    }

    fn unreserved_bytes(&self, _segment_bytes: u64) -> u64 {
        0
    }
}
