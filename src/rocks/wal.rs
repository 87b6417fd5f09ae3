//! Writes, syncs and switches of RocksDB's write-ahead log (WAL).

pub(super) mod files;
pub(super) mod length;
pub(super) mod switch;

use std::borrow::Borrow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard};
use rocksdb::properties::{self, PropName};
use rocksdb::{FlushOptions, WriteBatch, WriteOptions};

use crate::error::{Error, Reason, Result, RocksOp};
use crate::files::incremental::WAL_ACTIVITY;
use crate::files::presence::Presence;
use crate::files::sync_marker::{SyncMarker, slot};
use crate::format::write_batch::{EncodedBatch, HEADER_LEN, Joined};
use crate::metrics;
use crate::rocks::families::Families;
use crate::rocks::families::claim;
use crate::rocks::health::SstHealth;
use crate::rocks::options::{NEW_RAFT_SSTS_MAX, NEW_SSTS_MAX};
use crate::rocks::segments::Segments;
use crate::rocks::space::compactions::Compactions;
use crate::rocks::space::disk::probe;
use crate::rocks::wal::files as wal_files;
use crate::rocks::wal::files::min_wal_number;
use crate::rocks::wal::length::WalLength;
use crate::rocks::wal::switch::WalSwitch;

/// The most memory that is kept for joining batches: twice what the group commit merges.
const JOIN_CAPACITY_MAX: usize = 2 << 20;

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
/// 5. In a store's own database, a WAL is synced before the next one gets a record, and the sync
///    marker records a sync before its writes are acknowledged.
/// 6. Some calls of RocksDB flush at any moment, and so start a WAL without a sync of the old one.
///    Until that flush each write first syncs the earlier ones, which keeps invariant 5.
pub(crate) struct Wal {
    families: Arc<Families>,
    health: Arc<SstHealth>,
    pub(super) compactions: Arc<Compactions>,
    write_options: WriteOptions,
    /// The buffer in which the writer joins batches. Its lock is that of the [`Writer`].
    joined: Mutex<Vec<u8>>,
    /// Held from before a sync until its failure has poisoned the handle. RocksDB 11.8 also runs
    /// one sync at a time, but the next one would repeat a failed sync of the directory
    /// (`DBImpl::SyncWalImpl`).
    syncing: Mutex<()>,
    /// The bytes written since the open.
    written_bytes: AtomicU64,
    syncs: AtomicU64,
    poison: Poison,
    pub(crate) presence: Presence,
    pub(super) own: Option<OwnWal>,
}

/// The state of a WAL whose files belong to the store.
pub(super) struct OwnWal {
    pub dir: PathBuf,
    pub switch: WalSwitch,
    /// Only the writer locks it.
    pub length: Mutex<WalLength>,
    pub marker: SyncMarker,
}

#[derive(Default)]
struct Poison {
    cause: OnceLock<Arc<str>>,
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

