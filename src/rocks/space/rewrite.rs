//! Rewrites, which are manual compactions of RocksDB next to running writes.
//!
//! A rewrite must not harm a store that was serving:
//! 1. RocksDB begins it with a flush, for which the WAL has to be prepared.
//! 2. RocksDB refuses all writes after a compaction has met corruption, so the range is read first.
//! 3. It holds a promise for its output.
//! 4. It never overlaps a checkpoint, during which RocksDB deletes no inputs. The reclaimer holds
//!    that lock.

use std::sync::atomic::Ordering;

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WriteBatch, properties};

use super::COMPACTION_BYTES_MAX;
use super::rule::Purpose;
use crate::config::{GROUP_ZERO_COLUMN_FAMILY, has_segments};
use crate::error::Result;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::db::Db;

/// An SST file below this size is small: a sixteenth of RocksDB's target size.
const SMALL_SST_BYTES: usize = 4 << 20;

/// A segment below this size is small even if it has filled its memtable.
const SMALL_SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// The number of adjacent small SST files that are merged.
const SMALL_SSTS_MIN: usize = 16;

/// A range of SST files to rewrite.
pub(crate) struct Rewrite {
    family: String,
    /// The first and the last key; `None` for all SST files.
    pub keys: Option<(Vec<u8>, Vec<u8>)>,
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

pub(crate) fn size_of_ssts<'a>(tables: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    tables.into_iter().map(|table| table.size as u64).sum()
}

/// Returns the merge of a run, unless it would include large SST files. RocksDB reads whole SST
/// files, so the range grows until it cuts none.
pub(crate) fn rewrite_of_run(run: &[LiveFile], all: &[LiveFile]) -> Option<Rewrite> {
    let (first, last) = (run.first()?, run.last()?);
    let (family, mut keys) = (&first.column_family_name, (&first.start_key, &last.end_key));
    loop {
        let inputs = all.iter().filter(move |table| {
            table.column_family_name == *family
                && table.end_key >= *keys.0
                && table.start_key <= *keys.1
        });
        let low = inputs.clone().map(|table| &table.start_key).min()?;
        let high = inputs.clone().map(|table| &table.end_key).max()?;
        let live_bytes = size_of_ssts(inputs);
        if live_bytes > 2 * (run.len() * SMALL_SST_BYTES) as u64 {
            return None;
        }
        if keys == (low, high) {
            return Some(Rewrite {
                family: family.clone(),
                keys: Some((low.clone().unwrap_or_default(), high.clone()?)),
                live_bytes,
            });
        }
        keys = (low, high);
    }
}

impl Db {
    /// Returns the runs of small SST files in the store's own database. RocksDB moves an SST file
    /// that overlaps no other to the last level as it is, and keeps it open forever.
    pub(crate) fn small_sst_runs(&self) -> Result<Vec<Rewrite>> {
        if self.families.is_borrowed() {
            return Ok(Vec::new());
        }
        let all = self.families.live_ssts()?;
        let mut tables = all.clone();
        tables.retain(|table| {
            table.level > 0
                && !self
                    .health
                    .is_compaction_suspended(&table.column_family_name)
        });
        fn level(table: &LiveFile) -> (&str, i32) {
            (&table.column_family_name, table.level)
        }
        tables.sort_by(|a, b| (level(a), &a.start_key).cmp(&(level(b), &b.start_key)));
        // Full segments stay apart, so that each can be dropped alone.
        let small_segment = (self.wal.segment_bytes_max() / 4).max(SMALL_SEGMENT_BYTES_MIN);
        let is_small = |table: &LiveFile| {
            table.size < SMALL_SST_BYTES
                && (!has_segments(&table.column_family_name) || (table.size as u64) < small_segment)
        };
        let runs = tables.chunk_by(|a, b| level(a) == level(b) && is_small(a) && is_small(b));
        let runs = runs.filter(|run| run.len() >= SMALL_SSTS_MIN);
        Ok(runs.filter_map(|run| rewrite_of_run(run, &all)).collect())
    }

