//! Direct access to the raft records of a store's own database.

use std::collections::BTreeMap;
use std::ops::{Deref, Range};
use std::path::Path;

use raft_rocks::internal::STATE_COLUMN_FAMILY;
use raft_rocks::internal::record::{self, ExtentRecord};
use raft_rocks::keys::{self, Key};
use raft_rocks::rocksdb::{DB, Direction, Error, IteratorMode, Options};
use raft_rocks::{COLUMN_FAMILIES, Row};

/// The family of the entries of group 0.
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
pub const GROUP_ZERO_FAMILY: &str = COLUMN_FAMILIES[2];

/// The family of the entries of all other groups.
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
pub const SEGMENT_FAMILY: &str = COLUMN_FAMILIES[3];

/// Reads and changes records without the engine's checks, each in its column family and segment. An
/// open store does not notice a changed state or a new entry.
pub struct Records<'a>(pub &'a DB);

/// A column family, and a key in it.
type Place = (&'static str, Vec<u8>);

fn entry_place(segment: u64, group: u64, index: u64) -> Place {
    let family = match group {
        0 => GROUP_ZERO_FAMILY,
        _ => SEGMENT_FAMILY,
    };
    (family, keys::entry_in_segment(segment, group, index))
}

#[expect(clippy::unwrap_used, reason = "a test may panic")]
impl Records<'_> {
    /// Returns the rows of a family in `[low, high)`.
    fn rows(&self, family: &str, low: &[u8], high: &[u8]) -> Result<Vec<Row>, Error> {
        let mut options = raft_rocks::rocksdb::ReadOptions::default();
        options.set_total_order_seek(true);
        options.set_iterate_upper_bound(high);
        let mode = IteratorMode::From(low, Direction::Forward);
        match self.0.cf_handle(family) {
            Some(family) => self.0.iterator_cf_opt(&family, options, mode).collect(),
            None if family == "default" => self.0.iterator_opt(mode, options).collect(),
            None => Ok(Vec::new()),
        }
    }

    /// Returns group, indexes and segment of each stored extent. An open one has no end.
    pub fn extents(&self) -> Result<Vec<(u64, Range<u64>, u64)>, Error> {
        let rows = self.rows(STATE_COLUMN_FAMILY, keys::EXTENTS.start, keys::EXTENTS.end)?;
        let decode = |(key, value): &Row| {
            let (group, first) = keys::parse_extent(key).unwrap();
            let extent = record::decode_extent(group, first, value).unwrap();
            let end = if extent.is_open { u64::MAX } else { extent.end };
            (group, first..end, extent.segment)
        };
        Ok(rows.iter().map(decode).collect())
    }

    /// Returns where a state, a progress record, or an entry in the segment map is stored. Other
    /// keys have no such place.
    fn place(&self, key: &[u8]) -> Result<Option<Place>, Error> {
        let Some(Key::Entry(group, index)) = keys::parse(key) else {
            let is_state = keys::state_of(key).is_some() || keys::parse_progress(key).is_some();
            let has_family = is_state && self.0.cf_handle(STATE_COLUMN_FAMILY).is_some();
            return Ok(has_family.then(|| (STATE_COLUMN_FAMILY, key.to_vec())));
        };

        let extent = self
            .extents()?
            .into_iter()
            .find(|(owner, indexes, _)| *owner == group && indexes.contains(&index));
        Ok(extent.map(|(_, _, segment)| entry_place(segment, group, index)))
    }

    /// Returns the value of a record.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        match self.place(key.as_ref())? {
            Some((family, key)) => self.0.get_cf(&self.0.cf_handle(family).unwrap(), key),
            None => self.0.get(key),
        }
    }

    /// Writes a record, and adds a new entry to the segment map.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        if let Some((family, key)) = self.place(key.as_ref())? {
            let family = self.0.cf_handle(family).unwrap();
            return self.0.put_cf(&family, key, value);
        }

        // In a store with segments, an entry outside all extents first gets an extent of its own.
        if let Some(Key::Entry(group, index)) = keys::parse(key.as_ref())
            && self.0.cf_handle(SEGMENT_FAMILY).is_some()
            && let Some(states) = self.0.cf_handle(STATE_COLUMN_FAMILY)
        {
            let extent = ExtentRecord {
                end: index + 1,
                ..ExtentRecord::default()
            };
            self.0.put_cf(
                &states,
                keys::extent(group, index),
                record::encode_extent(group, index, &extent),
            )?;
            return self.put(key, value);
        }

        self.0.put(key, value)
    }

    /// Deletes a record, and leaves the segment map unchanged.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        match self.place(key.as_ref())? {
            Some((family, key)) => self.0.delete_cf(&self.0.cf_handle(family).unwrap(), key),
            None => self.0.delete(key),
        }
    }

    /// Returns the entries of a group that the stored segment map makes live, with the keys that
    /// callers use.
    pub fn entries(&self, group: u64) -> Result<Vec<Row>, Error> {
        let mut found = Vec::new();
        for (owner, indexes, segment) in self.extents()? {
            if owner != group {
                continue;
            }

            let (family, low) = entry_place(segment, group, indexes.start);
            let (_, high) = entry_place(segment, group, indexes.end);
            for (key, value) in self.rows(family, &low, &high)? {
                let index = u64::from_be_bytes(*key.last_chunk().unwrap());
                found.push((keys::entry(group, index).into(), value));
            }
        }
        Ok(found)
    }

    /// Returns all records but those of the segment map, in the order of their keys.
    pub fn all(&self) -> Result<Vec<Row>, Error> {
        let mut all = BTreeMap::from_iter(self.rows("default", b"", b"\xff")?);
        all.extend(self.rows(STATE_COLUMN_FAMILY, keys::EXTENTS.end, b"\xff")?);
        for (group, ..) in self.extents()? {
            all.extend(self.entries(group)?);
        }
        Ok(all.into_iter().collect())
    }
}

impl Deref for Records<'_> {
    type Target = DB;

    fn deref(&self) -> &DB {
        self.0
    }
}

/// Changes the records of the closed store in `dir`.
#[expect(clippy::unwrap_used, reason = "a test may panic")]
pub fn tamper<R>(dir: &Path, change: impl FnOnce(&Records) -> R) -> R {
    let path = dir.join("db");
    let mut options = Options::default();
    options.set_track_and_verify_wals_in_manifest(true);

    let families = DB::list_cf(&options, &path).unwrap_or_default();
    change(&Records(&DB::open_cf(&options, path, families).unwrap()))
}
