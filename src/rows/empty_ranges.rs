//! A cache of the ranges of keys that have no rows.
//!
//! RocksDB keeps a tombstone for each deleted key until a compaction, and a scan passes all of
//! them. A queue that scans for its first row would thus need quadratic time. With this cache, a
//! [`Scan`](super::scan::Scan) passes a long run of tombstones only once.

use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use parking_lot::FairMutex;
use rocksdb::Direction;

use super::ranges::{KeyRange, successor};

/// The most memory for the cache of a family. It holds about 15,000 ranges with short keys.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// The approximate memory of a range in addition to its keys.
const RANGE_OVERHEAD_BYTES: usize = 112;

/// The empty ranges of the column families of one writer.
///
/// Invariant: whenever a scan uses the cache, the store has no row in any of the ranges. Otherwise
/// the scan would miss a row, and the replicas would diverge. The owner must therefore be the only
/// writer of these families, must report each put, and must keep the ranges locked from that report
/// until RocksDB has the write. It is always safe to forget a range.
///
/// The locks are fair, because a write holds them until RocksDB has it, and a scan while it reads.
pub(crate) struct EmptyRangeCache(BTreeMap<String, FairMutex<EmptyRanges>>);

impl EmptyRangeCache {
    /// Creates an empty cache for `families`, of which the caller must be the only writer.
    pub(crate) fn new(families: &[String]) -> Self {
        let without_ranges = |family: &String| (family.clone(), FairMutex::default());
        EmptyRangeCache(families.iter().map(without_ranges).collect())
    }

    /// Returns the ranges of a family, or `None` if the cache was not created for that family.
    pub(crate) fn of_family(&self, family: &str) -> Option<&FairMutex<EmptyRanges>> {
        self.0.get(family)
    }

    /// Returns the name and the ranges of each family.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &FairMutex<EmptyRanges>)> {
        self.0.iter()
    }

    pub(crate) fn clear(&self) {
        for ranges in self.0.values() {
            *ranges.lock() = EmptyRanges::default();
        }
    }
}

/// The empty ranges of one family.
///
/// Invariants:
/// 1. Each range has at least one key, and no two ranges overlap or touch.
/// 2. `bytes` is their memory, and is at most `BYTES_MAX`.
#[derive(Default)]
pub(crate) struct EmptyRanges<const BYTES_MAX: usize = CACHE_BYTES_MAX> {
    by_start: BTreeMap<Vec<u8>, EmptyRange>,
    bytes: usize,
    /// The number of insertions, which serves as the clock for evictions.
    insertions: u64,
}

struct EmptyRange {
    keys: KeyRange,
    /// The value of `EmptyRanges::insertions` when the range was inserted or last extended.
    inserted_at: u64,
}

impl EmptyRange {
    /// Returns the approximate memory of this range. Its start counts twice, because it is also its
    /// key in the map.
    fn bytes(&self) -> usize {
        let end_len = self.keys.end.as_ref().map_or(0, Vec::len);
        RANGE_OVERHEAD_BYTES + 2 * self.keys.start.len() + end_len
    }
}

impl<const BYTES_MAX: usize> EmptyRanges<BYTES_MAX> {
    /// Returns the approximate memory of the ranges.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that `keys` have no rows.
    pub(crate) fn insert(&mut self, mut keys: KeyRange) {
        if keys.is_empty() {
            return;
        }

        // Absorb each range that overlaps or touches `keys`, from the last to the first (invariant
        // 1). An end of `None` is unbounded, so it wins over any other end.
        while let Some(other) = self.last_up_to(keys.end.as_deref().map_or(Unbounded, Included))
            && other.end.as_ref().is_none_or(|end| *end >= keys.start)
            && let Some(other) = self.remove(&other.start.clone())
        {
            keys.start = keys.start.min(other.keys.start);
            keys.end = keys.end.zip(other.keys.end).map(|(a, b)| a.max(b));
        }

        self.insertions += 1;
        self.add(keys, self.insertions);
    }

