//! Memory that several stores of a process share.
//!
//! RocksDB's own budget, the `WriteBufferManager`, begins a new WAL when it is exceeded, without a
//! sync of the old one. A power cut could then leave a torn WAL before an intact one, which the
//! next open refuses. Each store therefore gets an equal share of the memtables, and begins its new
//! WALs itself.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rocksdb::Cache;

use crate::metrics;

/// Memory for the memtables and the block cache of several stores
/// ([`StoreOptions::memory`](crate::StoreOptions::memory)). A clone is the same budget.
///
/// ```
/// use raft_rocks::{MemoryBudget, RaftStore, StoreOptions};
///
/// # let dir = tempfile::tempdir()?;
/// let budget = MemoryBudget::new(128 << 20, 64 << 20);
/// let options = StoreOptions::default().with_memory(budget.clone());
/// let stores = [1, 2, 3].map(|disk| {
///     RaftStore::create(dir.path().join(format!("disk-{disk}")), options.clone())
/// });
/// assert_eq!(budget.usage().stores, 3);
/// # for store in stores { store?; }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct MemoryBudget {
    shared: Arc<BudgetState>,
}

struct BudgetState {
    memtable_bytes: u64,
    block_cache: Arc<BlockCache>,
    /// The part of `memtable_bytes` for each store.
    share: AtomicU64,
    /// The size of the memtables of each open store, when it last counted them.
    stores: Mutex<Vec<Weak<AtomicU64>>>,
}

/// The memory that the stores of a budget use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryUsage {
    /// The number of open stores.
    pub stores: usize,
    /// The bytes in the memtables of all stores. A store updates its count whenever it has written
    /// an eighth of its share.
    pub memtable_bytes: u64,
    /// Bytes in the block cache.
    pub block_cache_bytes: u64,
}

impl MemoryBudget {
    /// The smallest share of the memtable budget that a store gets, in bytes.
    const SHARE_MIN: u64 = 64 << 10;

    /// Creates a budget with the total sizes of the memtables and of the block cache, in bytes.
    ///
    /// Each of `n` open stores gets a share of `memtable_bytes / n`, but at least 64 KiB. A store
    /// begins new memtables when it reaches its share or its own
    /// [`StoreOptions::memtable_bytes`](crate::StoreOptions::memtable_bytes), whichever is lower.
    /// The old memtables need memory until they are flushed, usually for less than a second. A
    /// store without writes keeps its memtables.
    pub fn new(memtable_bytes: u64, block_cache_bytes: usize) -> Self {
        MemoryBudget {
            shared: Arc::new(BudgetState {
                memtable_bytes,
                block_cache: BlockCache::new(block_cache_bytes),
                share: AtomicU64::new(memtable_bytes),
                stores: Mutex::default(),
            }),
        }
    }

    /// Returns the memory in use, and reports it to the metrics.
    ///
    /// Writes to a store also update these metrics, but reads from a store do not. With several
    /// budgets in a process, the metrics show the budget that was updated last.
    pub fn usage(&self) -> MemoryUsage {
        let stores = self.shared.stores.lock();
        let sizes = stores.iter().filter_map(Weak::upgrade);
        let sizes: Vec<u64> = sizes.map(|size| size.load(Ordering::Relaxed)).collect();
        drop(stores);

        let usage = MemoryUsage {
            stores: sizes.len(),
            memtable_bytes: sizes.iter().sum(),
            block_cache_bytes: self.shared.block_cache.rocks().get_usage() as u64,
        };
        metrics::memory(usage.memtable_bytes, usage.block_cache_bytes);
        usage
    }

    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.shared.memtable_bytes
    }

    pub(crate) fn block_cache(&self) -> Arc<BlockCache> {
        Arc::clone(&self.shared.block_cache)
    }

    /// Registers an open store, which reduces the shares of the other stores until the returned
    /// share is dropped.
    pub(crate) fn add(&self) -> MemoryShare {
        // The store keeps the size of its memtables in this counter, and the budget reads it.
        let size = Arc::new(AtomicU64::new(0));
        self.change_stores(|stores| stores.push(Arc::downgrade(&size)));
        MemoryShare {
            budget: self.clone(),
            size,
        }
    }

    /// Changes the list of open stores, and divides the memtable budget among them again.
    fn change_stores(&self, change: impl FnOnce(&mut Vec<Weak<AtomicU64>>)) {
        let mut stores = self.shared.stores.lock();
        change(&mut stores);

        // The list is empty after the close of the last store.
        let share = self.shared.memtable_bytes / stores.len().max(1) as u64;
        let share = share.max(Self::SHARE_MIN);
        self.shared.share.store(share, Ordering::Relaxed);
        drop(stores);

        // This call updates the metrics.
        self.usage();
    }
}

impl fmt::Debug for MemoryBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryBudget")
            .field("memtable_bytes", &self.shared.memtable_bytes)
            .field("usage", &self.usage())
            .finish_non_exhaustive()
    }
}

/// The cache for the blocks of all SST files of a store, or of the stores of a budget.
pub(crate) struct BlockCache {
    cache: Cache,
    capacity: usize,
}

impl BlockCache {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let cache = Cache::new_lru_cache(capacity);
        Arc::new(BlockCache { cache, capacity })
    }

    pub(crate) fn rocks(&self) -> &Cache {
        &self.cache
    }

    /// Evicts all blocks that are not in use, by shrinking the cache for a moment. The capacity is
    /// restored from a field, so concurrent calls cannot leave it at 0.
    pub(crate) fn clear(&self) {
        // The clone is another handle of the same cache.
        let mut cache = self.cache.clone();
        cache.set_capacity(0);
        cache.set_capacity(self.capacity);
    }
}

/// The part of a budget that one store has.
pub(crate) struct MemoryShare {
    budget: MemoryBudget,
    /// The bytes in this store's memtables. The budget lists the store by a weak reference to this
    /// counter.
    size: Arc<AtomicU64>,
}

impl MemoryShare {
    /// Returns the size of the memtables after which the store begins new ones.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.budget.shared.share.load(Ordering::Relaxed)
    }

    /// Records the size of this store's memtables.
    pub(crate) fn record(&self, memtable_bytes: u64) {
        self.size.store(memtable_bytes, Ordering::Relaxed);

        // This call updates the metrics.
        self.budget.usage();
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        let own = Arc::downgrade(&self.size);
        self.budget
            .change_stores(|stores| stores.retain(|store| !store.ptr_eq(&own)));
    }
}
