//! The iterator over the rows of the application.
//!
//! Without cached [`EmptyRanges`], a scan is one iterator of RocksDB. With a cache, that iterator
//! gives up after a few tombstones in a row. The scan then *searches* for the next row: it reads
//! only the keys between the cached ranges, and adds all keys that it has passed to the cache.
//! Dense rows thus cost no lookups in the cache.

use parking_lot::FairMutex;
use rocksdb::{DBRawIterator, Direction, ErrorKind, ReadOptions, Snapshot};

use super::empty_ranges::EmptyRanges;
use super::ranges::{KeyRange, successor};
use super::source::{RowSource, readable_family};
use super::tombstones::{IteratorCounters, costly_tombstones};
use crate::error::Result;

/// The number of tombstones and replaced values at which a search is cheaper than more steps.
const SKIPS_MAX: u64 = 32;

/// The value with which RocksDB skips any number of keys.
const UNLIMITED_SKIPS: u64 = 0;

/// A key and its value.
pub type Row = (Box<[u8]>, Box<[u8]>);

/// The column family that a [`Scan`] reads, and the way in which its reader sees that family.
pub(super) struct ScanSource<'a, 'f> {
    pub db: &'a dyn RowSource,
    pub family: &'f str,
    /// The state that a pinned reader sees, or `None` for the newest state.
    pub snapshot: Option<&'a Snapshot<'a>>,
    /// The cache of the family's empty ranges, if the reader has one.
    pub empty_ranges: Option<&'a FairMutex<EmptyRanges>>,
}

/// An iterator over the rows in a range of keys.
///
/// Invariants:
/// 1. RocksDB moves only when a row is asked for, so it passes no tombstone after the last
///    requested row.
/// 2. Only a scan with a cache opens several iterators, of which each sees the writes before it.
///    A search keeps the cache locked, so no write comes between its reads and its insertion.
pub(super) struct Scan<'a, 'f> {
    source: ScanSource<'a, 'f>,
    direction: Direction,
    /// The keys that follow the last returned row in the direction of the scan.
    remaining: KeyRange,
    position: Position<'a>,
    returned_rows: u64,
    passed_tombstones: u64,
}

