//! A cache of the latest entries of a log, within a memory budget that all logs share. Does no I/O.
//!
//! raft-rs reads the latest entries again to send them to followers and to apply them. Older ones
//! come from RocksDB. The cache keeps the encoded bytes of the writes, and a read shares them.
//!
//! The cache adds and evicts whole *chunks*, each with the entries of one append. Eviction has two
//! steps. A chunk first *expires*, which means that the [`budget`] stops counting it. It is dropped
//! as soon as none of its entries is *pinned*. The log pins the entries of unacknowledged writes,
//! because a read might not find them in RocksDB yet.
//!
//! The budget keeps a *list* of the caches, ordered by the age of their oldest chunks. When memory
//! is short, it asks the first cache of the list to [shrink](EntryCache::shrink).

pub(crate) mod budget;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use raft::eraftpb::Entry;
use smallvec::SmallVec;

use self::budget::{CacheBudget, CacheOwner};
use crate::format::record;
use crate::format::write_batch::EncodedBatch;

/// The memory that a chunk needs in addition to its bytes and places.
const CHUNK_OVERHEAD_BYTES: usize = 144;

/// The capacity, in chunks, that even an almost empty cache keeps allocated.
const CHUNKS_KEPT: usize = 8;

/// An index beyond every log. [Pinning](EntryCache::pin) the entries from it on pins none.
pub(crate) const NO_PINNED_INDEX: u64 = u64::MAX;

/// The byte range of each entry in an encoded write. A single range needs no allocation: most
/// appends of a store with many groups have one entry.
pub(crate) type ByteRanges = SmallVec<Range<usize>, 1>;

/// Consecutive entries of one write.
#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    /// The index of the first entry.
    pub first: u64,
    /// The byte range of each entry's record in `bytes`.
    pub byte_ranges: ByteRanges,
    pub bytes: ChunkBytes,
}

/// The buffer with the records of a chunk.
#[derive(Clone, Debug)]
pub(crate) enum ChunkBytes {
    /// The changes of a write that has only one part.
    Write(Arc<EncodedBatch>),
    /// A copy of the records from a write with several parts.
    Copy(Bytes),
}

impl ChunkBytes {
    fn bytes(&self) -> &Bytes {
        match self {
            ChunkBytes::Write(changes) => changes.bytes(),
            ChunkBytes::Copy(records) => records,
        }
    }

    /// Returns the memory that the buffer occupies, in bytes.
    #[inline]
    fn capacity(&self) -> usize {
        match self {
            ChunkBytes::Write(changes) => changes.capacity(),
            ChunkBytes::Copy(records) => records.len(),
        }
    }
}

impl Chunk {
    /// Returns the index after the last entry.
    fn end(&self) -> u64 {
        self.first + self.byte_ranges.len() as u64
    }

    /// Returns the number of this chunk's entries that lie before `index`.
    fn count_before(&self, index: u64) -> usize {
        let distance = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        distance.min(self.byte_ranges.len())
    }

    /// Returns the bytes of memory that the budget counts for this chunk.
    fn cost(&self) -> usize {
        // ByteRanges need memory of their own only once they have spilled to the heap.
        let places_bytes = if self.byte_ranges.spilled() {
            self.byte_ranges.capacity() * size_of::<Range<usize>>()
        } else {
            0
        };
        self.bytes.capacity() + places_bytes + CHUNK_OVERHEAD_BYTES
    }

