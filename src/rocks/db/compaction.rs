//! Manual compactions next to running writes, and the measurements that decide on them.
//!
//! A manual compaction must not harm a store that was serving:
//! 1. RocksDB begins it with a flush, which starts a log without a sync of the old one. Until then
//!    each write first syncs the earlier ones, so a log is synced before the next one gets a record.
//! 2. RocksDB refuses all writes after a compaction has met damage, so the range is read first.
//! 3. It starts only if the disk has room for its output, if necessary that of the reserve. Writes
//!    that would take this room wait for its end.
//! 4. If it may free nothing, it leaves the room for logs and flushes, too.
//! 5. It never overlaps a checkpoint, during which RocksDB deletes no inputs.

use std::ops::{ControlFlow, Range};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::properties::{self, PropName};
use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, WaitForCompactOptions};

use super::Db;
use crate::config::{STATE_COLUMN_FAMILY, StoreOptions};
use crate::error::{Error, Result, RocksOp};
use crate::files::fs::sync_dir;
use crate::files::reserve::{self, Reserve};
use crate::rocks::compactions::TableEvents;
use crate::rocks::compatibility;
use crate::rocks::options::LevelZero;

/// RocksDB preallocates 1.1 times its table size of 64 MiB for the output of a compaction.
const TABLE_PREALLOCATION_BYTES: u64 = 71 << 20;

/// Room for the MANIFEST, the info log and indexes of tables.
const METADATA_BYTES: u64 = 1 << 20;

const DELETION_TIMEOUT_US: u64 = 5_000_000;

/// A table below this size is small: a sixteenth of RocksDB's target size.
const SMALL_TABLE_BYTES: usize = 4 << 20;

/// The number of adjacent small tables that are merged.
const SMALL_TABLES_MIN: usize = 16;

/// Returns the free space below which a disk is nearly full: that of a compaction, two logs and a flush.
pub(super) fn ample_bytes(table_bytes: u64, memtable_bytes: u64, level_zero: LevelZero) -> u64 {
    let output = table_bytes.min(level_zero.output_bytes_max());
    memtable_bytes.saturating_mul(4).saturating_add(output)
}

/// A range of tables to rewrite.
pub(crate) struct Rewrite {
    family: String,
    /// The first and the last key; `None` for all tables.
    keys: Option<(Vec<u8>, Vec<u8>)>,
    live_bytes: u64,
}

/// The effect of a [`Rewrite`] on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Estimate {
    /// The most that it adds at any time.
    output_bytes: u64,
    frees_space: bool,
}

fn size_of_tables<'a>(tables: impl IntoIterator<Item = &'a LiveFile>) -> u64 {
    tables.into_iter().map(|table| table.size as u64).sum()
}