    /// Returns whether a rewrite frees space at once, and the most that it adds at any time.
    pub(crate) fn estimate(&self, rewrite: &Rewrite) -> Result<(Purpose, u64)> {
        if rewrite.keys.is_some() {
            return Ok((Purpose::Optional, rewrite.live_bytes));
        }
        let mut tables = self.families.live_ssts()?;
        tables.retain(|table| table.column_family_name == rewrite.family);
        let all = size_of_ssts(&tables);
        let linked = size_of_ssts(tables.iter().filter(|table| self.families.is_linked(table)));
        // RocksDB copies deleted records too if a reader has pinned them.
        Ok(
            if self
                .families
                .property(&rewrite.family, properties::NUM_SNAPSHOTS)
                != Some(0)
            {
                (Purpose::Optional, all)
            } else if linked > 0 && all - linked <= rewrite.live_bytes {
                (Purpose::Optional, rewrite.live_bytes)
            } else if self.families.is_borrowed() {
                // A caller's options, such as universal compaction, can make the rewrite one part.
                (Purpose::Reclaim, rewrite.live_bytes)
            } else {
                (
                    Purpose::Reclaim,
                    rewrite.live_bytes.min(COMPACTION_BYTES_MAX + linked),
                )
            },
        )
    }

    /// Compacts SST files and waits for the end, unless that would harm the store. RocksDB's C
    /// interface reports no result, so the caller measures it.
    ///
    /// # Errors
    /// The disk lacks the space, an SST file cannot be read, or the store is poisoned.
    pub(crate) fn rewrite(&self, rewrite: &Rewrite) -> Result<()> {
        self.wal.check_poison()?;
        // The owner of a database may have switched compactions off, and then none delays a flush.
        let would_wait = self.wal.would_any_flush_wait()
            && (!self.families.is_borrowed() || self.families.sst_stats().is_compacting);
        if would_wait || self.health.is_compaction_suspended(&rewrite.family) {
            return Ok(());
        }
        let (purpose, bytes) = self.estimate(rewrite)?;
        // The standing promise covers one compaction of the store's own records.
        let is_promised = rewrite.family == self.families.log
            && !self.families.is_borrowed()
            && purpose == Purpose::Reclaim;
        let bytes = if is_promised {
            bytes.saturating_sub(COMPACTION_BYTES_MAX)
        } else {
            bytes
        };
        let _promises = self.space.promise_copy(&self.wal, purpose, bytes, 0)?;
        let _running = self.space.compactions.start();
        self.verify_and_compact(rewrite)
    }

    fn verify_and_compact(&self, rewrite: &Rewrite) -> Result<()> {
        let family = &rewrite.family;
        let rows = self.health.scrub_rows(family, u64::MAX);
        let Some((handle, mut rows)) = self.families.rocks.cf_handle(family).zip(rows) else {
            return Ok(());
        };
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
        // The iterator keeps the old SST files on the disk.
        drop(rows);
        if self.health.is_compaction_suspended(family) {
            return Ok(());
        }
        if family == GROUP_ZERO_COLUMN_FAMILY && rewrite.keys.is_none() {
            self.delete_dead_of_group_zero()?;
        }
        let has_small_records = self.families.has_records(family) && !has_segments(family);
        if rewrite.keys.is_none() || has_small_records {
            // RocksDB flushes at most the rewritten family. Flush the others too: they would keep
            // the old WALs, and a repair needs all families flushed up to the same write.
            self.wal.seal()?;
        }
        self.wal.await_flush(family)?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(match rewrite.keys {
            Some(_) => BottommostLevelCompaction::Force,
            None => BottommostLevelCompaction::ForceOptimized,
        });
        self.families
            .rocks
            .compact_range_cf_opt(&handle, low, high, &options);
        // The last write before the flush may be unsynced, and no later write may skip its sync.
        self.wal.sync_if_needed()
    }

    /// Writes tombstones for the dead entries of group 0, which only the segment map knows.
    fn delete_dead_of_group_zero(&self) -> Result<()> {
        let Some(segments) = &self.records.segments else {
            return Ok(());
        };
        let (mut writer, mut batch) = (self.wal.lock(), WriteBatch::default());
        let map = segments.map.lock();
        let (extents, end) = (map.extents(0), map.zero_dead_end);
        let log = extents
            .first()
            .zip(extents.last())
            .map_or(0..0, |(first, last)| first.first..last.end);
        drop(map);
        segments.delete(&mut batch, 0, segments.first, 0..log.start)?;
        segments.delete(&mut batch, 0, segments.first, log.end..end)?;
        self.records
            .write(&mut writer, &[BatchEncoder::of(batch.data()).finish()])
    }

    /// Ends a rewrite early; no write may follow. In a caller's database RocksDB finishes it,
    /// because the Rust interface can only cancel all background work.
    pub(super) fn cancel_rewrite(&self) {
        self.space
            .compactions
            .is_cancelled
            .store(true, Ordering::Relaxed);
        if !self.families.is_borrowed() {
            self.families.rocks.cancel_all_background_work(false);
        }
    }
}
