//! Reads the states and the segment map into memory.

use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};

use super::map::{Extent, SegmentMap, Span};
use super::read::entries_in;
use super::span_of;
use super::states::{StateRecords, States};
use super::{Segments, family_of};
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::health::SstHealth;
use crate::db::records::entries::CacheUse;
use crate::db::records::raw::{RawRecords, learn_put_tag};
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::error::{CorruptionKind, Error, Result};
use crate::format::keys::Meta;
use crate::format::record::LastIndex;
use crate::format::{keys, record};

impl Segments {
    /// Reads the states and the segment map, and chooses the next segment.
    ///
    /// # Errors
    /// As [`load_map`] and [`StateRecords::load_progress`].
    pub(crate) fn load(raw: &Arc<RawRecords>) -> Result<Segments> {
        let families = &raw.families;

        // Report no corruption during the load. It either fails the load, or is found again and
        // reported when its group is opened.
        let without_reports = RawRecords::new(families, SstHealth::without_reports(families))?;
        let states = read_states(&without_reports)?;
        let mut map = load_map(&without_reports, &states)?;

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
            raw: Arc::clone(raw),
            states: States {
                put_tag: learn_put_tag(&families.rocks, STATE_COLUMN_FAMILY)?,
                loaded: Mutex::new(states),
            },
            map: Mutex::new(map),
            moving: RwLock::default(),
            first,
            recovered: OnceLock::new(),
            latest: first.into(),
            group_zero_tag: tag(0)?,
            // All other groups share one family, so group 1 stands for any of them.
            segment_tag: tag(1)?,
        })
    }

    /// Replaces the states and the map with the stored ones after a failed write, if those can be
    /// read.
    #[cold]
    pub(crate) fn reload(&self) {
        if let Ok(states) = read_states(&self.raw)
            && let Ok(map) = load_map(&self.raw, &states)
        {
            *self.map.lock() = map;
            *self.states.loaded.lock() = states;
        }
    }
}

/// Reads the states of all groups from RocksDB, and applies the progress records, whose keys follow
/// the states of their groups. The scan begins after the extents of the segment map.
fn read_states(raw: &RawRecords) -> Result<StateRecords> {
    let mut records = StateRecords::default();
    let options = scan_options(ScanLength::Long);
    let _ = raw.scan_in(
        STATE_COLUMN_FAMILY,
        options,
        keys::EXTENTS.end,
        None,
        |key, record| {
            if let Some((group, meta)) = keys::state_of(key) {
                records.set(group, meta, Some(record));
            } else if let Some(number) = keys::parse_progress(key) {
                records.load_progress(number, record)?;
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(records)
}

/// Reads the segment map from its records. `states` supplies the last indexes, at which the open
/// extents end.
///
/// # Errors
/// `Reason::Corruption`, `Reason::Rocks`: a record of the map is corrupt or unreadable. The map
/// is never guessed.
fn load_map(raw: &RawRecords, states: &StateRecords) -> Result<SegmentMap> {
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
            let end = end_of_open_extent(raw, states, group, &extent)?;
            extent = extent.resized(first..end);
        }

        if !map.load(group, extent) {
            return Err(invalid());
        }
        Ok(ControlFlow::Continue(()))
    };

    let _ = raw.scan_in(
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
    raw: &RawRecords,
    states: &StateRecords,
    group: u64,
    extent: &Extent,
) -> Result<u64> {
    let last_index_record = states
        .get(group, Meta::LastIndex)
        .and_then(|bytes| record::decode_meta::<LastIndex>(group, &bytes).ok());
    let mut end = extent.end;
    if let Some(record) = &last_index_record {
        end = end.max(record.last_index.saturating_add(1));
    }

    let later_entries = entries_in(raw, group, extent.segment, end..u64::MAX, CacheUse::Fill)?;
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
