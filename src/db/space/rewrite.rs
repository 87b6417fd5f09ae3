//! Rewrites: manual compactions of RocksDB that run while the store accepts writes.
//!
//! A rewrite either compacts a whole family to free its dead bytes, or merges a run of small SST
//! files. It skips a family whose compactions are *suspended*, which means that the family is known
//! to be corrupt. Four precautions keep a rewrite from harming the store:
//! 1. RocksDB begins a compaction with a flush, which starts a new WAL without a sync of the old
//!    WAL. Until that flush, each write therefore syncs the earlier writes.
//! 2. RocksDB refuses all writes after a compaction has met corruption, so the range is read first.
//! 3. A rewrite holds a reservation of disk space for its output.
//! 4. The caller holds the checkpoint lock, because RocksDB would not delete the inputs during a
//!    checkpoint.
//!
//! The [parent module](super) defines the terms of disk space, and
//! [`segments`](crate::db::segments) the families of entries.

use std::sync::atomic::Ordering;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WriteBatch, properties};

use super::COMPACTION_BYTES_MAX;
use super::blobs::{BlobCollection, would_compaction_lose_blobs};
use super::rule::Purpose;
use crate::config::{GROUP_ZERO_COLUMN_FAMILY, has_segments};
use crate::db::door::Db;
use crate::db::segments::Layout;
use crate::error::Result;
use crate::format::write_batch::BatchEncoder;

/// An SST file below this size is small: a sixteenth of RocksDB's target size.
const SMALL_SST_BYTES: usize = 4 << 20;

/// A segment below this size is small even if it has filled its memtable.
const SMALL_SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// The fewest adjacent small SST files that are worth a merge.
const SMALL_SSTS_MIN: usize = 16;

/// A range of SST files to rewrite.
pub(crate) struct Rewrite {
    family: String,
    /// The first and the last key; `None` for all SST files.
    pub keys: Option<(Vec<u8>, Vec<u8>)>,
    /// The expected size of the output.
    live_bytes: u64,
}

impl Rewrite {
    /// Returns the rewrite of all SST files of a family, of which `live_bytes` are not deleted.
    pub(crate) fn of_family(family: &str, live_bytes: u64) -> Rewrite {
        Rewrite {
            family: family.to_owned(),
            keys: None,
            live_bytes,
        }
    }
}

/// Returns the total size of these SST files in bytes.
pub(crate) fn size_of_ssts<'a>(ssts: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    ssts.into_iter().map(|sst| sst.size as u64).sum()
}

/// Returns the rewrite that merges a run of small SST files, or `None` if it would include large
/// files. The files of `run` must belong to one family and be sorted by their keys.
///
/// RocksDB compacts whole files, so the key range is widened until no file lies partly outside it.
pub(crate) fn rewrite_of_run(run: &[LiveFile], all_ssts: &[LiveFile]) -> Option<Rewrite> {
    let first = run.first()?;
    let family = &first.column_family_name;
    let mut start_key = &first.start_key;
    let mut end_key = &run.last()?.end_key;

    loop {
        let inputs = all_ssts.iter().filter(move |sst| {
            sst.column_family_name == *family
                && sst.end_key >= *start_key
                && sst.start_key <= *end_key
        });
        let low = inputs.clone().map(|sst| &sst.start_key).min()?;
        let high = inputs.clone().map(|sst| &sst.end_key).max()?;
        let live_bytes = size_of_ssts(inputs);

        // Give up if the range has grown to more than twice the largest possible size of the run.
        if live_bytes > 2 * (run.len() * SMALL_SST_BYTES) as u64 {
            return None;
        }

        if low == start_key && high == end_key {
            return Some(Rewrite {
                family: family.clone(),
                keys: Some((low.clone().unwrap_or_default(), high.clone()?)),
                live_bytes,
            });
        }
        start_key = low;
        end_key = high;
    }
}

/// Returns the family and the level of an SST file. The files of a run share both.
fn level(sst: &LiveFile) -> (&str, i32) {
    (&sst.column_family_name, sst.level)
}

