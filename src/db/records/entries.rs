//! Reads of entries through the segment map, and the load of that map.
//!
//! The key of an entry contains its segment, so a read first looks up the extent in the map, and
//! then reads the keys of that extent from RocksDB. A borrowed database has no segments, and its
//! entries are read directly.
//!
//! An *extent* is a run of consecutive entries of one group in one segment. The last extent of a
//! log can be *open*: appends lengthen it without updating its record, so its end follows from the
//! group's last index.
//!
//! All scans call `visit` with the index and the record of each entry, and end early if it returns
//! `Break` or an error.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rocksdb::DBRawIterator;

use super::{Records, learn_put_tag};
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::families::{ScanLength, scan_options};
use crate::db::options::BLOCK_LEN;
use crate::db::segments::map::{EXTENT_BYTES_MAX, Extent, SegmentMap, Span};
use crate::db::segments::{Layout, Segments, family_of, span_of};
use crate::db::states::{StateRecords, States};
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::keys::{self, Meta};
use crate::format::record::{self, LastIndex};

/// The size from which a read bypasses the block cache. Such a read shares its first and last block
/// with the adjacent reads, which have to fetch them from the file again. That costs at most two
/// extra blocks for a read of eight or more.
const LONG_READ_BYTES: u64 = 8 * BLOCK_LEN as u64;

/// The assumed size of an entry in a borrowed database, where no segment map records sizes.
const GUESSED_ENTRY_BYTES: u64 = 256;

/// The segment number for reads in a borrowed database, whose keys contain none.
const NO_SEGMENT: u64 = 0;

impl Records {
    /// Reads the states and the segment map, and chooses the next segment.
    ///
    /// # Errors
    /// As [`load_map`].
    pub(super) fn load_segments(&self) -> Result<Segments> {
        let families = &self.families;
        let states = self.read_states()?;
        let mut map = load_map(self, &states)?;

        // The next segment must follow all existing ones. SST files can contain dead entries that
        // the map no longer lists, so their keys count too.
        let mut newest = map
            .all()
            .map(|(_, extent)| extent.segment)
            .max()
            .unwrap_or(0);
        for span in families.live_ssts()?.iter().filter_map(span_of) {
            match span {
                Span::Segments(segments) => newest = newest.max(*segments.end()),
                // The keys of group 0 have no segment number. Any of them may be dead, so they
                // raise the upper bound of the dead indexes instead.
                Span::GroupZero(indexes) => {
                    map.group_zero_dead_end = map.group_zero_dead_end.max(indexes.end)
                }
            }
        }

        // No real store reaches such a number, and counting on from it could overflow.
        if newest > u64::MAX / 2 {
            return Err(Error::corruption(
                CorruptionKind::Database,
                families.path().display().to_string(),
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
            group_zero_tag: tag(0)?,
            // All other groups share one family, so group 1 stands for any of them.
            segment_tag: tag(1)?,
        })
    }

    /// Returns the column family and the key of an entry. A borrowed database ignores `segment`.
    fn family_and_key(&self, segment: u64, group: u64, index: u64) -> (&str, Vec<u8>) {
        if self.families.is_borrowed() {
            (&self.families.raft_family, keys::entry(group, index))
        } else {
            let key = keys::entry_in_segment(segment, group, index);
            (family_of(group), key)
        }
    }

    /// Returns the record of an entry, or `None` if the group has no live entry at `index`.
    pub(crate) fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        let segments = match &self.layout {
            Layout::Own(segments) => segments,
            Layout::Borrowed => return self.record(&keys::entry_buf(group, index)),
        };

        // Keep a move from taking the entry to another segment between the lookup and the read.
        let _not_moving = segments.moving.read();
        let indexes = index..index.saturating_add(1);
        let Some(extent) = segments.map.lock().locate(group, indexes.clone()) else {
            return Ok(None);
        };

        let (family, key) = self.family_and_key(extent.segment, group, index);
        self.get_in(family, &key)
            .map_err(|e| name_unreadable_entries(e, group, indexes))
    }

    /// Visits the entries of a group with their indexes, until an entry is missing or `visit`
    /// breaks. `bytes_max` does not limit the scan: it says after about how many bytes `visit` will
    /// break, which decides on the use of the block cache.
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
        let cache_use_for = |stored_bytes: u64| match caching {
            Caching::ShortReads if stored_bytes.min(bytes_max) < LONG_READ_BYTES => CacheUse::Fill,
            Caching::ShortReads | Caching::Never => CacheUse::Bypass,
        };

