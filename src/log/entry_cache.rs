//! A cache of the latest entries of a log, within a budget of all logs. Pure.
//!
//! raft-rs reads the latest entries again to send them to followers and to apply them. Older ones
//! come from RocksDB. The cache shares the encoded bytes of the writes and copies no entry.

pub(crate) mod budget;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use raft::eraftpb::Entry;
use smallvec::SmallVec;

use self::budget::{CacheBudget, CacheOwner};
use crate::format::record;
use crate::format::write_batch::EncodedBatch;

/// The memory that a chunk needs in addition to its bytes and places.
const CHUNK_OVERHEAD_BYTES: usize = 144;

/// The capacity, in chunks, that even an almost empty cache keeps allocated.
const CHUNKS_KEPT: usize = 8;

/// The positions of records in the bytes of a write. A single one needs no allocation: most appends
/// of a store with many groups have one entry.
pub(crate) type Places = SmallVec<[Range<usize>; 1]>;

/// Consecutive entries of one write.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    /// The index of the first entry.
    pub first: u64,
    /// The position of each entry's record in `bytes`.
    pub places: Places,
    pub bytes: Arc<EncodedBatch>,
}

impl Chunk {
    fn end(&self) -> u64 {
        self.first + self.places.len() as u64
    }

    fn cost(&self) -> usize {
        let places = if self.places.spilled() {
            self.places.capacity() * size_of::<Range<usize>>()
        } else {
            0
        };
        self.bytes.capacity() + places + CHUNK_OVERHEAD_BYTES
    }

    /// Passes entries to `take`, without the first `skip`, until it returns false. Returns whether
    /// `take` wants more.
    fn visit(&self, skip: usize, take: &mut impl FnMut(Entry) -> bool) -> bool {
        let bytes = self.bytes.bytes();
        let places = self.places.get(skip..).unwrap_or_default();
        for (index, place) in (self.first + skip as u64..).zip(places) {
            let Some(entry) = record::recall_entry(index, bytes, place) else {
                debug_assert!(false, "a cached entry is invalid");
                return false;
            };
            if !take(entry) {
                return false;
            }
        }
        true
    }
}

/// The latest entries of a log.
///
/// Invariants:
/// 1. The cache is empty, or its entries are contiguous and end at the last index of the log.
/// 2. No chunk is empty.
/// 3. The budget counts all chunks but the first `expired`. These stay only as long as they have
///    pinned entries, which may not be on disk yet; the write queue limits their size.
pub(crate) struct EntryCache {
    /// Each chunk with its position in the budget.
    chunks: VecDeque<(Chunk, u64)>,
    expired: usize,
    /// Entries from this index on are not evicted.
    pinned_from: u64,
    budget: Arc<CacheBudget>,
    owner: Weak<dyn CacheOwner>,
    /// The position at which the budget lists this cache.
    listed: Option<u64>,
}

impl EntryCache {
    pub(crate) fn new(budget: Arc<CacheBudget>, owner: Weak<dyn CacheOwner>) -> Self {
        EntryCache {
            chunks: VecDeque::new(),
            expired: 0,
            pinned_from: u64::MAX,
            budget,
            owner,
            listed: None,
        }
    }

    /// Pins the entries from `index` on, and no others; `u64::MAX` pins none.
    #[inline]
    pub(crate) fn pin(&mut self, index: u64) {
        self.pinned_from = index;
        self.drop_expired();
    }

    /// Appends the latest entries of the log. They replace cached ones from their first index on,
    /// and all cached ones if a gap would remain. [`CacheBudget::trim`] has to follow.
    pub(crate) fn append(&mut self, chunk: Chunk) {
        if chunk.places.is_empty() {
            return;
        }
        if !self.leads_to(chunk.first) {
            self.truncate_from(chunk.first);
            if !self.leads_to(chunk.first) {
                self.clear();
            }
        }
        if let Some(position) = self.budget.add(chunk.cost()) {
            self.chunks.push_back((chunk, position));
            self.list();
            return;
        }
        self.expire_while(|_| true);
        self.chunks.push_back((chunk, 0));
        self.expired += 1;
        self.drop_expired();
    }

    /// Returns whether the cache is empty or ends before the entry `index`.
    #[inline]
    fn leads_to(&self, index: u64) -> bool {
        let last = self.chunks.back();
        last.is_none_or(|(last, _)| last.end() == index)
    }

