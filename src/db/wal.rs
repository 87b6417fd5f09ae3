//! Writes, syncs and switches of RocksDB's write-ahead log (WAL).
//!
//! # Writes and syncs
//!
//! A thread takes the [`Writer`], and passes its batches to RocksDB as one atomic write. The data
//! is then in the kernel, and survives the end of the process but not a power cut. [`Wal::sync`]
//! makes all earlier writes durable, and records RocksDB's sequence number in the sync marker. A
//! sync does not need the writer, so other writes can continue meanwhile. Later writes record the
//! sync in the WAL too, by their [`notes`].
//!
//! # Switches
//!
//! RocksDB starts a new WAL whenever it flushes a memtable, without first syncing the old WAL. A
//! power cut could then keep later writes and lose earlier ones. The store prevents this by acting
//! before a memtable is full: it counts the written bytes ([`switch`]), syncs, and requests the
//! flush itself. This is a *switch* of the WAL, and it also *seals* the current segment.
//!
//! In two cases RocksDB may still flush at a moment that the store cannot choose. Each write then
//! first syncs the earlier ones:
//!
//! - A *partial* switch has skipped a column family whose flush would have had to wait.
//! - A manual compaction or a checkpoint is about to flush. This is the *awaited* flush.
//!
//! In a borrowed database, the store only writes and syncs; it has no switches and no notes. It
//! cannot prevent a gap between two WALs there, so it detects one by a [`chain`]. The sync marker
//! then records the chain's number.
//!
//! # Failures
//!
//! A failed write, sync or switch *poisons* the store, which then refuses all writes and syncs
//! until it is opened again. So does the loss of its files ([`Wal::check_presence`]).
//!
//! # Close
//!
//! Dropping a [`Wal`] does not sync it. After a close that has flushed all memtables,
//! [`files::StaleWals`] empties the WAL files, so that the next open has nothing to read.

mod chain;
pub(crate) mod files;
pub(crate) mod length;
pub(crate) mod notes;
pub(crate) mod switch;
pub(crate) mod timer;

use std::borrow::Borrow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::properties::{self, PropName};
use rocksdb::{FlushOptions, WriteBatch, WriteOptions};

use crate::db::families::Families;
use crate::db::families::claim;
use crate::db::health::SstHealth;
use crate::db::options::{LEVEL_ZERO_RAFT_SSTS_MAX, LEVEL_ZERO_SSTS_MAX};
use crate::db::segments::Layout;
use crate::db::space::compactions::{AwaitedFlush, Compactions};
use crate::db::space::disk::probe;
use crate::db::wal::chain::WriteChain;
use crate::db::wal::files::min_wal_number;
use crate::db::wal::length::WalLength;
use crate::db::wal::notes::SyncNotes;
use crate::db::wal::switch::WalSwitch;
use crate::db::wal::timer::CallTimer;
use crate::error::{Error, PoisonCause, Reason, Result, RocksOp};
use crate::files::incremental::WAL_ACTIVITY;
use crate::files::presence::Presence;
use crate::files::sync_marker::{SyncMarker, slot};
use crate::format::write_batch::{BatchJoiner, EncodedBatch, HEADER_LEN};
use crate::metrics;
use crate::rocksdb_files::wals;

/// The largest buffer for joining batches that is kept between writes. It is twice the size up to
/// which the group commit merges writes.
const JOIN_CAPACITY_MAX: usize = 2 << 20;

/// After a failure, a disk counts as full unless it can take this many further bytes.
const FULL_DISK_MARGIN_BYTES: u64 = 1 << 20;

/// Counters since the store was opened.
pub(crate) struct Counters {
    /// Syncs of WALs.
    pub wal_syncs: u64,
    /// Bytes written to WALs.
    pub wal_bytes: u64,
    /// Syncs of the sync marker.
    pub sync_marker_syncs: u64,
    /// Segments that were sealed, each with a new WAL.
    pub segments_sealed: u64,
    /// SST files whose last live entries were moved to a newer segment.
    pub segments_moved: u64,
    /// SST files that were dropped because they had no live entry.
    pub segments_dropped: u64,
}