    /// Records that `key` has a row, by removing it from the range that contains it. The keys
    /// before and after it stay cached, because the tombstones can be on either side.
    pub(crate) fn split_at(&mut self, key: &[u8]) {
        if let Some(keys) = self.last_up_to(Included(key))
            && keys.contains(key)
            && let Some(range) = self.remove(&keys.start.clone())
        {
            let before = KeyRange {
                start: range.keys.start,
                end: Some(key.to_vec()),
            };
            let after = KeyRange {
                start: successor(key),
                end: range.keys.end,
            };
            self.add(before, range.inserted_at);
            self.add(after, range.inserted_at);
        }
    }

    /// Returns the parts of `keys` that lie in no range, in ascending order.
    pub(crate) fn gaps_in(&self, keys: &KeyRange) -> Vec<KeyRange> {
        let mut gaps = Vec::new();
        let mut rest = keys.clone();
        while let Some(empty) = self.first_in(&rest, Direction::Forward) {
            gaps.push(KeyRange::new(rest.start.as_slice()..empty.start.as_slice()));
            rest = rest.above(empty);
        }

        gaps.push(rest);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    /// Returns the first range that a scan of `keys` meets.
    pub(super) fn first_in(&self, keys: &KeyRange, direction: Direction) -> Option<&KeyRange> {
        let nearest = match direction {
            Direction::Forward => self.first_from(&keys.start),
            Direction::Reverse => self.last_up_to(keys.end.as_deref().map_or(Unbounded, Excluded)),
        };
        nearest.filter(|range| range.overlaps(keys))
    }

    /// Returns the range that contains `key`, or else the next one.
    fn first_from(&self, key: &[u8]) -> Option<&KeyRange> {
        if let Some(keys) = self.last_up_to(Included(key))
            && keys.contains(key)
        {
            return Some(keys);
        }

        let mut later = self.by_start.range::<[u8], _>((Excluded(key), Unbounded));
        later.next().map(|(_, range)| &range.keys)
    }

    /// Returns the last range whose start is within this upper bound.
    fn last_up_to(&self, bound: Bound<&[u8]>) -> Option<&KeyRange> {
        let mut earlier = self.by_start.range::<[u8], _>((Unbounded, bound));
        earlier.next_back().map(|(_, range)| &range.keys)
    }

    fn remove(&mut self, start: &[u8]) -> Option<EmptyRange> {
        let range = self.by_start.remove(start)?;
        self.bytes -= range.bytes();
        Some(range)
    }

    /// Adds `keys`, which must touch no cached range, unless it is empty. Evicts the oldest ranges
    /// while the cache exceeds `BYTES_MAX`.
    fn add(&mut self, keys: KeyRange, inserted_at: u64) {
        if keys.is_empty() {
            return;
        }

        let range = EmptyRange { keys, inserted_at };
        self.bytes += range.bytes();
        self.by_start.insert(range.keys.start.clone(), range);

        while self.bytes > BYTES_MAX {
            self.evict_older_half();
        }
    }

    /// Forgets the half of the ranges that were inserted or extended longest ago. This only costs
    /// time: a scan passes their tombstones once more.
    fn evict_older_half(&mut self) {
        let mut times = Vec::from_iter(self.by_start.values().map(|range| range.inserted_at));
        times.sort_unstable();
        let median = times.get(times.len() / 2).copied().unwrap_or(0);

        self.by_start.retain(|_, range| range.inserted_at > median);
        self.bytes = self.by_start.values().map(EmptyRange::bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded_and_a_range_in_use_stays() {
        let in_use = KeyRange::new("a".."b");
        let mut ranges: EmptyRanges = EmptyRanges::default();
        ranges.insert(KeyRange::new("c"..));

        for number in 0..50_000 {
            if number % 1000 == 0 {
                ranges.insert(in_use.clone());
            }
            ranges.split_at(format!("c{number:05}").as_bytes());

            assert!(ranges.by_start.len() * RANGE_OVERHEAD_BYTES <= CACHE_BYTES_MAX);
            assert!(ranges.first_in(&in_use, Direction::Forward).is_some());
        }
    }
}
