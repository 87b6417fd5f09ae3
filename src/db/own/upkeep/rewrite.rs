//! The rewrites of a store's own database.
//!
//! RocksDB begins a compaction with a flush, which starts a new WAL without a sync of the old WAL.
//! Until that flush, each write therefore syncs the earlier writes.

use rocksdb::WriteBatch;

use crate::config::{GROUP_ZERO_COLUMN_FAMILY, has_segments};
use crate::db::own::Own;
use crate::db::reclaim::rewrite::verify;
use crate::db::reclaim::rewrite::{Rewrite, Rewriter, compact};
use crate::db::reclaim::rewrite::{log_rewrite, space_for_rewrite};
use crate::db::space::rule::{COMPACTION_BYTES_MAX, Purpose};
use crate::db::subsystems::Subsystems;
use crate::error::Result;
use crate::format::write_batch::BatchEncoder;

impl Rewriter for Own {
    fn subsystems(&self) -> &Subsystems {
        &self.subsystems
    }

    fn rewrite(&self, rewrite: &Rewrite) -> Result<()> {
        let subsystems = &self.subsystems;
        let family = &rewrite.family;
        subsystems.wal.check_poison()?;

        // A rewrite begins with a flush, which RocksDB stalls while level 0 has too many SST files.
        if subsystems.flushes.would_any_flush_wait()
            || subsystems.health.is_compaction_suspended(family)
        {
            return Ok(());
        }

        let (purpose, bytes) = space_for_rewrite(self, rewrite)?;
        if !subsystems.families.is_store_family(family) {
            let run = || verify_and_compact(self, rewrite);
            return subsystems
                .space
                .with_application_rewrite(purpose, bytes, run);
        }

        if purpose == Purpose::Optional {
            subsystems.space.check_optional_compaction(bytes)?;
        }

        // Space is always set aside for a compaction of the raft family, up to
        // `COMPACTION_BYTES_MAX`. A rewrite that frees space in this family needs a new reservation
        // only for the bytes beyond that limit.
        let is_covered = *family == subsystems.families.raft_family && purpose == Purpose::Reclaim;
        let unreserved_bytes = if is_covered {
            bytes.saturating_sub(COMPACTION_BYTES_MAX)
        } else {
            bytes
        };
        let _reservations = subsystems
            .space
            .reserve_for_compaction(purpose, unreserved_bytes)?;
        verify_and_compact(self, rewrite)
    }

    fn peak_bytes(&self, live_bytes: u64, linked_bytes: u64) -> u64 {
        // RocksDB compacts in parts, and frees the unlinked inputs after each part.
        live_bytes.min(COMPACTION_BYTES_MAX + linked_bytes)
    }

    fn segment_bytes(&self) -> u64 {
        self.subsystems.families.memtable_bytes_max()
    }
}

/// Reads the range of a rewrite, and compacts it if the read has found no corruption. The caller
/// holds the reservation for the output.
fn verify_and_compact(db: &Own, rewrite: &Rewrite) -> Result<()> {
    let subsystems = &db.subsystems;
    if !verify(subsystems, rewrite)? {
        return Ok(());
    }

    prepare_compaction(db, rewrite)?;
    db.writer.flusher.with_one_flush(&rewrite.family, || {
        compact(subsystems, rewrite);
        Ok(())
    })?;
    log_rewrite(subsystems, rewrite);
    Ok(())
}

/// Makes the writes and flushes that must precede the compaction of a rewrite.
fn prepare_compaction(db: &Own, rewrite: &Rewrite) -> Result<()> {
    let subsystems = &db.subsystems;
    let family = &rewrite.family;
    let is_whole_family = rewrite.keys.is_none();

    // Without tombstones, RocksDB would copy the deleted entries of group 0 too.
    if family == GROUP_ZERO_COLUMN_FAMILY && is_whole_family {
        delete_dead_of_group_zero(db)?;
    }

    // RocksDB first flushes the rewritten family if its memtable has keys in the range, but no
    // other family. Those would keep the old WALs, and a repair needs all families flushed up
    // to the same write. So seal the newest segment, which flushes them all.
    //
    // The state records are overwritten all the time, so their memtable nearly always has such
    // keys. A merge of small files of entries or rows covers only a narrow range. It goes
    // without the seal, which would leave the next small file.
    let has_state_records = subsystems.families.is_store_family(family) && !has_segments(family);
    if is_whole_family || has_state_records {
        db.writer.seal()?;
    }
    Ok(())
}

/// Writes tombstones for the dead entries of group 0, so that the rewrite leaves them out.
///
/// The deletion of an entry that is already flushed only removes it from the segment map.
/// RocksDB still takes its key for live, and would copy it. Such keys lie before the first
/// index after a compaction of the log, and beyond the last index after a truncation.
fn delete_dead_of_group_zero(db: &Own) -> Result<()> {
    let subsystems = &db.subsystems;
    // Keep other writes out until the tombstones are written. An append could otherwise reuse a
    // dead index, and the tombstone would delete the new entry.
    let mut writer = subsystems.wal.lock();
    let map = db.segments.map.lock();
    let group = 0;
    let extents = map.extents(group);
    let live_indexes = match (extents.first(), extents.last()) {
        (Some(first), Some(last)) => first.first..last.end,
        // The log is empty, so the second range below covers all dead keys.
        _ => 0..0,
    };
    let dead_before_log = 0..live_indexes.start;
    let dead_after_log = live_indexes.end..map.group_zero_dead_end;
    drop(map);

    // The keys of group 0 contain no segment number, so any segment will do.
    let mut batch = WriteBatch::default();
    db.segments
        .delete(&mut batch, group, db.segments.first, dead_before_log)?;
    db.segments
        .delete(&mut batch, group, db.segments.first, dead_after_log)?;
    db.writer
        .write(&mut writer, &[BatchEncoder::of(batch.data()).finish()])
}
