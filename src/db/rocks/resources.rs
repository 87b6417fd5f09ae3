//! The resources that a store takes from its process: descriptors, threads and a block cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{DB, Env, Options};

use crate::config::{OPEN_FILES_MIN, StoreOptions};
use crate::error::{Result, open_files_limit};
use crate::fork;
use crate::memory::BlockCache;
use crate::thread;

/// The most open files by default. Each open SST file also keeps its filter in memory, and its
/// index or the top level of it.
const OPEN_FILES_MAX: usize = 512;

/// The most families of an application that get separate compaction threads.
const FAMILIES_WITH_THREADS_MAX: usize = 8;

/// The number of stores in this process that hold [`Resources`].
static STORES: AtomicUsize = AtomicUsize::new(0);

/// The number of automatic compactions that all these stores together can run at once.
static COMPACTIONS: AtomicUsize = AtomicUsize::new(0);

/// The sizes to which [`grow_pools`] has grown RocksDB's thread pools.
static POOLS: Mutex<PoolSizes> = Mutex::new(PoolSizes {
    flushes: 0,
    compactions: 0,
});

/// The threads that an open starts outside the pools: RocksDB's timer, which ends with the last
/// open database.
const TIMER_THREADS: usize = 1;

/// The numbers of threads in RocksDB's pools.
struct PoolSizes {
    flushes: usize,
    compactions: usize,
}

/// The resources of a writable database. The caller keeps them until the database is closed.
///
/// Invariants:
/// 1. All column families share one block cache.
/// 2. The n-th oldest open store has at most the n-th [share](default_open_files) of descriptors,
///    unless its options set their number. Shares are not rebalanced, because the crate `rocksdb`
///    cannot change the limit of an open database.
/// 3. RocksDB's pools, which serve the whole process, can run the jobs of all stores at once. A
///    store on a hanging disk therefore delays no other.
pub(crate) struct Resources {
    pub block_cache: Arc<BlockCache>,
    /// This store's part of [`COMPACTIONS`].
    compactions: usize,
}

impl Resources {
    /// Claims the resources of one more store, and sets its limits of jobs and open files in
    /// `rocks`.
    pub(crate) fn claim(options: &StoreOptions, rocks: &mut Options) -> Result<Self> {
        // Allow two compactions for each family of the application, and one for the log. An SST
        // file of the log can be dropped only after a compaction has moved it out of level 0, so
        // the application must not occupy all threads. RocksDB runs several compactions at once
        // only if a family lags.
        let compactions = 1 + 2 * options.column_families.len().min(FAMILIES_WITH_THREADS_MAX);
        let stores = STORES.fetch_add(1, Ordering::Relaxed) + 1;
        let automatic_compactions =
            COMPACTIONS.fetch_add(compactions, Ordering::Relaxed) + compactions;

        // After an error, the drop of this value takes the store off both counts.
        let resources = Resources {
            block_cache: options.block_cache(),
            compactions,
        };

        // Each store can also run one flush and one manual compaction. The remaining threads are
        // for a database that the application may have opened itself.
        let flush_threads = stores + 1;
        let compaction_threads = automatic_compactions + stores + 2;
        grow_pools(flush_threads, compaction_threads)?;

        let flushes = 1;
        set_jobs(rocks, flushes, compactions);
        rocks.set_max_open_files(open_files(options, stores));
        Ok(resources)
    }
}

impl Drop for Resources {
    fn drop(&mut self) {
        STORES.fetch_sub(1, Ordering::Relaxed);
        COMPACTIONS.fetch_sub(self.compactions, Ordering::Relaxed);
    }
}

/// Returns the `max_open_files` that the next store to open would get, without claiming that share.
/// A database that is open only for a check or a tool uses this limit.
pub(crate) fn next_open_files(options: &StoreOptions) -> i32 {
    open_files(options, STORES.load(Ordering::Relaxed) + 1)
}

/// Returns `max_open_files` for the `nth` open store, counted from 1.
fn open_files(options: &StoreOptions, nth: usize) -> i32 {
    let files = options
        .open_files_max
        .unwrap_or_else(|| default_open_files(nth));
    i32::try_from(files).unwrap_or(i32::MAX)
}

/// Returns the share of file descriptors of the `nth` open store, counted from 1.
///
/// The stores get 1/8, 1/16, 1/24 and so on of the process's limit. Thirty stores thus use half of
/// the limit, unless the minimum raises their shares.
fn default_open_files(nth: usize) -> usize {
    let limit = open_files_limit().unwrap_or(usize::MAX);
    (limit / 8 / nth).clamp(OPEN_FILES_MIN, OPEN_FILES_MAX)
}

/// Prepares the process for an open of RocksDB that has no [`Resources`], such as that of a check.
///
/// # Errors
/// As [`grow_pools`].
pub(crate) fn prepare_open() -> Result<()> {
    // Each open starts at least one thread in each pool, even a read-only one.
    grow_pools(1, 1)
}

/// Grows RocksDB's thread pools until they can run these numbers of jobs at once.
///
/// The setters of `Env` could shrink a pool that the application has enlarged, and `Env` has no
/// getters. An open, however, only ever enlarges the pools (`SanitizeOptions`), even if it fails.
/// This function therefore tries to open a database that does not exist.
///
/// # Errors
/// The process is the child of a fork, or cannot start the threads of the pools and of the open
/// that follows. RocksDB would abort the process with an uncaught exception in the second case.
fn grow_pools(flushes: usize, compactions: usize) -> Result<()> {
    fork::check()?;

    let mut pools = POOLS.lock();
    let new_threads =
        flushes.saturating_sub(pools.flushes) + compactions.saturating_sub(pools.compactions);
    thread::check_available("rocksdb", new_threads + TIMER_THREADS)?;

    if new_threads > 0
        && let Ok(in_memory) = Env::mem_env()
    {
        pools.flushes = pools.flushes.max(flushes);
        pools.compactions = pools.compactions.max(compactions);

        let mut options = Options::default();
        options.set_env(&in_memory);
        set_jobs(&mut options, flushes, compactions);
        drop(DB::open(&options, "/"));
    }
    Ok(())
}

/// Sets how many flushes and how many compactions a database may run at once.
#[allow(
    deprecated,
    reason = "`max_background_jobs` cannot size the pools separately"
)]
fn set_jobs(rocks: &mut Options, flushes: usize, compactions: usize) {
    rocks.set_max_background_flushes(flushes as i32);
    rocks.set_max_background_compactions(compactions as i32);
}
