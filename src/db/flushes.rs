//! Waits for RocksDB's flushes, and reports whether a flush would itself have to wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::properties::{self, PropName};

use crate::db::health::SstHealth;
use crate::db::rocks::families::Families;
use crate::db::signals::closing::{Closing, sleep_briefly};
use crate::db::wal::{Wal, Writer};

/// The flushes of a database. This type starts none.
pub(crate) struct Flushes {
    families: Arc<Families>,
    health: Arc<SstHealth>,
    wal: Arc<Wal>,
    closing: Arc<Closing>,
    /// The number of *switches* since the open, with which the store has flushed the memtables and
    /// begun a new WAL.
    switches: AtomicU64,
}

impl Flushes {
    pub(crate) fn new(
        families: &Arc<Families>,
        health: &Arc<SstHealth>,
        wal: &Arc<Wal>,
        closing: &Arc<Closing>,
    ) -> Self {
        Flushes {
            families: Arc::clone(families),
            health: Arc::clone(health),
            wal: Arc::clone(wal),
            closing: Arc::clone(closing),
            switches: AtomicU64::new(0),
        }
    }

    #[inline]
    pub(crate) fn switches(&self) -> u64 {
        self.switches.load(Ordering::Relaxed)
    }

    /// Counts a switch whose flushes are about to begin, and returns the number of earlier ones.
    /// The caller has the [`Writer`].
    pub(crate) fn count_switch(&self) -> u64 {
        self.switches.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the writer at a time when no flush is running.
    pub(crate) fn lock_after_flush(&self) -> Writer<'_> {
        // Do most of the waiting without the lock, so that writes can continue. One of these writes
        // may start another flush, hence the second wait.
        self.wait_for_flush();
        let writer = self.wal.lock();
        self.wait_for_flush();
        writer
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

    /// Polls until `is_working` returns false. Gives up when the store closes or anything has
    /// failed, because RocksDB's background work may never finish then, for example on a full disk.
    pub(crate) fn wait_while(&self, is_working: impl Fn() -> bool) {
        while is_working()
            && self.wal.check_poison().is_ok()
            && !self.closing.has_begun()
            && !self.families.has_background_errors()
        {
            sleep_briefly();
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
    pub(crate) fn would_flush_wait(&self, family: &str) -> bool {
        let count = |property: &PropName| self.families.property(family, property).unwrap_or(0);

        // Count the memtables first. If a flush turns one into an SST file between the two reads,
        // it is counted twice instead of being missed.
        let memtables = count(properties::NUM_IMMUTABLE_MEM_TABLE);
        let level_zero_ssts = count(&properties::num_files_at_level(0));
        let ssts_after_flush = memtables + level_zero_ssts + 1;

        // RocksDB ignores the limit while the family's compactions are off.
        ssts_after_flush >= self.families.level_zero_ssts_max(family)
            && !self.health.defers_compactions_of(family)
            && !self.health.is_compaction_suspended(family)
    }
}
