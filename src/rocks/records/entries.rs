//! Reads of entries through the segment map, and the load of that map.

use std::borrow::Borrow;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rocksdb::DBRawIterator;

use super::{Records, learn_put_tag};
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::keys::{self, Meta};
use crate::format::record::{self, LastIndex};
use crate::format::write_batch::EncodedBatch;
use crate::rocks::families::scan_options;
use crate::rocks::options::BLOCK_LEN;
use crate::rocks::segments::map::{Extent, SegmentMap, Span};
use crate::rocks::segments::{Segments, family_of, span_of};
use crate::rocks::states::{StateRecords, States};
use crate::rocks::wal::Writer;

/// The size from which a read bypasses the block cache. The reads before and after it then fetch
/// its first and its last block again, which adds at most a quarter.
const LONG_READ_BYTES: u64 = 8 * BLOCK_LEN as u64;

/// The assumed size of an entry in a caller's database, where no segment map records sizes.
const GUESSED_ENTRY_BYTES: u64 = 256;

impl Records {
    /// Reads the states and the segment map, and chooses the next segment.
    ///
    /// # Errors
    /// As [`load_map`].
    pub(super) fn load_segments(&self) -> Result<Segments> {
        let (families, states) = (&self.families, self.read_states()?);
        let mut map = load_map(self, &states)?;
        let mut newest = map
            .all()
            .map(|(_, extent)| extent.segment)
            .max()
            .unwrap_or(0);
        for span in families.live_ssts()?.iter().filter_map(span_of) {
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
        let first = newest + 1;
        let tag = |group| learn_put_tag(&families.rocks, family_of(group));
        Ok(Segments {
            families: Arc::clone(families),
            states: States {
                put_tag: learn_put_tag(&families.rocks, STATE_COLUMN_FAMILY)?,
                loaded: Mutex::new(states),
            },
            map: Mutex::new(map),
            moving: RwLock::default(),
            first,
            latest: first.into(),
            tags: (tag(0)?, tag(1)?),
        })
    }

    /// Writes all `batches` as [`Writer::write`] does.
    pub(in crate::rocks) fn write(
        &self,
        writer: &mut Writer<'_>,
        batches: &[impl Borrow<EncodedBatch>],
    ) -> Result<()> {
        let written = writer.write(batches, self.segments.as_ref());
        if let (Err(e), Some(segments)) = (&written, &self.segments)
            && !matches!(e, Error(Reason::Poisoned { .. }))
            && let Ok(map) = self
                .read_states()
                .and_then(|states| load_map(self, &states))
        {
            // The map may be ahead of RocksDB, and a poisoned store is still read.
            *segments.map.lock() = map;
        }
        written
    }

    /// Returns the column family and the key of an entry. A borrowed database ignores `segment`.
    fn place(&self, segment: u64, group: u64, index: u64) -> (&str, Vec<u8>) {
        match self.families.is_borrowed() {
            false => (
                family_of(group),
                keys::entry_in_segment(segment, group, index),
            ),
            true => (&self.families.log, keys::entry(group, index)),
        }
    }

    /// Returns the record of an entry.
    pub(crate) fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        let Some(segments) = &self.segments else {
            return self.record(&keys::entry_buf(group, index));
        };
        let (_not_moving, indexes) = (segments.moving.read(), index..index.saturating_add(1));
        let Some(extent) = segments.map.lock().locate(group, indexes.clone()) else {
            return Ok(None);
        };
        let (family, key) = self.place(extent.segment, group, index);
        self.get_in(family, &key)
            .map_err(|e| naming(e, group, indexes))
    }