    /// Drops the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while let Some((last, _)) = self.chunks.back_mut() {
            if last.first < index {
                // The chunk still holds, and counts, all of its bytes.
                let len = usize::try_from(index - last.first).unwrap_or(usize::MAX);
                last.places.truncate(len);
                return;
            }
            let cost = last.cost();
            self.chunks.pop_back();
            if self.expired > self.chunks.len() {
                self.expired -= 1;
            } else {
                self.budget.release(cost);
            }
        }
    }

    /// Drops the entries before `index`.
    pub(crate) fn compact(&mut self, index: u64) {
        if self.first_index().is_none_or(|first| first >= index) {
            return;
        }
        self.expire_while(|chunk| chunk.end() <= index);
        self.drop_expired_before(self.pinned_from.max(index));
        if let Some((first, _)) = self.chunks.front_mut()
            && first.first < index
        {
            let count = usize::try_from(index - first.first).unwrap_or(usize::MAX);
            first.places.drain(..count.min(first.places.len()));
            first.first = index;
        }
    }

    /// Drops all entries.
    pub(crate) fn clear(&mut self) {
        self.compact(u64::MAX);
    }

    /// Returns the first cached index, or `None` if the cache is empty.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.chunks.front().map(|(chunk, _)| chunk.first)
    }

    /// Passes the entries from `low` on to `take` until it returns false. Returns whether `low` is
    /// cached.
    pub(crate) fn visit(&self, low: u64, mut take: impl FnMut(Entry) -> bool) -> bool {
        let at = self.chunks.partition_point(|(chunk, _)| chunk.end() <= low);
        let skip = self.chunks.get(at).and_then(|(chunk, _)| {
            let skip = low.checked_sub(chunk.first)?;
            usize::try_from(skip).ok()
        });
        let Some(mut skip) = skip else {
            return false;
        };
        for (chunk, _) in self.chunks.range(at..) {
            if !chunk.visit(skip, &mut take) {
                break;
            }
            skip = 0;
        }
        true
    }

    /// Evicts this cache's share of the oldest chunks. The budget has removed the cache from its
    /// list before the call.
    pub(crate) fn shrink(&mut self) {
        let last = self.budget.evictable_with(self.listed.take().unwrap_or(0));
        while let Some((chunk, position)) = self.chunks.get(self.expired)
            && *position <= last
            && self.budget.lacks_room()
        {
            self.budget.release(chunk.cost());
            self.expired += 1;
        }
        self.drop_expired();
        self.list();
    }

    fn list(&mut self) {
        if self.listed.is_none()
            && let Some((_, position)) = self.chunks.get(self.expired)
        {
            self.budget.list(*position, &self.owner);
            self.listed = Some(*position);
        }
    }

    fn expire_while(&mut self, is_expired: impl Fn(&Chunk) -> bool) {
        let counted = self.chunks.range(self.expired..).map(|(chunk, _)| chunk);
        let mut bytes = 0;
        for chunk in counted.take_while(|chunk| is_expired(chunk)) {
            bytes += chunk.cost();
            self.expired += 1;
        }
        self.budget.release(bytes);
    }

    fn drop_expired(&mut self) {
        if self.expired > 0 {
            self.drop_expired_before(self.pinned_from);
        }
    }

    fn drop_expired_before(&mut self, index: u64) {
        let is_before = |(chunk, _): &(Chunk, u64)| chunk.end() <= index;
        while self.expired > 0 && self.chunks.front().is_some_and(is_before) {
            self.chunks.pop_front();
            self.expired -= 1;
        }
        // Otherwise each group that once had the whole budget would keep the capacity for its
        // chunks.
        let kept = CHUNKS_KEPT.max(2 * self.chunks.len());
        if self.chunks.capacity() > 2 * kept {
            self.chunks.shrink_to(kept);
        }
    }
}

