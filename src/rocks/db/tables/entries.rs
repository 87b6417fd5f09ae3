//! Reads of entries through the segment map, and the load of that map.

use std::borrow::Borrow;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rocksdb::{DBRawIterator, WriteBatch};

use super::{Tables, learn_put_tag};
use crate::config::{GROUP_ZERO_COLUMN_FAMILY, SEGMENT_COLUMN_FAMILY, STATE_COLUMN_FAMILY};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::keys::{self, Meta};
use crate::format::record::{self, FirstIndex, LastIndex, MetaRecord};
use crate::format::write_batch::{BatchEncoder, EncodedBatch};
use crate::rocks::db::families::scan_options;
use crate::rocks::db::segments::{Segments, family_of, put_extent, span_of};
use crate::rocks::db::wal::Writer;
use crate::rocks::options::BLOCK_LEN;
use crate::rocks::segments::map::{Extent, SegmentMap, Span, UNSEGMENTED};

impl Tables {
    /// Loads the segments if the store has some. Without a readable format record, as tools may find a store, they are
    /// in use unless their map is empty.
    pub(in crate::rocks::db) fn find_segments(&mut self) -> Result<()> {
        if self.states.is_none() {
            return Ok(());
        }
        self.segments = match self.format() {
            Ok(Some(format)) => format.has_segments.then(|| load(self)).transpose()?,
            _ if self.families.handle(SEGMENT_COLUMN_FAMILY).is_err() => None,
            _ => Some(load(self)?).filter(|found| found.map.lock().groups().next().is_some()),
        };
        Ok(())
    }

    /// Writes all `batches` as [`Writer::write`] does.
    pub(in crate::rocks::db) fn write(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
    ) -> Result<()> {
        let written = writer.write(batches, self.states.as_ref(), self.segments.as_ref());
        if let (Err(e), Some(segments)) = (&written, &self.segments)
            && !matches!(e, Error(Reason::Poisoned { .. }))
            && let Ok(map) = load_map(self)
        {
            // The map may be ahead of RocksDB, and a poisoned store is still read.
            *segments.map.lock() = map;
        }
        written
    }

    pub(super) fn entries(&self) -> Option<Entries<'_>> {
        self.segments.as_ref().map(|segments| Entries {
            tables: self,
            segments,
            caches: false,
        })
    }

    /// Returns the entries in segments that can lie in `[low, high)` after `changes`.
    pub(super) fn entries_within(
        &self,
        changes: &BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Vec<(u64, Range<u64>)> {
        self.entries().map_or_else(Vec::new, |entries| {
            entries.within(low, Some(high), changes.groups())
        })
    }
}

/// A reader of the entries in segments.
#[derive(Clone, Copy)]
pub(super) struct Entries<'a> {
    tables: &'a Tables,
    segments: &'a Segments,
    /// Whether short reads are cached. The scrub would not read such a block from the disk.
    caches: bool,
}

impl Entries<'_> {
    pub(super) fn get(self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        let _not_moving = self.segments.moving.read();
        let found = self
            .segments
            .map
            .lock()
            .locate(group, index..index.saturating_add(1));
        let Some(Extent { segment, .. }) = found else {
            return Ok(None);
        };
        let value = self.tables.get_in(
            family_of(group, segment),
            &keys::entry_in_segment(segment, group, index),
        );
        value.map_err(|e| naming(e, group, index..index + 1))
    }

    /// Visits the stored entries within `indexes` until `visit` breaks.
    pub(super) fn scan(
        self,
        group: u64,
        mut indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        loop {
            let not_moving = self.segments.moving.read();
            let Some(extent) = self.segments.map.lock().locate(group, indexes.clone()) else {
                return Ok(ControlFlow::Continue(()));
            };
            let rows = Rows::new(
                self.tables,
                group,
                extent.segment,
                extent.first..extent.end,
                self.caches && is_short(&extent),
            )?;
            drop(not_moving);
            if rows.visit(&mut visit)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            indexes.start = extent.end;
        }
    }

    /// Visits the raft records in `[low, high)`, with the keys that entries have outside the segments.
    pub(super) fn scan_with_records(
        self,
        low: &[u8],
        high: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let (mut from, mut flow) = (low.to_vec(), ControlFlow::Continue(()));
        for (group, indexes) in self.within(low, high, []) {
            let mut key = keys::entry(group, indexes.start);
            self.tables
                .scan_unsegmented(&from, Some(&key), 0, |key, value| {
                    flow = visit(key, value)?;
                    Ok(flow)
                })?;
            let mut visit_entry = |index, value: &[u8]| {
                keys::set_index(&mut key, index);
                visit(&key, value)
            };
            if flow.is_break()
                || (Entries {
                    caches: true,
                    ..self
                })
                .scan(group, indexes.clone(), &mut visit_entry)?
                .is_break()
                || self
                    .scan_past_the_end(group, indexes, visit_entry)?
                    .is_break()
            {
                return Ok(());
            }
            from = keys::entries_end(group);
        }
        self.tables.scan_unsegmented(&from, high, 0, visit)
    }

    /// Visits the first key after the open extent of a group. There is one only if the last index is wrong and
    /// [`load_map`] could not read the key. This seek is usually cheap, because `load_map` has cached the block.
    fn scan_past_the_end(
        self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let last = self.segments.map.lock().extents(group).last().copied();
        let Some(open) = last.filter(|last| last.is_open && indexes.contains(&last.end)) else {
            return Ok(ControlFlow::Continue(()));
        };
        let mut visited = Ok(ControlFlow::Continue(()));
        let scanned = Rows::new(
            self.tables,
            group,
            open.segment,
            open.end..indexes.end,
            true,
        )?
        .visit(|index, value| {
            visited = visit(index, value);
            Ok(ControlFlow::Break(()))
        });
        match scanned {
            Err(e) if !e.is_corruption() => Err(e),
            // A corrupt block after the log belongs to another group.
            _ => visited,
        }
    }

    /// Returns the groups and indexes of the entries that can lie in `[low, high)`, in the order of their keys. The map
    /// does not know the `new` groups yet.
    fn within(
        self,
        low: &[u8],
        high: Option<&[u8]>,
        new: impl IntoIterator<Item = u64>,
    ) -> Vec<(u64, Range<u64>)> {
        let mut groups: Vec<u64> = match high.and_then(|high| keys::only_group_in(low, high)) {
            Some(group) => vec![group],
            None => self.segments.map.lock().groups().chain(new).collect(),
        };
        // Group 0 comes last.
        groups.sort_unstable_by_key(|group| group.wrapping_sub(1));
        groups.dedup();
        let end = |group| high.map_or(u64::MAX, |high| keys::first_index_from(group, high));
        let ranges = groups
            .into_iter()
            .map(|group| (group, keys::first_index_from(group, low)..end(group)));
        ranges.filter(|(_, indexes)| !indexes.is_empty()).collect()
    }
}