    /// Visits the entries of a group with their indexes, until one is missing or `visit` breaks,
    /// which it does after about `bytes_max` bytes.
    pub(crate) fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        bytes_max: u64,
        caching: Caching,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let mut expected = indexes.clone();
        let visit_next = |index: u64, value: &[u8]| {
            if expected.next() != Some(index) {
                return Ok(ControlFlow::Break(()));
            }
            visit(index, value)
        };
        let read_of = |stored_bytes: u64| match caching {
            Caching::ShortReads if stored_bytes.min(bytes_max) < LONG_READ_BYTES => Read::Cached,
            Caching::ShortReads | Caching::Never => Read::Uncached,
        };
        let scanned = match &self.segments {
            Some(segments) => self.scan_extents(segments, group, indexes, read_of, visit_next),
            None => {
                let count = indexes.end.saturating_sub(indexes.start);
                let read = read_of(count.saturating_mul(GUESSED_ENTRY_BYTES));
                Rows::new(self, group, 0, indexes, read)?.visit(visit_next)
            }
        };
        scanned.map(drop)
    }

    /// Visits the entries within `indexes` until `visit` breaks, also those after a gap or after
    /// the last index.
    pub(crate) fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let Some(segments) = &self.segments else {
            let rows = Rows::new(self, group, 0, indexes, Read::Uncached)?;
            return rows.visit(visit).map(drop);
        };
        let flow = self.scan_extents(segments, group, indexes.clone(), Read::once, &mut visit)?;
        let last = segments.map.lock().extents(group).last().copied();
        let open = last.filter(|last| last.is_open && indexes.contains(&last.end));
        let Some(open) = open.filter(|_| flow.is_continue()) else {
            return Ok(());
        };
        // A key follows the open extent only if the last index is wrong and `load_map` could not
        // read the key. This seek is usually cheap, because `load_map` has cached the block.
        let later = Rows::new(
            self,
            group,
            open.segment,
            open.end..indexes.end,
            Read::Cached,
        )?;
        let mut visited = Ok(());
        let scanned = later.visit(|index, value| {
            visited = visit(index, value).map(drop);
            Ok(ControlFlow::Break(()))
        });
        match scanned {
            Err(e) if !e.is_corruption() => Err(e),
            // A corrupt block after the log belongs to another group.
            _ => visited,
        }
    }

    fn scan_extents(
        &self,
        segments: &Segments,
        group: u64,
        mut indexes: Range<u64>,
        read_of: impl Fn(u64) -> Read,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        while !indexes.is_empty() {
            let not_moving = segments.moving.read();
            let Some(extent) = segments.map.lock().locate(group, indexes.clone()) else {
                break;
            };
            let (part, read) = (extent.first..extent.end, read_of(extent.bytes));
            let rows = Rows::new(self, group, extent.segment, part, read)?;
            drop(not_moving);
            if rows.visit(&mut visit)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            indexes.start = extent.end;
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Which reads add their blocks to the block cache.
#[derive(Clone, Copy)]
pub(crate) enum Caching {
    /// The next read of a follower's entries begins in the block in which the last one has ended.
    ShortReads,
    /// For the scrub, which would not read a cached block from the disk the next time.
    Never,
}

/// Whether one read adds its blocks to the block cache.
#[derive(Clone, Copy, PartialEq)]
enum Read {
    Cached,
    Uncached,
}

impl Read {
    /// Returns the read for an open or a move, which pass once over entries of this size. It caches
    /// only short extents, whose blocks also hold the entries of other groups.
    fn once(stored_bytes: u64) -> Read {
        if stored_bytes < 2 * BLOCK_LEN as u64 {
            return Read::Cached;
        }
        Read::Uncached
    }
}

/// The keys of one group in one segment, live or not.
struct Rows<'a> {
    records: &'a Records,
    iterator: DBRawIterator<'a>,
    group: u64,
    segment: u64,
    indexes: Range<u64>,
}

impl<'a> Rows<'a> {
    fn new(
        records: &'a Records,
        group: u64,
        segment: u64,
        indexes: Range<u64>,
        read: Read,
    ) -> Result<Self> {
        // No fixed readahead, because the caller can stop at any entry. RocksDB's own grows with
        // the read.
        let mut options = scan_options(0);
        options.fill_cache(read == Read::Cached);
        let (family, end) = records.place(segment, group, indexes.end);
        options.set_iterate_upper_bound(end);
        let handle = records.families.handle(family)?;
        let iterator = records.families.rocks.raw_iterator_cf_opt(&handle, options);
        Ok(Rows {
            records,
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
        let records = self.records;
        let (family, first) = records.place(self.segment, self.group, self.indexes.start);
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
        let failed = |e| records.health.read_failed(family, e);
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
pub(in crate::rocks) fn read_extent(
    records: &Records,
    group: u64,
    extent: &Extent,
) -> Result<Vec<Vec<u8>>> {
    let mut rows = Vec::new();
    let keep = |_, record: &[u8]| {
        rows.push(record.to_vec());
        Ok(ControlFlow::Continue(()))
    };
    Rows::new(
        records,
        group,
        extent.segment,
        extent.first..extent.end,
        Read::once(extent.bytes),
    )?
    .visit(keep)
    .map(drop)?;
    if rows.len() as u64 != extent.len() {
        let (key, expected) = (
            keys::display(&keys::entry(group, extent.first)),
            format!("{} entries", extent.len()),
        );
        return Err(Error::corruption(
            CorruptionKind::Entry,
            key,
            expected,
            rows.len().to_string(),
        ));
    }
    Ok(rows)
}

/// Adds the entries that cannot be read to the error of a corrupt SST file.
fn naming(mut error: Error, group: u64, indexes: Range<u64>) -> Error {
    if let Error(Reason::Corruption { expected, .. }) = &mut error {
        *expected = format!("{expected} with the entries {indexes:?} of group {group}");
    }
    error
}

/// Reads the segment map. An open extent ends with the last index of its group, or with its last
/// key if that is later. Entries after a wrong last index are thus live: they are not dropped, and
/// the open of their group reports them.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::Rocks`]: a record of the map is corrupt or unreadable. The map
/// is never guessed.
fn load_map(records: &Records, states: &StateRecords) -> Result<SegmentMap> {
    let (mut map, all) = (SegmentMap::default(), keys::EXTENTS);
    records.scan_in(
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
                let last = states.get(group, Meta::LastIndex);
                let last = last.and_then(|of| record::decode_meta::<LastIndex>(group, of).ok());
                let mut end = extent.end.max(
                    last.as_ref()
                        .map_or(0, |last| last.last_index.saturating_add(1)),
                );
                let later = Rows::new(records, group, extent.segment, end..u64::MAX, Read::Cached)?;
                let scanned = later.visit(|index, _| {
                    end = index + 1;
                    Ok(ControlFlow::Continue(()))
                });
                // One unreadable block must not refuse the whole store. The open of the group
                // repeats this read.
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
