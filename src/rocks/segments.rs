//! Segments: the layout of entries that returns their space without a copy.
//!
//! A segment is the entries of one memtable, and later one SST file. Their keys begin with its
//! number, so SST files do not overlap and RocksDB never merges them. The keys of group 0 have no
//! number; they ascend in a family of their own. Entries are usually deleted in the order in which
//! they were written, so most SST files can be dropped whole.
//!
//! [`map`] knows which entries are live. This file translates writes to segments.

pub(crate) mod map;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use rocksdb::{LiveFile, WriteBatch};

use crate::config::{GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY, STATE_COLUMN_FAMILY};
use crate::error::Result;
use crate::format::write_batch::{EncodedBatch, EntryChange, EntryOp, Joined, PutKey, PutTag};
use crate::format::{keys, record};
use crate::rocks::families::Families;
use crate::rocks::segments::map::{ENTRY_OVERHEAD_BYTES, Edit, Extent, SegmentMap, Span};
use crate::rocks::states::States;

/// The most entries that are deleted one by one. RocksDB's readers sort all range tombstones of a
/// memtable again after each new one.
pub(crate) const POINT_DELETES_MAX: u64 = 8;

/// The layout of a store's own database: entries in segments, and the states in their own family.
///
/// Callers encode entries with the segment of the latest write. The writer corrects an outdated one
/// in a copy, so the number changes exactly with the memtable, whatever waits in the queue.
///
/// Invariants:
/// 1. Only the holder of the [`Writer`](crate::rocks::wal::Writer) changes the map, just before it writes
///    the same changes atomically with their entries. No reader needs those entries meanwhile,
///    except those of a move.
/// 2. A move holds `moving` during its write, and a reader from its lookup until it has an
///    iterator. The iterator keeps its SST files, also after a drop.
/// 3. A sealed segment gets no further entry. An entry that the map has in one is therefore still
///    the same entry.
pub(crate) struct Segments {
    pub(super) families: Arc<Families>,
    pub(super) states: States,
    pub(super) map: Mutex<SegmentMap>,
    pub(super) moving: RwLock<()>,
    /// The segment of the first memtable since the open.
    pub(super) first: u64,
    /// The segment of the latest write.
    pub(super) latest: AtomicU64,
    /// The tags of new entries of group 0, and of the other groups.
    pub(super) tags: (PutTag, PutTag),
}

/// Returns the column family of a group's entries.
pub(super) fn family_of(group: u64) -> &'static str {
    match group {
        0 => GROUP_ZERO_COLUMN_FAMILY,
        _ => SEGMENT_COLUMN_FAMILY,
    }
}

/// Returns the entries that an SST file can have, or `None` if it has other records.
pub(in crate::rocks) fn span_of(table: &LiveFile) -> Option<Span> {
    let bounds = |number: fn(&[u8]) -> Option<u64>| {
        let (low, high) = (
            number(table.start_key.as_ref()?)?,
            number(table.end_key.as_ref()?)?,
        );
        (low <= high).then_some((low, high))
    };
    match &*table.column_family_name {
        SEGMENT_COLUMN_FAMILY => {
            bounds(keys::segment_of).map(|(low, high)| Span::Segments(low..=high))
        }
        GROUP_ZERO_COLUMN_FAMILY => bounds(keys::group_zero_index_of)
            .map(|(low, high)| Span::GroupZero(low..high.saturating_add(1))),
        _ => None,
    }
}

/// Adds the record of an extent to `batch`.
pub(super) fn put_extent(
    families: &Families,
    batch: &mut WriteBatch,
    group: u64,
    extent: &Extent,
) -> Result<()> {
    let value = record::encode_extent(group, extent.first, &extent.record());
    batch.put_cf(
        &families.handle(STATE_COLUMN_FAMILY)?,
        keys::extent(group, extent.first),
        value,
    );
    Ok(())
}

impl Segments {
    /// Returns the segment that the next write probably gets.
    #[inline]
    pub(super) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Returns the start of a put of a group's entry, still without its index.
    pub(super) fn entry_key(&self, group: u64) -> PutKey {
        let tag = if group == 0 {
            &self.tags.0
        } else {
            &self.tags.1
        };
        tag.with_key(&keys::entry_in_segment(self.latest(), group, 0))
    }

