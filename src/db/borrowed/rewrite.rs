//! The rewrite of the raft family, which is all that the reclaimer does in a borrowed database.
//!
//! A close cannot cancel a compaction that has begun, because the crate `rocksdb` can only cancel
//! all background work, including the owner's.

use super::Borrowed;
use super::blobs::{vacate_blob_files, would_compaction_lose_blobs};
use crate::db::reclaim::rewrite::verify;
use crate::db::reclaim::rewrite::{Rewrite, Rewriter, compact};
use crate::db::reclaim::rewrite::{log_rewrite, space_for_rewrite};
use crate::db::subsystems::Subsystems;
use crate::error::Result;

impl Rewriter for Borrowed {
    fn subsystems(&self) -> &Subsystems {
        &self.subsystems
    }

    fn rewrite(&self, rewrite: &Rewrite) -> Result<()> {
        let subsystems = &self.subsystems;
        let family = &rewrite.family;
        subsystems.wal.check_poison()?;

        // A rewrite begins with a flush, which RocksDB stalls while level 0 has too many SST files,
        // unless automatic compactions are off. The store does not know whether the owner has
        // switched them off, so it expects a stall only while a compaction is running.
        let would_stall = subsystems.flushes.would_any_flush_wait()
            && subsystems.families.sst_stats().is_compacting;
        if would_stall
            || subsystems.health.is_compaction_suspended(family)
            || would_compaction_lose_blobs(&subsystems.families, family)?
        {
            return Ok(());
        }

        let (purpose, bytes) = space_for_rewrite(self, rewrite)?;
        let _reservations = subsystems.space.reserve_for_compaction(purpose, bytes)?;
        if verify(subsystems, rewrite)? {
            vacate_blob_files(self, rewrite.live_bytes)?;
            compact(subsystems, rewrite);
            log_rewrite(subsystems, rewrite);
        }
        Ok(())
    }

    fn peak_bytes(&self, live_bytes: u64, _linked_bytes: u64) -> u64 {
        // With the owner's options, such as universal compaction, RocksDB may write the whole
        // output before it deletes any input.
        live_bytes
    }

    fn segment_bytes(&self) -> u64 {
        // RocksDB by default compacts the family after four flushes anyway.
        2 * self.subsystems.families.memtable_bytes_max()
    }
}