        let scanned = match &self.layout {
            Layout::Own(segments) => {
                self.scan_extents(segments, group, indexes, cache_use_for, visit_next)
            }
            Layout::Borrowed => {
                let count = indexes.end.saturating_sub(indexes.start);
                let cache_use = cache_use_for(count.saturating_mul(GUESSED_ENTRY_BYTES));
                EntryIterator::new(self, group, NO_SEGMENT, indexes, cache_use)?.visit(visit_next)
            }
        };
        scanned.map(drop)
    }

    /// Visits the stored entries within `indexes`, and returns `Break` once `visit` has. Unlike
    /// `scan_entries`, this continues after a missing entry, and also finds entries beyond the
    /// group's last index.
    pub(crate) fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let Layout::Own(segments) = &self.layout else {
            let entries = EntryIterator::new(self, group, NO_SEGMENT, indexes, CacheUse::Bypass)?;
            return entries.visit(visit);
        };

        let cache_use_for = CacheUse::for_single_pass;
        let flow =
            self.scan_extents(segments, group, indexes.clone(), cache_use_for, &mut visit)?;

        let Some(last) = segments.map.lock().extents(group).last().copied() else {
            return Ok(flow);
        };
        if flow.is_break() || !last.is_open || !indexes.contains(&last.end) {
            return Ok(flow);
        }

        // Also visit the first key after the open extent. Such a key exists only if the last index
        // is wrong and `load_map` could not read the key. This seek is usually cheap, because
        // `load_map` has cached the block.
        let later_indexes = last.end..indexes.end;
        let later_entries =
            EntryIterator::new(self, group, last.segment, later_indexes, CacheUse::Fill)?;
        let mut visit_result = Ok(flow);
        let scan_result = later_entries.visit(|index, value| {
            visit_result = visit(index, value);
            Ok(ControlFlow::Break(()))
        });

        match scan_result {
            Err(e) if !e.is_corruption() => Err(e),
            // Ignore a corrupt block after the end of this log: it belongs to another group.
            _ => visit_result,
        }
    }

    /// Visits the live entries within `indexes`, with an iterator for each run of entries in one
    /// segment. `cache_use_for` receives the size of each run. Returns `Break` if `visit` has ended
    /// the scan.
    fn scan_extents(
        &self,
        segments: &Segments,
        group: u64,
        mut indexes: Range<u64>,
        cache_use_for: impl Fn(u64) -> CacheUse,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        while !indexes.is_empty() {
            // A move must not come between the lookup and the creation of the iterator. It could
            // take the entries to another segment and let the old SST file be dropped.
            let not_moving = segments.moving.read();
            let Some(extent) = segments.map.lock().locate(group, indexes.clone()) else {
                break;
            };
            let run = extent.first..extent.end;
            let cache_use = cache_use_for(extent.bytes);
            let entries = EntryIterator::new(self, group, extent.segment, run, cache_use)?;
            drop(not_moving);

            if entries.visit(&mut visit)?.is_break() {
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
    /// Reads below [`LONG_READ_BYTES`] fill the cache, because the next read for a follower begins
    /// in the block in which the previous read has ended.
    ShortReads,
    /// No read fills the cache. The scrub needs this, or its next pass would check the cached block
    /// instead of the disk.
    Never,
}

/// Whether one read adds its blocks to the block cache.
#[derive(Clone, Copy, PartialEq)]
enum CacheUse {
    Fill,
    Bypass,
    /// Bypasses the cache, and fetches this many bytes from the file at once.
    Prefetch {
        bytes: u64,
    },
}

impl CacheUse {
    /// Returns the cache use for an extent of this size that is read only once, as by an open or a
    /// move. Only short extents are cached, because their blocks also hold the entries of other
    /// groups.
    fn for_single_pass(stored_bytes: u64) -> CacheUse {
        if stored_bytes < 2 * BLOCK_LEN as u64 {
            CacheUse::Fill
        } else {
            let bytes = stored_bytes.min(EXTENT_BYTES_MAX);
            CacheUse::Prefetch { bytes }
        }
    }
}

/// An iterator over the stored entries of one group in one segment, whether they are live or not.
struct EntryIterator<'a> {
    records: &'a Records,
    iterator: DBRawIterator<'a>,
    group: u64,
    segment: u64,
    /// The indexes that have not been visited yet.
    indexes: Range<u64>,
}

impl<'a> EntryIterator<'a> {
    /// Creates an iterator over the entries of `group` at `indexes`. It keeps the present SST files
    /// readable, but reads nothing before [`visit`](Self::visit).
    fn new(
        records: &'a Records,
        group: u64,
        segment: u64,
        indexes: Range<u64>,
        cache_use: CacheUse,
    ) -> Result<Self> {
        // Without a prefetch, the kernel's readahead grows with the length of the read. That suits
        // a caller that can stop at any entry.
        let mut options = scan_options(ScanLength::Short);
        match cache_use {
            CacheUse::Fill => options.fill_cache(true),
            CacheUse::Bypass => {}
            CacheUse::Prefetch { bytes } => options.set_readahead_size(bytes as usize),
        }

        let (family, end) = records.family_and_key(segment, group, indexes.end);
        options.set_iterate_upper_bound(end);

        let handle = records.families.handle(family)?;
        let iterator = records.families.rocks.raw_iterator_cf_opt(&handle, options);
        Ok(EntryIterator {
            records,
            iterator,
            group,
            segment,
            indexes,
        })
    }

    /// Calls `visit` with the index and the record of each entry, and returns `Break` if `visit`
    /// has ended the scan. Missing entries are skipped, but a malformed key is corruption.
    fn visit(
        mut self,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let records = self.records;
        let (family, first_key) =
            records.family_and_key(self.segment, self.group, self.indexes.start);
        self.iterator.seek(&first_key);

        while let Some((key, value)) = self.iterator.item() {
            // The keys of a group's entries have the same length, and end with the index.
            let index = match key.last_chunk().map(|bytes| u64::from_be_bytes(*bytes)) {
                Some(index) if key.len() == first_key.len() && self.indexes.contains(&index) => {
                    index
                }
                _ => {
                    return Err(Error::corruption(
                        CorruptionKind::Entry,
                        keys::display(key),
                        "the key of an entry",
                        "another key",
                    ));
                }
            };

            let flow = visit(index, value)?;
            self.indexes.start = index + 1;
            // Do not advance past the last requested entry. That could read a block of another
            // group, whose corruption must not fail this read.
            if flow.is_break() || self.indexes.is_empty() {
                return Ok(flow);
            }
            self.iterator.next();
        }

        if let Err(e) = self.iterator.status() {
            let error = records.health.read_failed(family, e);
            return Err(name_unreadable_entries(error, self.group, self.indexes));
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the records of an extent in a sealed segment, even if they are no longer live.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::Rocks`]: an entry is missing or unreadable.
pub(crate) fn read_extent(records: &Records, group: u64, extent: &Extent) -> Result<Vec<Vec<u8>>> {
    let indexes = extent.first..extent.end;
    let cache_use = CacheUse::for_single_pass(extent.bytes);
    let entries = EntryIterator::new(records, group, extent.segment, indexes, cache_use)?;

    let mut rows = Vec::new();
    let _flow = entries.visit(|_, record| {
        rows.push(record.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;

    if rows.len() as u64 != extent.len() {
        return Err(Error::corruption(
            CorruptionKind::Entry,
            keys::display(&keys::entry(group, extent.first)),
            format!("{} entries", extent.len()),
            rows.len().to_string(),
        ));
    }
    Ok(rows)
}

/// Adds the group and the indexes of the unreadable entries to the message of a corruption error.
/// Returns other errors unchanged.
fn name_unreadable_entries(mut error: Error, group: u64, indexes: Range<u64>) -> Error {
    if let Error(Reason::Corruption { expected, .. }) = &mut error {
        *expected = format!("{expected} with the entries {indexes:?} of group {group}");
    }
    error
}

/// Reads the segment map from its records. `states` supplies the last indexes, at which the open
/// extents end.
///
/// # Errors
/// [`Reason::Corruption`], [`Reason::Rocks`]: a record of the map is corrupt or unreadable. The map
/// is never guessed.
pub(super) fn load_map(records: &Records, states: &StateRecords) -> Result<SegmentMap> {
    let mut map = SegmentMap::default();
    let load_extent = |key: &[u8], value: &[u8]| {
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
            let end = end_of_open_extent(records, states, group, &extent)?;
            extent = extent.resized(first..end);
        }

        if !map.load(group, extent) {
            return Err(invalid());
        }
        Ok(ControlFlow::Continue(()))
    };

    let _ = records.scan_in(
        STATE_COLUMN_FAMILY,
        scan_options(ScanLength::Long),
        keys::EXTENTS.start,
        Some(keys::EXTENTS.end),
        load_extent,
    )?;
    Ok(map)
}

/// Returns the real end of an open extent, whose record may predate the last appends.
///
/// The extent ends with the last index of its group, or with its last key if that is later. Entries
/// after a wrong last index are thus live: they are not dropped, and the open of their group
/// reports them.
fn end_of_open_extent(
    records: &Records,
    states: &StateRecords,
    group: u64,
    extent: &Extent,
) -> Result<u64> {
    let last_index_record = states
        .get(group, Meta::LastIndex)
        .and_then(|bytes| record::decode_meta::<LastIndex>(group, bytes).ok());
    let mut end = extent.end;
    if let Some(record) = &last_index_record {
        end = end.max(record.last_index.saturating_add(1));
    }

    let later_entries = EntryIterator::new(
        records,
        group,
        extent.segment,
        end..u64::MAX,
        CacheUse::Fill,
    )?;
    let scan_result = later_entries.visit(|index, _| {
        end = index + 1;
        Ok(ControlFlow::Continue(()))
    });

    match scan_result {
        Err(e) if last_index_record.is_none() => Err(e),
        // If the last index is known, ignore an error: one unreadable block must not prevent the
        // open of the whole store. The open of the group retries this read.
        _ => Ok(end),
    }
}
