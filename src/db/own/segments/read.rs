//! Reads of entries through the segment map.
//!
//! The key of an entry contains its segment, so a read first looks up the extent in the map, and
//! then reads the keys of that extent from RocksDB.
//!
//! An *extent* is a run of consecutive entries of one group in one segment. The last extent of a
//! log can be *open*: appends lengthen it without updating its record, so its end follows from the
//! group's last index.
//!
//! All scans call `visit` with the index and the record of each entry, and end early if it returns
//! `Break` or an error.

use std::ops::{ControlFlow, Range};

use super::map::{EXTENT_BYTES_MAX, Extent};
use super::{Segments, family_of};
use crate::db::records::entries::{CacheUse, EntryIterator, name_unreadable_entries};
use crate::db::records::raw::RawRecords;
use crate::db::rocks::options::BLOCK_LEN;
use crate::error::{CorruptionKind, Error, Result};
use crate::format::keys;

/// Returns an iterator over the stored entries of a group in one segment, whether they are live or
/// not.
pub(crate) fn entries_in(
    raw: &RawRecords,
    group: u64,
    segment: u64,
    indexes: Range<u64>,
    cache_use: CacheUse,
) -> Result<EntryIterator<'_>> {
    let key_of = |index| keys::entry_in_segment(segment, group, index);
    EntryIterator::new(raw, family_of(group), key_of, group, indexes, cache_use)
}

/// Returns the cache use for an extent of this size that is read only once, as by an open or a
/// move. Only short extents are cached, because their blocks also hold the entries of other
/// groups.
fn cache_use_for_single_pass(stored_bytes: u64) -> CacheUse {
    if stored_bytes < 2 * BLOCK_LEN as u64 {
        CacheUse::Fill
    } else {
        let bytes = stored_bytes.min(EXTENT_BYTES_MAX);
        CacheUse::Prefetch { bytes }
    }
}

impl Segments {
    /// Returns the record of an entry, or `None` if the group has no live entry at `index`.
    pub(crate) fn read_entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        // Keep a move from taking the entry to another segment between the lookup and the read.
        let _not_moving = self.moving.read();
        let indexes = index..index.saturating_add(1);
        let Some(extent) = self.map.lock().locate(group, indexes.clone()) else {
            return Ok(None);
        };

        let key = keys::entry_in_segment(extent.segment, group, index);
        self.raw
            .get_in(family_of(group), &key)
            .map_err(|e| name_unreadable_entries(e, group, indexes))
    }

    /// Visits the stored entries within `indexes`, and returns `Break` once `visit` has. Unlike
    /// `scan_extents`, this also finds entries beyond the group's last index.
    pub(crate) fn scan_stored(
        &self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let cache_use_for = cache_use_for_single_pass;
        let flow = self.scan_extents(group, indexes.clone(), cache_use_for, &mut visit)?;

        let Some(last) = self.map.lock().extents(group).last().copied() else {
            return Ok(flow);
        };
        if flow.is_break() || !last.is_open || !indexes.contains(&last.end) {
            return Ok(flow);
        }

        // Also visit the first key after the open extent. Such a key exists only if the last index
        // is wrong and `load_map` could not read the key. This seek is usually cheap, because
        // `load_map` has cached the block.
        let later_indexes = last.end..indexes.end;
        let later_entries = entries_in(
            &self.raw,
            group,
            last.segment,
            later_indexes,
            CacheUse::Fill,
        )?;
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
    pub(crate) fn scan_extents(
        &self,
        group: u64,
        mut indexes: Range<u64>,
        cache_use_for: impl Fn(u64) -> CacheUse,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        while !indexes.is_empty() {
            // A move must not come between the lookup and the creation of the iterator. It could
            // take the entries to another segment and let the old SST file be dropped.
            let not_moving = self.moving.read();
            let Some(extent) = self.map.lock().locate(group, indexes.clone()) else {
                break;
            };
            let run = extent.first..extent.end;
            let cache_use = cache_use_for(extent.bytes);
            let entries = entries_in(&self.raw, group, extent.segment, run, cache_use)?;
            drop(not_moving);

            if entries.visit(&mut visit)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            indexes.start = extent.end;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the records of an extent in a sealed segment, even if they are no longer live.
    ///
    /// # Errors
    /// `Reason::Corruption`, `Reason::Rocks`: an entry is missing or unreadable.
    pub(crate) fn read_extent(&self, group: u64, extent: &Extent) -> Result<Vec<Vec<u8>>> {
        let indexes = extent.first..extent.end;
        let cache_use = cache_use_for_single_pass(extent.bytes);
        let entries = entries_in(&self.raw, group, extent.segment, indexes, cache_use)?;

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
}