    /// Adds the batches to `out` with their entries in the newest segment, and changes the map and
    /// its records. `switches` is the number of memtables that were sealed since the open.
    pub(super) fn translate<'a>(
        &self,
        batches: impl Iterator<Item = &'a EncodedBatch>,
        switches: u64,
        out: &mut Joined<'a>,
    ) -> Result<()> {
        let (mut map, mut edits, segment) = (self.map.lock(), Vec::new(), self.first + switches);
        self.latest.store(segment, Ordering::Relaxed);
        for batch in batches {
            let mut rest = out.begin(batch);
            for change in batch.entries() {
                let EntryChange {
                    group,
                    ref indexes,
                    op,
                    ..
                } = *change;
                let (first, is_open) = (indexes.start, matches!(op, EntryOp::Append { .. }));
                let mut extent = Extent {
                    first,
                    end: first,
                    segment,
                    bytes: 0,
                    is_open: false,
                };
                let mut drift = 0;
                out.add_through(&mut rest, change, segment, |len| {
                    let bytes = len as u64 + ENTRY_OVERHEAD_BYTES;
                    if extent.bytes > 0 && !extent.can_take(1, bytes, &mut drift) {
                        map.insert(group, extent, &mut edits);
                        (extent.first, extent.bytes, drift) = (extent.end, 0, 0);
                    }
                    (extent.end, extent.bytes) = (extent.end + 1, extent.bytes + bytes);
                });
                match op {
                    EntryOp::Append { .. } | EntryOp::Put { .. } => {
                        debug_assert_eq!(extent.end, indexes.end);
                        map.insert(group, Extent { is_open, ..extent }, &mut edits);
                    }
                    EntryOp::Delete => map.remove(group, indexes, &mut edits),
                    EntryOp::Close => map.close(group, &mut edits),
                }
                if !edits.is_empty() {
                    self.store(change, segment, &mut edits, out)?;
                }
            }
            out.finish(rest);
        }
        Ok(())
    }

    /// Adds the records of `edits` to `out`. Dead entries get tombstones in the newest segment, so
    /// that a short log never reaches an SST file.
    #[cold]
    fn store(
        &self,
        change: &EntryChange,
        newest: u64,
        edits: &mut Vec<Edit>,
        out: &mut Joined,
    ) -> Result<()> {
        let (group, states) = (change.group, self.families.handle(STATE_COLUMN_FAMILY)?);
        let (mut batch, mut deleted) = (WriteBatch::default(), Vec::<Extent>::new());
        for edit in edits.drain(..) {
            match edit {
                Edit::Put(extent) => put_extent(&self.families, &mut batch, group, &extent)?,
                Edit::Delete(first) => batch.delete_cf(&states, keys::extent(group, first)),
                Edit::Dead(dead) => match deleted.last_mut() {
                    Some(last) if (last.end, last.segment) == (dead.first, dead.segment) => {
                        last.end = dead.end
                    }
                    _ => deleted.push(dead),
                },
            }
        }
        for dead in deleted {
            out.deletes_entries = true;
            // A put has overwritten the others.
            if dead.segment == newest && change.op == EntryOp::Delete {
                out.range_deletions += u32::from(dead.len() > POINT_DELETES_MAX);
                self.delete(&mut batch, group, dead.segment, dead.first..dead.end)?;
            }
        }
        out.append(batch.data());
        Ok(())
    }

    /// Adds tombstones for these keys to `batch`.
    pub(super) fn delete(
        &self,
        batch: &mut WriteBatch,
        group: u64,
        segment: u64,
        indexes: Range<u64>,
    ) -> Result<()> {
        let family = self.families.handle(family_of(group))?;
        let key = |index| keys::entry_in_segment(segment, group, index);
        if indexes.end.saturating_sub(indexes.start) > POINT_DELETES_MAX {
            // With the next index as its end, the SST file would overlap the next one.
            let end = [&key(indexes.end - 1)[..], &[0]].concat();
            batch.delete_range_cf(&family, key(indexes.start), end);
        } else {
            indexes.for_each(|index| batch.delete_cf(&family, key(index)));
        }
        Ok(())
    }
}
