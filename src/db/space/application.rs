//! The disk space for compactions of the application's column families.
//!
//! A compaction must not run out of space. It could make a write of the WAL fail, and RocksDB 11.8
//! afterwards refuses each compaction without space for twice its inputs, even one that would only
//! delete (`SstFileManagerImpl::EnoughRoomForCompaction`). The family then gathers SST files until
//! it cannot be flushed, and keeps all WALs.
//!
//! The [admission rule](super::rule) therefore refuses entries unless a copy of these families
//! fits, which stops the growth of a replicated state. On a disk that is almost full, the
//! [plan](super::plan) may also choose to rewrite such a family, which needs space only for the
//! live data. If other writes take the space of the copy all the same, RocksDB's compactions are
//! paused.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::WaitForCompactOptions;
use rocksdb::properties::{
    COMPACTION_PENDING, LIVE_SST_FILES_SIZE, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_COMPACTIONS,
};

use super::copy::ApplicationCopy;
use super::rewrite::Rewrite;
use super::rule::{BulkWrite, Purpose};
use super::{COMPACTION_BYTES_MAX, Space};
use crate::db::door::Db;
use crate::error::{Error, ErrorKind, Result};

/// The longest time that a rewrite waits for RocksDB's compactions to release their reserved space.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(60);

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
        // A larger compaction runs in parts, and deletes its inputs after each part.
        let copy = sizes.sum::<u64>().min(COMPACTION_BYTES_MAX);

        self.gate
            .application_copy
            .store(copy.saturating_sub(running.bytes()), Ordering::Relaxed);
    }

    /// Returns whether RocksDB compacts a family of the application, or is about to.
    pub(crate) fn is_compacting_application(&self) -> bool {
        self.for_application.lock().bytes() > 0
    }
}

impl Db {
    /// Pauses the compactions of the application's families unless their output fits, and reserves
    /// that space while a compaction runs or may begin. Call this for each flush, which can trigger
    /// a compaction, and after compactions have ended.
    pub(crate) fn plan_application_compactions(&self) {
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
        let mut running = self.space.for_application.lock();
        running.update(families);
        let gate = &self.space.gate;
        let purpose = Purpose::Write(BulkWrite::Snapshot);
        let unreserved_bytes = bytes.saturating_sub(running.bytes());
        let fits = gate
            .check(&gate.sst_disk, purpose, unreserved_bytes)
            .is_ok();
        self.health.pause_application(!fits);

        // A flush leads to a pending compaction and then to a running one. Read the counts in this
        // order, so that work which advances meanwhile is not missed.
        let any_family_has = |count| {
            families
                .of_application()
                .any(|family| families.property(family, count) > Some(0))
        };
        let may_begin = fits
            && !self.health.defers_compactions()
            && (any_family_has(NUM_IMMUTABLE_MEM_TABLE) || any_family_has(COMPACTION_PENDING));

        // A compaction that is still running keeps its reservation even if the new size does not
        // fit.
        if !may_begin && !any_family_has(NUM_RUNNING_COMPACTIONS) {
            running.automatic_bytes = 0;
        } else if fits {
            running.automatic_bytes = bytes;
        }
        self.space.measure_application_copy(&mut running);
    }

    /// Compacts all SST files of a family of the application, and waits for the end. If the output
    /// does not fit, waits for RocksDB's running compactions and tries once more. Fails if `family`
    /// is not one of the application.
    pub(crate) fn compact_application(&self, family: &str) -> Result<()> {
        if !self.families.of_application().any(|name| name == family) {
            let reason = format!(
                "{family:?} is no column family of the application in a store that owns its \
                 database; pass a name from StoreOptions::column_families"
            );
            return Err(Error::invalid("family", reason));
        }

        // The scan counts the rows without their compression, so their files can be smaller.
        let raw_bytes = self.scan_live_bytes_of_family(family)?;
        let live_bytes = raw_bytes.min(self.families.family_bytes(family));

        self.wal.wait_until_flushable();
        let _no_checkpoint = self.space.compactions.checkpoint.lock();
        let rewrite = Rewrite::of_family(family, live_bytes);
        match self.rewrite(&rewrite) {
            Err(error) if error.kind() == ErrorKind::StorageFull => {}
            result => return result,
        }

        // The space may be set aside for a compaction of RocksDB, so wait for its end and try
        // again. A timeout needs no handling: the second attempt then reports the lack of space.
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(COMPACTION_WAIT_MAX.as_micros() as u64);
        let _ = self.families.rocks.wait_for_compact(&wait);
        self.plan_application_compactions();
        self.rewrite(&rewrite)
    }
}
