//! Manual compactions next to running writes, and the measurements that decide on them.
//!
//! A manual compaction must not harm a store that was serving:
//! 1. RocksDB begins it with a flush, for which the [`Wal`] has to be prepared.
//! 2. RocksDB refuses all writes after a compaction has met corruption, so the range is read first.
//! 3. It starts only if the disk has space for its output. Writes that would take this space wait for its end. It uses
//!    the reserve only if it frees enough to create that again: writes would take the rest, which the next open needs.
//! 4. If it may free nothing, it leaves the room for logs and flushes, too.
//! 5. It never overlaps a checkpoint, during which RocksDB deletes no inputs.
//! 6. It is cancelled only while the reserve exists, and does not delete the reserve once it is cancelled.
//!
//! While a reserve is missing, entries must leave the space that the next open needs, because a store that does not open
//! cannot compact. Other writes may use this space: they are needed to vote, to apply entries and to compact.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rocksdb::{
    BottommostLevelCompaction, CompactOptions, LiveFile, WaitForCompactOptions, properties,
};

use super::families::{Families, has_segments};
use super::health::Health;
use super::wal::Wal;
use crate::error::Result;
use crate::files::fs::sync_dir;
use crate::files::reserve::{self, Reserve};
use crate::rocks::compactions::Compactions;

/// Unless that is switched off, RocksDB preallocates 1.1 times its table size of 64 MiB for the output of a compaction.
const TABLE_PREALLOCATION_BYTES: u64 = 71 << 20;

/// Room for the MANIFEST, the info log and indexes of tables.
const METADATA_BYTES: u64 = 1 << 20;

/// The most that a compaction writes before it deletes its inputs. RocksDB splits compactions after 1.6 GiB.
const OUTPUT_BYTES_MAX: u64 = 2 << 30;

const DELETION_TIMEOUT_US: u64 = 5_000_000;

/// A table below this size is small: a sixteenth of RocksDB's target size.
const SMALL_TABLE_BYTES: usize = 4 << 20;

/// A segment below this size is small even if it has filled its memtable.
const SMALL_SEGMENT_BYTES_MIN: u64 = 256 << 10;

/// The number of adjacent small tables that are merged.
const SMALL_TABLES_MIN: usize = 16;

/// Returns the free space below which a disk is nearly full: that of a compaction, two logs and a flush.
pub(crate) fn ample_bytes(table_bytes: u64, memtable_bytes: u64) -> u64 {
    let output = table_bytes.min(OUTPUT_BYTES_MAX);
    memtable_bytes.saturating_mul(4).saturating_add(output)
}

/// A range of tables to rewrite.
pub(crate) struct Rewrite {
    family: String,
    /// The first and the last key; `None` for all tables.
    pub(super) keys: Option<(Vec<u8>, Vec<u8>)>,
    live_bytes: u64,
}

impl Rewrite {
    /// Returns the rewrite of all tables of a family, of which `live_bytes` are not deleted.
    pub(crate) fn of_family(family: &str, live_bytes: u64) -> Rewrite {
        Rewrite {
            family: family.to_owned(),
            keys: None,
            live_bytes,
        }
    }
}

/// The effect of a [`Rewrite`] or a move on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Estimate {
    /// The most that it adds at any time.
    pub(super) output_bytes: u64,
    /// The space that returns in the end; `None` if the work may free nothing.
    pub(super) freed_bytes: Option<u64>,
}

pub(super) fn size_of_tables<'a>(tables: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    tables.into_iter().map(|table| table.size as u64).sum()
}

