//! Encodes changes of the application's column families.
//!
//! RocksDB deletes only ranges with an end, and no key is the highest. If a range has no upper
//! bound, the store therefore makes up an *open end*: a key that consists of more 0xFF bytes than
//! any key of the application begins with, and thus sorts after them all.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rocksdb::{ReadOptions, WriteBatch};

use super::changes::{ApplicationChange, RowChange, SHORTEST_OPEN_END};
use super::ranges::KeyRange;
use super::source::{FamilyUse, RowSource, readable_family};
use crate::error::{Error, Reason, Result};
use crate::format::limits::check_record;
use crate::format::row_notes::{RangeRecord, RowNote, RowRun, field_places};
use crate::format::write_batch::{BatchEncoder, HEADER_LEN};

/// Encodes the rows of one database, and keeps their open end.
#[derive(Default)]
pub(crate) struct RowEncoder {
    /// The number of 0xFF bytes in the open end. It is 0 as long as the default length is enough.
    open_end_len: AtomicUsize,
    /// The families whose stored keys `open_end_len` covers.
    searched_families: Mutex<BTreeSet<String>>,
}

impl RowEncoder {
    /// Adds changes of the application's data to `encoder`, in their order.
    ///
    /// # Errors
    /// A family does not exist, belongs to the store or takes no plain keys, or a range is too
    /// long with its open end, or `end_of` fails for it.
    pub(crate) fn encode(
        &self,
        db: &dyn RowSource,
        encoder: &mut BatchEncoder,
        changes: &[ApplicationChange],
    ) -> Result<()> {
        for run in changes.chunk_by(|change, next| change.family == next.family) {
            if let Some(first) = run.first() {
                self.encode_run(db, encoder, &first.family, run)?;
            }
        }
        Ok(())
    }

    /// Adds changes of one family to `encoder`, and lists their places for the writer.
    fn encode_run(
        &self,
        db: &dyn RowSource,
        encoder: &mut BatchEncoder,
        family: &str,
        changes: &[ApplicationChange],
    ) -> Result<()> {
        let handle = readable_family(db, family)?;
        check_writable(db, family)?;

        let bytes: usize = changes.iter().map(ApplicationChange::len_max).sum();
        let mut batch = WriteBatch::with_capacity_bytes(HEADER_LEN + bytes);
        let mut notes = Vec::new();

        // The records of `batch` will follow those that the encoder has now.
        let position = encoder.position();
        let end_in_encoder = |batch: &WriteBatch| position + batch.size_in_bytes() - HEADER_LEN;

        for change in changes {
            match &change.change {
                RowChange::Put { key, value } => {
                    self.extend_open_end(key);
                    batch.put_cf(&handle, key, value);
                    let [key, _] = field_places(end_in_encoder(&batch), key, value);
                    notes.push(RowNote::Put { key });
                }
                RowChange::PutAll(buffer) => {
                    for (key, value) in buffer.rows() {
                        self.extend_open_end(key);
                        batch.put_cf(&handle, key, value);
                    }
                    notes.push(RowNote::PutAll);
                }
                RowChange::Delete { key } => batch.delete_cf(&handle, key),
                RowChange::DeleteRange(range) => {
                    // RocksDB would log an empty range without storing it, and fail at a reversed
                    // one.
                    let end = self.end_of(db, family, range)?;
                    if range.start >= end {
                        continue;
                    }
                    check_record("range", &range.start, &end)?;

                    let record_start = end_in_encoder(&batch);
                    batch.delete_range_cf(&handle, &range.start, &end);
                    let record = record_start..end_in_encoder(&batch);
                    let [start, end] = field_places(record.end, &range.start, &end);
                    notes.push(RowNote::DeleteRange(Box::new(RangeRecord {
                        record,
                        start,
                        end,
                    })));
                }
            }
        }

        encoder.append(batch.data());
        let family = family.to_owned();
        encoder.list_rows(RowRun {
            family,
            position,
            notes,
        });
        Ok(())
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
    /// end. Refuses all ranges if the order of the keys is unknown.
    fn end_of(&self, db: &dyn RowSource, family: &str, range: &KeyRange) -> Result<Vec<u8>> {
        // Under the owner's comparator, the range could be reversed, which fails the whole
        // database.
        if db.family_use(family) == FamilyUse::RowsWithUnknownOptions {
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
            self.extend_open_end_past_stored_keys(db, family)?;
            searched_families.insert(family.to_owned());
        }

        let len = self.open_end_len.load(Ordering::SeqCst);
        Ok(vec![u8::MAX; len.max(SHORTEST_OPEN_END.len())])
    }

    /// Lengthens the open end, if necessary, so that it sorts after all stored keys of a family,
    /// including keys that were written before the store was opened.
    fn extend_open_end_past_stored_keys(&self, db: &dyn RowSource, family: &str) -> Result<()> {
        // Lower keys sort before any open end already, so the search leaves them out.
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(SHORTEST_OPEN_END);
        let handle = readable_family(db, family)?;
        let mut rows = db.rocks().raw_iterator_cf_opt(&handle, options);
        rows.seek_to_last();
        rows.status().map_err(|e| db.read_failed(family, e))?;

        // If the search has found no key, the empty key leaves the open end as it is.
        self.extend_open_end(rows.key().unwrap_or_default());
        Ok(())
    }
}

/// Refuses a family of the store, and one in which RocksDB would not write a key as it is.
///
/// RocksDB would lose a change without an error in two cases (`WriteBatch::Put`):
/// - In a family with timestamps, a batch gives the key the timestamp 0, so any earlier write
///   hides the change.
/// - In a default family with timestamps, and in any family with `disallow_memtable_writes`, a
///   batch leaves the change out. The C interface discards that error.
///
/// `takes_plain_keys` detects both by encoding a sample put, which it does not write. The result is
/// not kept, because the owner of the database can replace a family at any time.
fn check_writable(db: &dyn RowSource, family: &str) -> Result<()> {
    match db.family_use(family) {
        FamilyUse::Raft | FamilyUse::Hidden => {
            let family = family.to_owned();
            return Err(Error(Reason::ColumnFamily { family }));
        }
        FamilyUse::Rows => return Ok(()),
        FamilyUse::RowsWithUnknownOptions if db.takes_plain_keys(family) => return Ok(()),
        FamilyUse::RowsWithUnknownOptions => {}
    }

    let reason = format!(
        "the column family {family:?} has timestamps or disallow_memtable_writes, so this \
         change would have no effect; write to it directly in RocksDB, or use another family"
    );
    Err(Error::invalid("family", reason))
}
