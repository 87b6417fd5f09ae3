//! Ends the measures that a full disk or a corrupt SST file has made necessary.

use super::backoff::Backoff;
use crate::db::space::rule::{COMPACTION_BYTES_MAX, Purpose};
use crate::db::subsystems::Subsystems;
use crate::error::Result;

/// The number of flushes after which deferred compactions start even without space.
const DEFERRED_FLUSHES_MAX: u64 = 4;

/// The return to normal work after a full disk.
pub(super) struct AfterFullDisk {
    /// The lowest number of SST files in level 0 since the open. While compactions are deferred,
    /// each file above this number stands for a flush.
    level_zero_ssts_min: u64,
    /// Paces the attempts that stop the writers to probe a quota.
    probe_backoff: Backoff,
}

impl AfterFullDisk {
    pub(super) fn new(subsystems: &Subsystems) -> Self {
        AfterFullDisk {
            level_zero_ssts_min: subsystems.families.sst_stats().level_zero_ssts,
            probe_backoff: Backoff::default(),
        }
    }

    /// Lets the next attempt come soon, because a deletion may free the space that the last lacked.
    pub(super) fn retry_soon(&mut self) {
        self.probe_backoff.shorten();
    }

    /// Restores the reserve files and starts RocksDB's deferred compactions, as far as the free
    /// space allows. Both can stop the writers to probe for a quota, so they share a back-off.
    pub(super) fn resume(&mut self, subsystems: &Subsystems) {
        if self.probe_backoff.is_over() {
            let is_restored = subsystems.space.restore_reserve_files();
            let result = self.resume_compactions(subsystems);
            self.probe_backoff.record(result.map(|()| is_restored));
        }
    }

    /// Starts RocksDB's deferred compactions if the disk has space for twice their output. After
    /// `DEFERRED_FLUSHES_MAX` flushes, starts them regardless of the space. Until then, returns the
    /// lack of space as an error.
    fn resume_compactions(&mut self, subsystems: &Subsystems) -> Result<()> {
        if !subsystems.health.defers_compactions() {
            return Ok(());
        }

        // Without compactions, each flush adds a file to level 0. The growth of that level thus
        // counts the flushes.
        let level_zero_ssts = subsystems.families.sst_stats().level_zero_ssts;
        self.level_zero_ssts_min = self.level_zero_ssts_min.min(level_zero_ssts);
        let is_overdue = level_zero_ssts >= self.level_zero_ssts_min + DEFERRED_FLUSHES_MAX;
        if !is_overdue {
            // The reservation only serves as a check: its error leaves the compactions deferred.
            let output = subsystems
                .families
                .merged_sst_bytes()
                .min(COMPACTION_BYTES_MAX);
            let reservations = subsystems
                .space
                .reserve_for_compaction(Purpose::Reclaim, 2 * output)?;
            drop(reservations);
        }

        subsystems.health.end_deferral();
        Ok(())
    }
}

/// The reads that test whether a deleted SST file was the corrupt one.
#[derive(Default)]
pub(super) struct CorruptionRecheck {
    /// Whether SST files were deleted since the last read.
    is_due: bool,
    backoff: Backoff,
}

impl CorruptionRecheck {
    pub(super) fn note_deleted_ssts(&mut self) {
        self.is_due = true;
    }

    /// Reads the corrupt families of segments again if SST files were deleted since the last read.
    pub(super) fn read_if_due(&mut self, subsystems: &Subsystems) {
        if self.backoff.is_over() && self.is_due {
            self.is_due = false;
            let are_intact = subsystems.health.recheck_segments();
            self.backoff.record(Ok(are_intact));
        }
    }
}