impl Db {
    /// Returns a rewrite for each run of adjacent small SST files in the store's own database.
    ///
    /// RocksDB moves a file that overlaps no other to the next level as it is, instead of merging
    /// it with its neighbours. Small files would therefore pile up. Each open of the store has to
    /// check them all, and they compete for the limited number of files that RocksDB keeps open.
    pub(crate) fn small_sst_runs(&self) -> Result<Vec<Rewrite>> {
        if self.families.is_borrowed() {
            return Ok(Vec::new());
        }

        let all_ssts = self.families.live_ssts()?;
        let mut ssts = all_ssts.clone();
        ssts.retain(|sst| {
            sst.level > 0 && !self.health.is_compaction_suspended(&sst.column_family_name)
        });
        ssts.sort_by(|a, b| (level(a), &a.start_key).cmp(&(level(b), &b.start_key)));

        // A segment counts as small only if it is also far from full. With small memtables, even
        // full segments would otherwise be merged, and could no longer be dropped one by one.
        let small_segment = (self.wal.segment_bytes_max() / 4).max(SMALL_SEGMENT_BYTES_MIN);
        let is_small = |sst: &LiveFile| {
            sst.size < SMALL_SST_BYTES
                && (!has_segments(&sst.column_family_name) || (sst.size as u64) < small_segment)
        };

        let runs = ssts.chunk_by(|a, b| level(a) == level(b) && is_small(a) && is_small(b));
        let runs = runs.filter(|run| run.len() >= SMALL_SSTS_MIN);
        Ok(runs
            .filter_map(|run| rewrite_of_run(run, &all_ssts))
            .collect())
    }

    /// Returns the purpose and the size of the reservation that a rewrite needs. The purpose is
    /// [`Purpose::Reclaim`] only if the rewrite frees space at once. The size is the most
    /// additional disk space that it takes at any time.
    pub(crate) fn space_for_rewrite(&self, rewrite: &Rewrite) -> Result<(Purpose, u64)> {
        // A merge of small files serves to reduce their number, and may free nothing.
        if rewrite.keys.is_some() {
            return Ok((Purpose::Optional, rewrite.live_bytes));
        }

        let mut ssts = self.families.live_ssts()?;
        ssts.retain(|sst| sst.column_family_name == rewrite.family);
        let total_bytes = size_of_ssts(&ssts);
        let linked_bytes = size_of_ssts(ssts.iter().filter(|sst| self.families.is_linked(sst)));

        // These are RocksDB's snapshots, which readers hold; they are not Raft snapshots.
        let pinned_readers = self
            .families
            .property(&rewrite.family, properties::NUM_SNAPSHOTS);

        if pinned_readers != Some(0) {
            // RocksDB also copies the deleted records that a reader can still see.
            let blob_bytes = self.families.blob_bytes(&rewrite.family);
            Ok((Purpose::Optional, total_bytes + blob_bytes))
        } else if linked_bytes > 0 && total_bytes - linked_bytes <= rewrite.live_bytes {
            // The hard links of backups keep so many inputs that the rewrite frees nothing.
            Ok((Purpose::Optional, rewrite.live_bytes))
        } else if self.families.is_borrowed() {
            // With the owner's options, such as universal compaction, RocksDB may write the whole
            // output before it deletes any input.
            Ok((Purpose::Reclaim, rewrite.live_bytes))
        } else {
            // RocksDB compacts in parts, and frees the unlinked inputs after each part.
            let peak_bytes = rewrite.live_bytes.min(COMPACTION_BYTES_MAX + linked_bytes);
            Ok((Purpose::Reclaim, peak_bytes))
        }
    }

