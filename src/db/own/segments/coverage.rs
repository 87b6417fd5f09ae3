//! Looks for missing entries without reading any: the segment map must cover each log, and the SST
//! files must cover the map.
//!
//! The checksums of the SST files are not enough. A file that was wrongly dropped through RocksDB
//! is no longer in the MANIFEST, so no checksum is checked for it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use super::{Segments, family_of, span_of};
use crate::config::has_segments;
use crate::error::Result;
use crate::format::keys;

impl Segments {
    /// Returns whether the first and the last entry of each extent lie within the key range of an
    /// SST file. An extent is a run of consecutive entries of one group in the segment map.
    ///
    /// The result is valid only before the first write, while the memtables are empty.
    pub(crate) fn do_files_cover_entries(&self) -> Result<bool> {
        // Each key is paired with its family, so that the ranges of different families stay apart.
        let files = self.families.live_ssts()?;
        let ranges = files.iter().filter_map(|file| {
            let family = file.column_family_name.as_str();
            Some((
                (family, file.start_key.clone()?),
                (family, file.end_key.clone()?),
            ))
        });
        let union = RangeUnion::of(ranges.collect());

        let map = self.map.lock();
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

    /// Notes the SST files of entries that have not matched a checksum, because the open has just
    /// made them of the WAL. Their records may be those of another program.
    pub(crate) fn note_recovered_files(&self, is_verified: impl Fn(&Path) -> bool) -> Result<()> {
        let mut files = self.families.live_ssts()?;
        files.retain(|file| {
            has_segments(&file.column_family_name) && !is_verified(&self.families.path_of(file))
        });

        // A file with foreign keys has no span, and might concern any entry.
        if let Some(spans) = files.iter().map(span_of).collect() {
            self.recovered.get_or_init(|| spans);
        }
        Ok(())
    }

    /// Returns the runs of entries within `indexes` that are known to be commands, in files that
    /// have matched their checksums at the open.
    pub(super) fn verified_command_runs(&self, group: u64, indexes: Range<u64>) -> Vec<Range<u64>> {
        let Some(recovered) = self.recovered.get() else {
            return Vec::new();
        };

        let map = self.map.lock();
        let extents = map.parts(group, indexes).filter(|extent| {
            extent.has_only_commands && !recovered.iter().any(|span| span.overlaps(group, extent))
        });
        extents.map(|extent| extent.first..extent.end).collect()
    }
}

/// A union of inclusive ranges, stored as disjoint ranges in a map from start to end.
struct RangeUnion<K>(BTreeMap<K, K>);

impl<K: Ord> RangeUnion<K> {
    /// Returns the union of ranges, each of which is given by its first and its last key.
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
        RangeUnion(union)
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
        // The ranges are inclusive: 1..=4 contains 2..=2 and overlaps 4..=6, while 8..=8 is apart.
        let union = RangeUnion::of(vec![(8, 8), (2, 2), (1, 4), (4, 6)]);

        let contained = Vec::from_iter((0..10).filter(|key| union.contains(key)));
        assert_eq!(contained, [1, 2, 3, 4, 5, 6, 8]);
    }
}
