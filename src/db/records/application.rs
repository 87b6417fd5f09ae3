//! Encodes changes of the application's column families.
//!
//! RocksDB deletes only ranges with an end, and no key is the highest. If a range has no upper
//! bound, the store therefore makes up an *open end*: a key that consists of more 0xFF bytes than
//! any key of the application begins with, and thus sorts after them all.

use std::sync::atomic::Ordering;

pub(crate) use rocksdb::IterateBounds;
use rocksdb::{ReadOptions, WriteBatch};

use super::{Records, check_len, learn_put_tag};
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::{self, BatchEncoder};

/// The initial open end. Only a key that begins with all these bytes makes a longer one necessary.
/// Hardly any key does, so the search for such keys is quick.
const SHORTEST_OPEN_END: [u8; 32] = [u8::MAX; 32];

/// A range deletion of the application counts as this many towards the limit per memtable. The
/// application's ranges can overlap, and RocksDB 11.8 then needs quadratic time: 2,000 nested
/// ranges delayed an open by 3 seconds.
const RANGE_WEIGHT: u32 = 4;

/// The bytes that a memtable adds to a row.
pub(crate) const MEMTABLE_ROW_OVERHEAD_BYTES: usize = 64;

/// The keys from `start` to before `end`.
///
/// Invariant: a range from [`new`](Self::new) is not reversed.
#[derive(Clone)]
pub(crate) struct KeyRange {
    pub start: Vec<u8>,
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    /// Converts a range. A reversed one becomes empty.
    pub(crate) fn new(range: impl IterateBounds) -> Self {
        let (start, mut end) = range.into_bounds();
        let start = start.unwrap_or_default();
        if let Some(end) = &mut end
            && *end < start
        {
            end.clone_from(&start);
        }
        KeyRange { start, end }
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    pub(crate) fn overlaps(&self, other: &KeyRange) -> bool {
        // If the ranges share any key, they share the higher of their starts.
        let start = std::cmp::max(&self.start, &other.start);
        self.contains(start) && other.contains(start)
    }

    /// Returns the part of this range from the end of `other` on.
    pub(crate) fn above(&self, other: &KeyRange) -> KeyRange {
        let Some(other_end) = &other.end else {
            // No key lies above an unbounded range, so the result is empty.
            return KeyRange::new(..Vec::new());
        };

        KeyRange::new(KeyRange {
            start: other_end.max(&self.start).clone(),
            end: self.end.clone(),
        })
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && self.end.as_deref().is_none_or(|end| key < end)
    }
}

/// Returns the lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl IterateBounds for KeyRange {
    fn into_bounds(self) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
        (Some(self.start), self.end)
    }
}

pub(crate) enum RowChange {
    Put { key: Vec<u8>, value: Vec<u8> },
    Delete { key: Vec<u8> },
    DeleteRange(KeyRange),
    PutAll(RowBuffer),
}

/// Rows that share one allocation.
pub(crate) struct RowBuffer {
    /// The key and the value of each row.
    bytes: Vec<u8>,
    /// Their lengths, which sum up to that of `bytes`.
    lens: Vec<(usize, usize)>,
}

impl RowBuffer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        RowBuffer {
            bytes: Vec::with_capacity(bytes),
            lens: Vec::new(),
        }
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.lens.push((key.len(), value.len()));
    }

    /// Estimates the size of the rows in a memtable.
    pub(crate) fn memtable_bytes(&self) -> usize {
        self.bytes.len() + MEMTABLE_ROW_OVERHEAD_BYTES * self.lens.len()
    }

    /// Returns the key and the value of each row.
    fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.bytes.as_slice();
        self.lens.iter().map(move |&(key_len, value_len)| {
            let (row, later) = rest.split_at(key_len + value_len);
            rest = later;
            row.split_at(key_len)
        })
    }
}

/// A change of the application's data.
pub(crate) struct ApplicationChange {
    pub family: String,
    pub change: RowChange,
}

impl ApplicationChange {
    /// Returns the most bytes that the change takes in a batch, where it also has a tag of 1 byte
    /// and three varints of up to 5: the id of the family and the lengths of key and value.
    pub(crate) fn len_max(&self) -> usize {
        self.len_with_overhead(16)
    }

    /// Estimates the size of the change in a memtable.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.len_with_overhead(MEMTABLE_ROW_OVERHEAD_BYTES) as u64
    }

    fn len_with_overhead(&self, bytes_per_record: usize) -> usize {
        let records = match &self.change {
            RowChange::PutAll(buffer) => buffer.lens.len(),
            _ => 1,
        };
        bytes_per_record * records + self.field_lens().iter().sum::<usize>()
    }

    /// Returns the lengths of the change's two fields: key and value, or start and end of a range.
    /// A missing field has length 0, and all rows of a buffer count as one field.
    fn field_lens(&self) -> [usize; 2] {
        match &self.change {
            RowChange::Put { key, value } => [key.len(), value.len()],
            RowChange::Delete { key } => [key.len(), 0],
            RowChange::PutAll(buffer) => [buffer.bytes.len(), 0],
            RowChange::DeleteRange(range) => [
                range.start.len(),
                range.end.as_ref().map_or(SHORTEST_OPEN_END.len(), Vec::len),
            ],
        }
    }
}