/// The WAL. Only this type writes and syncs.
///
/// Invariants:
/// 1. Every change of a record reaches RocksDB in an atomic write batch, through [`Writer::write`]
///    alone.
/// 2. Syncs are explicit, and [`Wal::sync`] alone runs them, one at a time.
/// 3. After a failed write or sync, no later one succeeds until the store is reopened: the handle
///    is poisoned. The state on disk is unknown then, and the kernel may report success for a later
///    fsync although it dropped pages (PostgreSQL's "fsyncgate", 2018).
/// 4. No write bypasses the WAL, and no files are ingested. Sequence numbers in the
///    live WALs are therefore contiguous, which the checks at open verify.
/// 5. In a store's own database, a WAL is synced before the next one gets a record. In any
///    database, the sync marker records a sync before its writes are acknowledged.
/// 6. Some calls of RocksDB flush at any moment, and so start a WAL without a sync of the old one.
///    Until that flush each write first syncs the earlier ones, which keeps invariant 5.
pub(crate) struct Wal {
    families: Arc<Families>,
    health: Arc<SstHealth>,
    pub(crate) compactions: Arc<Compactions>,
    write_options: WriteOptions,
    /// The buffer in which batches are joined into one write. The [`Writer`] is the holder of this
    /// lock.
    join_buffer: Mutex<Vec<u8>>,
    /// Held during a sync and, if the sync fails, until the handle is poisoned. RocksDB 11.8 also
    /// runs one sync at a time, but without this lock a waiting sync could retry a failed sync of
    /// the directory and report success (`DBImpl::SyncWalImpl`).
    syncing: Mutex<()>,
    /// The bytes written since the open.
    written_bytes: AtomicU64,
    /// The successful syncs since the open.
    syncs: AtomicU64,
    pub(crate) write_timer: CallTimer,
    pub(crate) sync_timer: CallTimer,
    /// The number of the first segment since the open, for messages. The first write sets it.
    first_segment: OnceLock<u64>,
    poison: Poison,
    pub(crate) presence: Presence,
    /// Only an [owned](Families::is_owned) database has this state.
    pub(crate) owned: Option<OwnedWal>,
    /// Only a borrowed database uses the chain.
    pub(crate) chain: WriteChain,
}

/// The state of a WAL whose files belong to the store.
pub(crate) struct OwnedWal {
    pub dir: PathBuf,
    pub switch: WalSwitch,
    pub length: Mutex<WalLength>,
    pub marker: SyncMarker,
    pub notes: SyncNotes,
}

/// The reason for a switch of the WAL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SwitchReason {
    /// The next write would take the segment to its size limit.
    SegmentFull,
    /// A caller of [`Wal::seal`] wants the segment sealed, whatever its size.
    Requested,
}

/// The first failure of the store, if there was one (invariant 3 of [`Wal`]).
#[derive(Default)]
struct Poison {
    cause: OnceLock<PoisonCause>,
    /// Whether a lack of space was found after the first failure.
    is_disk_full: OnceLock<bool>,
}

impl Poison {
    fn check(&self) -> Result<()> {
        if self.cause.get().is_some() {
            return Err(self.error());
        }
        Ok(())
    }

    /// Returns the error with which a poisoned store refuses an operation. It names the first
    /// failure.
    fn error(&self) -> Error {
        let cause = self.cause.get().cloned();
        let cause = cause.unwrap_or_else(|| "a write or sync failed".into());
        match self.is_disk_full.get() {
            Some(true) => Error(Reason::DiskFilled { cause }),
            _ => Error(Reason::Poisoned { cause }),
        }
    }
}

/// The exclusive right to write, to switch the WAL, and to drop an SST file.
pub(crate) struct Writer<'a> {
    wal: &'a Wal,
    buffer: MutexGuard<'a, Vec<u8>>,
}

