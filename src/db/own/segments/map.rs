//! The segment map: the ranges of indexes that each group has in each segment. This module does no
//! I/O.
//!
//! The log of a group is a list of [`Extent`]s, each of which is stored as one record. A change of
//! the map yields [`Edit`]s, which the caller writes atomically with the entries.
//!
//! To save a record per append, the last extent of a log can be *open*: it grows in memory while
//! its record stays the same. After a restart, its end follows from the group's last index, and its
//! size from the mean entry size in the record.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use super::group_map::GroupMap;
use crate::format::record::ExtentRecord;

/// The maximum size of an extent with several entries. A move reads whole extents, so this limits
/// the size of its steps.
pub(crate) const EXTENT_BYTES_MAX: u64 = 1 << 20;

/// The fixed part of the limit on an extent's *drift*, which measures how uneven the sizes of its
/// entries are; see [`Extent::drift_after`].
const DRIFT_BYTES_MAX: u64 = 4 << 10;

/// The additional bytes of an extent's first key in an SST file. Later keys share their prefix with
/// the previous key.
const EXTENT_OVERHEAD_BYTES: u64 = 40;

/// Consecutive entries of one group in one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub first: u64,
    /// The index after the last entry.
    pub end: u64,
    pub segment: u64,
    /// The size of the entries in an SST file without compressed blocks.
    pub bytes: u64,
    /// Whether appends may lengthen the extent without a new record of it.
    pub is_open: bool,
    /// Whether the extent is known to have no configuration change, so that an open can skip it.
    pub has_only_commands: bool,
}

impl Extent {
    /// Returns the stored form of this extent. Its first index is in the record's key.
    pub(crate) fn record(&self) -> ExtentRecord {
        ExtentRecord {
            end: self.end,
            segment: self.segment,
            bytes: self.bytes,
            is_open: self.is_open,
            has_only_commands: self.has_only_commands,
        }
    }

    /// Returns the extent that begins at index `first` and has this stored record, or `None` if it
    /// would be empty.
    pub(crate) fn of_record(first: u64, record: &ExtentRecord) -> Option<Extent> {
        let ExtentRecord {
            end,
            segment,
            bytes,
            is_open,
            has_only_commands,
        } = *record;
        if first >= end {
            return None;
        }

        let extent = Extent {
            first,
            end,
            segment,
            bytes,
            is_open,
            has_only_commands,
        };

        // The indexes stay the same. The call only clamps the stored `bytes` to `1..=u32::MAX`, so
        // that live entries never count as 0 bytes and sums of sizes cannot overflow.
        Some(extent.resized(first..end))
    }

    /// Returns the number of entries.
    pub(crate) fn len(&self) -> u64 {
        self.end - self.first
    }

    /// Returns whether `next` begins where this extent ends, in the same segment.
    #[inline]
    pub(crate) fn is_followed_by(&self, next: &Extent) -> bool {
        self.end == next.first && self.segment == next.segment
    }

    /// Returns whether a mean entry size of `entry_bytes` gives the real size of this extent, with
    /// an error of at most an eighth plus 1 KiB.
    #[inline]
    fn is_estimated_well_by(&self, entry_bytes: u64) -> bool {
        let error = self.bytes.abs_diff(self.len().saturating_mul(entry_bytes));
        error <= self.bytes / 8 + 1024
    }

    /// Returns the drift after `len` more entries with `bytes` in total, or `None` if they would
    /// make the extent too large or too uneven. The extent must not be empty.
    ///
    /// The map estimates the size of a part of an extent from its mean entry size, so the entries
    /// should have similar sizes. The *drift* sums how far each addition has differed from the
    /// mean. An estimate is wrong by at most twice the largest drift.
    ///
    /// For example, an extent has 100 entries of 1,000 bytes and no drift, so its limit is 4,096 +
    /// 100,000 / 16 = 10,346. One more entry of 9,000 bytes makes the drift 8,000, and joins the
    /// extent. An entry of 12,000 bytes would make it 11,000, and begins a new extent.
    #[inline]
    pub(crate) fn drift_after(&self, len: u64, bytes: u64, drift: i64) -> Option<i64> {
        // This is the size of `len` mean entries. The limit keeps the signed sum from overflowing.
        let expected = (self.bytes.saturating_mul(len) / self.len()).min(u32::MAX.into());
        let drift = drift + (bytes as i64 - expected as i64);

        let is_too_large = self.bytes + bytes > EXTENT_BYTES_MAX;
        let is_too_uneven = drift.unsigned_abs() > DRIFT_BYTES_MAX + self.bytes / 16;
        if is_too_large || is_too_uneven {
            return None;
        }
        Some(drift)
    }

