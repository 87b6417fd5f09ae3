//! The size of a machine's data in the store, which an idle node does not measure again.

use raft_rocks::{OwnedFamilies, RaftStore};

/// The facts with which the sizes change: the node applies entries or a snapshot, or RocksDB
/// flushes or compacts rows.
#[derive(Clone, Copy, PartialEq)]
struct Version {
    applied_index: u64,
    application_bytes: u64,
}

/// The last measurement of the rows. It takes RocksDB's lock, and grows with the SST files.
pub(crate) struct RowSizes {
    /// See [`OwnedFamilies::bytes`]. Only a `RowMachine` has it.
    pub bytes: u64,
    /// See [`OwnedFamilies::transfer_bytes`]. Only a `RowMachine` has it.
    pub transfer_bytes: u64,
    version: Option<Version>,
    /// The number of groups in the store.
    groups: u64,
    ticks: usize,
}

impl RowSizes {
    pub(crate) fn new(store: &RaftStore) -> Self {
        RowSizes {
            bytes: 0,
            transfer_bytes: 0,
            version: None,
            groups: count_groups(store),
            ticks: 0,
        }
    }

    /// Measures the rows of a `RowMachine`, unless they are unchanged since the last measurement.
    ///
    /// Shared families may have thousands of busy groups, so these are measured only once per
    /// election timeout. So is the number of groups.
    pub(crate) fn tick(
        &mut self,
        store: &RaftStore,
        families: Option<&OwnedFamilies>,
        applied_index: u64,
        election_ticks: usize,
    ) {
        let begins_timeout = self.ticks.is_multiple_of(election_ticks);
        self.ticks += 1;
        if begins_timeout {
            self.groups = count_groups(store);
        }

        if let Some(families) = families
            && (begins_timeout || !families.is_shared())
        {
            self.measure(store, families, applied_index);
        }
    }

    fn measure(&mut self, store: &RaftStore, rows: &OwnedFamilies, applied_index: u64) {
        let version = Version {
            applied_index,
            application_bytes: store.recent_space().application_bytes,
        };
        if self.version.replace(version) != Some(version) {
            self.bytes = rows.bytes();
            self.transfer_bytes = rows.transfer_bytes();
        }
    }

    /// Returns the size of the store's rows, divided by the number of its groups. That stands in for
    /// the size of a machine that has not told the store which rows are its own.
    pub(crate) fn equal_share(&self, store: &RaftStore) -> u64 {
        store.recent_space().application_bytes / self.groups
    }
}

fn count_groups(store: &RaftStore) -> u64 {
    store.stats().open_groups.max(1) as u64
}