    /// Skips the first `skip` entries, and decodes and passes the others to `take` until it returns
    /// false. Returns whether `take` wants more entries.
    fn visit(&self, skip: usize, take: &mut impl FnMut(Entry) -> bool) -> bool {
        let bytes = self.bytes.bytes();
        let byte_ranges = self.byte_ranges.get(skip..).unwrap_or_default();

        for (index, place) in (self.first + skip as u64..).zip(byte_ranges) {
            let Some(entry) = record::decode_cached_entry(index, bytes, place) else {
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

/// A chunk and its age.
struct CachedChunk {
    chunk: Chunk,
    /// The bytes that the [`budget`] had counted before this chunk, which give its age.
    position: u64,
}

/// The latest entries of a log.
///
/// Invariants:
/// 1. The cache is empty, or its entries are contiguous and end at the last index of the log.
/// 2. No chunk is empty.
/// 3. The budget counts all chunks except the expired ones. An expired chunk stays only as long as
///    it has pinned entries, so the limit of the write queue bounds the size of these chunks.
pub(crate) struct EntryCache {
    /// The chunks, oldest first.
    chunks: VecDeque<CachedChunk>,
    /// The number of chunks at the front of `chunks` that have expired.
    expired_chunks: usize,
    /// The first entry that must not be evicted, or [`NO_PINNED_INDEX`].
    pinned_from: u64,
    budget: Arc<CacheBudget>,
    /// The handle through which the budget locks and shrinks this cache.
    owner: Weak<dyn CacheOwner>,
    /// The position at which the budget lists this cache, or `None` if the list lacks it.
    listed_at: Option<u64>,
}

impl EntryCache {
    pub(crate) fn new(budget: Arc<CacheBudget>, owner: Weak<dyn CacheOwner>) -> Self {
        EntryCache {
            chunks: VecDeque::new(),
            expired_chunks: 0,
            pinned_from: NO_PINNED_INDEX,
            budget,
            owner,
            listed_at: None,
        }
    }

    /// Pins the entries from `index` on, and unpins all earlier entries. Drops the expired chunks
    /// that are no longer pinned.
    #[inline]
    pub(crate) fn pin(&mut self, index: u64) {
        self.pinned_from = index;
        self.drop_expired();
    }

    /// Appends the latest entries of the log, which replace the cached entries from their first
    /// index on. If they would leave a gap, they replace all cached entries.
    ///
    /// The caller must call [`CacheBudget::trim`] after it has unlocked the cache.
    pub(crate) fn append(&mut self, chunk: Chunk) {
        if chunk.byte_ranges.is_empty() {
            return;
        }

        // Drop the entries that the chunk replaces. If a gap remains, drop all entries.
        if !self.can_continue_at(chunk.first) {
            self.truncate_from(chunk.first);
            if !self.can_continue_at(chunk.first) {
                self.clear();
            }
        }

        match self.budget.add(chunk.cost()) {
            Some(position) => {
                self.chunks.push_back(CachedChunk { chunk, position });
                self.ensure_listed();
            }
            None => self.append_oversized(chunk),
        }
    }

    /// Appends a chunk that is larger than the whole budget. The budget never counts it, so it is
    /// expired from the start, and stays only as long as it has pinned entries.
    fn append_oversized(&mut self, chunk: Chunk) {
        // The older chunks have to expire with it, because the cache must not have a gap.
        self.expire_while(|_| true);

        let position = self.budget.next_position();
        self.chunks.push_back(CachedChunk { chunk, position });
        self.expired_chunks = self.chunks.len();
        self.drop_expired();
    }

    /// Returns whether the cache is empty, or its last entry directly precedes `index`.
    #[inline]
    fn can_continue_at(&self, index: u64) -> bool {
        let last = self.chunks.back();
        last.is_none_or(|last| last.chunk.end() == index)
    }

    /// Drops the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while let Some(CachedChunk { chunk: last, .. }) = self.chunks.back_mut() {
            if last.first < index {
                // The chunk keeps its whole buffer, so its cost in the budget does not change.
                let len = last.count_before(index);
                last.byte_ranges.truncate(len);
                return;
            }

            let cost = last.cost();
            self.chunks.pop_back();

            // The expired chunks are at the front, so the last chunk was expired only if all were.
            // The budget has already stopped counting such a chunk.
            let was_expired = self.expired_chunks > self.chunks.len();
            if was_expired {
                self.expired_chunks -= 1;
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

        // Drop the chunks that lie wholly before `index`, even if they are pinned.
        self.expire_while(|chunk| chunk.end() <= index);
        self.drop_expired_before(self.pinned_from.max(index));

        // The oldest remaining chunk may still begin with compacted entries.
        if let Some(CachedChunk { chunk: oldest, .. }) = self.chunks.front_mut()
            && oldest.first < index
        {
            let count = oldest.count_before(index);
            oldest.byte_ranges.drain(..count);
            oldest.first = index;
        }
    }

    /// Drops all entries.
    pub(crate) fn clear(&mut self) {
        self.compact(u64::MAX);
    }

    /// Returns the first cached index, or `None` if the cache is empty.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.chunks.front().map(|cached| cached.chunk.first)
    }

    /// Passes the entries from `low` on to `take` until it returns false. Returns whether `low` is
    /// cached.
    pub(crate) fn visit(&self, low: u64, mut take: impl FnMut(Entry) -> bool) -> bool {
        // Find the chunk that contains `low`, and the number of its entries before `low`.
        let start = self
            .chunks
            .partition_point(|cached| cached.chunk.end() <= low);
        let mut skip = match self.chunks.get(start) {
            Some(cached) if cached.chunk.first <= low => cached.chunk.count_before(low),
            _ => return false,
        };

        for CachedChunk { chunk, .. } in self.chunks.range(start..) {
            if !chunk.visit(skip, &mut take) {
                break;
            }
            skip = 0;
        }
        true
    }

    /// Evicts the oldest chunks of this cache until the budget has enough free memory.
    ///
    /// It stops at chunks that are much newer than the position at which the cache was listed,
    /// because another cache may have older chunks. The budget takes the cache off its list before
    /// the call, so the cache lists itself again at the end.
    pub(crate) fn shrink(&mut self) {
        let Some(listed_position) = self.listed_at.take() else {
            // The budget counts no chunk of an unlisted cache.
            return;
        };

        let last_evictable = self.budget.evictable_with(listed_position);
        while let Some(CachedChunk { chunk, position }) = self.chunks.get(self.expired_chunks)
            && *position <= last_evictable
            && self.budget.is_above_trim_target()
        {
            self.budget.release(chunk.cost());
            self.expired_chunks += 1;
        }

        self.drop_expired();
        self.ensure_listed();
    }

    /// Adds the cache to the budget's list, at the position of its oldest unexpired chunk. Does
    /// nothing if the cache is listed already, or has no such chunk.
    fn ensure_listed(&mut self) {
        if self.listed_at.is_none()
            && let Some(CachedChunk { position, .. }) = self.chunks.get(self.expired_chunks)
        {
            self.budget.list(*position, &self.owner);
            self.listed_at = Some(*position);
        }
    }

    /// Expires chunks, oldest first, as long as `should_expire` holds. Does not drop them.
    fn expire_while(&mut self, should_expire: impl Fn(&Chunk) -> bool) {
        let counted_chunks = self
            .chunks
            .range(self.expired_chunks..)
            .map(|cached| &cached.chunk);
        let mut bytes = 0;
        for chunk in counted_chunks.take_while(|chunk| should_expire(chunk)) {
            bytes += chunk.cost();
            self.expired_chunks += 1;
        }
        self.budget.release(bytes);
    }

    /// Drops the expired chunks that have no pinned entry.
    fn drop_expired(&mut self) {
        if self.expired_chunks > 0 {
            self.drop_expired_before(self.pinned_from);
        }
    }

    /// Drops the expired chunks whose entries all lie before `index`.
    fn drop_expired_before(&mut self, index: u64) {
        let is_before = |cached: &CachedChunk| cached.chunk.end() <= index;
        while self.expired_chunks > 0 && self.chunks.front().is_some_and(is_before) {
            self.chunks.pop_front();
            self.expired_chunks -= 1;
        }

        // Shrink a list that is mostly empty. Otherwise each group that once used the whole budget
        // would keep an allocation for that many chunks.
        let target_capacity = CHUNKS_KEPT.max(2 * self.chunks.len());
        if self.chunks.capacity() > 2 * target_capacity {
            self.chunks.shrink_to(target_capacity);
        }
    }
}

impl Drop for EntryCache {
    fn drop(&mut self) {
        // Return the memory of all chunks to the budget.
        self.expire_while(|_| true);
        if let Some(position) = self.listed_at {
            self.budget.unlist(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::format::write_batch::{BatchEncoder, PutTag};

    // The bytes of data in each entry of a chunk.
    const DATA_LEN: usize = 100;
    const TINY_DATA_LEN: usize = 1;

    /// A budget under which these tests evict nothing.
    const AMPLE_BUDGET_BYTES: usize = 1 << 20;

    type SharedCache = Arc<Mutex<EntryCache>>;

    impl CacheOwner for Mutex<EntryCache> {
        fn shrink_cache(&self) {
            self.lock().shrink();
        }
    }

    /// Returns an empty cache that shares `budget` with other caches.
    fn cache_in(budget: &Arc<CacheBudget>) -> SharedCache {
        Arc::new_cyclic(|owner: &Weak<Mutex<EntryCache>>| {
            Mutex::new(EntryCache::new(Arc::clone(budget), owner.clone()))
        })
    }

    /// Returns an empty cache with a new budget of `bytes_max` bytes.
    fn cache_of(bytes_max: usize) -> (SharedCache, Arc<CacheBudget>) {
        let budget = Arc::new(CacheBudget::new(bytes_max));
        (cache_in(&budget), budget)
    }

    /// Appends a chunk and then trims the budget, as a write does.
    fn append(cache: &SharedCache, chunk: Chunk) {
        cache.lock().append(chunk);
        let budget = Arc::clone(&cache.lock().budget);
        budget.trim();
    }

    /// Returns a chunk with the entries of `range`, each with `len` bytes of data.
    fn chunk(range: Range<u64>, len: usize) -> Chunk {
        // A RocksDB write batch: a header with a count of 1, and a put of "k" with an empty value.
        let mut sample_batch = vec![0; 12];
        sample_batch[8] = 1;
        sample_batch.extend_from_slice(&[1, 1, b'k', 0]);
        let tag = PutTag::learn(&sample_batch, b"k").unwrap();

        let mut changes = BatchEncoder::with_capacity(range.clone().count() * (len + 32));
        let first = range.start;
        let byte_ranges = range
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

        let bytes = ChunkBytes::Write(Arc::new(changes.finish()));
        Chunk {
            first,
            byte_ranges,
            bytes,
        }
    }

    /// Returns all indexes in the cache.
    fn cached_indexes(cache: &SharedCache) -> Vec<u64> {
        let first = cache.lock().first_index();
        cached_from(cache, first.unwrap_or(0)).unwrap_or_default()
    }

    /// Returns the cached indexes from `low` on, or `None` if `low` is not cached.
    fn cached_from(cache: &SharedCache, low: u64) -> Option<Vec<u64>> {
        let mut indexes = Vec::new();
        let is_cached = cache.lock().visit(low, |entry| {
            indexes.push(entry.index);
            true
        });
        is_cached.then_some(indexes)
    }

    #[test]
    fn oldest_chunks_of_all_caches_are_evicted_first() {
        let chunk_cost = chunk(1..2, DATA_LEN).cost();
        let (a, budget) = cache_of(4 * chunk_cost + chunk_cost / 2);
        let b = cache_in(&budget);

        // The budget holds four chunks, so the fifth evicts the oldest, which belongs to `a`.
        for (cache, index) in [(&a, 1), (&b, 1), (&a, 2), (&a, 3), (&a, 4)] {
            append(cache, chunk(index..index + 1, DATA_LEN));
        }
        assert_eq!(cached_indexes(&a), vec![2, 3, 4]);
        assert_eq!(cached_indexes(&b), vec![1]);

        // The oldest chunk now belongs to `b`, and an append to `a` evicts it.
        append(&a, chunk(5..6, DATA_LEN));
        assert_eq!(cached_indexes(&a), vec![2, 3, 4, 5]);
        assert_eq!(cached_indexes(&b), [] as [u64; 0]);
        assert_eq!(budget.used(), 4 * chunk_cost);
    }

    /// A busy log that is compacted after each append never evicts the entry of an idle log.
    #[test]
    fn compacted_entries_leave_their_room_to_other_caches() {
        let chunk_cost = chunk(1..2, DATA_LEN).cost();
        let (busy, budget) = cache_of(3 * chunk_cost);
        let idle = cache_in(&budget);
        append(&idle, chunk(1..2, DATA_LEN));

        for index in 1..100 {
            append(&busy, chunk(index..index + 1, DATA_LEN));
            busy.lock().compact(index);
        }
        assert_eq!(cached_indexes(&idle), vec![1]);
        assert_eq!(budget.listed(), 2);

        // Dropped caches return their bytes, and leave the budget's list of caches.
        drop((idle, busy));
        assert_eq!(budget.used(), 0);
        assert_eq!(budget.listed(), 0);
    }

    /// Two entries of 4096 bytes exceed the whole budget of 1000 bytes. Their cache drops them, and
    /// also its older entry, because a cache must end at the last index. The other cache is
    /// unchanged.
    #[test]
    fn chunk_above_the_budget_empties_only_its_own_cache() {
        let (cache, budget) = cache_of(1000);
        let other = cache_in(&budget);
        append(&other, chunk(1..2, TINY_DATA_LEN));
        let used = budget.used();

        append(&cache, chunk(1..2, TINY_DATA_LEN));
        append(&cache, chunk(2..4, 4096));

        assert_eq!(cached_indexes(&cache), [] as [u64; 0]);
        assert_eq!(cached_indexes(&other), vec![1]);
        assert_eq!(budget.used(), used);
    }

    /// One cache fills the budget, and a second one displaces it. The first cache must then free
    /// the allocation of its long list of chunks.
    #[test]
    fn evicted_cache_returns_the_room_of_its_chunks() {
        let (first, budget) = cache_of(1000 * chunk(1..2, TINY_DATA_LEN).cost());

        for cache in [&first, &cache_in(&budget)] {
            (1..=1100).for_each(|index| append(cache, chunk(index..index + 1, TINY_DATA_LEN)));
        }

        assert!(first.lock().chunks.capacity() <= 2 * CHUNKS_KEPT);
    }

    #[test]
    fn pinned_entries_are_not_evicted() {
        // With a budget of 0, the cache keeps nothing but pinned entries.
        let (cache, _) = cache_of(0);
        cache.lock().pin(3);
        append(&cache, chunk(1..3, DATA_LEN));
        assert_eq!(cached_indexes(&cache), [] as [u64; 0]);

        append(&cache, chunk(3..6, DATA_LEN));
        append(&cache, chunk(6..8, DATA_LEN));
        assert_eq!(cached_indexes(&cache), [3, 4, 5, 6, 7]);

        // A chunk stays whole while any of its entries is pinned, so entry 5 keeps 3 and 4.
        cache.lock().pin(5);
        assert_eq!(
            cached_indexes(&cache),
            [3, 4, 5, 6, 7],
            "the chunk is pinned"
        );

        // Each chunk is dropped once its last entry is unpinned.
        cache.lock().pin(6);
        assert_eq!(cached_indexes(&cache), [6, 7]);

        cache.lock().pin(NO_PINNED_INDEX);
        assert_eq!(cached_indexes(&cache), [] as [u64; 0]);
    }

    #[test]
    fn append_replaces_the_old_tail() {
        let (cache, _) = cache_of(AMPLE_BUDGET_BYTES);
        append(&cache, chunk(1..6, TINY_DATA_LEN));

        // Replace the entries 3 to 5 by a new entry 3, which is recognizable by its length.
        let new_data_len = 9;
        append(&cache, chunk(3..4, new_data_len));
        assert_eq!(cached_indexes(&cache), [1, 2, 3]);

        let mut third = Entry::default();
        assert!(cache.lock().visit(3, |entry| {
            third = entry;
            false
        }));
        assert_eq!(third.index, 3);
        assert_eq!(third.data.len(), new_data_len);

        // An entry that does not continue the cached ones replaces them all.
        append(&cache, chunk(9..10, TINY_DATA_LEN));
        assert_eq!(cached_indexes(&cache), [9], "the cache has no gaps");
    }

    #[test]
    fn visit_starts_at_cached_indexes_only() {
        let (cache, budget) = cache_of(AMPLE_BUDGET_BYTES);
        assert_eq!(cached_from(&cache, 1), None);

        // With the entries 4 to 7 in two chunks, a visit can start within a chunk or at its first
        // entry, but not before or after the cached entries.
        append(&cache, chunk(4..6, TINY_DATA_LEN));
        append(&cache, chunk(6..8, TINY_DATA_LEN));
        assert_eq!(cached_from(&cache, 3), None);
        assert_eq!(cached_from(&cache, 8), None);
        assert_eq!(cached_from(&cache, 5), Some(vec![5, 6, 7]));
        assert_eq!(cached_from(&cache, 6), Some(vec![6, 7]));

        // Compact a part of the first chunk, and then the rest of it.
        cache.lock().compact(5);
        assert_eq!(cached_indexes(&cache), [5, 6, 7]);
        cache.lock().compact(6);
        assert_eq!(cached_indexes(&cache), [6, 7]);

        // Truncating all entries returns all bytes to the budget.
        cache.lock().truncate_from(0);
        assert_eq!(cached_indexes(&cache).len(), 0);
        assert_eq!(budget.used(), 0);
    }

    /// Three caches share a budget, which holds no chunk, some chunks or all of them. After each
    /// random change, the invariants of the caches and of the budget must hold.
    #[test]
    fn random_changes_keep_pinned_entries_and_the_budget() {
        let mut random = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());
        for bytes_max in [0, 700, 5_000, usize::MAX] {
            let budget = Arc::new(CacheBudget::new(bytes_max));
            // Each cache with the indexes of its log.
            let mut logs = [(); 3].map(|()| (cache_in(&budget), 1..1));

            for _ in 0..2_000 {
                let (cache, log) = &mut logs[random.usize(..3)];
                apply_random_change(cache, log, &mut random);

                let mut counted_bytes = 0;
                for (cache, log) in &logs {
                    // The cache holds the end of the log, without a gap.
                    let indexes = cached_indexes(cache);
                    let first = indexes.first().copied().unwrap_or(log.end);
                    assert!(first >= log.start && indexes.into_iter().eq(first..log.end));

                    // It has all pinned entries, and the whole log if the budget is unlimited.
                    let cache = cache.lock();
                    assert!(first <= cache.pinned_from.max(log.start));
                    assert!(bytes_max < usize::MAX || first == log.start);

                    let chunks = cache.chunks.range(cache.expired_chunks..);
                    counted_bytes += chunks.map(|cached| cached.chunk.cost()).sum::<usize>();
                }

                assert!(counted_bytes == budget.used() && counted_bytes <= bytes_max);
                assert!(budget.listed() <= logs.len());
            }
        }
    }

    /// Makes a random truncation, compaction, unpinning or append, and updates `log` to match.
    fn apply_random_change(cache: &SharedCache, log: &mut Range<u64>, random: &mut fastrand::Rng) {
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
            2 => cache.lock().pin(NO_PINNED_INDEX),
            kind => {
                // An append replaces up to two entries at the end of the log.
                let from = index.max(log.end.saturating_sub(2));
                log.end = from + random.u64(1..5);

                // Some appends pin their entries, and all do while earlier entries are pinned.
                let pinned_from = cache.lock().pinned_from;
                if kind == 3 || pinned_from != NO_PINNED_INDEX {
                    cache.lock().pin(pinned_from.min(from));
                }
                append(cache, chunk(from..log.end, random.usize(..200)));
            }
        }
    }
}
