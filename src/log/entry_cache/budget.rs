//! The memory that the entry caches of all groups share. Does no I/O.
//!
//! The budget *counts* the bytes of each cached chunk, and gives the chunk a *position* that tells
//! its age. It keeps a list of the caches, ordered by the position of their oldest chunks. When the
//! limit is exceeded, a *trim* lets the first caches of that list evict their oldest chunks.
//!
//! A store has a second budget for the results of asynchronous fetches. There, each result acts as
//! a cache with a single chunk.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The precision of the eviction order, as a fraction of the budget. A cache may evict chunks
/// together whose positions differ by up to `bytes_max / BUDGET_PARTS`, even if another cache has a
/// chunk between them.
const BUDGET_PARTS: usize = 16;

/// The most bytes by which a trim goes below the limit, so that not every write needs a trim.
const SLACK_BYTES_MAX: usize = 16 << 10;

/// The owner of a cache, which knows how to lock it.
pub(crate) trait CacheOwner: Send + Sync {
    /// Evicts the oldest chunks, as [`EntryCache::shrink`](super::EntryCache::shrink) does.
    fn shrink_cache(&self);
}

/// Keeps the latest writes of a store in memory, whichever groups made them. Raft reads entries
/// soon after their write, so a group needs memory in proportion to its rate of writes, and an idle
/// one needs none.
///
/// Invariants:
/// 1. Each counted chunk has a unique position: the bytes that were added before it.
/// 2. A cache with counted chunks is listed once, at or before the position of the oldest one,
///    except while [`trim`](Self::trim) calls its owner.
/// 3. After a trim, the counted chunks of all earlier writes need at most `bytes_max` bytes.
pub(crate) struct CacheBudget {
    bytes_max: usize,
    /// The bytes of the chunks that are counted now.
    used: AtomicUsize,
    /// The bytes of all chunks that were ever counted, and thus the position of the next chunk.
    added: AtomicU64,
    /// The list of caches by position. A thread that holds this lock must not lock a cache.
    caches: Mutex<BTreeMap<u64, Weak<dyn CacheOwner>>>,
    /// Serializes trims. A trim takes the cache with the oldest chunks off the list while that
    /// cache shrinks, so a concurrent trim would miss it and evict newer chunks.
    trimming: Mutex<()>,
}

impl CacheBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        CacheBudget {
            bytes_max,
            used: AtomicUsize::new(0),
            added: AtomicU64::new(0),
            caches: Mutex::default(),
            trimming: Mutex::new(()),
        }
    }

    /// Evicts the oldest chunks if the budget is exceeded. The caller must not have locked a cache.
    #[inline]
    pub(crate) fn trim(&self) {
        if self.used() > self.bytes_max {
            self.evict_oldest();
        }
    }

    /// Shrinks the cache with the oldest chunk, again and again, until enough memory is free. A
    /// cache that keeps chunks adds itself to the list again.
    fn evict_oldest(&self) {
        let _trimming = self.trimming.lock();
        while self.is_above_trim_target() {
            let Some((_, owner)) = self.caches.lock().pop_first() else {
                return;
            };
            if let Some(owner) = owner.upgrade() {
                owner.shrink_cache();
            }
        }
    }

    /// Returns the bytes of all counted chunks.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns whether a running trim has to evict more. Its target lies slightly below the limit,
    /// so that the next write does not need another trim.
    pub(super) fn is_above_trim_target(&self) -> bool {
        let slack = SLACK_BYTES_MAX.min(self.bytes_max / BUDGET_PARTS);
        self.used() > self.bytes_max - slack
    }

    /// Returns the highest position that a cache may evict together with its chunk at position
    /// `oldest`. Chunks within this fraction of the budget count as equally old.
    pub(super) fn evictable_with(&self, oldest: u64) -> u64 {
        oldest.saturating_add((self.bytes_max / BUDGET_PARTS) as u64)
    }

    /// Counts a chunk and returns its position, or `None` if it is larger than the whole budget.
    pub(crate) fn add(&self, bytes: usize) -> Option<u64> {
        if bytes > self.bytes_max {
            return None;
        }

        self.used.fetch_add(bytes, Ordering::Relaxed);
        Some(self.added.fetch_add(bytes as u64, Ordering::Relaxed))
    }

    /// Returns the position that the next counted chunk will get.
    pub(super) fn next_position(&self) -> u64 {
        self.added.load(Ordering::Relaxed)
    }

    /// Stops counting chunks of this total size.
    pub(crate) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Adds a cache to the list, at the position of its oldest counted chunk.
    pub(crate) fn list(&self, position: u64, owner: &Weak<dyn CacheOwner>) {
        self.caches.lock().insert(position, Weak::clone(owner));
    }

    /// Removes the cache that is listed at `position`.
    pub(crate) fn unlist(&self, position: u64) {
        self.caches.lock().remove(&position);
    }

    #[cfg(test)]
    pub(super) fn listed(&self) -> usize {
        self.caches.lock().len()
    }
}
