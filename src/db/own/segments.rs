//! Segments: the layout of entries that returns their space without a copy.
//!
//! A segment is the entries of one memtable, and later one SST file. Their keys begin with its
//! number, so SST files do not overlap and RocksDB never merges them. The keys of group 0 have no
//! number; they ascend in a family of their own. Entries are usually deleted in the order in which
//! they were written, so most SST files can be dropped whole.
//!
//! The segment [`map`] records which entries are live, and in which segment.
//! A [`MapUpdate`] updates it for each write, and adds the changed records of the
//! map to the same atomic write.

mod coverage;
mod group_map;
mod layout;
pub(crate) mod load;
mod lost_ssts;
pub(crate) mod map;
pub(crate) mod read;
pub(crate) mod states;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, MutexGuard, RwLock};
use rocksdb::{LiveFile, WriteBatch};

use self::map::{Edit, Extent, SegmentMap, Span};
use self::states::States;
use crate::config::{GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY, STATE_COLUMN_FAMILY};
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::Families;
use crate::db::rocks::plain_sizes::ENTRY_OVERHEAD_BYTES;
use crate::error::Result;
use crate::format::write_batch::{BatchCursor, BatchJoiner, EntryChange, EntryOp, PutKey, PutTag};
use crate::format::{keys, record};

/// The most entries that are deleted one by one instead of by a range tombstone. Range tombstones
/// slow down reads, because RocksDB sorts all those of a memtable again after each new one.
pub(crate) const POINT_DELETES_MAX: u64 = 8;

/// The layout of a store's own database: entries in segments, and the states in their own family.
///
/// Callers encode the keys of entries with the segment of the latest write. If that segment is
/// sealed while their batch is queued, the writer corrects the keys in a copy of the batch. The
/// segment number therefore changes exactly with the memtable.
///
/// Invariants:
/// 1. Only the holder of the [`Writer`](crate::db::wal::Writer) changes the map, just before it
///    writes the same changes atomically with their entries. The map is thus briefly ahead of
///    RocksDB. Readers do not ask for the affected entries meanwhile, unless these are being moved.
/// 2. A move holds `moving` exclusively during its write. A reader holds it shared from its lookup
///    in the map until it has an iterator, which keeps its SST files even after a drop.
/// 3. A sealed segment gets no further entry. An entry that the map still has in a sealed segment
///    has therefore not been replaced.
pub(crate) struct Segments {
    pub(crate) families: Arc<Families>,
    raw: Arc<RawRecords>,
    pub(crate) states: States,
    pub(crate) map: Mutex<SegmentMap>,
    /// Keeps readers from looking up an entry while a move writes it (invariant 2).
    pub(crate) moving: RwLock<()>,
    /// The segment of the first memtable since the open.
    pub(crate) first: u64,
    /// The spans of the SST files that the open has made of the WAL. Unset unless all other files
    /// have matched their checksums.
    recovered: OnceLock<Vec<Span>>,
    /// The segment of the latest write.
    latest: AtomicU64,
    /// The bytes that begin a put into the family of group 0.
    group_zero_tag: PutTag,
    /// The bytes that begin a put into the family of all other groups.
    segment_tag: PutTag,
}

/// Returns the column family of a group's entries.
pub(crate) fn family_of(group: u64) -> &'static str {
    match group {
        0 => GROUP_ZERO_COLUMN_FAMILY,
        _ => SEGMENT_COLUMN_FAMILY,
    }
}

/// Returns the segments that an SST file covers, or the indexes if it is a file of group 0. Returns
/// `None` if the file does not contain entries.
pub(crate) fn span_of(sst: &LiveFile) -> Option<Span> {
    let bounds = |number_in_key: fn(&[u8]) -> Option<u64>| {
        let low = number_in_key(sst.start_key.as_ref()?)?;
        let high = number_in_key(sst.end_key.as_ref()?)?;
        if low <= high { Some((low, high)) } else { None }
    };

    match &*sst.column_family_name {
        SEGMENT_COLUMN_FAMILY => {
            bounds(keys::segment_of).map(|(low, high)| Span::Segments(low..=high))
        }
        GROUP_ZERO_COLUMN_FAMILY => bounds(keys::group_zero_index_of)
            .map(|(low, high)| Span::GroupZero(low..high.saturating_add(1))),
        _ => None,
    }
}