    /// Compacts SST files and waits for the end. Does nothing if the family is corrupt or would
    /// lose blobs, or if a flush would stall. RocksDB's C interface reports no result, so the
    /// caller has to measure the effect.
    ///
    /// # Errors
    /// The disk lacks the space, an SST file cannot be read, or the store is poisoned.
    pub(crate) fn rewrite(&self, rewrite: &Rewrite) -> Result<()> {
        self.wal.check_poison()?;

        // A rewrite begins with a flush, which RocksDB stalls while level 0 has too many SST files,
        // unless automatic compactions are off. The store does not know whether the owner of a
        // borrowed database has switched them off, so there it expects a stall only while a
        // compaction is running.
        let would_flush_stall = self.wal.would_any_flush_wait()
            && (!self.families.is_borrowed() || self.families.sst_stats().is_compacting);
        if would_flush_stall || self.health.is_compaction_suspended(&rewrite.family) {
            return Ok(());
        }

        if would_compaction_lose_blobs(&self.families, &rewrite.family)? {
            return Ok(());
        }

        let (purpose, bytes) = self.space_for_rewrite(rewrite)?;
        if self.families.is_store_family(&rewrite.family) {
            self.rewrite_store_family(rewrite, purpose, bytes)
        } else {
            self.rewrite_application_family(rewrite, purpose, bytes)
        }
    }

    /// Reserves `bytes` for the output of a rewrite in one of the store's families, and runs it.
    fn rewrite_store_family(&self, rewrite: &Rewrite, purpose: Purpose, bytes: u64) -> Result<()> {
        // An own database always has space set aside for a compaction of the raft family, up to
        // `COMPACTION_BYTES_MAX` (see `Space::store_compaction_bytes`). A rewrite that frees space
        // in this family needs a new reservation only for the bytes beyond that limit.
        let is_covered = rewrite.family == self.families.raft_family
            && !self.families.is_borrowed()
            && purpose == Purpose::Reclaim;
        let unreserved_bytes = if is_covered {
            bytes.saturating_sub(COMPACTION_BYTES_MAX)
        } else {
            bytes
        };
        let _reservations =
            self.space
                .reserve_for_compaction(&self.wal, purpose, unreserved_bytes)?;

        // While this guard lives, writes watch for the flush of the rewrite (precaution 1).
        let _running = self.space.compactions.start();
        self.verify_and_compact(rewrite)
    }

    /// Reserves `bytes` for the output of a rewrite in a family of the application, and runs it.
    fn rewrite_application_family(
        &self,
        rewrite: &Rewrite,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<()> {
        // The reservation below may allocate a trial file to detect a disk quota, and first waits
        // for a running flush. Do that waiting now, before the lock holds up writes.
        self.wal.wait_for_flush();
        let no_decisions = self.space.decision_lock.lock();
        let reservations = self
            .space
            .reserve_for_compaction(&self.wal, purpose, bytes)?;

        // While this guard lives, writes watch for the flush of the rewrite (precaution 1).
        let _running = self.space.compactions.start();

        // Each append must leave a margin of free space, which includes the output of such a
        // rewrite. The reservations have proved that the output fits, but keeping them would count
        // it twice. Replace them with one that is subtracted from the margin, before writes are
        // admitted again.
        self.space.set_application_rewrite(bytes);
        drop(reservations);
        drop(no_decisions);

        let result = self.verify_and_compact(rewrite);
        self.space.end_application_rewrite();
        result
    }

    /// Reads the range of a rewrite, and compacts it if the read has found no corruption. Returns
    /// `Ok` without a compaction if the family is gone or suspended, or if a close cancels the
    /// read.
    ///
    /// RocksDB reports no result of the compaction, so `Ok` does not prove that it has freed space.
    /// The caller holds the reservation and the guard from `Compactions::start`.
    fn verify_and_compact(&self, rewrite: &Rewrite) -> Result<()> {
        let family = &rewrite.family;
        let iterator = self.health.scrub_iterator(family);
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return Ok(());
        };
        let Some(mut rows) = iterator else {
            return Ok(());
        };

        // RocksDB verifies the checksum of each block that the iterator passes.
        let (low, high) = rewrite.keys.clone().unzip();
        rows.seek(low.as_deref().unwrap_or_default());
        while rows.valid() && (high.is_none() || rows.key() <= high.as_deref()) {
            if self.space.compactions.is_cancelled.load(Ordering::Relaxed) {
                return Ok(());
            }
            rows.next();
        }
        rows.status()
            .map_err(|e| self.health.read_failed(family, e))?;

        // Drop the iterator now, or it would keep the inputs of the compaction on the disk.
        drop(rows);

        // Another reader may have found corruption in this family meanwhile.
        if self.health.is_compaction_suspended(family) {
            return Ok(());
        }

        let blob_collection = BlobCollection::begin(&self.families, family);
        self.prepare_compaction(rewrite)?;

        // By default, a manual compaction does not rewrite the last level on its own. Both settings
        // force it to; `ForceOptimized` skips the files that this compaction has just written.
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(match rewrite.keys {
            Some(_) => BottommostLevelCompaction::Force,
            None => BottommostLevelCompaction::ForceOptimized,
        });
        self.families
            .rocks
            .compact_range_cf_opt(&handle, low, high, &options);
        drop(blob_collection);

        // The last write to the old WAL may still be unsynced. Sync it now, because writers stop
        // syncing earlier writes when the rewrite ends.
        self.wal.sync_if_needed()?;
        self.log_rewrite(rewrite);
        Ok(())
    }

