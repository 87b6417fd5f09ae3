//! The deleted ranges in a write of [`OwnedFamilies`](super::OwnedFamilies).
//!
//! Both steps are safe only because the family has no other writer: the replacement of a range by
//! the keys that it has now, and the record of that range as empty.

use rocksdb::Direction;

use crate::rows::changes::{ApplicationChange, RowChange};
use crate::rows::empty_ranges::EmptyRanges;
use crate::rows::ranges::KeyRange;
use crate::rows::reader::DatabaseReader;

/// The most bytes that the deletions of single keys add to a write, for each family.
const ADDED_BYTES_MAX: u64 = 4 << 20;

/// The number of rows from which a range gets one range tombstone instead of one for each key.
/// A few hundred range tombstones cause a flush of all families, which a few rows are not worth.
const LONG_RANGE_ROWS: usize = 256;

/// The size of the keys and values from which a range is long too, because they have to be read.
const LONG_RANGE_BYTES: usize = 256 << 10;

/// Replaces the short ranges that `changes` deletes in `family` by deletions of their keys. Only
/// the ranges before the family's first put count, because a later one may cover keys that are not
/// stored yet.
///
/// Returns all ranges before that put, whether they were short or not.
pub(super) fn expand_short_ranges(
    reader: &DatabaseReader<'_>,
    family: &str,
    changes: &mut Vec<ApplicationChange>,
) -> Vec<KeyRange> {
    let ranges = without_overlaps(take_leading_ranges(family, changes));
    let in_family = |change| ApplicationChange {
        family: family.to_owned(),
        change,
    };

    let mut deletions = Vec::new();
    let mut added_bytes = 0;
    for range in &ranges {
        if added_bytes < ADDED_BYTES_MAX
            && let Some(keys) = keys_of_short_range(reader, family, range)
        {
            for key in keys {
                let deletion = in_family(RowChange::Delete { key });
                added_bytes += deletion.memtable_bytes();
                deletions.push(deletion);
            }
        } else {
            deletions.push(in_family(RowChange::DeleteRange(range.clone())));
        }
    }

    // The order of deletions among themselves does not matter, and these precede all puts.
    changes.splice(..0, deletions);
    ranges
}

/// Updates the cache of a family for a write that deletes `emptied_ranges`, and then makes the puts
/// in `changes`.
pub(super) fn update_cache(
    cache: &mut EmptyRanges,
    family: &str,
    emptied_ranges: Vec<KeyRange>,
    changes: &[ApplicationChange],
) {
    for range in emptied_ranges {
        cache.insert(range);
    }

    for change in changes.iter().filter(|change| change.family == family) {
        match &change.change {
            RowChange::Put { key, .. } => cache.split_at(key),
            RowChange::PutAll(_) => *cache = EmptyRanges::default(),
            RowChange::Delete { .. } | RowChange::DeleteRange(_) => {}
        }
    }
}

/// Removes the ranges of `family` that precede its first put from `changes`, and returns them.
fn take_leading_ranges(family: &str, changes: &mut Vec<ApplicationChange>) -> Vec<KeyRange> {
    let is_put =
        |change: &RowChange| matches!(change, RowChange::Put { .. } | RowChange::PutAll(_));
    let first_put = changes
        .iter()
        .position(|change| change.family == family && is_put(&change.change))
        .unwrap_or(changes.len());

    let is_range = |change: &mut ApplicationChange| {
        change.family == family && matches!(change.change, RowChange::DeleteRange(_))
    };
    let mut ranges = Vec::new();
    for taken in changes.extract_if(..first_put, is_range) {
        if let RowChange::DeleteRange(range) = taken.change {
            ranges.push(range);
        }
    }
    ranges
}

/// Returns sorted, disjoint and nonempty ranges that cover the same keys as `ranges`.
fn without_overlaps(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|a, b| a.start.cmp(&b.start));

    let mut disjoint = Vec::new();
    for mut range in ranges {
        if let Some(previous) = disjoint.last() {
            range = range.above(previous);
        }
        if !range.is_empty() {
            disjoint.push(range);
        }
    }
    disjoint
}

/// Returns the stored keys of a range, or `None` if it is long or cannot be read. A range tombstone
/// has the same effect, so the replicas need not agree on this.
fn keys_of_short_range(
    reader: &DatabaseReader<'_>,
    family: &str,
    range: &KeyRange,
) -> Option<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    let rows = reader.scan_stored(family, range.clone(), Direction::Forward);
    for row in rows.ok()? {
        let (key, value) = row.ok()?;
        bytes += key.len() + value.len();
        keys.push(key.into_vec());

        if keys.len() >= LONG_RANGE_ROWS || bytes >= LONG_RANGE_BYTES {
            return None;
        }
    }
    Some(keys)
}