impl Writer<'_> {
    /// Writes all `batches` in order and atomically, but does not sync them. In the store's own
    /// database, also applies them to the copy of the states and to the map of the segments. May
    /// first sync the earlier writes and switch the WAL.
    ///
    /// # Errors
    /// [`Reason::Rocks`]: whether the changes reached the disk is unknown; the handle is
    /// poisoned. [`Reason::Poisoned`]: nothing was written.
    pub(crate) fn write(
        &mut self,
        batches: &[impl Borrow<EncodedBatch>],
        layout: &Layout,
    ) -> Result<()> {
        let wal = self.wal;
        let batches = batches.iter().map(Borrow::<EncodedBatch>::borrow);
        wal.check_poison()?;
        let _timed = wal.write_timer.start();
        if let Layout::Own(segments) = layout {
            // `switch_wal` needs this number for its log message.
            wal.first_segment.get_or_init(|| segments.first);
        }

        wal.prepare_write(batches.clone())?;

        // Join the batches into one, with their entries in the segment that is now the newest.
        let mut joined = BatchJoiner::new(&mut self.buffer);
        match layout {
            Layout::Own(segments) => segments
                .join_and_update_map(batches.clone(), wal.switches(), &mut joined)
                .map_err(|e| wal.fail(e))?,
            Layout::Borrowed => {
                for batch in batches.clone() {
                    // Without segments no key changes, so add the whole batch as it is.
                    let all_records = joined.begin(batch);
                    joined.finish(all_records);
                }
            }
        }

        let is_empty = joined.bytes().len() == HEADER_LEN;
        if is_empty {
            return Ok(());
        }
        if let Some(owned) = &wal.owned {
            owned.notes.add_if_due(&mut joined, wal.written_bytes());
        }

        let mut batch = WriteBatch::from_data(joined.bytes());
        let len = joined.bytes().len() as u64;
        let BatchJoiner {
            range_deletions,
            deletes_entries,
            deletes_records,
            ..
        } = joined;

        // `batch` is a copy of the buffer. Do not keep the memory of an unusually large write.
        if self.buffer.capacity() > JOIN_CAPACITY_MAX {
            *self.buffer = Vec::new();
        }

        if let Layout::Borrowed = layout {
            let extended = wal.chain.extend(&wal.families, &mut batch);
            extended.map_err(|e| wal.fail(e))?;
        }

        wal.count_write(&batch, len, range_deletions);
        let result = wal.pass_to_kernel(batch, len, || {
            if let Layout::Own(segments) = layout {
                segments.states.update(batches);
            }
        });

        // Tell the reclaimer that there may be disk space to free.
        if deletes_entries || deletes_records {
            wal.compactions.update_events(|events| {
                events.deleted_entries |= deletes_entries;
                events.deleted_records |= deletes_records;
            });
        }

        // The error can also be corruption: RocksDB fails all writes after a background compaction
        // has met a corrupt SST file.
        result.map_err(|e| wal.fail(wal.families.failed(RocksOp::Write)(e)))
    }
}

impl Wal {
    /// Creates the WAL of an open database. `owned` is `None` if that is borrowed or read-only.
    pub(crate) fn new(
        families: Arc<Families>,
        health: Arc<SstHealth>,
        presence: Presence,
        owned: Option<OwnedWal>,
    ) -> Self {
        debug_assert_eq!(owned.is_some(), families.is_owned());

        let wal = Wal {
            compactions: Arc::default(),
            families,
            health,
            write_options: WriteOptions::default(),
            join_buffer: Mutex::default(),
            syncing: Mutex::default(),
            written_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            write_timer: CallTimer::default(),
            sync_timer: CallTimer::default(),
            first_segment: OnceLock::new(),
            poison: Poison::default(),
            presence,
            owned,
            chain: WriteChain::default(),
        };

        // This first call records the inode of the newest WAL, so that later calls notice if the
        // file is replaced.
        wal.detect_lost_wal();
        wal
    }

    /// Returns the directory of the WALs, or `None` if the database is borrowed or read-only.
    pub(crate) fn wals_dir(&self) -> Option<&Path> {
        self.owned.as_ref().map(|owned| &*owned.dir)
    }

    #[inline]
    fn marker(&self) -> Option<&SyncMarker> {
        match &self.owned {
            Some(owned) => Some(&owned.marker),
            None => self.chain.marker.as_ref(),
        }
    }