/// Returns whether an extent is shorter than a block.
fn is_short(extent: &Extent) -> bool {
    extent.segment != UNSEGMENTED && extent.bytes < BLOCK_LEN as u64
}

/// The keys of one group in one segment, live or not.
struct Rows<'a> {
    tables: &'a Tables,
    iterator: DBRawIterator<'a>,
    group: u64,
    segment: u64,
    indexes: Range<u64>,
}

impl<'a> Rows<'a> {
    /// The blocks of a short read are cached, because other groups share them.
    fn new(
        tables: &'a Tables,
        group: u64,
        segment: u64,
        indexes: Range<u64>,
        is_short: bool,
    ) -> Result<Self> {
        let mut options = scan_options(if is_short {
            0
        } else {
            indexes.end - indexes.start
        });
        options.fill_cache(is_short);
        options.set_iterate_upper_bound(keys::entry_in_segment(segment, group, indexes.end));
        let handle = tables.families.handle(family_of(group, segment))?;
        let iterator = tables.families.rocks.raw_iterator_cf_opt(&handle, options);
        Ok(Rows {
            tables,
            iterator,
            group,
            segment,
            indexes,
        })
    }

    fn visit(
        mut self,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let first = keys::entry_in_segment(self.segment, self.group, self.indexes.start);
        self.iterator.seek(&first);
        while let Some((key, value)) = self.iterator.item() {
            let index = key.last_chunk().map(|index| u64::from_be_bytes(*index));
            let Some(index) =
                index.filter(|index| key.len() == first.len() && self.indexes.contains(index))
            else {
                let key = keys::display(key);
                return Err(Error::corruption(
                    CorruptionKind::Entry,
                    key,
                    "the key of an entry",
                    "another key",
                ));
            };
            let flow = visit(index, value)?;
            self.indexes.start = index + 1;
            // The next block may be corrupt, and belong to another group.
            if flow.is_break() || self.indexes.is_empty() {
                return Ok(flow);
            }
            self.iterator.next();
        }
        let failed = |e| {
            self.tables
                .health
                .read_failed(family_of(self.group, self.segment), e)
        };
        let status = self.iterator.status().map_err(failed);
        status
            .map(ControlFlow::Continue)
            .map_err(|e| naming(e, self.group, self.indexes))
    }
}

/// Returns the records of an extent in a sealed segment, even if they are no longer live.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::Rocks`]: one is missing or unreadable.
pub(in crate::rocks::db) fn read_extent(
    tables: &Tables,
    group: u64,
    extent: &Extent,
) -> Result<Vec<Vec<u8>>> {
    let mut records = Vec::new();
    let keep = |_, record: &[u8]| {
        records.push(record.to_vec());
        Ok(ControlFlow::Continue(()))
    };
    Rows::new(
        tables,
        group,
        extent.segment,
        extent.first..extent.end,
        is_short(extent),
    )?
    .visit(keep)
    .map(drop)?;
    if records.len() as u64 != extent.len() {
        let (key, expected) = (
            keys::display(&keys::entry(group, extent.first)),
            format!("{} entries", extent.len()),
        );
        return Err(Error::corruption(
            CorruptionKind::Entry,
            key,
            expected,
            records.len().to_string(),
        ));
    }
    Ok(records)
}

