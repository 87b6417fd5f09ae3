//! The changes that a context keeps in memory until it writes them.
//!
//! A command can make any number of changes and reads, so each takes logarithmic time on average.

use std::collections::BTreeMap;

use raft_rocks::Batch;
use raft_rocks::rocksdb::IterateBounds;
use rangemap::RangeSet;

use crate::machine::digests::ChangeHasher;

/// The approximate memory of a change in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// The size with which a deleted range counts in addition to its bounds. A range costs the store
/// far more than a row, so a write should have few.
const RANGE_BYTES: usize = 4 << 10;

/// The keys from `start` to before `end`. A reversed range becomes an empty one.
///
/// The store's type of this name is private, and the node's must stay the same in all versions,
/// because members compare digests of its bounds.
pub(super) struct KeyRange {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl KeyRange {
    pub(super) fn new(range: impl IterateBounds) -> Self {
        let (start, end) = range.into_bounds();
        let start = start.unwrap_or_default();
        let end = end.map(|end| end.max(start.clone()));
        KeyRange { start, end }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

impl IterateBounds for KeyRange {
    fn into_bounds(self) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        (Some(self.start), self.end)
    }
}

/// A key that is cheap to clone, which `RangeSet` does in each call.
#[cfg(not(test))]
type SharedKey = std::sync::Arc<[u8]>;
#[cfg(test)]
type SharedKey = tests::CountingKey;

/// A place in the order of the keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    At(SharedKey),
    AfterAllKeys,
}

impl Place {
    fn at(key: &[u8]) -> Self {
        Place::At(key.into())
    }
}

/// The deleted ranges of one column family.
///
/// Invariant: `union` has exactly the keys of `ranges`.
#[derive(Default)]
struct DeletedRanges {
    /// The ranges as the machine has passed them, because the digest depends on their bounds.
    ranges: Vec<KeyRange>,
    union: RangeSet<Place>,
}

impl DeletedRanges {
    fn insert(&mut self, range: KeyRange) {
        let start = Place::at(&range.start);
        let end = range.end.as_deref().map_or(Place::AfterAllKeys, Place::at);
        self.union.insert(start..end);
        self.ranges.push(range);
    }

    fn contains(&self, key: &[u8]) -> bool {
        // Most commands delete no range, and their reads need not copy the key.
        !self.union.is_empty() && self.union.contains(&Place::at(key))
    }
}

/// The changes of one column family.
///
/// Invariant: each value is newer than all ranges that contain its key.
#[derive(Default)]
struct FamilyChanges {
    deleted: DeletedRanges,
    /// The new values by key; `None` is a deletion.
    values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// Changes that are not written yet.
#[derive(Default)]
pub(super) struct Changes {
    /// The box keeps a node of the map below 1 KiB, above which an allocation costs far more.
    families: BTreeMap<String, Box<FamilyChanges>>,
    /// The approximate memory of all inserted changes, including those that later ones replaced.
    bytes: usize,
}

impl Changes {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the changed families, including those whose changes [`move_to`](Self::move_to) has
    /// taken.
    pub(super) fn families(&self) -> impl Iterator<Item = &str> {
        self.families.keys().map(String::as_str)
    }

    /// Returns `None` for an unchanged key, `Some(None)` for a deleted one, or else the new value.
    pub(super) fn get(&self, family: &str, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let changes = self.families.get(family)?;
        if let Some(value) = changes.values.get(key) {
            return Some(value.clone());
        }

        let is_deleted = changes.deleted.contains(key);
        is_deleted.then_some(None)
    }

    /// Records a new value, or a deletion if `value` is `None`.
    pub(super) fn insert(&mut self, family: &str, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.bytes += CHANGE_OVERHEAD_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);

        // Look the family up first, because `entry` would allocate its name for each change.
        if let Some(changes) = self.families.get_mut(family) {
            changes.values.insert(key, value);
        } else {
            let changes = self.families.entry(family.to_owned()).or_default();
            changes.values.insert(key, value);
        }
    }

    /// Records the deletion of a range, and drops the earlier changes of its keys.
    pub(super) fn delete_range(&mut self, family: &str, range: KeyRange) {
        self.bytes += RANGE_BYTES + range.start.len() + range.end.as_ref().map_or(0, Vec::len);

        let changes = self.families.entry(family.to_owned()).or_default();
        while let Some((key, _)) = changes.values.range::<Vec<u8>, _>(&range.start..).next()
            && range.contains(key)
        {
            let key = key.clone();
            changes.values.remove(&key);
        }
        changes.deleted.insert(range);
    }

