//! The resources that a store takes from its process: descriptors, threads and a block cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rocksdb::{DB, Env, Options};

use crate::config::{OPEN_FILES_MIN, StoreOptions};
use crate::error::open_files_limit;
use crate::memory::BlockCache;

/// The most open files by default. Each open SST file also keeps its index and filter in memory.
const OPEN_FILES_MAX: usize = 512;

/// The number of values of [`Resources`].
static STORES: AtomicUsize = AtomicUsize::new(0);

/// The compactions that their databases can run at once.
static COMPACTIONS: AtomicUsize = AtomicUsize::new(0);

/// The numbers of flushes and of compactions for which RocksDB's pools have threads.
static POOLED: [AtomicUsize; 2] = [const { AtomicUsize::new(0) }; 2];

/// The resources of a writable database. The caller keeps them until the database is closed.
///
/// Invariants:
/// 1. All column families share one block cache.
/// 2. The n-th oldest open store has at most the n-th [share](default_open_files) of descriptors,
///    unless its options set their number. The crate `rocksdb` cannot change it after the open.
/// 3. RocksDB's pools, which serve the whole process, can run the jobs of all stores at once. A
///    store on a hanging disk therefore delays no other.
pub(crate) struct Resources {
    pub block_cache: Arc<BlockCache>,
    compactions: usize,
}

impl Resources {
    /// Sets the limits of a database in `rocks`.
    pub(super) fn claim(options: &StoreOptions, rocks: &mut Options) -> Self {
        // An SST file of the log can be dropped only after a compaction has moved it out of level
        // 0, so the application's compactions must not occupy all threads. RocksDB runs several
        // only if a family lags.
        let compactions = 1 + 2 * options.column_families.len().min(8);
        let stores = STORES.fetch_add(1, Ordering::Relaxed) + 1;
        let automatic = COMPACTIONS.fetch_add(compactions, Ordering::Relaxed) + compactions;
        // Each store can also run a manual compaction, and the application may have its own
        // database.
        grow_pools(stores + 1, automatic + stores + 2);
        set_jobs(rocks, 1, compactions);
        rocks.set_max_open_files(open_files(options, stores));
        Resources {
            block_cache: options.block_cache(),
            compactions,
        }
    }
}

impl Drop for Resources {
    fn drop(&mut self) {
        STORES.fetch_sub(1, Ordering::Relaxed);
        COMPACTIONS.fetch_sub(self.compactions, Ordering::Relaxed);
    }
}

/// Returns `max_open_files` for a database that is open only for a check or a tool.
pub(super) fn next_open_files(options: &StoreOptions) -> i32 {
    open_files(options, STORES.load(Ordering::Relaxed) + 1)
}

fn open_files(options: &StoreOptions, nth: usize) -> i32 {
    let files = options
        .open_files_max
        .unwrap_or_else(|| default_open_files(nth));
    i32::try_from(files).unwrap_or(i32::MAX)
}

/// Returns the share of the `nth` store, from 1. Above the minimum, 30 shares are half the limit.
fn default_open_files(nth: usize) -> usize {
    let limit = open_files_limit().unwrap_or(usize::MAX);
    (limit / 8 / nth).clamp(OPEN_FILES_MIN, OPEN_FILES_MAX)
}

/// Provides threads for these numbers of jobs.
///
/// The setters of `Env` would shrink a pool that the application has enlarged, and there are no
/// getters. An open only enlarges the pools (`SanitizeOptions`), even if it finds no database.
fn grow_pools(flushes: usize, compactions: usize) {
    let pools = POOLED.iter().zip([flushes, compactions]);
    let too_small = pools.filter(|(pool, jobs)| pool.fetch_max(*jobs, Ordering::Relaxed) < *jobs);
    if too_small.count() > 0
        && let Ok(in_memory) = Env::mem_env()
    {
        let mut options = Options::default();
        options.set_env(&in_memory);
        set_jobs(&mut options, flushes, compactions);
        drop(DB::open(&options, "/"));
    }
}

#[allow(
    deprecated,
    reason = "`max_background_jobs` cannot size the pools separately"
)]
fn set_jobs(rocks: &mut Options, flushes: usize, compactions: usize) {
    rocks.set_max_background_flushes(flushes as i32);
    rocks.set_max_background_compactions(compactions as i32);
}
