//! The memory that the entry caches of all groups share. Pure.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The order of evictions is exact to one of this many parts of the budget.
const PARTS: usize = 16;

/// The most that a trim frees beyond the excess, so that not every write needs one.
const SLACK_BYTES_MAX: usize = 16 << 10;

/// The owner of a cache, which knows how to lock it.
pub(crate) trait CacheOwner: Send + Sync {
    /// Calls [`EntryCache::shrink`](super::EntryCache::shrink).
    fn shrink_cache(&self);
}

/// Keeps the latest writes of a store in memory, whichever groups made them. Raft reads entries
/// soon after their write, so a group needs memory in proportion to its rate of writes, and an idle
/// one needs none.
///
/// Invariants:
/// 1. Each chunk has a unique position: the bytes that were added before it.
/// 2. A cache with counted chunks is listed once, at or before the position of the oldest one,
///    except while [`trim`](Self::trim) calls its owner.
/// 3. After a trim, the counted chunks of all earlier writes need at most `bytes_max` bytes.
pub(crate) struct CacheBudget {
    bytes_max: usize,
    used: AtomicUsize,
    added: AtomicU64,
    /// Locked after the lock of a cache.
    caches: Mutex<BTreeMap<u64, Weak<dyn CacheOwner>>>,
    /// Serializes trims. While one has taken the oldest cache off the list, a second would evict
    /// newer chunks.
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

    /// Evicts the oldest chunks if the budget is exceeded. The caller holds the lock of no cache.
    #[inline]
    pub(crate) fn trim(&self) {
        if self.used() > self.bytes_max {
            self.evict_oldest();
        }
    }

    fn evict_oldest(&self) {
        let _trimming = self.trimming.lock();
        while self.lacks_room() {
            let Some((_, owner)) = self.caches.lock().pop_first() else {
                return;
            };
            if let Some(owner) = owner.upgrade() {
                owner.shrink_cache();
            }
        }
    }

    /// Returns the bytes of all counted chunks.
    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns whether a trim that has begun has to go on.
    pub(super) fn lacks_room(&self) -> bool {
        self.used() > self.bytes_max - SLACK_BYTES_MAX.min(self.bytes_max / PARTS)
    }

    /// Returns the last position that may be evicted together with the `oldest` one.
    pub(super) fn evictable_with(&self, oldest: u64) -> u64 {
        oldest.saturating_add((self.bytes_max / PARTS) as u64)
    }

    /// Counts a chunk and returns its position, or `None` if it would displace all others.
    pub(super) fn add(&self, bytes: usize) -> Option<u64> {
        if bytes > self.bytes_max {
            return None;
        }
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Some(self.added.fetch_add(bytes as u64, Ordering::Relaxed))
    }

    pub(super) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn list(&self, position: u64, owner: &Weak<dyn CacheOwner>) {
        self.caches.lock().insert(position, Weak::clone(owner));
    }

    pub(super) fn unlist(&self, position: u64) {
        self.caches.lock().remove(&position);
    }

    #[cfg(test)]
    pub(super) fn listed(&self) -> usize {
        self.caches.lock().len()
    }
}