impl Records {
    /// Adds changes of the application's data to `encoder`, in their order.
    ///
    /// # Errors
    /// A family does not exist, belongs to the store or takes no plain keys, a key or value is too
    /// long, or `end_of` fails for a range.
    pub(crate) fn put_application(
        &self,
        encoder: &mut BatchEncoder,
        changes: &[ApplicationChange],
    ) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        let bytes: usize = changes.iter().map(ApplicationChange::len_max).sum();
        let mut batch = WriteBatch::with_capacity_bytes(write_batch::HEADER_LEN + bytes);
        let mut checked_family = None;
        for change in changes {
            let family = &change.family;
            if self.families.is_store_family(family) {
                let family = family.clone();
                return Err(Error(Reason::ColumnFamily { family }));
            }
            let handle = self.application_family(family)?;
            if checked_family != Some(family) {
                self.check_takes_plain_keys(family)?;
                checked_family = Some(family);
            }
            for len in change.field_lens() {
                check_len("key or value", len)?;
            }

            match &change.change {
                RowChange::Put { key, value } => {
                    self.extend_open_end(key);
                    batch.put_cf(&handle, key, value);
                }
                RowChange::PutAll(buffer) => {
                    for (key, value) in buffer.rows() {
                        self.extend_open_end(key);
                        batch.put_cf(&handle, key, value);
                    }
                }
                RowChange::Delete { key } => batch.delete_cf(&handle, key),
                RowChange::DeleteRange(range) => {
                    // RocksDB would log an empty range without storing it, and fail at a reversed
                    // one.
                    let end = self.end_of(family, range)?;
                    if range.start < end {
                        batch.delete_range_cf(&handle, &range.start, &end);
                        encoder.count_range_deletions(RANGE_WEIGHT);
                    }
                }
            }
        }

        encoder.append(batch.data());
        Ok(())
    }

    /// Refuses a family of a borrowed database in which RocksDB would not write a key as it is.
    ///
    /// If the family has timestamps, a batch gives the key the timestamp 0, so any earlier write
    /// hides the change. A batch leaves the change out if that family is the default one, or has
    /// `disallow_memtable_writes`, and the C interface discards this error (`WriteBatch::Put`).
    /// The owner can replace a family at any time, so each write tries a sample.
    fn check_takes_plain_keys(&self, family: &str) -> Result<()> {
        if !self.families.is_borrowed() || learn_put_tag(&self.families.rocks, family).is_ok() {
            return Ok(());
        }

        let reason = format!(
            "the column family {family:?} has timestamps or disallow_memtable_writes, so this \
             change would have no effect; write to it directly in RocksDB, or use another family"
        );
        Err(Error::invalid("family", reason))
    }

    /// Lengthens the open end, if necessary, so that it sorts after `key`. This happens when a put
    /// is encoded, so that a later deletion covers the key even while its write is still queued.
    fn extend_open_end(&self, key: &[u8]) {
        if key.starts_with(&SHORTEST_OPEN_END) {
            let run_len = key.iter().take_while(|byte| **byte == u8::MAX).count();
            self.open_end_len.fetch_max(run_len + 1, Ordering::SeqCst);
        }
    }

    /// Returns the key at which the deletion of a range ends: its upper bound, or else the open
    /// end. Refuses all ranges in a borrowed database.
    fn end_of(&self, family: &str, range: &KeyRange) -> Result<Vec<u8>> {
        // Under the owner's comparator, the range could be reversed, which fails the whole
        // database.
        if self.families.is_borrowed() {
            let reason = "the store does not know the order of the keys after open_with_db; delete \
                          them one by one";
            return Err(Error::invalid("range", reason));
        }

        if let Some(end) = &range.end {
            return Ok(end.clone());
        }

        // Search the stored keys of a family only once, because each search sorts all range
        // deletions of the memtable. Later puts extend the open end themselves.
        let mut searched_families = self.searched_families.lock();
        if !searched_families.contains(family) {
            self.extend_open_end_past_stored_keys(family)?;
            searched_families.insert(family.to_owned());
        }

        let len = self.open_end_len.load(Ordering::SeqCst);
        Ok(vec![u8::MAX; len.max(SHORTEST_OPEN_END.len())])
    }

    /// Lengthens the open end, if necessary, so that it sorts after all stored keys of a family,
    /// including keys that were written before the store was opened.
    fn extend_open_end_past_stored_keys(&self, family: &str) -> Result<()> {
        // Lower keys sort before any open end already, so the search leaves them out.
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(SHORTEST_OPEN_END);
        let handle = self.application_family(family)?;
        let mut rows = self.families.rocks.raw_iterator_cf_opt(&handle, options);
        rows.seek_to_last();
        rows.status()
            .map_err(|e| self.health.read_failed(family, e))?;

        // If the search has found no key, the empty key leaves the open end as it is.
        self.extend_open_end(rows.key().unwrap_or_default());
        Ok(())
    }
}