/// Adds the entries that cannot be read to the error of a corrupt table.
fn naming(mut error: Error, group: u64, indexes: Range<u64>) -> Error {
    if let Error(Reason::Corruption { expected, .. }) = &mut error {
        *expected = format!("{expected} with the entries {indexes:?} of group {group}");
    }
    error
}

/// Reads the segment map and chooses the next segment.
///
/// # Errors
/// [`Reason::InvalidArgument`]: a family is not open. Otherwise as [`load_map`].
fn load(tables: &Tables) -> Result<Segments> {
    let families = &tables.families;
    families.handle(GROUP_ZERO_COLUMN_FAMILY)?;
    families.handle(SEGMENT_COLUMN_FAMILY)?;
    let mut map = load_map(tables)?;
    let mut newest = map
        .all()
        .map(|(_, extent)| extent.segment)
        .max()
        .unwrap_or(UNSEGMENTED);
    for span in families.tables()?.iter().filter_map(span_of) {
        match span {
            Span::Segments(segments) => newest = newest.max(*segments.end()),
            Span::GroupZero(indexes) => map.zero_dead_end = map.zero_dead_end.max(indexes.end),
        }
    }
    if newest > u64::MAX / 2 {
        let (kind, key) = (
            CorruptionKind::Database,
            families.path().display().to_string(),
        );
        return Err(Error::corruption(
            kind,
            key,
            "a lower segment",
            format!("segment {newest}"),
        ));
    }
    let first = if families.is_borrowed() {
        UNSEGMENTED
    } else {
        newest + 1
    };
    let tag = |group| learn_put_tag(&families.rocks, family_of(group, first));
    Ok(Segments {
        families: Arc::clone(families),
        map: Mutex::new(map),
        moving: RwLock::default(),
        first,
        latest: first.into(),
        tags: (tag(0)?, tag(1)?),
    })
}

/// Reads the segment map. An open extent ends with the last index of its group, or with its last key if that is later.
/// Entries after a wrong last index are thus live: they are not dropped, and the open of their group reports them.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::Rocks`]: a record of the map is corrupt or unreadable. The map is never guessed.
fn load_map(tables: &Tables) -> Result<SegmentMap> {
    let (mut map, states, all) = (SegmentMap::default(), tables.read_states()?, keys::EXTENTS);
    tables.scan_in(
        STATE_COLUMN_FAMILY,
        scan_options(u64::MAX),
        all.start,
        Some(all.end),
        |key, value| {
            let kind = CorruptionKind::Database;
            let invalid = || {
                Error::corruption(
                    kind,
                    keys::display(key),
                    "the next extent of a log",
                    "another record",
                )
            };
            let (group, first) = keys::parse_extent(key).ok_or_else(invalid)?;
            let record = record::decode_extent(group, first, value);
            let record = record.map_err(|corruption| corruption.at(kind, keys::display(key)))?;
            let mut extent = Extent::of_record(first, &record).ok_or_else(invalid)?;
            if extent.is_open {
                let last = decode::<LastIndex>(group, states.get(group, Meta::LastIndex));
                let mut end = extent.end.max(
                    last.as_ref()
                        .map_or(0, |last| last.last_index.saturating_add(1)),
                );
                let later = Rows::new(tables, group, extent.segment, end..u64::MAX, true)?;
                let scanned = later.visit(|index, _| {
                    end = index + 1;
                    Ok(ControlFlow::Continue(()))
                });
                // One unreadable block must not refuse the whole store. The open of the group repeats this read.
                if last.is_none() {
                    scanned.map(drop)?;
                }
                extent = extent.resized(first..end);
            }
            map.load(group, extent)
                .then_some(ControlFlow::Continue(()))
                .ok_or_else(invalid)
        },
    )?;
    Ok(map)
}

fn decode<R: MetaRecord>(group: u64, bytes: Option<&Vec<u8>>) -> Option<R> {
    record::decode_meta(group, bytes?).ok()
}

/// Returns the first segment map of a store, which has all entries outside the segments. Returns `None` if the bounds
/// of a log are corrupt.
pub(in crate::rocks::db) fn first_map(tables: &Tables) -> Result<Option<WriteBatch>> {
    let mut batch = WriteBatch::default();
    for group in tables.groups_with_any_record()? {
        let get = |meta| tables.get(&keys::meta(group, meta));
        let first = decode::<FirstIndex>(group, get(Meta::FirstIndex)?.as_ref());
        let last = decode::<LastIndex>(group, get(Meta::LastIndex)?.as_ref());
        let bounds = first
            .zip(last)
            .map(|(first, last)| (first.first_index, last.last_index.saturating_add(1)));
        let Some((first, end)) = bounds.filter(|(first, end)| first <= end) else {
            return Ok(None);
        };
        if first < end {
            // The size of these entries is measured when it is needed.
            let extent = Extent {
                first,
                end,
                segment: UNSEGMENTED,
                bytes: 1,
                is_open: true,
            };
            put_extent(&tables.families, &mut batch, group, &extent)?;
        }
    }
    Ok(Some(batch))
}
