//! The sizes of a `RowMachine`'s rows, which an idle node does not measure again.

use raft_rocks::{OwnedFamilies, RaftStore};

/// The facts with which the sizes change: the node applies entries or a snapshot, or RocksDB
/// flushes or compacts rows.
#[derive(Clone, Copy, PartialEq)]
struct Version {
    applied_index: u64,
    application_bytes: u64,
}

/// The last measurement of the rows. It takes RocksDB's lock, and grows with the SST files.
#[derive(Default)]
pub(crate) struct RowSizes {
    /// See [`OwnedFamilies::bytes`].
    pub bytes: u64,
    /// See [`OwnedFamilies::transfer_bytes`].
    pub transfer_bytes: u64,
    version: Option<Version>,
}

impl RowSizes {
    /// Measures the rows, unless they are unchanged since the last call.
    pub(crate) fn update(&mut self, store: &RaftStore, rows: &OwnedFamilies, applied_index: u64) {
        let version = Version {
            applied_index,
            application_bytes: store.recent_space().application_bytes,
        };
        if self.version.replace(version) != Some(version) {
            self.bytes = rows.bytes();
            self.transfer_bytes = rows.transfer_bytes();
        }
    }
}
