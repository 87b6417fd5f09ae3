//! Checks without a read of entries that the segment map covers a log, and SST files the map.
//!
//! Checksums cannot reveal a file that was dropped through RocksDB, because the MANIFEST no longer
//! lists it.

use std::collections::BTreeMap;
use std::ops::Range;

use super::Db;
use crate::error::Result;
use crate::format::keys;
use crate::rocks::segments::family_of;

impl Db {
    /// Returns whether both ends of each extent lie within an SST file. Only valid before the first
    /// write, while the memtables are empty.
    pub(in crate::rocks) fn do_files_cover_entries(&self) -> Result<bool> {
        let Some(segments) = &self.records.segments else {
            return Ok(false);
        };

        let files = self.families.live_ssts()?;
        let ranges = files.iter().filter_map(|file| {
            let family = file.column_family_name.as_str();
            Some((
                (family, file.start_key.clone()?),
                (family, file.end_key.clone()?),
            ))
        });
        let union = Union::of(ranges.collect());

        let map = segments.map.lock();
        Ok(map.all().all(|(group, extent)| {
            let key = |index| {
                (
                    family_of(group),
                    keys::entry_in_segment(extent.segment, group, index),
                )
            };
            union.contains(&key(extent.first)) && union.contains(&key(extent.end - 1))
        }))
    }

    /// Returns whether the segment map has all these entries.
    pub(crate) fn has_extents(&self, group: u64, indexes: Range<u64>) -> bool {
        self.records.segments.as_ref().is_some_and(|segments| {
            let count = indexes.end.saturating_sub(indexes.start);
            let map = segments.map.lock();
            count == 0
                || map
                    .parts(group, indexes)
                    .map(|part| part.len())
                    .sum::<u64>()
                    == count
        })
    }
}

/// Disjoint, inclusive ranges by their starts.
struct Union<K>(BTreeMap<K, K>);

impl<K: Ord> Union<K> {
    fn of(mut ranges: Vec<(K, K)>) -> Self {
        ranges.sort_unstable();

        let mut union = BTreeMap::new();
        for (start, end) in ranges {
            match union.values_mut().next_back() {
                Some(last_end) if end <= *last_end => {}
                Some(last_end) if start <= *last_end => *last_end = end,
                _ => drop(union.insert(start, end)),
            }
        }
        Union(union)
    }

    fn contains(&self, key: &K) -> bool {
        self.0
            .range(..=key)
            .next_back()
            .is_some_and(|(_, end)| key <= end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_joins_nested_and_overlapping_ranges() {
        let union = Union::of(vec![(8, 8), (2, 2), (1, 4), (4, 6)]);

        let contained = Vec::from_iter((0..10).filter(|key| union.contains(key)));
        assert_eq!(contained, [1, 2, 3, 4, 5, 6, 8]);
    }
}