    /// Returns a copy of this extent that covers `indexes`. Its size is estimated from the mean
    /// entry size of this extent, which must not be empty.
    pub(crate) fn resized(&self, indexes: Range<u64>) -> Extent {
        let bytes = u128::from(self.bytes) * u128::from(indexes.end - indexes.start)
            / u128::from(self.len());
        // Live entries must not count as 0 bytes. The upper limit is that of a single entry, and
        // keeps sums of sizes from overflowing.
        let bytes = bytes.clamp(1, u32::MAX.into()) as u64;

        Extent {
            first: indexes.start,
            end: indexes.end,
            bytes,
            ..*self
        }
    }

    /// Returns the part of this extent within `indexes`, if there is one. The part of an open
    /// extent is open only if it includes the last entry.
    pub(crate) fn part(&self, indexes: &Range<u64>) -> Option<Extent> {
        let first = self.first.max(indexes.start);
        let end = self.end.min(indexes.end);
        if first >= end {
            return None;
        }

        Some(Extent {
            is_open: self.is_open && end == self.end,
            ..self.resized(first..end)
        })
    }
}

/// A consequence of a change of the map, which the same atomic write has to store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    /// The record of this extent is new or has changed.
    Put(Extent),
    /// No extent begins at this index any more.
    Delete(u64),
    /// These entries are no longer live.
    Dead(Extent),
}

/// The entries that lie between the first and the last key of an SST file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Span {
    /// The entries in these segments, of all groups except group 0.
    Segments(RangeInclusive<u64>),
    /// The entries of group 0 with these indexes.
    GroupZero(Range<u64>),
}

impl Span {
    /// Returns whether an entry of this extent of `group` lies in the span.
    pub(crate) fn overlaps(&self, group: u64, extent: &Extent) -> bool {
        match self {
            Span::Segments(segments) => group != 0 && segments.contains(&extent.segment),
            Span::GroupZero(indexes) => group == 0 && extent.part(indexes).is_some(),
        }
    }
}

/// The extents of one group's log.
#[derive(Default)]
struct GroupExtents {
    extents: Vec<Extent>,
    /// The mean entry size in the stored record of the open extent. A restart estimates the size of
    /// that extent from it.
    recorded_entry_bytes: u64,
    /// The drift of the extent that was added last; see [`Extent::drift_after`].
    drift: i64,
}

/// The places of all live entries. The map alone decides what is live: an older segment keeps
/// replaced and compacted entries without a tombstone.
///
/// Invariants:
/// 1. The extents of a group are not empty, ascend and do not overlap.
/// 2. Only the last extent can be open. It then ends with the group's last index, and its segment
///    has no later key of the group. Its record may have a lower end, so that most appends need not
///    update the record.
/// 3. The records of all other extents are exact, once the [`Edit`]s are written.
/// 4. No record claims only commands for an extent with a configuration change, even if it is open.
#[derive(Default)]
pub(crate) struct SegmentMap {
    logs: GroupMap<GroupExtents>,
    live: LiveBytes,
    /// An exclusive upper bound for the indexes of group 0 that are dead, but may still have a key
    /// in RocksDB.
    pub group_zero_dead_end: u64,
}

/// The live bytes by segment, without empty segments. Group 0 is not counted, because its entries
/// are in separate SST files.
#[derive(Default)]
struct LiveBytes(BTreeMap<u64, u64>);

impl LiveBytes {
    /// Counts `bytes` more as live in a segment, unless they belong to group 0.
    #[inline]
    fn add(&mut self, group: u64, segment: u64, bytes: u64) {
        if group == 0 {
            return;
        }

        // Appends go to the newest segment, which needs no search.
        match self.0.last_entry() {
            Some(newest) if *newest.key() == segment => *newest.into_mut() += bytes,
            _ => *self.0.entry(segment).or_default() += bytes,
        }
    }

    fn add_extent(&mut self, group: u64, extent: &Extent) {
        self.add(group, extent.segment, extent.bytes + EXTENT_OVERHEAD_BYTES);
    }