/// The state from which a scan finds its next row.
enum Position<'a> {
    /// The remaining keys begin with a cached range.
    AtEmptyRange(&'a FairMutex<EmptyRanges>),
    /// A search has found the previous row, so there is no iterator.
    AfterSearch,
    BeforeSeek(DBRawIterator<'a>),
    AtRow(DBRawIterator<'a>),
    /// There are no more rows, or a read has failed.
    End,
}

impl<'a, 'f> Scan<'a, 'f> {
    /// Returns a scan of `keys`. It reads nothing until its first row is requested.
    pub(super) fn new(
        source: ScanSource<'a, 'f>,
        keys: KeyRange,
        direction: Direction,
    ) -> Result<Self> {
        let mut scan = Scan {
            source,
            direction,
            remaining: keys,
            position: Position::End,
            returned_rows: 0,
            passed_tombstones: 0,
        };

        scan.position = match scan.source.empty_ranges {
            Some(ranges) if scan.begins_in(&ranges.lock()) => Position::AtEmptyRange(ranges),
            Some(_) => Position::BeforeSeek(scan.open(&scan.remaining, SKIPS_MAX)?),
            None => Position::BeforeSeek(scan.open(&scan.remaining, UNLIMITED_SKIPS)?),
        };
        Ok(scan)
    }

    /// Returns whether the first of the remaining keys lies in one of the cached `ranges`.
    fn begins_in(&self, ranges: &EmptyRanges) -> bool {
        let Some(empty) = ranges.first_in(&self.remaining, self.direction) else {
            return false;
        };

        let (before, _) = self.split(&self.remaining, empty);
        before.is_empty()
    }

    /// Returns the next row, or `None` at the end. The position stays [`Position::End`] unless a
    /// row is found, so an error also ends the scan.
    fn next_row(&mut self) -> Result<Option<Row>> {
        let iterator = match std::mem::replace(&mut self.position, Position::End) {
            Position::AtEmptyRange(ranges) => return self.search(&mut ranges.lock()),
            Position::AfterSearch => self.seek(self.open(&self.remaining, SKIPS_MAX)?),
            Position::BeforeSeek(iterator) => self.seek(iterator),
            Position::AtRow(iterator) => self.step(iterator),
            Position::End => return Ok(None),
        };

        match current_row(&iterator) {
            Ok(None) => Ok(None),
            Ok(Some(row)) => {
                self.advance_past(&row.0);
                self.position = Position::AtRow(iterator);
                Ok(Some(row))
            }
            Err(e) => match self.source.empty_ranges {
                // The iterator has given up after `SKIPS_MAX` tombstones.
                Some(ranges) if e.kind() == ErrorKind::Incomplete => {
                    self.search(&mut ranges.lock())
                }
                _ => Err(self.source.db.read_failed(self.source.family, e)),
            },
        }
    }

    /// Returns the next row, which it finds without reading the cached `ranges`, and moves the scan
    /// past that row. Adds the keys that it has passed to `ranges`; if there is no next row, these
    /// are all remaining keys.
    fn search(&mut self, ranges: &mut EmptyRanges) -> Result<Option<Row>> {
        let row = self.first_row_outside(ranges)?;

        let mut passed = self.remaining.clone();
        if let Some((key, _)) = &row {
            match self.direction {
                Direction::Forward => passed.end = Some(key.to_vec()),
                Direction::Reverse => passed.start = successor(key),
            }
            self.advance_past(key);
            self.position = Position::AfterSearch;
        }

        debug_assert!(
            !self.seek(self.open(&passed, SKIPS_MAX)?).valid(),
            "a cached range has a row"
        );
        ranges.insert(passed);
        Ok(row)
    }

    /// Returns the first remaining row. Reads only the gaps between the cached `ranges`.
    fn first_row_outside(&self, ranges: &EmptyRanges) -> Result<Option<Row>> {
        let mut keys = self.remaining.clone();
        while let Some(empty) = ranges.first_in(&keys, self.direction) {
            let (before, after) = self.split(&keys, empty);
            if let Some(row) = self.first_row(&before)? {
                return Ok(Some(row));
            }
            keys = after;
        }

        self.first_row(&keys)
    }

    /// Returns the first row of `keys` in the direction of the scan, however many tombstones
    /// precede it.
    fn first_row(&self, keys: &KeyRange) -> Result<Option<Row>> {
        if keys.is_empty() {
            return Ok(None);
        }

        let iterator = self.seek(self.open(keys, UNLIMITED_SKIPS)?);
        current_row(&iterator).map_err(|e| self.source.db.read_failed(self.source.family, e))
    }

    /// Returns the parts of `keys` that the scan meets before and after an overlapping range.
    fn split(&self, keys: &KeyRange, middle: &KeyRange) -> (KeyRange, KeyRange) {
        let lower = KeyRange::new(keys.start.as_slice()..middle.start.as_slice());
        let upper = keys.above(middle);
        match self.direction {
            Direction::Forward => (lower, upper),
            Direction::Reverse => (upper, lower),
        }
    }

    /// Counts the row at `key` as returned, and removes all keys up to it from the remaining ones.
    /// Reuses the buffers of the range, to avoid an allocation for each row.
    fn advance_past(&mut self, key: &[u8]) {
        self.returned_rows += 1;
        match self.direction {
            Direction::Forward => {
                key.clone_into(&mut self.remaining.start);
                // An appended zero byte gives the lowest key above `key`.
                self.remaining.start.push(0);
            }
            Direction::Reverse => key.clone_into(self.remaining.end.get_or_insert_default()),
        }
    }

    /// Returns an iterator over `keys` that still needs a seek. It fails with `Incomplete` once it
    /// has skipped more than `skips_max` tombstones and replaced values in a row.
    fn open(&self, keys: &KeyRange, skips_max: u64) -> Result<DBRawIterator<'a>> {
        let mut options = ReadOptions::default();
        options.set_total_order_seek(true);
        options.set_max_skippable_internal_keys(skips_max);
        if !keys.start.is_empty() {
            options.set_iterate_lower_bound(keys.start.as_slice());
        }
        if let Some(end) = &keys.end {
            options.set_iterate_upper_bound(end.as_slice());
        }

        // A pinned reader typically reads each block once, for a backup or a copy, so it does not
        // fill the block cache.
        if let Some(snapshot) = self.source.snapshot {
            options.set_snapshot(snapshot);
            options.fill_cache(false);
        }

        let ScanSource { db, family, .. } = self.source;
        let handle = readable_family(db, family)?;
        Ok(db.rocks().raw_iterator_cf_opt(&handle, options))
    }

    /// Moves the iterator to its first row in the direction of the scan.
    fn seek(&self, mut iterator: DBRawIterator<'a>) -> DBRawIterator<'a> {
        match self.direction {
            Direction::Forward => iterator.seek_to_first(),
            Direction::Reverse => iterator.seek_to_last(),
        }
        iterator
    }

    fn step(&self, mut iterator: DBRawIterator<'a>) -> DBRawIterator<'a> {
        match self.direction {
            Direction::Forward => iterator.next(),
            Direction::Reverse => iterator.prev(),
        }
        iterator
    }
}

impl Iterator for Scan<'_, '_> {
    type Item = Result<Row>;

    fn next(&mut self) -> Option<Result<Row>> {
        // RocksDB's counters belong to a thread, and the next call may come from another one.
        // Therefore read them around each step, and not once around the whole scan.
        let before = IteratorCounters::read(self.direction);
        let row = self.next_row();
        let after = IteratorCounters::read(self.direction);
        self.passed_tombstones += after.tombstones_since(&before);

        row.transpose()
    }
}

impl Drop for Scan<'_, '_> {
    /// Reports the passed tombstones, so that the store can compact a family whose scans they slow.
    fn drop(&mut self) {
        let cost = costly_tombstones(self.passed_tombstones, self.returned_rows);
        if cost > 0 {
            self.source.db.report_slow_scan(self.source.family, cost);
        }
    }
}

/// Copies the row at the iterator. Returns `None` at its end, or the error that has stopped it.
fn current_row(iterator: &DBRawIterator<'_>) -> std::result::Result<Option<Row>, rocksdb::Error> {
    match iterator.item() {
        Some((key, value)) => Ok(Some((key.into(), value.into()))),
        None => iterator.status().map(|()| None),
    }
}
