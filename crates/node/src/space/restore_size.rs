//! The disk space that a restore needs, and the warning before a state outgrows it.
//!
//! A running node needs less space than one that restores the same state. A healthy group can thus
//! grow until none of its members can be replaced.

use std::io::{Read, Seek};

use raft_rocks::RaftMachineStorage;

use super::row_sizes::RowSizes;
use crate::error::Result;
use crate::machine::applier::Applier;
use crate::machine::{StateMachine, rows};

/// The multiple of its snapshot that a machine needs if it restores rows itself: for the rows, and
/// for RocksDB's compaction, which merges them with the old ones.
const CUSTOM_RESTORE_COPIES: u64 = 2;

/// The memtables whose size a restore needs for its WALs, its flushes and the margin of the store.
const WORKING_MEMTABLES: u64 = 3;

/// Estimates the free space that an offered snapshot of `data_bytes` needs for its file and for its
/// restore.
pub(crate) fn offered_bytes(applier: &Applier<impl StateMachine>, data_bytes: u64) -> Result<u64> {
    Ok(data_bytes + restore_bytes(applier, data_bytes)?)
}

/// Checks that a `RowMachine` can restore a received snapshot of `data_bytes`. For any machine,
/// returns the free space that the restore needs in addition to the snapshot's file.
///
/// # Errors
/// The machine is a `RowMachine`, and cannot restore the snapshot at `index`, whose `data` has
/// `data_bytes`.
pub(crate) fn check_received(
    applier: &Applier<impl StateMachine>,
    index: u64,
    data_bytes: u64,
    data: impl Read + Seek,
) -> Result<u64> {
    let state_bytes = match &applier.families {
        // The transfer has verified the checksum of the whole file.
        Some(families) => families
            .check_import_header(data)
            .map_err(|error| rows::import_error(error, "accept the snapshot", index))?,
        None => data_bytes,
    };
    restore_bytes(applier, state_bytes)
}

/// Returns the free space that is needed to replace the machine's data by a state of this size.
fn restore_bytes(applier: &Applier<impl StateMachine>, state_bytes: u64) -> Result<u64> {
    Ok(match &applier.families {
        // The restore of a `RowMachine` first frees the space of the old rows.
        Some(families) => state_bytes.saturating_sub(families.reclaimable_bytes()?),
        None if applier.is_in_store() => CUSTOM_RESTORE_COPIES * state_bytes,
        // Data in memory or in an external database takes no space in the store.
        None => 0,
    })
}

/// Compares the state with the disk once per election timeout.
#[derive(Default)]
pub(crate) struct RestoreSizeWatch {
    ticks: usize,
    /// Whether a member with an equal disk may soon be unable to restore the state.
    pub is_exceeded: bool,
}

impl RestoreSizeWatch {
    /// Counts a tick, and updates `is_exceeded` once per election timeout. Warns when a restore of
    /// the state begins to need more than 15/16 of the usable disk space.
    pub(crate) fn tick(
        &mut self,
        storage: &RaftMachineStorage,
        applier: &Applier<impl StateMachine>,
        rows: &RowSizes,
        election_ticks: usize,
    ) {
        self.ticks += 1;
        if !self.ticks.is_multiple_of(election_ticks) {
            return;
        }

        let store = storage.store();
        let space = store.recent_space();
        let own_bytes = rows.equal_share(store);
        let state_bytes = peak_restore_bytes(applier, rows, own_bytes);

        // The rows of other groups stay on the disk. A `RowMachine` measures its own.
        let own_bytes = own_bytes.max(rows.bytes);
        let others_bytes = space.application_bytes.saturating_sub(own_bytes);
        let usable_bytes = space.capacity_bytes.saturating_sub(others_bytes);

        // A small state does not fill the memtables, so they count with at most its size.
        let working_bytes = WORKING_MEMTABLES * store.options().memtable_capacity() as u64;
        let needed_bytes = state_bytes + working_bytes.min(state_bytes);

        // The warning ends at a lower size than it begins, or else it would come and go with each
        // compaction.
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

/// Estimates the most disk space that the copies of the state take while a member restores it. That
/// member may still have old data, of which `stored_bytes` are in the store.
fn peak_restore_bytes(
    applier: &Applier<impl StateMachine>,
    rows: &RowSizes,
    stored_bytes: u64,
) -> u64 {
    match &applier.families {
        Some(_) => rows.transfer_bytes,
        None if applier.is_in_store() => {
            // The last snapshot may be from a time when the state was smaller.
            let snapshot_bytes = applier.size.bytes.max(stored_bytes);
            let new_rows_bytes = CUSTOM_RESTORE_COPIES * snapshot_bytes;
            stored_bytes + snapshot_bytes + new_rows_bytes
        }
        // The store holds only the old snapshot and the new one.
        None => 2 * applier.size.bytes,
    }
}