    /// Subtracts the bytes of an extent, and forgets its segment if no live bytes remain.
    fn remove_extent(&mut self, group: u64, extent: &Extent) {
        if group != 0
            && let Some(bytes) = self.0.get_mut(&extent.segment)
        {
            *bytes -= extent.bytes + EXTENT_OVERHEAD_BYTES;
            if *bytes == 0 {
                self.0.remove(&extent.segment);
            }
        }
    }
}

/// Returns the positions of the extents that have entries within `indexes`.
fn positions(extents: &[Extent], indexes: &Range<u64>) -> Range<usize> {
    let from = extents.partition_point(|extent| extent.end <= indexes.start);
    let to = extents.partition_point(|extent| extent.first < indexes.end);
    if indexes.is_empty() {
        from..from
    } else {
        from..to
    }
}

impl SegmentMap {
    /// Adds a stored extent after the earlier extents of its group. Returns false, without adding
    /// it, if the previous extent is open or ends after the first index of this one.
    pub(crate) fn load(&mut self, group: u64, extent: Extent) -> bool {
        let log = self.logs.entry(group).or_default();
        if let Some(last) = log.extents.last()
            && (last.is_open || last.end > extent.first)
        {
            return false;
        }

        log.extents.push(extent);
        self.live.add_extent(group, &extent);
        true
    }

    /// Adds the entries of `new`, which replace any entries with the same indexes. They join the
    /// previous extent if that can take them, and otherwise become a separate extent. Pushes the
    /// changes that the caller has to store to `edits`.
    ///
    /// The caller sets `new.is_open` if the same write stores the last index of the log, which
    /// allows the extent to stay open.
    #[inline]
    pub(crate) fn insert(&mut self, group: u64, mut new: Extent, edits: &mut Vec<Edit>) {
        let mut log = self.logs.entry(group).or_default();
        let mut position = log.extents.len();

        // Unless the new entries follow all others, remove those that they replace.
        if log.extents.last().is_some_and(|last| last.end > new.first) {
            self.remove(group, &(new.first..new.end), edits);
            log = self.logs.entry(group).or_default();
            position = positions(&log.extents, &(new.first..new.end)).start;
        }

        // A restart counts all keys after an open extent as live (invariant 2). The keys of group 0
        // have no segment number, so dead keys of a truncated log may follow its last extent. The
        // extent then has to stay closed.
        let is_last = position == log.extents.len();
        new.is_open &= is_last && (group != 0 || new.end >= self.group_zero_dead_end);

        // Join the new entries to the previous extent, unless its entries would then differ too
        // much in size.
        let previous = match position {
            0 => None,
            _ => log.extents.get_mut(position - 1),
        };
        let joined_drift = match &previous {
            Some(previous) if previous.is_followed_by(&new) => {
                previous.drift_after(new.len(), new.bytes, log.drift)
            }
            _ => None,
        };

        let changed_extent = match (previous, joined_drift) {
            (Some(previous), Some(drift)) => {
                log.drift = drift;
                let stays_open = previous.is_open && new.is_open;
                let gets_first_change = previous.has_only_commands && !new.has_only_commands;
                previous.is_open = new.is_open;
                previous.has_only_commands &= new.has_only_commands;
                previous.end = new.end;
                previous.bytes += new.bytes;
                self.live.add(group, new.segment, new.bytes);

                // Most appends end here: a restart can derive the extent from its old record.
                let has_same_size = previous.is_estimated_well_by(log.recorded_entry_bytes);
                if stays_open && has_same_size && !gets_first_change {
                    return;
                }
                *previous
            }
            (previous, _) => {
                close(previous, edits);
                log.extents.insert(position, new);
                log.drift = 0;
                self.live.add_extent(group, &new);
                new
            }
        };

        if changed_extent.is_open {
            log.recorded_entry_bytes = changed_extent.bytes / changed_extent.len();
        }
        edits.push(Edit::Put(changed_extent));
    }