    fn error(&self) -> Error {
        let cause = self.cause.get().map(Arc::clone);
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
    /// Writes all `batches` in order, atomically and without a sync. Applies them to the copy of
    /// the states and to the map of the `segments`.
    ///
    /// # Errors
    /// [`Reason::Rocks`]: whether the changes reached the disk is unknown; the handle is
    /// poisoned. [`Reason::Poisoned`]: nothing was written.
    pub(super) fn write(
        &mut self,
        batches: &[impl Borrow<EncodedBatch>],
        segments: Option<&Segments>,
    ) -> Result<()> {
        let (wal, batches) = (self.wal, batches.iter().map(Borrow::<EncodedBatch>::borrow));
        wal.check_poison()?;
        if let Some(own) = &wal.own {
            let bytes = batches
                .clone()
                .map(|batch| batch.bytes().len() as u64)
                .sum();
            if own.switch.is_due(bytes) {
                wal.switch_wal(own, false)?;
            }
        }
        if wal.compactions.is_running() {
            wal.sync_before_awaited_flush()?;
        }
        let mut joined = Joined::new(&mut self.buffer);
        match segments {
            Some(segments) => segments
                .translate(batches.clone(), wal.switches(), &mut joined)
                .map_err(|e| wal.fail(e))?,
            None => batches.clone().for_each(|batch| {
                let all = joined.begin(batch);
                joined.finish(all);
            }),
        }
        let (batch, len) = (
            WriteBatch::from_data(joined.bytes()),
            joined.bytes().len() as u64,
        );
        let Joined {
            range_deletions,
            deletes_entries,
            deletes_records,
            ..
        } = joined;
        if self.buffer.capacity() > JOIN_CAPACITY_MAX {
            *self.buffer = Vec::new();
        }
        if len == HEADER_LEN as u64 {
            return Ok(());
        }
        wal.written_bytes.fetch_add(len, Ordering::Relaxed);
        wal.families.last_write_bytes.store(len, Ordering::Release);
        if let Some(memory) = wal
            .own
            .as_ref()
            .and_then(|own| own.switch.add(&batch, range_deletions))
        {
            memory.record(wal.families.memtable_bytes());
        }
        #[cfg(rust_rocksdb)]
        let batch = &batch;
        let written = wal.families.rocks.write_opt(batch, &wal.write_options);
        if let (Ok(()), Some(segments)) = (&written, segments) {
            segments.states.update(batches);
        }
        // `manual_wal_flush` keeps a write in this process, whose end would lose it. The store's
        // own database has this option, and a caller's may have it.
        let written = written.and_then(|()| wal.families.rocks.flush_wal(false));
        if let Some(own) = wal.own.as_ref().filter(|_| written.is_ok()) {
            own.length.lock().add(&own.dir, wal.switches(), len);
        }
        if deletes_entries || deletes_records {
            wal.compactions.update_events(|events| {
                events.deleted_entries |= deletes_entries;
                events.deleted_records |= deletes_records;
            });
        }
        // A write fails after a compaction in the background has found a corrupt SST file.
        written.map_err(|e| wal.fail(wal.families.failed(RocksOp::Write)(e)))
    }
}

impl Wal {
    pub(super) fn new(
        families: Arc<Families>,
        health: Arc<SstHealth>,
        presence: Presence,
        own: Option<OwnWal>,
    ) -> Self {
        let wal = Wal {
            compactions: Arc::default(),
            families,
            health,
            write_options: WriteOptions::default(),
            joined: Mutex::default(),
            syncing: Mutex::default(),
            written_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            poison: Poison::default(),
            presence,
            own,
        };
        // The first call only notes the file of the WAL.
        wal.lost_wals();
        wal
    }

    /// Returns the directory of the WALs of the store's own database.
    pub(crate) fn wals_dir(&self) -> Option<&Path> {
        self.own.as_ref().map(|own| &*own.dir)
    }

    pub(crate) fn counters(&self) -> Counters {
        Counters {
            wal_syncs: self.syncs.load(Ordering::Relaxed),
            wal_bytes: self.written_bytes(),
            sync_marker_syncs: self.own.as_ref().map_or(0, |own| own.marker.syncs()),
            segments_sealed: self.switches(),
            segments_moved: self.compactions.moves.load(Ordering::Relaxed),
            segments_dropped: self.compactions.drops.load(Ordering::Relaxed),
        }
    }

    /// Returns the last record of the sync marker.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`]: the caller opened the database, so there is no sync marker.
    pub(crate) fn synced(&self) -> Result<slot::Record> {
        let own = self.own.as_ref().ok_or_else(|| {
            Error(Reason::InvalidArgument {
                field: "backup",
                reason:
                    "the database is not the store's own; back it up with the tools of its owner, \
                     together with the snapshot directory"
                        .to_owned(),
            })
        })?;
        Ok(own.marker.last())
    }

    pub(super) fn lock(&self) -> Writer<'_> {
        Writer {
            wal: self,
            buffer: self.joined.lock(),
        }
    }