    /// Moves all changes to `other`, where they replace any changes of the same keys.
    pub(super) fn move_to(&mut self, other: &mut Changes) {
        self.bytes = 0;
        for (family, changes) in &mut self.families {
            for range in std::mem::take(&mut changes.deleted).ranges {
                other.delete_range(family, range);
            }
            while let Some((key, value)) = changes.values.pop_first() {
                other.insert(family, key, value);
            }
        }
    }

    /// Returns the digest of these changes as those of the command at `index`. A deleted range is
    /// hashed as a range, even if it is later written as deletions of single keys.
    pub(super) fn digest(&self, index: u64) -> u64 {
        let mut digest = 0_u64;
        for (family, changes) in &self.families {
            let hasher = ChangeHasher::new(index, family);
            for range in &changes.deleted.ranges {
                digest = digest.wrapping_add(hasher.range(&range.start, range.end.as_deref()));
            }
            for (key, value) in &changes.values {
                digest = digest.wrapping_add(hasher.row(key, value.as_deref()));
            }
        }
        digest
    }

    /// Returns `batch` with these changes.
    pub(super) fn add_to(self, mut batch: Batch<'_>) -> Batch<'_> {
        for (family, changes) in self.families {
            for range in changes.deleted.ranges {
                batch = batch.delete_range(&family, range);
            }
            for (key, value) in changes.values {
                batch = match value {
                    Some(value) => batch.put(&family, key, value),
                    None => batch.delete(&family, key),
                };
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;
    use std::ops::Range;

    use super::*;

    const FAMILY: &str = "rows";
    const RANGES: u32 = 20_000;

    thread_local! {
        static COMPARISONS: Cell<u32> = const { Cell::new(0) };
    }

    /// A key that counts its comparisons.
    #[derive(Clone, PartialEq, Eq)]
    pub(super) struct CountingKey(Vec<u8>);

    impl From<&[u8]> for CountingKey {
        fn from(key: &[u8]) -> Self {
            CountingKey(key.to_vec())
        }
    }

    impl Ord for CountingKey {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountingKey {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    fn key(number: u32) -> Vec<u8> {
        number.to_be_bytes().to_vec()
    }

    fn range(numbers: Range<u32>) -> KeyRange {
        KeyRange::new(key(numbers.start)..key(numbers.end))
    }

    /// Checks that a call makes as many comparisons as a few searches in a tree. A call without any
    /// would have searched in a way that this test cannot count.
    #[track_caller]
    fn assert_logarithmic<T>(call: impl FnOnce() -> T) -> T {
        COMPARISONS.set(0);
        let result = call();
        let count = COMPARISONS.get();
        assert!((1..=300).contains(&count), "{count} comparisons");
        result
    }

    /// The ranges are disjoint, or each overlaps all earlier ones.
    #[test]
    fn deletion_and_read_search_few_of_many_ranges() {
        let shapes: [fn(u32) -> Range<u32>; 2] = [|last| last..last + 1, |last| 0..last + 1];
        for range_through in shapes {
            let mut changes = Changes::default();
            for number in (0..RANGES).map(|round| 2 * round) {
                changes.insert(FAMILY, key(number), Some(Vec::new()));

                assert_logarithmic(|| changes.delete_range(FAMILY, range(range_through(number))));
                let deleted = assert_logarithmic(|| changes.get(FAMILY, &key(number)));
                let unchanged = assert_logarithmic(|| changes.get(FAMILY, &key(number + 1)));

                assert_eq!(deleted, Some(None));
                assert_eq!(unchanged, None);
            }
        }
    }

    /// Members of all versions compare their digests.
    #[test]
    fn digest_has_each_range_even_if_it_is_repeated_overlapping_or_empty() {
        let mut changes = Changes::default();
        let hasher = ChangeHasher::new(7, FAMILY);
        let mut expected = 0_u64;

        for numbers in [1..5, 1..5, 3..8, 8..9, 4..4] {
            let hash = hasher.range(&key(numbers.start), Some(&key(numbers.end)));
            expected = expected.wrapping_add(hash);
            changes.delete_range(FAMILY, range(numbers));
        }

        assert_eq!(changes.digest(7), expected);
    }
}