    /// Removes a group's entries within `indexes`, and pushes the changes that the caller has to
    /// store to `edits`. For group 0, also raises `group_zero_dead_end` above the removed entries.
    pub(crate) fn remove(&mut self, group: u64, indexes: &Range<u64>, edits: &mut Vec<Edit>) {
        let Some(GroupExtents { extents, .. }) = self.logs.get_mut(&group) else {
            return;
        };

        // Each affected extent is replaced by its parts before and after `indexes`.
        let affected_positions = positions(extents, indexes);
        let mut remainders = Vec::new();
        for extent in extents.get(affected_positions.clone()).unwrap_or_default() {
            self.live.remove_extent(group, extent);

            // The key of a record contains the first index. A remaining first part therefore
            // overwrites the old record, which otherwise has to be deleted.
            match extent.part(&(0..indexes.start)) {
                Some(before) => remainders.push(before),
                None => edits.push(Edit::Delete(extent.first)),
            }
            remainders.extend(extent.part(&(indexes.end..u64::MAX)));

            // The part within `indexes` is dead, though RocksDB may still have its keys.
            edits.extend(extent.part(indexes).map(Edit::Dead));
            if group == 0 {
                let dead_end = extent.end.min(indexes.end);
                self.group_zero_dead_end = self.group_zero_dead_end.max(dead_end);
            }
        }

        for extent in &remainders {
            self.live.add_extent(group, extent);
            edits.push(Edit::Put(*extent));
        }
        extents.splice(affected_positions, remainders);
        if extents.is_empty() {
            self.logs.remove(&group);
        }
    }

    /// Closes the open extent of a group, if it has one, and pushes its exact record to `edits`.
    /// Its end then no longer follows from the last index, which a tool is about to change.
    pub(crate) fn close(&mut self, group: u64, edits: &mut Vec<Edit>) {
        if let Some(log) = self.logs.get_mut(&group) {
            close(log.extents.last_mut(), edits);
        }
    }

    /// Returns the groups that have entries, in any order.
    pub(crate) fn groups(&self) -> impl Iterator<Item = u64> {
        self.logs.keys().copied()
    }

    /// Returns the extents of a group in ascending order.
    pub(crate) fn extents(&self, group: u64) -> &[Extent] {
        self.logs.get(&group).map_or(&[], |log| &log.extents)
    }

    /// Returns the parts of a group's extents within `indexes`.
    pub(crate) fn parts(&self, group: u64, indexes: Range<u64>) -> impl Iterator<Item = Extent> {
        let extents = self.extents(group);
        let within = extents
            .get(positions(extents, &indexes))
            .unwrap_or_default();
        within
            .iter()
            .filter_map(move |extent| extent.part(&indexes))
    }

    /// Returns the first run of consecutive entries within `indexes` that lie in one segment. It
    /// joins adjacent extents, because one iterator can read them all.
    pub(crate) fn locate(&self, group: u64, indexes: Range<u64>) -> Option<Extent> {
        let mut parts = self.parts(group, indexes);
        let mut run = parts.next()?;
        for next in parts {
            if !run.is_followed_by(&next) {
                break;
            }
            run = Extent {
                first: run.first,
                bytes: run.bytes + next.bytes,
                has_only_commands: run.has_only_commands && next.has_only_commands,
                ..next
            };
        }
        Some(run)
    }

    /// Returns the size of the live entries in a span, which is 0 only if there are none.
    pub(crate) fn live_bytes(&self, span: &Span) -> u64 {
        match span {
            Span::Segments(segments) => self
                .live
                .0
                .range(segments.clone())
                .map(|(_, bytes)| bytes)
                .sum(),
            Span::GroupZero(_) => self
                .live_in(span)
                .iter()
                .map(|(_, extent)| extent.bytes)
                .sum(),
        }
    }

    /// Returns the live entries in a span with their groups, in ascending order.
    pub(crate) fn live_in(&self, span: &Span) -> Vec<(u64, Extent)> {
        let mut extents: Vec<_> = match span {
            Span::GroupZero(indexes) => self
                .parts(0, indexes.clone())
                .map(|extent| (0, extent))
                .collect(),
            Span::Segments(_) => self
                .all()
                .filter(|(group, extent)| span.overlaps(*group, extent))
                .collect(),
        };

        extents.sort_unstable_by_key(|(group, extent)| (*group, extent.first));
        extents
    }

    /// Returns all extents with their groups, in any order.
    pub(crate) fn all(&self) -> impl Iterator<Item = (u64, Extent)> {
        self.logs
            .iter()
            .flat_map(|(group, log)| log.extents.iter().map(|extent| (*group, *extent)))
    }
}