    /// Returns the writer at a time when no flush is running.
    pub(super) fn lock_after_flush(&self) -> Writer<'_> {
        self.wait_for_flush();
        let writer = self.lock();
        self.wait_for_flush();
        writer
    }

    /// Returns about the bytes that the memtables have received since the last seal.
    pub(super) fn unsealed_bytes(&self) -> u64 {
        self.own.as_ref().map_or(0, |own| {
            let flushed = own.switch.bytes_at_partial_flush.load(Ordering::Relaxed);
            own.switch
                .bytes
                .load(Ordering::Relaxed)
                .saturating_sub(flushed)
        })
    }

    /// Returns the size at which a segment is sealed, which a memory budget can lower.
    pub(super) fn segment_bytes_max(&self) -> u64 {
        match &self.own {
            Some(own) => own.switch.limit(),
            None => self.families.memtable_bytes_max(),
        }
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of segments that were sealed since the open.
    pub(super) fn switches(&self) -> u64 {
        self.own
            .as_ref()
            .map_or(0, |own| own.switch.count.load(Ordering::Relaxed))
    }

    /// Makes all earlier writes durable and records the sync in the sync marker.
    ///
    /// # Errors
    /// As [`Writer::write`]; [`Reason::SyncMarker`].
    pub(crate) fn sync(&self) -> Result<()> {
        let syncing = self.syncing.lock();
        self.check_poison()?;
        let _busy = WAL_ACTIVITY.begin_sync();
        // Read before the sync, which may miss concurrent writes.
        let covered = self.families.rocks.latest_sequence_number();
        let synced = self
            .families
            .rocks
            .flush_wal(true)
            .map_err(self.families.failed(RocksOp::Sync));
        synced
            .and_then(|()| match &self.own {
                Some(own) => own.marker.record(covered),
                None => Ok(()),
            })
            .map_err(|e| self.fail(e))?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        // Otherwise a move, which syncs after each step, could pass a waiting append several times.
        MutexGuard::unlock_fair(syncing);
        Ok(())
    }

    /// Syncs the store's own database if it has unsynced writes.
    pub(super) fn sync_if_needed(&self) -> Result<()> {
        match &self.own {
            Some(own)
                if own.marker.last().sequence < self.families.rocks.latest_sequence_number() =>
            {
                self.sync()
            }
            _ => Ok(()),
        }
    }

    /// Seals the newest segment before it is full, and waits until all memtables are in SST files.
    /// Does nothing in a caller's database.
    pub(crate) fn seal(&self) -> Result<()> {
        let Some(own) = &self.own else { return Ok(()) };
        // The switch waits for an earlier flush and for a sync, and writes would wait with it.
        self.wait_for_flush();
        self.sync_if_needed()?;
        let writer = self.lock();
        self.switch_wal(own, true)?;
        drop(writer);
        self.wait_for_flush();
        Ok(())
    }

    /// Waits for the running flushes, but not for later ones.
    fn wait_for_flush(&self) {
        let switches = self.switches();
        self.wait_while(|| self.families.sst_stats().is_flushing && self.switches() == switches);
    }

    /// Waits until no family has so many new SST files that its flush would wait.
    pub(super) fn wait_until_flushable(&self) {
        self.wait_while(|| self.would_any_flush_wait());
    }

    fn has_background_errors(&self) -> bool {
        self.families
            .property(&self.families.log, properties::BACKGROUND_ERRORS)
            != Some(0)
    }

    /// Waits for background work, unless some has failed: on a full disk it would never end.
    fn wait_while(&self, is_working: impl Fn() -> bool) {
        while is_working()
            && self.check_poison().is_ok()
            && !self.compactions.is_closed()
            && !self.has_background_errors()
        {
            self.compactions.pause();
        }
    }

    /// Starts a new WAL and a new segment after syncing the old WAL; the caller has the [`Writer`].
    /// Memtables are flushed in the background, so that RocksDB can recycle the old WAL.
    ///
    /// A family whose compactions have fallen behind is left out, and RocksDB may then switch by
    /// itself. The switch therefore stays due, so that each write syncs the earlier ones. With a
    /// memory budget, the write waits instead.
    fn switch_wal(&self, own: &OwnWal, is_forced: bool) -> Result<()> {
        let switch = &own.switch;
        self.sync()?;
        self.wait_while(|| switch.has_budget() && self.would_any_flush_wait());
        let (bytes, is_partial) = (
            switch.bytes.load(Ordering::Relaxed),
            self.would_any_flush_wait(),
        );
        let unflushed = bytes - switch.bytes_at_partial_flush.load(Ordering::Relaxed);
        if is_partial && !is_forced && unflushed < switch.limit() {
            return Ok(());
        }
        switch.count.fetch_add(1, Ordering::Relaxed);
        let mut is_complete = true;
        for family in self.families.names() {
            // Only the first flush starts a WAL, as the new one is empty.
            is_complete &= !self.would_flush_wait(family)
                && self
                    .compactions
                    .with_other_flush(|| self.start_flush(family))?;
        }
        self.families.last_write_bytes.store(0, Ordering::Release);
        let left = if is_complete { 0 } else { bytes };
        switch.bytes.store(left, Ordering::Relaxed);
        switch.bytes_at_partial_flush.store(left, Ordering::Relaxed);
        self.compactions
            .update_events(|events| events.flushed = true);
        Ok(())
    }

    /// Returns false if RocksDB cannot begin the flush now.
    fn start_flush(&self, family: &str) -> Result<bool> {
        let Some(handle) = self.families.rocks.cf_handle(family) else {
            return Ok(true);
        };
        let mut flush = FlushOptions::default();
        flush.set_wait(false);
        match self.families.rocks.flush_cf_opt(&handle, &flush) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == rocksdb::ErrorKind::TryAgain => Ok(false),
            Err(_) if self.compactions.is_cancelled.load(Ordering::Relaxed) => Ok(false),
            Err(e) => Err(self.fail(self.families.failed(RocksOp::SwitchWal)(e))),
        }
    }

    pub(super) fn would_any_flush_wait(&self) -> bool {
        self.families
            .names()
            .iter()
            .any(|family| self.would_flush_wait(family))
    }

    /// Returns whether a flush would wait for compactions. On a full disk that wait has no end:
    /// RocksDB 11.8 repeats compactions that lack space.
    fn would_flush_wait(&self, family: &str) -> bool {
        let count = |property: &PropName| self.families.property(family, property).unwrap_or(0);
        // A memtable becomes a file: counted in this order, none is missed.
        let memtables = count(properties::NUM_IMMUTABLE_MEM_TABLE);
        let files = count(&properties::num_files_at_level(0));
        let is_raft = self.own.is_some() && self.families.has_records(family);
        memtables + files + 1
            >= if is_raft {
                NEW_RAFT_SSTS_MAX
            } else {
                NEW_SSTS_MAX
            }
            && !self.health.defers_compactions_of(family)
            && !self.health.is_compaction_suspended(family)
    }

    /// Prepares for a flush of `family` at any moment. The sync covers the writes before one that
    /// is under way, and later writes sync for themselves.
    pub(super) fn await_flush(&self, family: &str) -> Result<()> {
        let mut awaited = self.compactions.awaited_flush.lock();
        let records = self
            .families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        *awaited = Some((family.to_owned(), records.unwrap_or(0)));
        drop(awaited);
        self.sync_if_needed()
    }

    /// Runs a call of RocksDB that flushes at any moment, as in invariant 6. No rewrite may be
    /// running.
    pub(super) fn with_flushes(&self, call: impl FnOnce() -> Result<()>) -> Result<()> {
        let _running = self.compactions.start();
        // The record count never falls below this value, so writes keep syncing until the call
        // ends.
        *self.compactions.awaited_flush.lock() = Some((self.families.log.clone(), 0));
        self.sync_if_needed()?;
        let result = call();
        self.sync_if_needed().and(result)
    }

    /// Prepares a write during a manual compaction.
    #[cold]
    fn sync_before_awaited_flush(&self) -> Result<()> {
        let mut awaited = self.compactions.awaited_flush.lock();
        let Some((family, before)) = &*awaited else {
            return Ok(());
        };
        let records = self
            .families
            .property(family, properties::NUM_ENTRIES_ACTIVE_MEM_TABLE);
        if records.is_some_and(|records| records < *before) {
            *awaited = None;
        }
        drop(awaited);
        self.sync_if_needed()
    }

    /// Returns an error if an earlier write or sync failed, also one in the thread of the sync
    /// marker.
    pub(crate) fn check_poison(&self) -> Result<()> {
        if let Some(own) = &self.own
            && let Err(e) = own.marker.check()
        {
            self.poison_with(e.to_string().into());
        }
        self.poison.check()
    }

    /// Returns the error of all operations after a failure.
    pub(crate) fn poisoned(&self) -> Error {
        self.poison.error()
    }

    /// Keeps the first failure only: later ones follow from it.
    fn poison_with(&self, cause: Arc<str>) {
        if self.poison.cause.set(Arc::clone(&cause)).is_ok() {
            metrics::poisoned();
            if self.families.is_borrowed() {
                claim::bar(&self.families.rocks, cause);
            }
        }
    }

    pub(super) fn fail(&self, error: Error) -> Error {
        self.poison_with(error.to_string().into());
        if error.is_corruption() {
            // A compaction has found it, in an unknown family.
            self.health.check_at_next_open();
        }
        log::error!("the store refuses all further writes: {error}");

        // A write also reports the failure of an earlier flush, after which space may have returned.
        let was_full = || self.has_background_errors() && error.has_no_space_code();
        // RocksDB has no code for a full quota, and has deleted the output of a failed flush.
        let lacks_space = || {
            probe(
                self.families.path(),
                self.families.memtable_bytes() + (1 << 20),
            )
            .is_some()
                || self
                    .wals_dir()
                    .is_some_and(|dir| probe(dir, 1 << 20).is_some())
        };
        let is_disk_full = self
            .poison
            .is_disk_full
            .get_or_init(|| was_full() || (error.may_be_full_disk() && lacks_space()));
        if *is_disk_full {
            self.poisoned()
        } else {
            error
        }
    }

    /// Poisons the handle after a panic in a write or sync.
    pub(crate) fn panicked(&self) -> Error {
        self.poison_with("a write or sync panicked, perhaps in the logger".into());
        self.poison.error()
    }

    /// Makes the next sync fail after RocksDB has accepted its writes.
    #[cfg(test)]
    pub(crate) fn break_sync_marker(&mut self, dir: &Path) {
        let policy = crate::config::SyncMarkerPolicy::Strict;
        self.own.as_mut().unwrap().marker = SyncMarker::read_only(dir, policy).unwrap();
    }

    /// Poisons the store if its files are no longer at their paths.
    ///
    /// # Errors
    /// [`Reason::Poisoned`], also after any other failure.
    pub(crate) fn check_presence(&self) -> Result<()> {
        self.check_poison()?;
        let lost = self.presence.lost().map(|path| path.display().to_string());
        let Some(lost) = lost.or_else(|| self.lost_wals()) else {
            return Ok(());
        };
        let cause = format!(
            "{lost} was deleted, moved or replaced while the store was open, and unless the same files \
             return, the node needs a new id"
        );
        let cause: Arc<str> = cause.into();
        log::error!("the store refuses all further writes: {cause}");
        self.poison_with(cause);
        Err(self.poisoned())
    }

    /// Describes the WAL if all its live files are missing, as after a cleanup of `*.log`, or if a
    /// copy has replaced the newest since the last call.
    fn lost_wals(&self) -> Option<String> {
        let dir = self.wals_dir()?;
        let first = min_wal_number(&self.families.rocks).ok()?;
        let newest = wal_files::list(dir).ok()?.pop();
        if let Some((_, wal)) = newest
            .as_ref()
            .filter(|(_, wal)| self.presence.is_replaced(wal))
        {
            return Some(wal.display().to_string());
        }
        let newest = newest.map(|(number, _)| number);
        // RocksDB deletes or recycles a file only after it has raised this number.
        let is_lost = newest < Some(first) && min_wal_number(&self.families.rocks).ok()? == first;
        is_lost.then(|| format!("the WAL in {}", dir.display()))
    }
}
