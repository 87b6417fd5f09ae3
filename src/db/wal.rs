//! Writes and syncs of RocksDB's write-ahead log (WAL).
//!
//! # Writes and syncs
//!
//! A thread takes the [`Writer`], and passes a batch to RocksDB as one atomic write. The data is
//! then in the kernel, and survives the end of the process but not a power cut. [`Wal::sync`] makes
//! all earlier writes durable, and records their position in the sync marker. A sync does not need
//! the writer, so other writes can continue meanwhile.
//!
//! RocksDB starts a new WAL whenever it flushes a memtable, without first syncing the old WAL. A
//! power cut could then keep later writes and lose earlier ones. The code that holds the writer has
//! to prevent such a gap or to reveal it, and takes part in the syncs as a [`WalKeeper`].
//!
//! # Failures
//!
//! A failed write, sync or flush [*poisons*](poison) the store, which then refuses all writes and
//! syncs until it is opened again. So does the loss of its files ([`presence`]).
//!
//! # Close
//!
//! Dropping a [`Wal`] does not sync it.

pub(crate) mod keeper;
mod poison;
pub(crate) mod presence;
pub(crate) mod timer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{FairMutex, FairMutexGuard};
use rocksdb::{WriteBatch, WriteOptions};

use self::keeper::WalKeeper;
use self::poison::{Poison, is_caused_by_full_disk};
use self::timer::{CallTimer, RunningCall};
use crate::db::health::SstHealth;
use crate::db::rocks::families::Families;
use crate::error::{Error, PoisonCause, Result, RocksOp};
use crate::files::incremental::WAL_ACTIVITY;
use crate::files::sync_marker::SyncMarker;
use crate::format::write_batch::BatchJoiner;
use crate::metrics;

/// The largest buffer for joining batches that is kept between writes. It is twice the size up to
/// which the group commit merges writes.
const JOIN_CAPACITY_MAX: usize = 2 << 20;

/// The WAL. Only this type writes and syncs.
///
/// Invariants:
/// 1. Every change of a record reaches RocksDB in an atomic write batch, through [`Writer::write`]
///    alone.
/// 2. Syncs are explicit, and [`Wal::sync`] alone runs them, one at a time.
/// 3. After a failed write or sync, no later one succeeds until the store is reopened: the handle
///    is poisoned. The state on disk is unknown then, and the kernel may report success for a later
///    fsync although it dropped pages (PostgreSQL's "fsyncgate", 2018).
/// 4. No write bypasses the WAL, and no files are ingested. Sequence numbers in the live WALs are
///    therefore contiguous, which the checks at open verify.
/// 5. The sync marker records a sync before its writes are acknowledged.
pub(crate) struct Wal {
    families: Arc<Families>,
    health: Arc<SstHealth>,
    keeper: Arc<dyn WalKeeper>,
    write_options: WriteOptions,
    /// The buffer in which batches are joined into one write. The [`Writer`] is the holder of this
    /// lock. It is fair, so that a loop of writes cannot starve the background work.
    join_buffer: FairMutex<Vec<u8>>,
    /// Held during a sync and, if the sync fails, until the handle is poisoned. RocksDB 11.8 also
    /// runs one sync at a time, but without this lock a waiting sync could retry a failed sync of
    /// the directory and report success (`DBImpl::SyncWalImpl`).
    ///
    /// It is fair, because a move of entries syncs after each of its steps, and could otherwise
    /// overtake a waiting append several times.
    syncing: FairMutex<()>,
    /// The bytes written since the open.
    written_bytes: AtomicU64,
    /// The successful syncs since the open.
    syncs: AtomicU64,
    pub write_timer: CallTimer,
    pub sync_timer: CallTimer,
    poison: Poison,
    /// Takes the place of the keeper's marker.
    #[cfg(test)]
    pub faulty_marker: std::sync::OnceLock<SyncMarker>,
}

/// The exclusive right to write, to switch the WAL, and to drop an SST file.
pub(crate) struct Writer<'a> {
    wal: &'a Wal,
    buffer: FairMutexGuard<'a, Vec<u8>>,
}