/// Returns the merge of a run, unless it would include large tables. RocksDB reads whole tables, so
/// the range grows until it cuts none.
pub(super) fn rewrite_of_run(run: &[LiveFile], all: &[LiveFile]) -> Option<Rewrite> {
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
        let live_bytes = size_of_tables(inputs);
        if live_bytes > 2 * (run.len() * SMALL_TABLE_BYTES) as u64 {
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

/// The disk space of a database: its reserves, and the rewrites that return the space of deleted records.
pub(crate) struct Space {
    families: Arc<Families>,
    health: Arc<Health>,
    pub compactions: Arc<Compactions>,
    /// One for each device; none for a caller's database.
    reserves: Vec<Reserve>,
}

impl Space {
    pub(super) fn new(
        families: &Arc<Families>,
        health: &Arc<Health>,
        wal: &Wal,
        reserves: Vec<Reserve>,
    ) -> Self {
        Space {
            families: Arc::clone(families),
            health: Arc::clone(health),
            compactions: Arc::clone(&wal.compactions),
            reserves,
        }
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserves.iter().map(Reserve::present_bytes).sum()
    }

    /// Returns whether the reserve next to the tables is missing for lack of space.
    pub(crate) fn lacks_reserve(&self) -> bool {
        self.reserves.first().is_some_and(Reserve::is_missing)
    }

    #[inline]
    pub(crate) fn has_all_reserves(&self) -> bool {
        !self.reserves.iter().any(Reserve::is_missing)
    }

    /// Checks that the store can still open and compact after the queued writes, which include new entries.
    ///
    /// # Errors
    /// As [`Reserve::check_room`].
    #[cold]
    pub(crate) fn admit_entries(&self, queued_bytes: u64) -> Result<()> {
        let segment = self.families.memtable_bytes_max();
        let (for_log, for_other_writes) = (queued_bytes + METADATA_BYTES, segment / 4);
        let check = || {
            let for_open = self.families.memtable_bytes() + queued_bytes;
            // A move writes its entries twice, so it needs the size of a table of which half is live.
            let (raft_tables, _) = self.families.table_file_bytes();
            let margin = raft_tables.clamp(for_other_writes, segment);
            // Only the first device has tables.
            let needs = [for_open + margin, for_other_writes];
            let mut devices = self.reserves.iter().zip(needs);
            devices.try_for_each(|(reserve, bytes)| reserve.check_room(for_log + bytes))
        };
        // A rewrite takes space only until its end.
        let admitted = check().or_else(|_| self.compactions.while_idle(check));
        admitted.inspect_err(|_| {
            self.compactions
                .update_events(|events| events.refused_entries = true);
        })
    }

    /// Seals the newest segment if it has entries and its tables fit on the disk. The space of deleted entries returns
    /// only from tables, and no segment fills up while entries are refused. Returns whether it has sealed one.
    pub(crate) fn seal_after_refusal(&self, wal: &Wal) -> Result<bool> {
        let before = wal.switches();
        let has_entries = self.families.names().iter().any(|family| {
            let records = properties::NUM_ENTRIES_ACTIVE_MEM_TABLE;
            has_segments(family) && self.families.property(family, records) > Some(0)
        });
        let flush = Estimate {
            output_bytes: 0,
            freed_bytes: Some(0),
        };
        if has_entries && let Some(_no_checkpoint) = self.compactions.checkpoint.try_lock() {
            self.with_space(flush, || wal.seal())?;
        }
        Ok(wal.switches() > before)
    }

    /// Creates missing reserves again if their disks have room.
    pub(crate) fn refill_reserves(&self) {
        // A manual compaction may need their space, and creates them at its end.
        if !self.compactions.is_running() {
            self.reserves.iter().for_each(Reserve::refill_if_missing);
        }
    }

    /// Creates missing reserves if there is room, and returns whether none is missing. Writes wait
    /// meanwhile, because the attempt can take all free space for a moment. No rewrite may be running.
    pub(crate) fn restore_reserves(&self) -> bool {
        if !self.has_all_reserves()
            && let Some(_no_checkpoint) = self.compactions.checkpoint.try_lock()
        {
            let _paused = self.compactions.start(Some(u64::MAX));
            let stats = self.families.table_stats();
            if !stats.is_flushing && !stats.is_compacting {
                self.reserves.iter().for_each(Reserve::refill_if_missing);
            }
        }
        self.has_all_reserves()
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        let ample = ample_bytes(
            self.families.merged_table_bytes(),
            self.families.memtable_bytes_max(),
        );
        self.lacks_reserve() || self.families.free_bytes() < ample
    }

    /// Returns the free space that writes need without any compaction.
    fn write_room(&self) -> u64 {
        ample_bytes(0, self.families.memtable_bytes_max())
    }

    /// Starts deferred compactions if the disk has room for them, or if they are overdue.
    pub(crate) fn resume_compactions(&self, is_overdue: bool) {
        let output = self.families.merged_table_bytes().min(OUTPUT_BYTES_MAX);
        let has_room = self.families.free_bytes() >= 2 * output + METADATA_BYTES;
        // The free space says nothing about a quota, which may also be why the reserve is missing.
        let is_doubtful = self.lacks_reserve() || self.reserves.iter().any(Reserve::has_quota);
        let is_certain = !is_doubtful || output < self.families.memtable_bytes_max() / 4;
        if is_overdue || (has_room && is_certain) {
            self.health.enable_unsuspended();
        }
    }

    /// Returns the reserve if work that frees this much may use it, as in rule 3.
    fn reserve_for(&self, freed_bytes: u64) -> Option<&Reserve> {
        let free = self.families.free_bytes().saturating_add(freed_bytes);
        self.reserves
            .first()
            .filter(|reserve| free >= reserve.present_bytes())
    }

    /// Returns whether drops that free this much may write to the MANIFEST, and deletes the reserve if they need it.
    pub(super) fn admit_drops(&self, freed_bytes: u64) -> Result<bool> {
        let reserved = self.reserves.first().map_or(0, Reserve::present_bytes);
        if reserved == 0 || self.families.free_bytes() >= METADATA_BYTES {
            return Ok(true);
        }
        self.reserve_for(freed_bytes)
            .map_or(Ok(false), |reserve| reserve.delete().map(|()| true))
    }

    /// Returns the runs of small tables in the store's own database. RocksDB moves a table that
    /// overlaps no other to the last level as it is, and keeps it open forever.
    pub(crate) fn small_table_runs(&self) -> Result<Vec<Rewrite>> {
        if self.families.is_borrowed()
            || self.lacks_reserve()
            || self.families.free_bytes() < self.write_room()
        {
            return Ok(Vec::new());
        }
        let all = self.families.tables()?;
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
        let small_segment = (self.families.memtable_bytes_max() / 4).max(SMALL_SEGMENT_BYTES_MIN);
        let is_small = |table: &LiveFile| {
            table.size < SMALL_TABLE_BYTES
                && (!has_segments(&table.column_family_name) || (table.size as u64) < small_segment)
        };
        let runs = tables.chunk_by(|a, b| level(a) == level(b) && is_small(a) && is_small(b));
        let runs = runs.filter(|run| run.len() >= SMALL_TABLES_MIN);
        Ok(runs.filter_map(|run| rewrite_of_run(run, &all)).collect())
    }

    /// Returns the effect of a rewrite on the disk, or `None` if it would certainly only take space.
    pub(super) fn estimate(&self, rewrite: &Rewrite) -> Result<Option<Estimate>> {
        let frees_nothing = |output_bytes| Estimate {
            output_bytes,
            freed_bytes: None,
        };
        if rewrite.keys.is_some() {
            return Ok(Some(frees_nothing(rewrite.live_bytes)));
        }
        let mut tables = self.families.tables()?;
        tables.retain(|table| table.column_family_name == rewrite.family);
        let all = size_of_tables(&tables);
        tables.retain(|table| self.families.is_linked(table));
        let linked = size_of_tables(&tables);
        if linked > 0 && all - linked <= rewrite.live_bytes {
            return Ok(None);
        }
        // RocksDB copies deleted records too if a reader has pinned them.
        if self
            .families
            .property(&rewrite.family, properties::NUM_SNAPSHOTS)
            != Some(0)
        {
            return Ok(Some(frees_nothing(all)));
        }
        // A caller's options, such as universal compaction, can make the rewrite one part.
        let part_max = if self.families.is_borrowed() {
            u64::MAX
        } else {
            OUTPUT_BYTES_MAX
        };
        Ok(Some(Estimate {
            output_bytes: rewrite.live_bytes.min(part_max.saturating_add(linked)),
            freed_bytes: Some((all - linked).saturating_sub(rewrite.live_bytes)),
        }))
    }

    /// Returns whether the flush at the start of a rewrite would wait for RocksDB's compactions. The
    /// owner of a database may have switched them off, and then no number of tables delays a flush.
    fn would_rewrite_wait(&self, wal: &Wal) -> bool {
        wal.would_any_flush_wait()
            && (!self.families.is_borrowed() || self.families.table_stats().is_compacting)
    }

    /// Compacts tables and waits for the end, unless that would harm the store. RocksDB's C interface
    /// reports no result, so the caller measures it. `prepare` runs once the tables are known to be readable.
    ///
    /// # Errors
    /// A table cannot be read; as [`Wal::sync`].
    pub(crate) fn rewrite(
        &self,
        wal: &Wal,
        rewrite: &Rewrite,
        prepare: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // After a wait, the measurements behind `rewrite` would be out of date.
        let Some(_no_checkpoint) = self.compactions.checkpoint.try_lock() else {
            return Ok(());
        };
        wal.check_poison()?;
        if self.health.is_compaction_suspended(&rewrite.family) || self.would_rewrite_wait(wal) {
            return Ok(());
        }
        let Some(estimate) = self.estimate(rewrite)? else {
            return Ok(());
        };
        self.with_space(estimate, || self.verify_and_compact(wal, rewrite, prepare))
    }

    /// Runs `work` if the disk has space for it, as in rules 3 and 4. The caller holds the lock of checkpoints.
    pub(super) fn with_space(
        &self,
        estimate: Estimate,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let output = estimate.output_bytes;
        let flush = if self.lacks_reserve() {
            self.families.measure_flush()
        } else {
            self.families.memtable_bytes()
        };
        let needed = output + flush + METADATA_BYTES;
        let (reserve, wanted) = if let Some(freed) = estimate.freed_bytes {
            (self.reserve_for(freed), needed)
        } else {
            (None, needed.max(output.saturating_add(self.write_room())))
        };
        let mut lacking = wanted.saturating_sub(self.families.free_bytes());
        let reserved = reserve.map_or(0, Reserve::present_bytes);
        let mut of_root = reserve::free_for_root(self.families.path());
        let mut fits = lacking <= reserved + of_root;
        // Only an allocation reveals a quota. A smaller output is no greater risk than a flush.
        let is_doubtful = self.has_quota() || output > self.families.memtable_bytes_max();
        let exceeds_quota = lacking == 0 && is_doubtful && !self.can_allocate(needed, flush);
        if exceeds_quota {
            // The quota must have room for the output now, and for the reserve afterwards.
            let for_output = needed.saturating_sub(reserved);
            let for_reserve = reserved.saturating_sub(estimate.freed_bytes.unwrap_or(0));
            fits = reserved > 0 && self.can_allocate(for_output.max(for_reserve), flush);
            (lacking, of_root) = (needed, 0);
        }
        if !fits {
            log::warn!(
                "cannot compact the SST files in {}: {lacking} more bytes must be free; compact more \
                 entries, or free space",
                self.families.path().display()
            );
            return Ok(());
        }
        let free_bytes_min = if exceeds_quota {
            // Writes cannot see how much of the quota is left, so all of them wait.
            Some(u64::MAX)
        } else {
            self.free_bytes_min(needed)
        };
        let running = self
            .compactions
            .start(free_bytes_min.map(|bytes| bytes.saturating_sub(of_root)));
        let no_cancellation = self.compactions.restraint.lock();
        if self.compactions.is_cancelled.load(Ordering::Relaxed) {
            return Ok(());
        }
        let released = reserve
            .filter(|_| lacking > 0)
            .map_or(Ok(()), Reserve::delete);
        drop(no_cancellation);
        let compacted = released.and_then(|()| work());
        if free_bytes_min.is_some() {
            self.wait_for_deletions();
        }
        self.reserves.iter().for_each(Reserve::refill_if_missing);
        drop(running);
        compacted
    }

    pub(super) fn has_quota(&self) -> bool {
        self.reserves.first().is_some_and(Reserve::has_quota)
    }

    /// Allocates and frees `bytes`, which include `flush_bytes` for the next flush. Where little else is free, writes
    /// wait meanwhile, and a running flush keeps its part.
    fn can_allocate(&self, mut bytes: u64, flush_bytes: u64) -> bool {
        let is_tight = self.has_quota() || self.families.free_bytes() < bytes + self.write_room();
        let _paused = is_tight.then(|| self.compactions.start(Some(u64::MAX)));
        if is_tight && self.families.table_stats().is_flushing {
            bytes = bytes.saturating_sub(flush_bytes);
        }
        reserve::can_allocate(self.families.path(), bytes)
    }

    /// Waits for the space of a compaction's inputs. RocksDB deletes them after it has reported the
    /// end, and the file system frees them with the next sync.
    pub(crate) fn wait_for_deletions(&self) {
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(DELETION_TIMEOUT_US);
        // Other compactions may outlast the timeout.
        let _ = self.families.rocks.wait_for_compact(&wait);
        if let Err(e) = sync_dir(self.families.path()) {
            log::warn!("{e}");
        }
    }

    /// Returns the space that writes must leave to a compaction, on a nearly full disk.
    fn free_bytes_min(&self, needed: u64) -> Option<u64> {
        let memtable = self.families.memtable_bytes_max();
        let writes = if self.compactions.was_nearly_full {
            memtable / 2
        } else {
            // On ext4, a preallocation that fails keeps all the space that it could get.
            memtable
                .saturating_mul(2)
                .saturating_add(TABLE_PREALLOCATION_BYTES)
        };
        let bytes = needed
            .min(memtable.saturating_mul(4))
            .saturating_add(writes);
        self.is_nearly_full().then_some(bytes)
    }

    fn verify_and_compact(
        &self,
        wal: &Wal,
        rewrite: &Rewrite,
        prepare: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let family = &rewrite.family;
        let rows = self.health.scrub_rows(family, u64::MAX);
        let Some((handle, mut rows)) = self.families.rocks.cf_handle(family).zip(rows) else {
            return Ok(());
        };
        let (low, high) = rewrite.keys.clone().unzip();
        rows.seek(low.as_deref().unwrap_or_default());
        while rows.valid() && (high.is_none() || rows.key() <= high.as_deref()) {
            if self.compactions.is_cancelled.load(Ordering::Relaxed) {
                return Ok(());
            }
            rows.next();
        }
        rows.status()
            .map_err(|e| self.health.read_failed(family, e))?;
        // The iterator keeps the old tables on the disk.
        drop(rows);
        if self.health.is_compaction_suspended(family) {
            return Ok(());
        }
        prepare()?;
        let is_sealed = has_segments(family) && rewrite.keys.is_some();
        if self.families.has_records(family) && !is_sealed {
            // RocksDB flushes at most the rewritten family. The others would keep the write-ahead logs, and a
            // repair needs all in tables of the same time.
            wal.seal()?;
        }
        wal.await_flush(family)?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(match rewrite.keys {
            Some(_) => BottommostLevelCompaction::Force,
            None => BottommostLevelCompaction::ForceOptimized,
        });
        self.families
            .rocks
            .compact_range_cf_opt(&handle, low, high, &options);
        // The last write before the flush may be unsynced, and no later write may skip its sync.
        wal.sync_if_needed()
    }

    /// Ends a manual compaction early if rule 6 allows it; no write may follow. In a caller's database RocksDB finishes
    /// it, because the Rust interface can only cancel all background work.
    pub(crate) fn cancel_compactions(&self) {
        let no_release = self.compactions.restraint.lock();
        if self.lacks_reserve() {
            return;
        }
        self.compactions.is_cancelled.store(true, Ordering::Relaxed);
        drop(no_release);
        if !self.families.is_borrowed() {
            self.families.rocks.cancel_all_background_work(false);
        }
    }
}