/// Closes an extent if it is open, and records its exact end and size.
fn close(extent: Option<&mut Extent>, edits: &mut Vec<Edit>) {
    if let Some(extent) = extent
        && extent.is_open
    {
        extent.is_open = false;
        edits.push(Edit::Put(*extent));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: u64 = 1;
    const GROUP_ZERO: u64 = 0;
    const SEGMENT: u64 = 1;
    const ENTRY_BYTES: u64 = 100;

    /// Returns the extent of an append whose entries have `entry_bytes` each.
    fn appended(indexes: Range<u64>, segment: u64, entry_bytes: u64) -> Extent {
        let Range { start: first, end } = indexes;
        Extent {
            first,
            end,
            segment,
            bytes: (end - first) * entry_bytes,
            is_open: true,
            has_only_commands: true,
        }
    }

    #[test]
    fn appends_write_a_record_only_if_the_size_of_their_entries_changes() {
        let mut map = SegmentMap::default();
        let mut edits = Vec::new();

        // Among entries of equal size, only the first writes a record.
        for index in 1..100 {
            map.insert(
                GROUP,
                appended(index..index + 1, SEGMENT, ENTRY_BYTES),
                &mut edits,
            );
        }
        assert_eq!(edits.len(), 1);

        // A larger entry changes the mean size, so the record is updated.
        map.insert(
            GROUP,
            appended(100..101, SEGMENT, 40 * ENTRY_BYTES),
            &mut edits,
        );
        assert_eq!(edits.len(), 2);

        // A much larger entry exceeds the limit of the drift. It writes two more records: one
        // closes the extent, and one begins the next.
        map.insert(
            GROUP,
            appended(101..102, SEGMENT, 100 * ENTRY_BYTES),
            &mut edits,
        );
        assert_eq!(edits.len(), 4);
        assert_eq!(map.extents(GROUP).len(), 2);
    }

    /// A truncation leaves the dead keys 5 to 9. The last extent may be open again only when
    /// appends have overwritten them all.
    #[test]
    fn extent_of_group_zero_stays_closed_below_a_dead_tail() {
        let mut map = SegmentMap::default();
        let edits = &mut Vec::new();
        map.insert(GROUP_ZERO, appended(1..10, SEGMENT, ENTRY_BYTES), edits);
        map.remove(GROUP_ZERO, &(5..10), edits);

        for index in 5..12 {
            map.insert(
                GROUP_ZERO,
                appended(index..index + 1, SEGMENT + 1, ENTRY_BYTES),
                edits,
            );
            assert_eq!(map.extents(GROUP_ZERO).last().unwrap().is_open, index >= 9);
        }
    }

    /// Applies random insertions and removals to the map, and to a model with the segment of each
    /// index.
    #[test]
    fn map_and_its_records_equal_a_model() {
        let mut random = fastrand::Rng::with_seed(raft_rocks_testkit::environment::seed());
        let mut map = SegmentMap::default();
        let mut model = BTreeMap::new();
        let mut records = BTreeMap::new();

        for step in 0..5_000 {
            // A new segment begins every 20 steps. Half of the changes start at the end of the log,
            // and all start below index 60, so that they often hit existing extents.
            let segment = 1 + step / 20;
            let end = model.keys().next_back().map_or(1, |last| last + 1);
            let first = if random.bool() {
                end % 60
            } else {
                random.u64(..60)
            };
            let indexes = first..first + random.u64(1..8);

            let mut edits = Vec::new();
            if random.u8(..3) == 0 {
                map.remove(GROUP, &indexes, &mut edits);
                model.retain(|index, _| !indexes.contains(index));
            } else {
                map.insert(
                    GROUP,
                    appended(indexes.clone(), segment, 100_000),
                    &mut edits,
                );
                model.extend(indexes.map(|index| (index, segment)));
            }

            // Store the edits, as a write does.
            for edit in edits {
                match edit {
                    Edit::Put(extent) => drop(records.insert(extent.first, extent)),
                    Edit::Delete(first) => assert!(records.remove(&first).is_some()),
                    Edit::Dead(_) => {}
                }
            }

            // Load a second map from the records, as a restart does.
            let mut loaded = SegmentMap::default();
            for record in records.values() {
                let end = if record.is_open {
                    model.keys().next_back().unwrap() + 1
                } else {
                    record.end
                };
                assert!(loaded.load(GROUP, record.resized(record.first..end)));
            }

            assert_eq!(loaded.extents(GROUP), map.extents(GROUP));
            assert_eq!(loaded.live.0, map.live.0);
            let places = map.all().flat_map(|(_, extent)| {
                (extent.first..extent.end).map(move |index| (index, extent.segment))
            });
            assert_eq!(places.collect::<BTreeMap<_, _>>(), model);
        }
    }
}