/// Returns the merge of a run, unless it would include large tables. RocksDB reads whole tables, so
/// the range grows until it cuts none.
fn rewrite_of_run(run: &[LiveFile], all: &[LiveFile]) -> Option<Rewrite> {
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

/// The state of the raft column family at one moment.
#[derive(Clone, Copy)]
pub(crate) struct TableStats {
    /// The size of all tables.
    pub bytes: u64,
    /// The most tables that no compaction has read yet, in any family.
    pub new_tables: u64,
    pub memtable_bytes: u64,
    /// Changes with each flush and compaction.
    pub version: u64,
    pub is_flushing: bool,
    pub is_compacting: bool,
}

impl Db {
    /// Records an event for [`Db::wait_for_events`].
    pub(crate) fn update_events(&self, update: impl FnOnce(&mut TableEvents)) {
        let mut events = self.compactions.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.compactions.has_events.notify_one();
        }
    }

    /// Waits until the events differ from `known`, or for the timeout, and returns them.
    pub(crate) fn wait_for_events(&self, known: TableEvents, timeout: Duration) -> TableEvents {
        let mut events = self.compactions.events.lock();
        let is_known = |events: &mut TableEvents| *events == known;
        self.compactions
            .has_events
            .wait_while_for(&mut events, is_known, timeout);
        *events
    }

    /// Returns [`StoreOptions::memtable_bytes`], or its default for a caller's database.
    pub(crate) fn memtable_bytes_max(&self) -> u64 {
        let own = self.wal_switch.as_ref().map(|switch| switch.bytes_max);
        own.unwrap_or_else(|| StoreOptions::default().memtable_bytes as u64)
    }

    /// Returns the column families that the store is responsible for.
    pub(super) fn families(&self) -> &[String] {
        let own = self.wal_switch.as_ref().map(|switch| &*switch.families);
        own.unwrap_or(std::slice::from_ref(&self.column_family))
    }

    pub(super) fn property(&self, family: &str, name: &PropName) -> Option<u64> {
        let handle = self.rocks.cf_handle(family)?;
        self.rocks.property_int_value_cf(&handle, name).ok()?
    }

    pub(crate) fn table_stats(&self) -> TableStats {
        let get = |name: &PropName| self.property(&self.column_family, name).unwrap_or(0);
        let new_tables =
            |family: &String| self.property(family, &properties::num_files_at_level(0));
        TableStats {
            bytes: get(properties::LIVE_SST_FILES_SIZE),
            new_tables: self
                .families()
                .iter()
                .filter_map(new_tables)
                .max()
                .unwrap_or(0),
            memtable_bytes: get(properties::CUR_SIZE_ACTIVE_MEM_TABLE),
            version: get(properties::CURRENT_SUPER_VERSION_NUMBER),
            is_flushing: get(properties::NUM_IMMUTABLE_MEM_TABLE) > 0,
            is_compacting: get(properties::NUM_RUNNING_COMPACTIONS) > 0,
        }
    }

    /// Returns the size of the raft records in tables, deleted or not, in a range; exact to a block.
    /// `None` if this version of `rocksdb` cannot measure it.
    pub(crate) fn table_bytes_in(&self, keys: Range<Vec<u8>>) -> Option<u64> {
        if keys.is_empty() {
            return Some(0);
        }
        let handle = self.rocks.cf_handle(&self.column_family)?;
        compatibility::range_bytes(&self.rocks, &handle, &keys.start, &keys.end)
    }

    /// Reads the raft records of a [scan](Db::scan), and returns an upper bound of their size in tables.
    pub(crate) fn scan_live_bytes(&self, low: &[u8], high: Option<&[u8]>) -> Result<u64> {
        // A sequence number and three lengths.
        const RECORD_OVERHEAD_BYTES: usize = 12;
        let mut bytes = 0;
        self.scan_counted(low, high, u64::MAX, |key, value| {
            bytes += (key.len() + value.len() + RECORD_OVERHEAD_BYTES) as u64;
            if self.compactions.is_cancelled.load(Ordering::Relaxed) {
                bytes = u64::MAX;
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(bytes)
    }

    /// Returns the size of the raft families' table files and that of the application's, with replaced ones that
    /// a reader still holds.
    pub(crate) fn table_file_bytes(&self) -> (u64, u64) {
        let size = |family: &String| self.property(family, properties::TOTAL_SST_FILES_SIZE);
        let sum = |is_raft: bool| {
            let families = self.families().iter();
            let families = families.filter(|family| self.is_raft_family(family) == is_raft);
            families.filter_map(size).sum()
        };
        (sum(true), sum(false))
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserves.iter().map(Reserve::present_bytes).sum()
    }

    fn all_table_bytes(&self) -> u64 {
        let size = |family: &String| self.property(family, properties::LIVE_SST_FILES_SIZE);
        self.families().iter().filter_map(size).sum()
    }

    /// Returns the free space next to the tables; a file system that does not report it is not full.
    fn free_bytes(&self) -> u64 {
        reserve::free(self.rocks.path()).unwrap_or(u64::MAX)
    }

    /// Returns whether the reserve next to the tables is missing for lack of space.
    pub(crate) fn lacks_reserve(&self) -> bool {
        self.reserves.first().is_some_and(Reserve::is_missing)
    }

    /// Creates missing reserves if there is room, and returns whether none is missing. Writes wait
    /// meanwhile, because the attempt can take all free space for a moment. No rewrite may be running.
    pub(crate) fn restore_reserves(&self) -> bool {
        let are_present = || !self.reserves.iter().any(Reserve::is_missing);
        if !are_present()
            && let Some(_no_checkpoint) = self.compactions.checkpoint.try_lock()
        {
            let _paused = self.compactions.start(Some(u64::MAX));
            let stats = self.table_stats();
            if !stats.is_flushing && !stats.is_compacting {
                self.reserves.iter().for_each(Reserve::refill_if_missing);
            }
        }
        are_present()
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        let ample = ample_bytes(
            self.all_table_bytes(),
            self.memtable_bytes_max(),
            self.level_zero,
        );
        self.lacks_reserve() || self.free_bytes() < ample
    }

    /// Returns the free space that writes need without any compaction.
    fn write_room(&self) -> u64 {
        ample_bytes(0, self.memtable_bytes_max(), self.level_zero)
    }

    /// Returns whether RocksDB's compactions are off, because they would fill the disk with copies of
    /// entries before the application can delete them.
    pub(crate) fn defers_compactions(&self) -> bool {
        self.compactions.is_deferred.load(Ordering::SeqCst)
    }

    /// Starts deferred compactions if the disk has room for them, or if they are overdue.
    pub(crate) fn resume_compactions(&self, is_overdue: bool) {
        let output = self
            .all_table_bytes()
            .min(self.level_zero.output_bytes_max());
        let has_room = self.free_bytes() >= 2 * output + METADATA_BYTES;
        // The free space says nothing about a quota, which may also be why the reserve is missing.
        let is_doubtful = self.lacks_reserve() || self.reserves.iter().any(Reserve::has_quota);
        let is_certain = !is_doubtful || output < self.memtable_bytes_max() / 4;
        if is_overdue || (has_room && is_certain) {
            self.compactions.is_deferred.store(false, Ordering::SeqCst);
            self.enable_unsuspended();
        }
    }

    pub(crate) fn are_logs_suspended(&self) -> bool {
        self.is_compaction_suspended(&self.column_family)
    }

    /// Returns the rewrite of all raft records, of which `live_bytes` are not deleted.
    pub(crate) fn rewrite_of_logs(&self, live_bytes: u64) -> Rewrite {
        Rewrite {
            family: self.column_family.clone(),
            keys: None,
            live_bytes,
        }
    }

    /// Returns the runs of small tables in the store's own database. RocksDB moves a table that
    /// overlaps no other to the last level as it is, and keeps it open forever.
    pub(crate) fn small_table_runs(&self) -> Result<Vec<Rewrite>> {
        if self.claim.is_some() || self.lacks_reserve() || self.free_bytes() < self.write_room() {
            return Ok(Vec::new());
        }
        let all = self.tables()?;
        let mut tables = all.clone();
        tables.retain(|table| {
            table.level > 0 && !self.is_compaction_suspended(&table.column_family_name)
        });
        fn level(table: &LiveFile) -> (&str, i32) {
            (&table.column_family_name, table.level)
        }
        tables.sort_by(|a, b| (level(a), &a.start_key).cmp(&(level(b), &b.start_key)));
        let runs =
            tables.chunk_by(|a, b| level(a) == level(b) && a.size.max(b.size) < SMALL_TABLE_BYTES);
        let runs = runs.filter(|run| run.len() >= SMALL_TABLES_MIN);
        Ok(runs.filter_map(|run| rewrite_of_run(run, &all)).collect())
    }

    fn tables(&self) -> Result<Vec<LiveFile>> {
        self.rocks.live_files().map_err(self.failed(RocksOp::Read))
    }

    /// Returns the effect of a rewrite on the disk, or `None` if it would certainly only take space.
    fn estimate(&self, rewrite: &Rewrite) -> Result<Option<Estimate>> {
        let frees_nothing = |output_bytes| Estimate {
            output_bytes,
            frees_space: false,
        };
        if rewrite.keys.is_some() {
            return Ok(Some(frees_nothing(rewrite.live_bytes)));
        }
        let mut tables = self.tables()?;
        tables.retain(|table| table.column_family_name == rewrite.family);
        let all = size_of_tables(&tables);
        // A backup on the same disk keeps tables by hard links.
        tables.retain(|table| {
            let path = self.rocks.path().join(table.name.trim_start_matches('/'));
            path.metadata().is_ok_and(|file| file.nlink() > 1)
        });
        let linked = size_of_tables(&tables);
        if linked > 0 && all - linked <= rewrite.live_bytes {
            return Ok(None);
        }
        // RocksDB copies deleted records too if a reader has pinned them.
        if self.property(&rewrite.family, properties::NUM_SNAPSHOTS) != Some(0) {
            return Ok(Some(frees_nothing(all)));
        }
        // A caller's options, such as universal compaction, can make the rewrite one part.
        let part_max = match self.claim {
            Some(_) => u64::MAX,
            None => self.level_zero.output_bytes_max(),
        };
        Ok(Some(Estimate {
            output_bytes: rewrite.live_bytes.min(part_max.saturating_add(linked)),
            frees_space: true,
        }))
    }

    /// Returns whether the flush at the start of a rewrite would wait for RocksDB's compactions. The
    /// owner of a database may have switched them off, and then no number of tables delays a flush.
    fn would_rewrite_wait(&self) -> bool {
        self.would_any_flush_wait() && (self.claim.is_none() || self.table_stats().is_compacting)
    }

    /// Compacts tables and waits for the end, unless that would harm the store. RocksDB's C interface
    /// reports no result, so the caller measures it.
    ///
    /// # Errors
    /// A table cannot be read; as [`Db::sync`].
    pub(crate) fn rewrite(&self, rewrite: &Rewrite) -> Result<()> {
        // After a wait, the measurements behind `rewrite` would be out of date.
        let Some(_no_checkpoint) = self.compactions.checkpoint.try_lock() else {
            return Ok(());
        };
        self.poison.check()?;
        if self.is_compaction_suspended(&rewrite.family) || self.would_rewrite_wait() {
            return Ok(());
        }
        let Some(estimate) = self.estimate(rewrite)? else {
            return Ok(());
        };
        let output = estimate.output_bytes;
        let needed = output + self.memtable_bytes(self.families()) + METADATA_BYTES;
        let (reserve, wanted) = if estimate.frees_space {
            (self.reserves.first(), needed)
        } else {
            (None, needed.max(output.saturating_add(self.write_room())))
        };
        let mut lacking = wanted.saturating_sub(self.free_bytes());
        let reserved = reserve.map_or(0, Reserve::present_bytes);
        let mut of_root = reserve::free_for_root(self.rocks.path());
        // Only an allocation reveals a quota. A smaller output is no greater risk than a flush.
        let is_doubtful = self.has_quota() || output > self.memtable_bytes_max();
        if lacking == 0 && is_doubtful && !self.can_allocate(needed) {
            let fits = reserved > 0 && self.can_allocate(needed.saturating_sub(reserved));
            (lacking, of_root) = (if fits { reserved } else { needed }, 0);
        }
        if lacking > reserved + of_root {
            log::warn!(
                "cannot compact the tables in {}: {lacking} more bytes must be free; compact more \
                 entries, or free space",
                self.rocks.path().display()
            );
            return Ok(());
        }
        let free_bytes_min = self.free_bytes_min(needed);
        let running = self
            .compactions
            .start(free_bytes_min.map(|bytes| bytes.saturating_sub(of_root)));
        let released = reserve
            .filter(|_| lacking > 0)
            .map_or(Ok(()), Reserve::delete);
        let compacted = released.and_then(|()| self.verify_and_compact(rewrite));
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

    /// Allocates and frees `bytes`, which include the next flush. Where little else is free, writes
    /// wait meanwhile, and a running flush keeps its part.
    fn can_allocate(&self, mut bytes: u64) -> bool {
        let is_tight = self.has_quota() || self.free_bytes() < bytes + self.write_room();
        let _paused = is_tight.then(|| self.compactions.start(Some(u64::MAX)));
        if is_tight && self.table_stats().is_flushing {
            bytes = bytes.saturating_sub(self.memtable_bytes(self.families()));
        }
        reserve::can_allocate(self.rocks.path(), bytes)
    }

    /// Waits for the space of a compaction's inputs. RocksDB deletes them after it has reported the
    /// end, and the file system frees them with the next sync.
    fn wait_for_deletions(&self) {
        let mut wait = WaitForCompactOptions::default();
        wait.set_timeout(DELETION_TIMEOUT_US);
        // Other compactions may outlast the timeout.
        let _ = self.rocks.wait_for_compact(&wait);
        if let Err(e) = sync_dir(self.rocks.path()) {
            log::warn!("{e}");
        }
    }

    /// Returns the space that writes must leave to a compaction, on a nearly full disk.
    fn free_bytes_min(&self, needed: u64) -> Option<u64> {
        let memtable = self.memtable_bytes_max();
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

    fn verify_and_compact(&self, rewrite: &Rewrite) -> Result<()> {
        let family = &rewrite.family;
        let rows = self.scrub_rows(family, u64::MAX);
        let Some((handle, mut rows)) = self.rocks.cf_handle(family).zip(rows) else {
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
        rows.status().map_err(|e| self.read_failed(family, e))?;
        // The iterator keeps the old tables on the disk.
        drop(rows);
        if self.is_compaction_suspended(family) {
            return Ok(());
        }
        if self.states.is_some() && self.claim.is_none() && self.is_raft_family(family) {
            // RocksDB flushes at most the rewritten family. The other would keep the write-ahead logs, and a
            // repair needs both in tables of the same time.
            self.flush_beside_writes(STATE_COLUMN_FAMILY)?;
            if rewrite.keys.is_some() {
                self.flush_beside_writes(&self.column_family)?;
            }
        }
        self.await_flush(family)?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(match rewrite.keys {
            Some(_) => BottommostLevelCompaction::Force,
            None => BottommostLevelCompaction::ForceOptimized,
        });
        self.rocks
            .compact_range_cf_opt(&handle, low, high, &options);
        // The last write before the flush may be unsynced, and no later write may skip its sync.
        self.sync_if_needed()
    }

    /// Flushes a family as in rule 1, and waits for the end.
    fn flush_beside_writes(&self, family: &str) -> Result<()> {
        self.await_flush(family)?;
        let flushed = self.rocks.flush_cf(&self.handle(family)?);
        // As after the compaction.
        self.sync_if_needed()?;
        match flushed {
            Err(_) if self.compactions.is_cancelled.load(Ordering::Relaxed) => Ok(()),
            flushed => flushed.map_err(self.failed(RocksOp::SwitchLog)),
        }
    }

    /// Prepares for a flush of `family` at any moment. The sync covers the writes before one that is
    /// under way, and later writes sync for themselves.
    fn await_flush(&self, family: &str) -> Result<()> {
        let mut restraint = self.compactions.restraint.lock();
        let records = self.property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        restraint.awaited_flush = Some((family.to_owned(), records.unwrap_or(0)));
        drop(restraint);
        self.sync_if_needed()
    }

    /// Runs a call of RocksDB that flushes at any moment, as in rule 1. No rewrite may be running.
    ///
    /// # Errors
    /// [`Error::Io`]: the disk is nearly full, so a flush could poison the store or wait forever.
    pub(super) fn with_flushes(&self, call: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.is_nearly_full() {
            let full = std::io::ErrorKind::StorageFull.into();
            return Err(Error::io("flush", self.rocks.path(), full));
        }
        let _running = self.compactions.start(None);
        // No number of records is lower, so writes sync until the end.
        self.compactions.restraint.lock().awaited_flush = Some((self.column_family.clone(), 0));
        self.sync_if_needed()?;
        let result = call();
        self.sync_if_needed().and(result)
    }

    /// Prepares a write during a manual compaction.
    #[cold]
    pub(super) fn yield_to_compaction(&self) -> Result<()> {
        let mut restraint = self.compactions.restraint.lock();
        while restraint
            .free_bytes_min
            .is_some_and(|min| self.free_bytes() < min)
        {
            // Each finished part of the compaction frees space.
            self.compactions
                .ended
                .wait_for(&mut restraint, Duration::from_millis(100));
        }
        let Some((family, before)) = &restraint.awaited_flush else {
            return Ok(());
        };
        let records = self.property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        if records.is_some_and(|records| records < *before) {
            restraint.awaited_flush = None;
        }
        drop(restraint);
        self.sync_if_needed()
    }

    /// Syncs the store's own database if it has unsynced writes.
    fn sync_if_needed(&self) -> Result<()> {
        match &self.marker {
            Some(marker) if marker.last().sequence < self.rocks.latest_sequence_number() => {
                self.sync()
            }
            _ => Ok(()),
        }
    }

    /// Ends a manual compaction early; no write may follow. In a caller's database RocksDB finishes
    /// it, because the Rust interface can only cancel all background work.
    pub(crate) fn cancel_compactions(&self) {
        self.compactions.is_cancelled.store(true, Ordering::Relaxed);
        if self.claim.is_none() {
            self.rocks.cancel_all_background_work(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RAFT_COLUMN_FAMILY;
    use crate::format::write_batch::BatchEncoder;

    /// Writes a record, and returns whether all earlier ones were synced before.
    fn write_follows_sync(db: &Db) -> bool {
        let before = db.rocks.latest_sequence_number();
        let mut changes = BatchEncoder::default();
        db.put(&mut changes, b"key", b"value").unwrap();
        db.write(&[changes.finish()]).unwrap();
        db.synced().unwrap().sequence == before
    }

    #[test]
    fn writes_follow_syncs_until_compaction_has_flushed() {
        for has_other_flush in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
            write_follows_sync(&db);
            let running = db.compactions.start(None);
            assert!(!write_follows_sync(&db));
            db.await_flush(RAFT_COLUMN_FAMILY).unwrap();
            if has_other_flush {
                db.switch_wal(db.wal_switch.as_ref().unwrap()).unwrap();
            }
            assert!((0..3).all(|_| write_follows_sync(&db)));
            db.rocks.flush().unwrap();
            assert!(write_follows_sync(&db));
            assert_eq!(write_follows_sync(&db), has_other_flush);
            drop(running);
            assert!(!write_follows_sync(&db));
        }
    }

    #[test]
    fn writes_follow_syncs_throughout_a_call_that_flushes() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        write_follows_sync(&db);
        let call = || {
            for _ in 0..3 {
                assert!(write_follows_sync(&db) && write_follows_sync(&db));
                db.rocks.flush().unwrap();
            }
            Ok(())
        };
        db.with_flushes(call).unwrap();
        assert!(write_follows_sync(&db));
        assert!(!write_follows_sync(&db));
    }

    #[test]
    fn nearly_full_disk_refuses_a_call_that_flushes() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default().with_reserve_bytes(1 << 60);
        let db = Db::open(dir.path(), &options).unwrap();
        assert!(matches!(db.with_flushes(|| Ok(())), Err(Error::Io { .. })));
        db.check_poison().unwrap();
    }

    #[test]
    fn estimates_include_pinned_linked_and_overlapping_tables() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        for keys in [["/a", "/c"], ["b", "d"], ["/b", "c"]] {
            keys.iter().for_each(|key| db.rocks.put(key, "").unwrap());
            db.rocks.flush().unwrap();
        }
        let (tables, rewrite) = (db.tables().unwrap(), db.rewrite_of_logs(10));
        for run in tables.chunks(1) {
            let keys = rewrite_of_run(run, &tables).unwrap().keys;
            assert_eq!(keys, Some((b"/a".to_vec(), b"d".to_vec())));
        }
        assert_eq!(estimate(&db, &rewrite), Some((10, true)));
        let pinned = db.rocks.snapshot();
        let all = size_of_tables(&tables);
        assert_eq!(estimate(&db, &rewrite), Some((all, false)));
        drop(pinned);
        for name in tables.iter().map(|table| &table.name[1..]) {
            std::fs::hard_link(db.rocks.path().join(name), dir.path().join(name)).unwrap();
        }
        assert_eq!(estimate(&db, &rewrite), None);
    }

    fn estimate(db: &Db, rewrite: &Rewrite) -> Option<(u64, bool)> {
        let found = db.estimate(rewrite).unwrap();
        found.map(|found| (found.output_bytes, found.frees_space))
    }

    /// Universal compaction copies all live records before it deletes a table.
    #[test]
    fn only_the_own_database_is_rewritten_in_parts() {
        let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (options, live) = (StoreOptions::default(), 20 << 30);
        let db = Db::open(own.path(), &options).unwrap();
        let rewrite = db.rewrite_of_logs(live);
        assert_eq!(estimate(&db, &rewrite), Some((8 << 30, true)));
        let mut rocks = rocksdb::Options::default();
        rocks.create_if_missing(true);
        let rocks = rocksdb::DB::open_cf(&rocks, other.path(), [RAFT_COLUMN_FAMILY]).unwrap();
        let db = Db::with_db(
            rocks.into(),
            RAFT_COLUMN_FAMILY,
            &options,
            crate::rocks::contents::IfMissing::Create,
        )
        .unwrap();
        assert_eq!(estimate(&db, &rewrite), Some((live, true)));
    }

    #[test]
    fn tables_are_measured_by_range_or_by_a_scan() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        db.rocks.put("kept", vec![7; 100_000]).unwrap();
        db.rocks.put("lost", vec![7; 200_000]).unwrap();
        db.rocks.flush().unwrap();
        db.rocks.delete("lost").unwrap();
        assert_eq!(db.scan_live_bytes(b"", None).unwrap() / 1000, 100);
        match db.table_bytes_in(b"lost".to_vec()..b"m".to_vec()) {
            Some(bytes) => assert_eq!(bytes / 10_000, 20),
            None => assert!(compatibility::VERSION.starts_with("10.")),
        }
    }

    #[test]
    fn rewrite_syncs_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path(), &StoreOptions::default()).unwrap();
        write_follows_sync(&db);
        db.rewrite(&db.rewrite_of_logs(0)).unwrap();
        assert!(write_follows_sync(&db));
    }
}