/// Adds the record of an extent to `batch`.
pub(crate) fn put_extent(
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

/// Divides consecutive entries into extents.
struct ExtentBuilder {
    /// The extent that takes the next entry.
    extent: Extent,
    drift: i64,
}

impl ExtentBuilder {
    #[inline]
    fn new(first: u64, segment: u64) -> Self {
        let extent = Extent {
            first,
            end: first,
            segment,
            bytes: 0,
            is_open: false,
            has_only_commands: true,
        };
        ExtentBuilder { extent, drift: 0 }
    }

    /// Adds the next entry. If it begins another extent, returns the previous one.
    #[inline]
    fn push(&mut self, record: &[u8]) -> Option<Extent> {
        let bytes = record.len() as u64 + ENTRY_OVERHEAD_BYTES;
        let mut full_extent = None;

        if self.extent.bytes > 0 {
            let entry_count = 1;
            match self.extent.drift_after(entry_count, bytes, self.drift) {
                Some(drift) => self.drift = drift,
                None => {
                    full_extent = Some(self.extent);
                    *self = ExtentBuilder::new(self.extent.end, self.extent.segment);
                }
            }
        }

        self.extent.end += 1;
        self.extent.bytes += bytes;
        self.extent.has_only_commands &= record::is_command(record);
        full_extent
    }

    /// Returns the last extent, after all puts of `change` were pushed.
    #[inline]
    fn finish(self, change: &EntryChange) -> Extent {
        debug_assert_eq!(self.extent.end, change.indexes.end);

        // An append also stores the last index of the log. Its last extent can thus be *open*: it
        // ends at that index, and can grow without a new record.
        let is_open = matches!(change.op, EntryOp::Append { .. });
        Extent {
            is_open,
            ..self.extent
        }
    }
}

impl Segments {
    /// Returns the segment of the latest write. The next write gets the same, unless a seal comes
    /// first.
    #[inline]
    pub(crate) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Returns the encoded key for a put of a group's entry. The caller still has to set the index.
    pub(crate) fn key_of_entries(&self, group: u64) -> PutKey {
        let tag = if group == 0 {
            &self.group_zero_tag
        } else {
            &self.segment_tag
        };
        tag.with_key(&keys::entry_in_segment(self.latest(), group, 0))
    }

    /// Returns the number of the segment that takes new entries. `switches` counts the WALs that
    /// were begun since the open, each of which has sealed one segment.
    pub(crate) fn newest(&self, switches: u64) -> u64 {
        self.first + switches
    }

    /// Locks the map for the changes of one write, and updates `latest`.
    ///
    /// `switches` is the number of memtables that were sealed since the open. The caller has the
    /// `Writer`, and must write the changes next (invariant 1). If that fails, it has to load the
    /// map again.
    #[inline]
    pub(crate) fn begin_update(&self, switches: u64) -> MapUpdate<'_> {
        let map = self.map.lock();
        let segment = self.newest(switches);
        self.latest.store(segment, Ordering::Relaxed);

        MapUpdate {
            segments: self,
            map,
            segment,
            edits: Vec::new(),
        }
    }

    /// Drains the `edits` that `change` has caused, and adds the changed records of the map to
    /// `out`. Also notes in `out` whether entries have died, and counts the range tombstones there.
    ///
    /// Entries that are deleted from the newest segment also get tombstones, so that the flush
    /// leaves them out. A log that is compacted early thus never reaches an SST file.
    #[cold]
    fn encode_edits(
        &self,
        change: &EntryChange,
        newest_segment: u64,
        edits: &mut Vec<Edit>,
        out: &mut BatchJoiner,
    ) -> Result<()> {
        let group = change.group;
        let states = self.families.handle(STATE_COLUMN_FAMILY)?;
        let mut batch = WriteBatch::default();

        // Adjacent dead extents are joined, so that one range tombstone can cover them.
        let mut dead_extents = Vec::<Extent>::new();
        for edit in edits.drain(..) {
            match edit {
                Edit::Put(extent) => put_extent(&self.families, &mut batch, group, &extent)?,
                Edit::Delete(first) => batch.delete_cf(&states, keys::extent(group, first)),
                Edit::Dead(dead) => match dead_extents.last_mut() {
                    Some(last) if last.is_followed_by(&dead) => last.end = dead.end,
                    _ => dead_extents.push(dead),
                },
            }
        }

        for dead in dead_extents {
            out.deletes_entries = true;
            // An entry that a put has replaced in the newest segment must get no tombstone, because
            // the new entry has the same key.
            if dead.segment == newest_segment && change.op == EntryOp::Delete {
                out.range_deletions += u32::from(dead.len() > POINT_DELETES_MAX);
                self.delete(&mut batch, group, dead.segment, dead.first..dead.end)?;
            }
        }

        out.append(batch.data());
        Ok(())
    }

    /// Adds tombstones for a group's entries in one segment to `batch`.
    pub(crate) fn delete(
        &self,
        batch: &mut WriteBatch,
        group: u64,
        segment: u64,
        indexes: Range<u64>,
    ) -> Result<()> {
        let family = self.families.handle(family_of(group))?;
        let key = |index| keys::entry_in_segment(segment, group, index);

        if indexes.end.saturating_sub(indexes.start) > POINT_DELETES_MAX {
            // End the range just after the last deleted key. If it ended at the key of the next
            // index, the SST file with this tombstone would overlap the file with that entry.
            let end = [&key(indexes.end - 1)[..], &[0]].concat();
            batch.delete_range_cf(&family, key(indexes.start), end);
        } else {
            for index in indexes {
                batch.delete_cf(&family, key(index));
            }
        }
        Ok(())
    }
}

