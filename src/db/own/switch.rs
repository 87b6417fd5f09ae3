//! The count of written bytes that decides on a *switch*: the start of a new WAL, together with the
//! flush of the memtables.

use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::WriteBatch;

use crate::config::StoreOptions;
use crate::memory::{MemoryBudget, MemoryShare};

/// Decides when to start a new WAL, before RocksDB does.
pub(crate) struct WalSwitch {
    /// The configured size of the memtables.
    bytes_max: u64,
    /// An upper bound of the bytes added to memtables since the last switch that flushed all
    /// families.
    bytes: AtomicU64,
    /// The value of `bytes` at the last switch if that switch skipped a family, and otherwise 0.
    bytes_at_partial_flush: AtomicU64,
    /// This store's share of the memory budget, if it has one.
    memory: Option<MemoryShare>,
}

impl WalSwitch {
    /// An upper bound of a record's size in a memtable without its key and value: a node of a skip
    /// list and a sequence number.
    const RECORD_OVERHEAD_BYTES: usize = 64;

    /// The most range deletions between two switches. They are limited because the first read after
    /// a new one sorts all range deletions of the memtable again, at about 2 us for each. RocksDB
    /// 11.8 does that even for a key that none of them covers, and sets no limit by default.
    pub(crate) const RANGE_DELETIONS_MAX: u64 = 2048;

    /// Starts the counts at 0, and takes a share of the memory budget if the options have one.
    pub(crate) fn new(options: &StoreOptions) -> Self {
        WalSwitch {
            memory: options.memory.as_ref().map(MemoryBudget::add),
            bytes_max: options.memtable_capacity() as u64,
            bytes: AtomicU64::new(0),
            bytes_at_partial_flush: AtomicU64::new(0),
        }
    }

    /// Returns the number of bytes at which a switch is due.
    pub(crate) fn limit(&self) -> u64 {
        let Some(share) = &self.memory else {
            return self.bytes_max;
        };

        // Leave an eighth of the share for the last write, for filters and for unfilled blocks.
        self.bytes_max.min(share.memtable_bytes() / 8 * 7)
    }

    /// Returns whether the store shares a [`MemoryBudget`], which can lower its limit.
    pub(crate) fn has_budget(&self) -> bool {
        self.memory.is_some()
    }

    /// Returns whether a write of `next_bytes` should go to a new WAL.
    ///
    /// The switch comes before the write that would reach the limit, so that a WAL stays below it.
    /// The size of the reserve file relies on that: it allows an open after a crash to flush the
    /// contents of two WALs. An almost empty WAL takes the write anyway, as a new one would not
    /// help.
    pub(crate) fn is_due(&self, next_bytes: u64) -> bool {
        let bytes = self.bytes.load(Ordering::Relaxed);
        let limit = self.limit();

        let is_almost_empty = bytes < limit / 32;
        bytes + next_bytes >= limit && !is_almost_empty
    }

    /// Estimates the bytes that the memtables have received since the last switch.
    pub(crate) fn bytes_since_switch(&self) -> u64 {
        let bytes_before = self.bytes_at_partial_flush.load(Ordering::Relaxed);
        let bytes = self.bytes.load(Ordering::Relaxed);
        bytes.saturating_sub(bytes_before)
    }

    /// Restarts the counts after a switch that has flushed all families.
    pub(crate) fn restart(&self) {
        self.bytes.store(0, Ordering::Relaxed);
        self.bytes_at_partial_flush.store(0, Ordering::Relaxed);
    }

    /// Notes a switch that has skipped a family. That family keeps its memtable, so the count
    /// continues, and a switch stays due.
    pub(crate) fn note_partial_flush(&self) {
        let bytes = self.bytes.load(Ordering::Relaxed);
        self.bytes_at_partial_flush.store(bytes, Ordering::Relaxed);
    }

    /// Counts the bytes that a batch adds to the memtables, and the `later_bytes` that it entails.
    ///
    /// The count is only an upper bound, but a memory budget needs the real size. Each time the
    /// count passes another eighth of the limit, this method therefore calls `measure_memtables`,
    /// and reports the result to the budget.
    pub(crate) fn add(
        &self,
        batch: &WriteBatch,
        range_deletions: u32,
        later_bytes: u64,
        measure_memtables: impl FnOnce() -> u64,
    ) {
        let record_bytes =
            (batch.size_in_bytes() + batch.len() * Self::RECORD_OVERHEAD_BYTES) as u64;
        // Weigh range deletions so that `RANGE_DELETIONS_MAX` of them cause a switch.
        let range_deletion_weight = self.bytes_max.div_ceil(Self::RANGE_DELETIONS_MAX);
        let bytes = record_bytes + later_bytes + u64::from(range_deletions) * range_deletion_weight;
        let bytes_before = self.bytes.fetch_add(bytes, Ordering::Relaxed);

        let Some(memory) = &self.memory else { return };
        let step = (self.limit() / 8).max(1);
        let completes_step = bytes_before % step + bytes >= step;
        if completes_step {
            memory.record(measure_memtables());
        }
    }
}
