//! The disk space for compactions of the application's column families.
//!
//! A compaction must not run out of space. It could make a write of the WAL fail, and RocksDB 11.8
//! afterwards refuses each compaction without space for twice its inputs, even one that would only
//! delete (`SstFileManagerImpl::EnoughRoomForCompaction`). The family then gathers SST files until
//! it cannot be flushed, and keeps all WALs.
//!
//! The [admission rule](super::rule) therefore refuses entries unless a copy of these families
//! fits, which stops the growth of a replicated state. On a disk that is almost full, the reclaimer
//! may also choose to rewrite such a family, which needs space only for the live data. If other
//! writes take the space of the copy all the same, RocksDB's compactions are paused.

use std::sync::atomic::Ordering;

use rocksdb::properties::{
    COMPACTION_PENDING, LIVE_SST_FILES_SIZE, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_COMPACTIONS,
};

use super::Space;
use super::copy::ApplicationCopy;
use super::rule::{BulkWrite, COMPACTION_BYTES_MAX, Purpose};
use crate::error::Result;

impl Space {
    /// Updates the reservation of the `running` compactions of the application's families. Then
    /// sets the space that the margin keeps for such a compaction: the size of these families, less
    /// the output that `running` already accounts for.
    pub(super) fn measure_application_copy(&self, running: &mut ApplicationCopy) {
        let families = &self.families;
        running.update(families);

        let sizes = families
            .of_application()
            .filter_map(|family| families.property(family, LIVE_SST_FILES_SIZE));
        let sst_bytes = sizes.sum::<u64>();
        let recent = &self.recent.application_bytes;
        recent.store(sst_bytes, Ordering::Relaxed);

        // A larger compaction runs in parts, and deletes its inputs after each part.
        let copy = sst_bytes.min(COMPACTION_BYTES_MAX);

        self.gate
            .application_copy
            .store(copy.saturating_sub(running.bytes()), Ordering::Relaxed);
    }

    /// Returns whether RocksDB compacts a family of the application, or is about to.
    pub(in crate::db) fn is_compacting_application(&self) -> bool {
        self.for_application.lock().bytes() > 0
    }

    /// Pauses the compactions of the application's families unless their output fits, and reserves
    /// that space while a compaction runs or may begin. Call this for each flush, which can trigger
    /// a compaction, and after compactions have ended.
    pub(in crate::db) fn plan_application_compactions(&self) {
        let families = &self.families;
        let sizes = families
            .of_application()
            .map(|family| families.family_bytes(family));

        // There is no sum, and nothing to plan, if the application has no families.
        let Some(bytes) = sizes.reduce(u64::saturating_add) else {
            return;
        };
        let bytes = bytes.min(COMPACTION_BYTES_MAX);

        // Use the margin of a snapshot, one segment, which leaves space for a flush that happens
        // before the next call.
        let mut running = self.for_application.lock();
        running.update(families);
        let gate = &self.gate;
        let purpose = Purpose::Write(BulkWrite::Snapshot);
        let unreserved_bytes = bytes.saturating_sub(running.bytes());
        let fits = gate
            .check(&gate.sst_disk, purpose, unreserved_bytes)
            .is_ok();
        let was_paused = self.health.pause_application(!fits);

        // A flush leads to a pending compaction and then to a running one. Read the counts in this
        // order, so that work which advances meanwhile is not missed.
        let any_family_has = |count| {
            families
                .of_application()
                .any(|family| families.property(family, count).unwrap_or(0) > 0)
        };
        let may_begin = fits
            && !self.health.defers_compactions()
            && (any_family_has(NUM_IMMUTABLE_MEM_TABLE) || any_family_has(COMPACTION_PENDING));

        // A compaction that is still running keeps its reservation even if the new size does not
        // fit. It has none yet if a quick flush has let it begin before this call.
        let may_be_unreserved = !was_paused && running.automatic_bytes == 0;
        if !may_begin && !any_family_has(NUM_RUNNING_COMPACTIONS) {
            running.automatic_bytes = 0;
        } else if fits || may_be_unreserved {
            running.automatic_bytes = bytes;
        }
        self.measure_application_copy(&mut running);
    }

    /// Runs `rewrite`, which compacts a family of the application into up to `bytes`, if that fits.
    pub(in crate::db) fn with_application_rewrite(
        &self,
        purpose: Purpose,
        bytes: u64,
        rewrite: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // The reservation below may allocate a trial file to detect a disk quota, and first waits
        // for a running flush. Do that waiting now, before the lock holds up writes.
        self.flushes.wait_for_flush();
        let no_decisions = self.decision_lock.lock();
        let reservations = self.reserve_for_compaction(purpose, bytes)?;

        // Each append must leave a margin of free space, which includes the output of such a
        // rewrite. The reservations have proved that the output fits, but keeping them would count
        // it twice. Replace them with one that is subtracted from the margin, before writes are
        // admitted again.
        self.set_application_rewrite(bytes);
        drop(reservations);
        drop(no_decisions);

        let result = rewrite();
        self.set_application_rewrite(0);
        result
    }

    /// Accounts for a running rewrite of an application's family, whose output has up to `bytes`.
    fn set_application_rewrite(&self, bytes: u64) {
        let mut running = self.for_application.lock();
        running.rewrite_bytes = bytes;
        self.measure_application_copy(&mut running);
    }
}