/// The map while a write changes it.
pub(crate) struct MapUpdate<'s> {
    segments: &'s Segments,
    map: MutexGuard<'s, SegmentMap>,
    /// The newest segment.
    segment: u64,
    /// Empty between two changes.
    edits: Vec<Edit>,
}

impl MapUpdate<'_> {
    /// Adds a batch up to the end of `change` to `out`, with the number of the newest segment in
    /// the keys of its entries. Applies the change to the map, and adds the changed records of the
    /// map to `out` too.
    #[inline]
    pub(crate) fn add<'a>(
        &mut self,
        change: &EntryChange,
        cursor: &mut BatchCursor<'a>,
        out: &mut BatchJoiner<'a>,
    ) -> Result<()> {
        let MapUpdate {
            segments,
            map,
            segment,
            edits,
        } = self;
        let group = change.group;

        // Divide the puts into extents. Each full extent enters the map at once, and the last one
        // stays in the builder.
        let mut builder = ExtentBuilder::new(change.indexes.start, *segment);
        out.add_through(cursor, change, *segment, |record| {
            if let Some(full_extent) = builder.push(record) {
                map.insert(group, full_extent, edits);
            }
        });

        match change.op {
            EntryOp::Append { .. } | EntryOp::Put { .. } => {
                map.insert(group, builder.finish(change), edits)
            }
            EntryOp::Delete => map.remove(group, &change.indexes, edits),
            EntryOp::Close => map.close(group, edits),
        }

        // Most appends only extend an open extent, which changes no record of the map.
        if edits.is_empty() {
            return Ok(());
        }
        segments.encode_edits(change, *segment, edits, out)
    }
}