    /// Makes the writes and flushes that must precede the compaction of a rewrite, and tells the
    /// WAL that RocksDB may now flush by itself (precaution 1).
    fn prepare_compaction(&self, rewrite: &Rewrite) -> Result<()> {
        let family = &rewrite.family;
        let is_whole_family = rewrite.keys.is_none();

        // Without tombstones, RocksDB would copy the deleted entries of group 0 too.
        if family == GROUP_ZERO_COLUMN_FAMILY && is_whole_family {
            self.delete_dead_of_group_zero()?;
        }

        // RocksDB first flushes the rewritten family if its memtable has keys in the range, but no
        // other family. Those would keep the old WALs, and a repair needs all families flushed up
        // to the same write. So seal the newest segment, which flushes them all.
        //
        // The state records are overwritten all the time, so their memtable nearly always has such
        // keys. A merge of small files of entries or rows covers only a narrow range. It goes
        // without the seal, which would leave the next small file.
        let has_state_records = self.families.is_store_family(family) && !has_segments(family);
        if is_whole_family || has_state_records {
            self.wal.seal()?;
        }

        self.wal.expect_flush(family)
    }

    /// Logs a rewrite that was not cancelled. RocksDB reports no result, so the message includes
    /// the new size of the family.
    fn log_rewrite(&self, rewrite: &Rewrite) {
        let is_cancelled = self.space.compactions.is_cancelled.load(Ordering::Relaxed);
        if is_cancelled || !log::log_enabled!(log::Level::Debug) {
            return;
        }

        let family = &rewrite.family;
        let action = match rewrite.keys {
            Some(_) => "merged small SST files of",
            None => "rewrote",
        };
        log::debug!(
            "{action} column family {family:?} (about {} bytes copied, now {} bytes in files)",
            rewrite.live_bytes,
            self.families.file_bytes(family)
        );
    }

    /// Writes tombstones for the dead entries of group 0, so that the rewrite leaves them out.
    ///
    /// The deletion of an entry that is already flushed only removes it from the segment map.
    /// RocksDB still takes its key for live, and would copy it. Such keys lie before the first
    /// index after a compaction of the log, and beyond the last index after a truncation.
    fn delete_dead_of_group_zero(&self) -> Result<()> {
        let Layout::Own(segments) = &self.records.layout else {
            return Ok(());
        };

        // Keep other writes out until the tombstones are written. An append could otherwise reuse a
        // dead index, and the tombstone would delete the new entry.
        let mut writer = self.wal.lock();
        let map = segments.map.lock();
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
        segments.delete(&mut batch, group, segments.first, dead_before_log)?;
        segments.delete(&mut batch, group, segments.first, dead_after_log)?;
        self.records
            .write(&mut writer, &[BatchEncoder::of(batch.data()).finish()])
    }

    /// Ends a rewrite early. No write may follow, because this also stops RocksDB's flushes.
    ///
    /// In a borrowed database, a compaction that has begun runs to its end, because the `rocksdb`
    /// crate can only cancel all background work, including the owner's.
    pub(super) fn cancel_rewrite(&self) {
        self.space
            .compactions
            .is_cancelled
            .store(true, Ordering::Relaxed);
        if !self.families.is_borrowed() {
            let wait = false;
            self.families.rocks.cancel_all_background_work(wait);
        }
    }
}
