//! The disk space that a restore needs, and the warning before a state outgrows it.
//!
//! A running node needs less space than one that restores the same state. A healthy group can thus
//! grow until none of its members can be replaced.

use crate::error::Result;
use crate::files::fs::{files_len, free_bytes};
use crate::files::snapshot::reader::SnapshotReader;
use crate::node::machine::StateMachine;
use crate::node::machine::applier::Applier;
use crate::node::machine::rows;
use crate::storage::RaftMachineStorage;

/// The multiple of its snapshot that a machine needs if it restores rows itself: for the rows, and
/// for RocksDB's compaction, which merges them with the old ones.
const OWN_RESTORE_COPIES: u64 = 2;

/// The memtables whose size a restore needs for its WALs, its flushes and the margin of the store.
const WORKING_MEMTABLES: u64 = 3;

/// Returns the free space for the file and the restore of an offered snapshot, as far as its size
/// tells.
pub(in crate::node) fn offered_bytes(
    applier: &Applier<impl StateMachine>,
    data_bytes: u64,
) -> Result<u64> {
    Ok(data_bytes + restore_bytes(applier, data_bytes)?)
}

/// Checks a received snapshot if the node knows its format, and returns the free space that its
/// restore needs in addition to its file.
pub(in crate::node) fn check_received(
    applier: &Applier<impl StateMachine>,
    data_bytes: u64,
    open: impl Fn() -> Result<SnapshotReader>,
) -> Result<u64> {
    let state_bytes = match &applier.families {
        Some(families) => rows::check_snapshot(families, open)?,
        None => data_bytes,
    };
    restore_bytes(applier, state_bytes)
}

/// Returns the free space to replace the machine's data by a state of this size.
fn restore_bytes(applier: &Applier<impl StateMachine>, state_bytes: u64) -> Result<u64> {
    Ok(match &applier.families {
        Some(families) => state_bytes.saturating_sub(families.reclaimable_bytes()?),
        None if applier.is_in_store() => OWN_RESTORE_COPIES * state_bytes,
        None => 0,
    })
}

/// Compares the state with the disk once per election timeout.
#[derive(Default)]
pub(in crate::node) struct CapacityWatch {
    ticks: usize,
    /// Whether a member with an equal disk may soon be unable to restore the state.
    pub is_exceeded: bool,
}

impl CapacityWatch {
    pub(in crate::node) fn tick(
        &mut self,
        storage: &RaftMachineStorage,
        applier: &Applier<impl StateMachine>,
        election_ticks: usize,
    ) {
        self.ticks += 1;
        if !self.ticks.is_multiple_of(election_ticks) {
            return;
        }

        // The warning is not worth a stop, and the next write reports a failed disk.
        let store = storage.store();
        let Ok(usage) = store.disk_usage() else {
            return;
        };

        // A returning member has its old data when it receives the snapshot.
        let state_bytes = match &applier.families {
            Some(families) => rows::estimate_restore(families),
            None if applier.is_in_store() => {
                let snapshot_bytes = applier.size.bytes.max(usage.application_bytes);
                usage.application_bytes + (1 + OWN_RESTORE_COPIES) * snapshot_bytes
            }
            None => 2 * applier.size.bytes,
        };
        let working_bytes = WORKING_MEMTABLES * store.options().memtable_capacity() as u64;
        let needed_bytes = state_bytes + working_bytes.min(state_bytes);

        // Unlike `usage`, the directory also has the output of a running compaction.
        let path = store.database().path();
        let used_bytes =
            files_len(path, "sst").unwrap_or(0) + usage.wal_bytes + usage.snapshot_bytes;
        let usable_bytes = free_bytes(path).saturating_add(used_bytes);

        // The warning ends at a lower size than it begins, because each compaction changes the
        // size.
        let was_exceeded = self.is_exceeded;
        let allowed_sixteenths = if was_exceeded { 12 } else { 15 };
        self.is_exceeded = needed_bytes > usable_bytes / 16 * allowed_sixteenths;
        if self.is_exceeded && !was_exceeded {
            log::warn!(
                "group {}: the state is becoming too large to restore: that takes about {} MiB, and \
                 a disk like this one has {} MiB for it; enlarge the disks or delete data",
                storage.group_id(),
                needed_bytes >> 20,
                usable_bytes >> 20
            );
        }
    }
}
