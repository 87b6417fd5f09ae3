//! The count of written bytes that decides on a new WAL.

use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::WriteBatch;

use crate::config::StoreOptions;
use crate::memory::{MemoryBudget, MemoryShare};

/// Decides when to start a new WAL, before RocksDB does.
pub(in crate::rocks) struct WalSwitch {
    bytes_max: u64,
    /// An upper bound of the bytes added to memtables since the last switch.
    pub(in crate::rocks) bytes: AtomicU64,
    /// Their number at the last flush that left out a family, or 0.
    pub(in crate::rocks) bytes_at_partial_flush: AtomicU64,
    /// The number of segments that were sealed since the open.
    pub(in crate::rocks) count: AtomicU64,
    memory: Option<MemoryShare>,
}

impl WalSwitch {
    /// An upper bound of a record's size in a memtable without its key and value: a node of a skip
    /// list and a sequence number.
    const RECORD_OVERHEAD_BYTES: usize = 64;

    /// The most range deletions between two switches: the first reader after each of them sorts all
    /// range deletions of the memtable again, which takes about 2 us each.
    pub(in crate::rocks) const RANGE_DELETIONS_MAX: u64 = 2048;

    pub(in crate::rocks) fn new(options: &StoreOptions) -> Self {
        WalSwitch {
            memory: options.memory.as_ref().map(MemoryBudget::add),
            bytes_max: options.memtable_capacity() as u64,
            bytes: AtomicU64::new(0),
            bytes_at_partial_flush: AtomicU64::new(0),
            count: AtomicU64::new(0),
        }
    }

    pub(in crate::rocks) fn limit(&self) -> u64 {
        let memory = self.memory.as_ref();
        // The rest of the share is for the last write, for filters and for unfilled blocks.
        self.bytes_max
            .min(memory.map_or(u64::MAX, |share| share.memtable_bytes() / 8 * 7))
    }

    pub(in crate::rocks) fn has_budget(&self) -> bool {
        self.memory.is_some()
    }

    /// Returns whether a write of `next_bytes` belongs into a new WAL. The reserve covers two WALs,
    /// so only an almost empty one takes a write that exceeds the limit.
    pub(in crate::rocks) fn is_due(&self, next_bytes: u64) -> bool {
        let (bytes, limit) = (self.bytes.load(Ordering::Relaxed), self.limit());
        bytes + next_bytes >= limit && bytes >= limit / 32
    }

    /// Counts a batch. Returns the share of a budget if it is time to record the size of the
    /// memtables there.
    pub(in crate::rocks) fn add(
        &self,
        batch: &WriteBatch,
        range_deletions: u32,
    ) -> Option<&MemoryShare> {
        let bytes = (batch.size_in_bytes() + batch.len() * Self::RECORD_OVERHEAD_BYTES) as u64;
        let bytes =
            bytes + u64::from(range_deletions) * self.bytes_max.div_ceil(Self::RANGE_DELETIONS_MAX);
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let memory = self.memory.as_ref()?;
        let step = (self.limit() / 8).max(1);
        (before % step + bytes >= step).then_some(memory)
    }
}