impl<'a> Writer<'a> {
    /// Begins a write, which the watchdog times until the result is dropped.
    ///
    /// # Errors
    /// As [`Wal::check_poison`].
    #[inline]
    pub(in crate::db) fn begin(&self) -> Result<RunningCall<'a>> {
        self.wal.check_poison()?;
        Ok(self.wal.write_timer.start())
    }

    /// Returns an empty batch in the writer's buffer.
    #[inline]
    pub(in crate::db) fn joiner(&mut self) -> BatchJoiner<'_> {
        BatchJoiner::new(&mut self.buffer)
    }

    /// Writes a batch to RocksDB, and passes it on to the kernel, so that it survives the end of
    /// the process. The statistics count `len` bytes.
    ///
    /// # Errors
    /// Whether the changes reached the disk is unknown; the handle is poisoned. The error can be
    /// corruption: RocksDB fails all writes after a compaction has met a corrupt SST file.
    #[inline]
    pub(in crate::db) fn write(&mut self, batch: WriteBatch, len: u64) -> Result<()> {
        // `batch` is a copy of the buffer. Do not keep the memory of an unusually large write.
        if self.buffer.capacity() > JOIN_CAPACITY_MAX {
            *self.buffer = Vec::new();
        }

        let wal = self.wal;
        let families = &wal.families;
        wal.written_bytes.fetch_add(len, Ordering::Relaxed);
        families.last_write_bytes.store(len, Ordering::Release);

        // The crate `rust-rocksdb` takes the batch by reference, and `rocksdb` by value.
        #[cfg(rust_rocksdb)]
        let batch = &batch;
        let written = families.rocks.write_opt(batch, &wal.write_options);
        written.map_err(|e| wal.fail_in(RocksOp::Write, e))?;

        // With `manual_wal_flush`, RocksDB has only buffered the batch. The store's own database
        // has this option, and a borrowed one may have it.
        let sync = false;
        let flushed = families.rocks.flush_wal(sync);
        flushed.map_err(|e| wal.fail_in(RocksOp::Write, e))
    }
}

impl Wal {
    pub(in crate::db) fn new(
        families: &Arc<Families>,
        health: &Arc<SstHealth>,
        keeper: Arc<dyn WalKeeper>,
    ) -> Self {
        Wal {
            families: Arc::clone(families),
            health: Arc::clone(health),
            keeper,
            write_options: WriteOptions::default(),
            join_buffer: FairMutex::default(),
            syncing: FairMutex::default(),
            written_bytes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            write_timer: CallTimer::default(),
            sync_timer: CallTimer::default(),
            poison: Poison::default(),
            #[cfg(test)]
            faulty_marker: Default::default(),
        }
    }

    /// Waits for the exclusive right to write.
    pub(in crate::db) fn lock(&self) -> Writer<'_> {
        Writer {
            wal: self,
            buffer: self.join_buffer.lock(),
        }
    }

    /// Makes all earlier writes durable and records the sync in the sync marker.
    ///
    /// # Errors
    /// As [`Wal::check_poison`] and [`Writer::write`], or the marker cannot be written.
    pub(in crate::db) fn sync(&self) -> Result<()> {
        let _syncing = self.syncing.lock();
        self.check_poison()?;
        let _busy = WAL_ACTIVITY.begin_sync();
        let _timed = self.sync_timer.start();

        // Read the position first. The sync may miss writes that arrive while it runs, so the
        // marker and the keeper must not cover them.
        let position = self.keeper.begin_sync();
        let sync = true;
        let synced = self.families.rocks.flush_wal(sync);
        synced.map_err(|e| self.fail_in(RocksOp::Sync, e))?;

        self.keeper.end_sync(position);
        if let Some(marker) = self.marker() {
            marker.record(position).map_err(|e| self.fail(e))?;
        }
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    #[inline]
    fn marker(&self) -> Option<&SyncMarker> {
        #[cfg(test)]
        if let Some(marker) = self.faulty_marker.get() {
            return Some(marker);
        }
        self.keeper.marker()
    }

    /// Makes the next sync fail after RocksDB has accepted its writes.
    #[cfg(test)]
    pub(crate) fn break_sync_marker(&self, dir: &std::path::Path) {
        let policy = crate::config::SyncMarkerPolicy::Strict;
        let marker = SyncMarker::read_only(dir, policy).unwrap();
        self.faulty_marker.get_or_init(|| marker);
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    pub(crate) fn marker_syncs(&self) -> u64 {
        self.marker().map_or(0, SyncMarker::syncs)
    }

    /// Returns an error if the store is poisoned. First poisons it if the background thread of the
    /// sync marker has failed.
    #[inline]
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
        if self.poison.set(cause.clone()) {
            metrics::poisoned();
            self.keeper.on_poison(cause);
        }
    }

    /// Poisons the store after `error`, and returns the error for the caller: that of a full disk
    /// if one has caused the first failure, and otherwise `error` itself.
    #[cold]
    pub(in crate::db) fn fail(&self, error: Error) -> Error {
        self.poison_with(PoisonCause::from(&error));
        if error.is_corruption() {
            // A background compaction has found the corruption, and the error does not name the
            // family. The next open therefore has to read all families.
            self.health.check_at_next_open();
        }
        log::error!("the store refuses all further writes: {error}");

        let diagnose = || is_caused_by_full_disk(&error, &self.families, self.keeper.dir());
        if self.poison.is_disk_full(diagnose) {
            self.poisoned()
        } else {
            error
        }
    }

    /// Calls [`fail`](Self::fail) with RocksDB's error in the operation `op`.
    #[cold]
    pub(in crate::db) fn fail_in(&self, op: RocksOp, error: rocksdb::Error) -> Error {
        self.fail(self.families.failed(op)(error))
    }

    /// Poisons the store after a panic in a write or sync, and returns the error for the caller.
    pub(crate) fn poison_after_panic(&self) -> Error {
        self.poison_with("a write or sync panicked, perhaps in the logger".into());
        self.poison.error()
    }
}