impl Drop for EntryCache {
    fn drop(&mut self) {
        self.expire_while(|_| true);
        if let Some(position) = self.listed {
            self.budget.unlist(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::format::write_batch::{BatchEncoder, PutTag};

    type Shared = Arc<Mutex<EntryCache>>;

    impl CacheOwner for Mutex<EntryCache> {
        fn shrink_cache(&self) {
            self.lock().shrink();
        }
    }

    fn cache_in(budget: &Arc<CacheBudget>) -> Shared {
        Arc::new_cyclic(|owner: &Weak<Mutex<EntryCache>>| {
            Mutex::new(EntryCache::new(Arc::clone(budget), owner.clone()))
        })
    }

    fn cache_of(bytes_max: usize) -> (Shared, Arc<CacheBudget>) {
        let budget = Arc::new(CacheBudget::new(bytes_max));
        (cache_in(&budget), budget)
    }

    fn append(cache: &Shared, chunk: Chunk) {
        cache.lock().append(chunk);
        let budget = Arc::clone(&cache.lock().budget);
        budget.trim();
    }

    fn chunk(range: Range<u64>, len: usize) -> Chunk {
        let mut rocks = vec![0; 12];
        rocks[8] = 1;
        rocks.extend_from_slice(&[1, 1, b'k', 0]);
        let tag = PutTag::learn(&rocks, b"k").unwrap();
        let mut changes = BatchEncoder::with_capacity(range.clone().count() * (len + 32));
        let first = range.start;
        let places = range
            .map(|index| {
                let mut entry = Entry::default();
                entry.index = index;
                entry.term = 1;
                entry.data = vec![7; len].into();
                let encode = |out: &mut Vec<u8>| record::append_entry(5, &entry, None, out);
                changes
                    .put(
                        &tag.with_key(b"key"),
                        record::entry_len(&entry, None),
                        encode,
                    )
                    .unwrap()
            })
            .collect();
        let bytes = Arc::new(changes.finish());
        Chunk {
            first,
            places,
            bytes,
        }
    }

    fn held(cache: &Shared) -> Vec<u64> {
        let first = cache.lock().first_index();
        from(cache, first.unwrap_or(0)).unwrap_or_default()
    }

    /// Returns the cached indexes from `low` on, or `None` if `low` is not cached.
    fn from(cache: &Shared, low: u64) -> Option<Vec<u64>> {
        let mut indexes = Vec::new();
        let held = cache.lock().visit(low, |entry| {
            indexes.push(entry.index);
            true
        });
        held.then_some(indexes)
    }

    #[test]
    fn oldest_chunks_of_all_caches_are_evicted_first() {
        let one = chunk(1..2, 100).cost();
        let (a, budget) = cache_of(4 * one + one / 2);
        let b = cache_in(&budget);
        for (cache, index) in [(&a, 1), (&b, 1), (&a, 2), (&a, 3), (&a, 4)] {
            append(cache, chunk(index..index + 1, 100));
        }
        assert_eq!((held(&a), held(&b)), (vec![2, 3, 4], vec![1]));
        append(&a, chunk(5..6, 100));
        assert_eq!((held(&a), held(&b)), (vec![2, 3, 4, 5], vec![]));
        assert_eq!(budget.used(), 4 * one);
    }

    #[test]
    fn compacted_entries_leave_their_room_to_other_caches() {
        let one = chunk(1..2, 100).cost();
        let (busy, budget) = cache_of(3 * one);
        let idle = cache_in(&budget);
        append(&idle, chunk(1..2, 100));
        for index in 1..100 {
            append(&busy, chunk(index..index + 1, 100));
            busy.lock().compact(index);
        }
        assert_eq!((held(&idle), budget.listed()), (vec![1], 2));
        drop((idle, busy));
        assert_eq!((budget.used(), budget.listed()), (0, 0));
    }

    #[test]
    fn chunk_above_the_budget_empties_only_its_own_cache() {
        let (cache, budget) = cache_of(1000);
        let other = cache_in(&budget);
        append(&other, chunk(1..2, 1));
        let used = budget.used();
        append(&cache, chunk(1..2, 1));
        append(&cache, chunk(2..4, 4096));
        assert_eq!((held(&cache), held(&other)), (vec![], vec![1]));
        assert_eq!(budget.used(), used);
    }

    #[test]
    fn evicted_cache_returns_the_room_of_its_chunks() {
        let (first, budget) = cache_of(1000 * chunk(1..2, 1).cost());
        for cache in [&first, &cache_in(&budget)] {
            (1..=1100).for_each(|index| append(cache, chunk(index..index + 1, 1)));
        }
        assert!(first.lock().chunks.capacity() <= 2 * CHUNKS_KEPT);
    }

    #[test]
    fn pinned_entries_are_not_evicted() {
        let (cache, _) = cache_of(0);
        cache.lock().pin(3);
        append(&cache, chunk(1..3, 100));
        assert_eq!(held(&cache), [] as [u64; 0]);
        append(&cache, chunk(3..6, 100));
        append(&cache, chunk(6..8, 100));
        assert_eq!(held(&cache), [3, 4, 5, 6, 7]);
        cache.lock().pin(5);
        assert_eq!(held(&cache), [3, 4, 5, 6, 7], "the chunk is pinned");
        cache.lock().pin(6);
        assert_eq!(held(&cache), [6, 7]);
        cache.lock().pin(u64::MAX);
        assert_eq!(held(&cache), [] as [u64; 0]);
    }

    #[test]
    fn append_replaces_the_old_tail() {
        let (cache, _) = cache_of(1 << 20);
        append(&cache, chunk(1..6, 1));
        append(&cache, chunk(3..4, 9));
        assert_eq!(held(&cache), [1, 2, 3]);
        let mut third = Entry::default();
        assert!(cache.lock().visit(3, |entry| {
            third = entry;
            false
        }));
        assert_eq!((third.index, third.data.len()), (3, 9));
        append(&cache, chunk(9..10, 1));
        assert_eq!(held(&cache), [9], "the cache has no gaps");
    }

    #[test]
    fn visit_starts_at_cached_indexes_only() {
        let (cache, budget) = cache_of(1 << 20);
        assert_eq!(from(&cache, 1), None);
        append(&cache, chunk(4..6, 1));
        append(&cache, chunk(6..8, 1));
        assert_eq!((from(&cache, 3), from(&cache, 8)), (None, None));
        assert_eq!(from(&cache, 5), Some(vec![5, 6, 7]));
        assert_eq!(from(&cache, 6), Some(vec![6, 7]));
        cache.lock().compact(5);
        assert_eq!(held(&cache), [5, 6, 7]);
        cache.lock().compact(6);
        assert_eq!(held(&cache), [6, 7]);
        cache.lock().truncate_from(0);
        assert_eq!((held(&cache).len(), budget.used()), (0, 0));
    }

    #[test]
    fn random_changes_keep_pinned_entries_and_the_budget() {
        let mut random = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());
        for bytes_max in [0, 700, 5_000, usize::MAX] {
            let budget = Arc::new(CacheBudget::new(bytes_max));
            // Each cache with the indexes of its log.
            let mut logs = [(); 3].map(|()| (cache_in(&budget), 1..1));
            for _ in 0..2_000 {
                let (cache, log) = &mut logs[random.usize(..3)];
                change(cache, log, &mut random);
                let mut counted = 0;
                for (cache, log) in &logs {
                    let held = held(cache);
                    let first = held.first().copied().unwrap_or(log.end);
                    assert!(first >= log.start && held.into_iter().eq(first..log.end));
                    let cache = cache.lock();
                    assert!(first <= cache.pinned_from.max(log.start));
                    assert!(bytes_max < usize::MAX || first == log.start);
                    let chunks = cache.chunks.range(cache.expired..);
                    counted += chunks.map(|(chunk, _)| chunk.cost()).sum::<usize>();
                }
                assert!(counted == budget.used() && counted <= bytes_max);
                assert!(budget.listed() <= logs.len());
            }
        }
    }

    fn change(cache: &Shared, log: &mut Range<u64>, random: &mut fastrand::Rng) {
        let index = random.u64(log.start..=log.end);
        match random.u8(..8) {
            0 => {
                cache.lock().truncate_from(index);
                log.end = index;
            }
            1 => {
                cache.lock().compact(index);
                log.start = index;
            }
            2 => cache.lock().pin(u64::MAX),
            kind => {
                let from = index.max(log.end.saturating_sub(2));
                log.end = from + random.u64(1..5);
                let pinned = cache.lock().pinned_from;
                if kind == 3 || pinned < u64::MAX {
                    cache.lock().pin(pinned.min(from));
                }
                append(cache, chunk(from..log.end, random.usize(..200)));
            }
        }
    }
}