    pub(crate) fn counters(&self) -> Counters {
        Counters {
            wal_syncs: self.syncs.load(Ordering::Relaxed),
            wal_bytes: self.written_bytes(),
            sync_marker_syncs: self.marker().map_or(0, SyncMarker::syncs),
            segments_sealed: self.switches(),
            segments_moved: self.compactions.moves.load(Ordering::Relaxed),
            segments_dropped: self.compactions.drops.load(Ordering::Relaxed),
        }
    }

    /// Returns the last record of the sync marker, which tells a backup how far the writes are
    /// durable.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`]: the caller opened the database, so the store cannot copy it.
    pub(crate) fn synced(&self) -> Result<slot::MarkerRecord> {
        let owned = self.owned.as_ref().ok_or_else(|| {
            Error(Reason::InvalidArgument {
                field: "backup",
                reason:
                    "the database is not the store's own; back it up with the tools of its owner, \
                     together with the snapshot directory"
                        .to_owned(),
            })
        })?;
        Ok(owned.marker.last())
    }

    /// Waits for the exclusive right to write.
    pub(crate) fn lock(&self) -> Writer<'_> {
        Writer {
            wal: self,
            buffer: self.join_buffer.lock(),
        }
    }

    /// Returns the writer at a time when no flush is running.
    pub(crate) fn lock_after_flush(&self) -> Writer<'_> {
        // Do most of the waiting without the lock, so that writes can continue. One of these writes
        // may start another flush, hence the second wait.
        self.wait_for_flush();
        let writer = self.lock();
        self.wait_for_flush();
        writer
    }

    /// Switches the WAL if `batches` would fill the segment. Also syncs the earlier writes if
    /// RocksDB may start a new WAL by itself. A WAL is thus synced before the next one gets a
    /// record (invariants 5 and 6). The caller has the [`Writer`].
    #[inline]
    fn prepare_write<'a>(&self, batches: impl Iterator<Item = &'a EncodedBatch>) -> Result<()> {
        if let Some(owned) = &self.owned {
            let bytes = batches.map(|batch| batch.bytes().len() as u64).sum();
            if owned.switch.is_due(bytes) {
                self.switch_wal(owned, SwitchReason::SegmentFull)?;
            }
        }

        if self.compactions.is_running() {
            self.sync_before_awaited_flush()?;
        }
        Ok(())
    }

    /// Writes a batch of `len` bytes to RocksDB, and passes it on to the kernel, so that it survives
    /// the end of the process. Calls `on_readable` in between, as soon as reads can find the batch.
    #[inline]
    fn pass_to_kernel(
        &self,
        batch: WriteBatch,
        len: u64,
        on_readable: impl FnOnce(),
    ) -> std::result::Result<(), rocksdb::Error> {
        // The crate `rust-rocksdb` takes the batch by reference, and `rocksdb` by value.
        #[cfg(rust_rocksdb)]
        let batch = &batch;
        self.families.rocks.write_opt(batch, &self.write_options)?;
        on_readable();

        // With `manual_wal_flush`, RocksDB has only buffered the batch. The store's own database
        // has this option, and a borrowed one may have it.
        let sync = false;
        self.families.rocks.flush_wal(sync)?;

        match &self.owned {
            Some(owned) => owned.length.lock().add(self.switches(), len),
            None => self.chain.advance(),
        }
        Ok(())
    }

    /// Adds a batch of `len` bytes to the statistics, to the count that triggers the next switch,
    /// and to the memory budget.
    #[inline]
    fn count_write(&self, batch: &WriteBatch, len: u64, range_deletions: u32) {
        self.written_bytes.fetch_add(len, Ordering::Relaxed);
        self.families.last_write_bytes.store(len, Ordering::Release);

        if let Some(owned) = &self.owned {
            owned
                .switch
                .add(batch, range_deletions, || self.families.memtable_bytes());
        }
    }

    /// Estimates the bytes that the memtables have received since the last seal.
    pub(crate) fn unsealed_bytes(&self) -> u64 {
        let Some(owned) = &self.owned else { return 0 };

        // A partial switch seals the segment without resetting the count, so subtract the count at
        // that switch. After a complete switch, it is 0.
        let sealed_bytes = owned.switch.bytes_at_partial_flush.load(Ordering::Relaxed);
        let bytes = owned.switch.bytes.load(Ordering::Relaxed);
        bytes.saturating_sub(sealed_bytes)
    }

    /// Returns the size at which a segment is sealed, which a memory budget can lower.
    pub(crate) fn segment_bytes_max(&self) -> u64 {
        match &self.owned {
            Some(owned) => owned.switch.limit(),
            None => self.families.memtable_bytes_max(),
        }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of segments that were sealed since the open.
    pub(crate) fn switches(&self) -> u64 {
        match &self.owned {
            Some(owned) => owned.switch.count.load(Ordering::Relaxed),
            None => 0,
        }
    }

    /// Makes all earlier writes durable and records the sync in the sync marker.
    ///
    /// # Errors
    /// As [`Writer::write`]; [`Reason::SyncMarker`].
    pub(crate) fn sync(&self) -> Result<()> {
        let syncing = self.syncing.lock();
        self.check_poison()?;
        let _busy = WAL_ACTIVITY.begin_sync();
        let timed = self.sync_timer.start();

        if let Some(owned) = &self.owned {
            // This may append zeros to the WAL, which make the following syncs faster.
            owned.length.lock().prepare_sync(&owned.dir);
        }

        // Read the position first. The sync may miss writes that arrive while it runs, so the
        // marker and the notes must not cover them.
        let rocks = &self.families.rocks;
        let synced = match &self.owned {
            Some(_) => rocks.latest_sequence_number(),
            None => self.chain.written(),
        };
        let sync = true;
        if let Err(e) = rocks.flush_wal(sync) {
            return Err(self.fail(self.families.failed(RocksOp::Sync)(e)));
        }

        if let Some(owned) = &self.owned {
            owned.notes.record_sync(synced);
        }
        if let Some(marker) = self.marker() {
            marker.record(synced).map_err(|e| self.fail(e))?;
        }
        self.syncs.fetch_add(1, Ordering::Relaxed);
        drop(timed);

        // Hand the lock directly to the next waiting thread. A move of entries syncs after each of
        // its steps, and could otherwise overtake a waiting append several times.
        MutexGuard::unlock_fair(syncing);
        Ok(())
    }

    /// Syncs the store's own database if it has unsynced writes.
    pub(crate) fn sync_if_needed(&self) -> Result<()> {
        let Some(owned) = &self.owned else {
            return Ok(());
        };

        let synced_sequence = owned.marker.last().sequence;
        if synced_sequence < self.families.rocks.latest_sequence_number() {
            self.sync()?;
        }
        Ok(())
    }

    /// Seals the newest segment before it is full, and waits until all memtables are in SST files.
    /// Does nothing in a borrowed database.
    pub(crate) fn seal(&self) -> Result<()> {
        let Some(owned) = &self.owned else {
            return Ok(());
        };

        // The switch has to wait for an earlier flush and for a sync. Do both before taking the
        // writer, so that other writes are blocked only briefly.
        self.wait_for_flush();
        self.sync_if_needed()?;

        let writer = self.lock();
        self.switch_wal(owned, SwitchReason::Requested)?;
        drop(writer);

        self.wait_for_flush();
        Ok(())
    }

    /// Waits until no flush is running. Also returns when another switch of the WAL has begun, so
    /// that the flushes of later switches do not prolong the wait.
    pub(crate) fn wait_for_flush(&self) {
        let switches = self.switches();
        self.wait_while(|| self.families.sst_stats().is_flushing && self.switches() == switches);
    }

    /// Waits until every family can be flushed without waiting for compactions.
    pub(crate) fn wait_until_flushable(&self) {
        self.wait_while(|| self.would_any_flush_wait());
    }

    /// Returns whether a flush or compaction has failed since the open, or RocksDB cannot tell.
    fn has_background_errors(&self) -> bool {
        self.families
            .property(&self.families.raft_family, properties::BACKGROUND_ERRORS)
            != Some(0)
    }

    /// Polls until `is_working` returns false. Gives up when the store closes or anything has
    /// failed, because RocksDB's background work may never finish then, for example on a full disk.
    fn wait_while(&self, is_working: impl Fn() -> bool) {
        while is_working()
            && self.check_poison().is_ok()
            && !self.compactions.is_closed()
            && !self.has_background_errors()
        {
            self.compactions.sleep_briefly();
        }
    }

    /// Starts a new WAL and a new segment after syncing the old WAL; the caller has the [`Writer`].
    /// Memtables are flushed in the background, so that RocksDB can recycle the old WAL.
    ///
    /// The switch is *partial* if it skips a family whose compactions have fallen behind. That
    /// family's memtable keeps growing, so RocksDB may start a new WAL by itself. The byte count is
    /// therefore not reset, and each later write calls this function, which syncs the earlier
    /// writes. A store with a memory budget waits for the compactions instead.
    fn switch_wal(&self, owned: &OwnedWal, reason: SwitchReason) -> Result<()> {
        let switch = &owned.switch;
        self.sync()?;
        self.wait_while(|| switch.has_budget() && self.would_any_flush_wait());

        // After a partial switch, every write comes here for the sync above. Do not seal a tiny
        // segment each time: while a family still lags, wait until a whole segment is written.
        let bytes = switch.bytes.load(Ordering::Relaxed);
        let is_partial = self.would_any_flush_wait();
        let segment_bytes = bytes - switch.bytes_at_partial_flush.load(Ordering::Relaxed);
        if is_partial && reason == SwitchReason::SegmentFull && segment_bytes < switch.limit() {
            return Ok(());
        }

        let earlier_switches = switch.count.fetch_add(1, Ordering::Relaxed);
        let is_complete = self.start_flushes()?;

        // Restart the counts for the new memtables. A skipped family keeps its memtable, so the
        // byte count continues after a partial switch.
        self.families.last_write_bytes.store(0, Ordering::Release);
        let remaining_bytes = if is_complete { 0 } else { bytes };
        switch.bytes.store(remaining_bytes, Ordering::Relaxed);
        switch
            .bytes_at_partial_flush
            .store(remaining_bytes, Ordering::Relaxed);

        self.compactions
            .update_events(|events| events.flushed = true);

        // Without a write since the open, the segment was empty and RocksDB has kept its WAL.
        if let Some(first_segment) = self.first_segment.get() {
            let segment = first_segment + earlier_switches;
            let outcome = if is_complete {
                "switched the WAL"
            } else {
                "postponed the flush of a column family"
            };
            log::debug!("sealed segment {segment} (about {segment_bytes} bytes) and {outcome}");
        }
        Ok(())
    }

    /// Starts a flush of each family that need not wait for it. Returns whether all have started.
    ///
    /// This creates only one new WAL, because RocksDB does not replace a WAL that is still empty.
    fn start_flushes(&self) -> Result<bool> {
        let mut is_complete = true;
        for family in self.families.names() {
            if self.would_flush_wait(family) {
                is_complete = false;
            } else {
                is_complete &= self
                    .compactions
                    .with_other_flush(|| self.start_flush(family))?;
            }
        }
        Ok(is_complete)
    }

    /// Starts a flush of one family in the background. Returns false if RocksDB cannot begin it
    /// now. A family that no longer exists needs no flush, and counts as started.
    fn start_flush(&self, family: &str) -> Result<bool> {
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return Ok(true);
        };

        let mut flush = FlushOptions::default();
        flush.set_wait(false);
        match self.families.rocks.flush_cf_opt(&handle, &flush) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == rocksdb::ErrorKind::TryAgain => Ok(false),
            // The close has stopped RocksDB's background work, so this is no failure of the disk.
            Err(_) if self.compactions.is_cancelled.load(Ordering::Relaxed) => Ok(false),
            Err(e) => Err(self.fail(self.families.failed(RocksOp::SwitchWal)(e))),
        }
    }

    /// Returns whether the flush of any family would have to wait for RocksDB's compactions.
    pub(crate) fn would_any_flush_wait(&self) -> bool {
        self.families
            .names()
            .iter()
            .any(|family| self.would_flush_wait(family))
    }

    /// Returns whether a flush of `family` would wait for compactions, because it would take level
    /// 0 to its limit of SST files. On a full disk that wait has no end: RocksDB 11.8 retries
    /// compactions that lack space.
    fn would_flush_wait(&self, family: &str) -> bool {
        let count = |property: &PropName| self.families.property(family, property).unwrap_or(0);

        // Count the memtables first. If a flush turns one into an SST file between the two reads,
        // it is counted twice instead of being missed.
        let memtables = count(properties::NUM_IMMUTABLE_MEM_TABLE);
        let level_zero_ssts = count(&properties::num_files_at_level(0));
        let ssts_after_flush = memtables + level_zero_ssts + 1;

        let has_raft_limit = self.families.is_owned() && self.families.is_store_family(family);
        let ssts_max = if has_raft_limit {
            LEVEL_ZERO_RAFT_SSTS_MAX
        } else {
            LEVEL_ZERO_SSTS_MAX
        };

        // RocksDB ignores the limit while the family's compactions are off.
        ssts_after_flush >= ssts_max
            && !self.health.defers_compactions_of(family)
            && !self.health.is_compaction_suspended(family)
    }

    /// Announces that RocksDB may flush `family` at any moment from now on (invariant 6). Does not
    /// wait for that flush. The caller must hold the guard from `Compactions::start`, without which
    /// writes ignore the announcement.
    ///
    /// Later writes see the announcement, and sync the writes before them. A write that is already
    /// under way may have missed it, so this function syncs on its behalf.
    pub(crate) fn expect_flush(&self, family: &str) -> Result<()> {
        let mut awaited = self.compactions.awaited_flush.lock();
        let records = self
            .families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        *awaited = Some(AwaitedFlush {
            family: family.to_owned(),
            records_before: records,
        });
        drop(awaited);

        self.sync_if_needed()
    }

    /// Runs a call of RocksDB that may flush at any moment. The WAL is synced before and after the
    /// call, and before each write in between (invariant 6). No rewrite of SST files may run
    /// meanwhile, because only one flush can be awaited at a time.
    pub(crate) fn with_flushes(&self, call: impl FnOnce() -> Result<()>) -> Result<()> {
        let _running = self.compactions.start();
        *self.compactions.awaited_flush.lock() = Some(AwaitedFlush {
            family: self.families.raft_family.clone(),
            // Without a count, the family does not matter: writes keep syncing until the call ends,
            // however often it flushes.
            records_before: None,
        });
        self.sync_if_needed()?;

        let result = call();
        self.sync_if_needed().and(result)
    }

    /// Syncs the earlier writes if a flush is awaited, because the next write may then go to a new
    /// WAL (invariant 6). Clears `awaited_flush` if that flush has happened.
    #[cold]
    fn sync_before_awaited_flush(&self) -> Result<()> {
        let mut awaited = self.compactions.awaited_flush.lock();
        let Some(AwaitedFlush {
            family,
            records_before,
        }) = &*awaited
        else {
            return Ok(());
        };

        let records = self
            .families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        // Only a flush lowers the number of records. Once it has happened, the sync below is the
        // last that is needed.
        if let Some(records) = records
            && let Some(records_before) = *records_before
            && records < records_before
        {
            *awaited = None;
        }
        drop(awaited);

        self.sync_if_needed()
    }

    /// Returns an error if the store is poisoned. First poisons it if the background thread of the
    /// sync marker has failed.
    pub(crate) fn check_poison(&self) -> Result<()> {
        if let Some(marker) = self.marker()
            && let Err(e) = marker.check()
        {
            self.poison_with(PoisonCause::from(&e));
        }
        self.poison.check()
    }

    /// Returns the error of all operations after a failure.
    pub(crate) fn poisoned(&self) -> Error {
        self.poison.error()
    }

    /// Poisons the store. Only the first cause is kept, because later failures follow from it.
    fn poison_with(&self, cause: PoisonCause) {
        if self.poison.cause.set(cause.clone()).is_ok() {
            metrics::poisoned();
            if self.families.is_borrowed() {
                // The database outlives this store. Refuse to open another store in it until it is
                // closed, because that store would trust the unsynced writes.
                claim::bar(&self.families.rocks, cause);
            }
        }
    }

    /// Poisons the store after `error`, and returns the error for the caller:
    /// [`Reason::DiskFilled`] if a full disk has caused the first failure, and otherwise `error`
    /// itself.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.poison_with(PoisonCause::from(&error));
        if error.is_corruption() {
            // A background compaction has found the corruption, and the error does not name the
            // family. The next open therefore has to read all families.
            self.health.check_at_next_open();
        }
        log::error!("the store refuses all further writes: {error}");

        let is_disk_full = self
            .poison
            .is_disk_full
            .get_or_init(|| self.is_caused_by_full_disk(&error));
        if *is_disk_full {
            self.poisoned()
        } else {
            error
        }
    }

    /// Returns whether a write, sync or switch has probably failed for lack of disk space.
    fn is_caused_by_full_disk(&self, error: &Error) -> bool {
        // The error may be that of an earlier background flush. Trust its code in that case,
        // because the disk may have free space again by now.
        if self.has_background_errors() && error.has_no_space_code() {
            return true;
        }
        if !error.may_be_full_disk() {
            return false;
        }

        // RocksDB has no error code for an exceeded quota, so probe the disks. Ask for the size of
        // the memtables too: RocksDB deletes the output of a failed flush, which frees some space.
        let lacks_space = |dir: &Path, bytes: u64| probe(dir, bytes).is_too_full();
        let flush_bytes = self.families.memtable_bytes();
        lacks_space(self.families.path(), flush_bytes + FULL_DISK_MARGIN_BYTES)
            || self
                .wals_dir()
                .is_some_and(|dir| lacks_space(dir, FULL_DISK_MARGIN_BYTES))
    }

    /// Poisons the store after a panic in a write or sync, and returns the error for the caller.
    pub(crate) fn panicked(&self) -> Error {
        self.poison_with("a write or sync panicked, perhaps in the logger".into());
        self.poison.error()
    }

    /// Makes the next sync fail after RocksDB has accepted its writes.
    #[cfg(test)]
    pub(crate) fn break_sync_marker(&mut self, dir: &Path) {
        let policy = crate::config::SyncMarkerPolicy::Strict;
        self.owned.as_mut().unwrap().marker = SyncMarker::read_only(dir, policy).unwrap();
    }

    /// Poisons the store if its files are no longer at their paths.
    ///
    /// # Errors
    /// [`Reason::Poisoned`], also after any other failure.
    pub(crate) fn check_presence(&self) -> Result<()> {
        self.check_poison()?;

        let lost = self.presence.lost().map(|path| path.display().to_string());
        let Some(lost) = lost.or_else(|| self.detect_lost_wal()) else {
            return Ok(());
        };

        let cause = format!(
            "{lost} was deleted, moved or replaced while the store was open, and unless the same files \
             return, the node needs a new id"
        );
        log::error!("the store refuses all further writes: {cause}");
        self.poison_with(cause.as_str().into());
        Err(self.poisoned())
    }

    /// Returns a name for the error message if the WAL is lost: either all its live files are
    /// missing, as after a cleanup of `*.log`, or a copy has replaced the newest file since the
    /// last call. Remembers the newest file for the next call. A check that fails returns `None`.
    fn detect_lost_wal(&self) -> Option<String> {
        let dir = self.wals_dir()?;
        let first_live_number = min_wal_number(&self.families.rocks).ok()?;

        if let Some((newest_number, newest_path)) = wals::list(dir).ok()?.pop() {
            if self.presence.is_replaced(&newest_path) {
                return Some(newest_path.display().to_string());
            }
            if newest_number >= first_live_number {
                return None;
            }
        }

        // The listing has no live WAL, but it may have raced with RocksDB deleting or recycling
        // one. RocksDB raises the number of the first live WAL beforehand, so an unchanged number
        // rules that race out.
        if min_wal_number(&self.families.rocks).ok()? != first_live_number {
            return None;
        }
        Some(format!("the WAL in {}", dir.display()))
    }
}
