//! Reads of raft records, and their encoding for a write.
//!
//! There are two layouts. A borrowed database has all raft records in one column family, the *raft
//! family*. A store's own database has separate families for the [`states`] and the [`entries`],
//! and only the remaining records in the raft family. Callers need not know the layout: they name a
//! record by its group and its kind or index.

pub(crate) mod application;
#[cfg(any(test, feature = "tools"))]
mod by_key;
pub(crate) mod entries;
mod scan;
mod states;
mod write;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use parking_lot::Mutex;
use raft::eraftpb::Entry;
use rocksdb::{AsColumnFamilyRef, DB, WriteBatch};

use crate::db::families::Families;
use crate::db::format_record;
use crate::db::health::SstHealth;
use crate::db::segments::Layout;
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::{BatchEncoder, EntryOp, PutKey, PutTag};
use crate::format::{compression, keys};

/// The records of a database. This type routes each record to its column family, and reports each
/// failed read to the [`SstHealth`].
pub(crate) struct Records {
    pub(crate) families: Arc<Families>,
    pub(crate) health: Arc<SstHealth>,
    /// The bytes that begin a put into the raft family.
    put_tag: PutTag,
    pub(crate) layout: Layout,
    /// The size from which the data of an entry is compressed, or `None` for no compression.
    compress_bytes_min: Option<usize>,
    /// The number of 0xFF bytes in a key that is higher than all known keys of the application.
    /// Such a key ends the deletion of a range without an upper bound; see [`application`]. It is 0
    /// as long as the default length is enough.
    open_end_len: AtomicUsize,
    /// The families whose stored keys `open_end_len` covers.
    searched_families: Mutex<BTreeSet<String>>,
}

impl Records {
    /// Prepares the access to the records. Unless the database is borrowed, also loads the states
    /// and the segment map into memory.
    pub(crate) fn new(
        families: &Arc<Families>,
        health: &Arc<SstHealth>,
        compress_bytes_min: Option<usize>,
    ) -> Result<Self> {
        let mut records = Records {
            families: Arc::clone(families),
            // Load with a temporary `SstHealth` that reports nothing. Corruption either fails the
            // load, or is found again and reported when its group is opened.
            health: SstHealth::without_reports(families),
            put_tag: learn_put_tag(&families.rocks, &families.raft_family)?,
            // The load reads the column families directly, and needs no layout yet.
            layout: Layout::Borrowed,
            compress_bytes_min,
            open_end_len: AtomicUsize::new(0),
            searched_families: Mutex::default(),
        };
        if !families.is_borrowed() {
            records.layout = Layout::Own(records.load_segments()?);
        }

        records.health = Arc::clone(health);
        Ok(records)
    }

    /// Returns the store's id.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: the format record is missing or corrupt.
    pub(crate) fn store_id(&self) -> Result<[u8; 16]> {
        format_record::store_id(self.record(keys::FORMAT)?)
    }

    /// Adds a record that is neither a state nor an entry to `changes`.
    pub(crate) fn put_record(
        &self,
        changes: &mut BatchEncoder,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        check_len("record", value.len())?;
        changes.put_bytes(&self.put_tag.with_key(key), value);
        Ok(())
    }

    /// Returns the encoded key for puts of a group's entries. The caller sets the index for each
    /// put, and calls [`BatchEncoder::list_entries`] after the last.
    pub(crate) fn entry_key(&self, group: u64) -> PutKey {
        match &self.layout {
            Layout::Own(segments) => segments.entry_key(group),
            Layout::Borrowed => self.put_tag.with_key(&keys::entry_buf(group, 0)),
        }
    }

    /// Returns the number of the newest segment, if the store has segments.
    pub(crate) fn latest_segment(&self) -> Option<u64> {
        match &self.layout {
            Layout::Own(segments) => Some(segments.latest()),
            Layout::Borrowed => None,
        }
    }

    /// Sets the newest segment in an earlier result of [`entry_key`](Self::entry_key). With an
    /// outdated segment, the writer would have to copy the batch to correct its keys.
    #[inline]
    pub(crate) fn update_entry_key(&self, key: &mut PutKey, group: u64) {
        if let Layout::Own(segments) = &self.layout {
            key.set_segment(group, segments.latest());
        }
    }

    /// Adds puts of encoded entries to `changes`, at consecutive indexes from `first` on. The last
    /// index of the log does not change. Fails if a record is too long, or an index would be
    /// `u64::MAX`.
    pub(crate) fn put_entries<'a>(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        first: u64,
        records: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<()> {
        let mut key = self.entry_key(group);
        let start = changes.position();

        let mut end = first;
        for record in records {
            check_len("record", record.len())?;
            key.set_index(end);
            end = end.checked_add(1).ok_or(Error(Reason::Unavailable {
                index: end,
                last: u64::MAX - 1,
            }))?;
            changes.put_bytes(&key, record);
        }

        // Tell the writer where these puts and their keys are in the batch, so that it can set
        // their segment and update the segment map.
        let op = EntryOp::Put {
            key_end: key.key_end(),
        };
        changes.list_entries(group, first..end, op, start);
        Ok(())
    }

    /// Adds the deletion of entries to `changes`. A borrowed database uses a range tombstone for
    /// more than `one_by_one_max` entries. With segments, the writer chooses the tombstones later.
    pub(crate) fn delete_entries(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        indexes: Range<u64>,
        one_by_one_max: u64,
    ) -> Result<()> {
        let key = |index| keys::entry_buf(group, index);
        match self.layout {
            Layout::Own(_) => {
                // This adds no record to the batch, only a note for the writer.
                changes.list_entries(group, indexes, EntryOp::Delete, changes.position());
            }
            Layout::Borrowed if indexes.end - indexes.start > one_by_one_max => {
                self.delete_records(changes, &key(indexes.start), &key(indexes.end))?;
            }
            Layout::Borrowed => {
                for index in indexes {
                    self.delete_record(changes, &key(index))?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the options say to compress the data of an entry.
    #[inline]
    pub(crate) fn compresses(&self, entry: &Entry) -> bool {
        let min = self.compress_bytes_min;
        min.is_some_and(|min| entry.data.len() >= min)
    }

    /// Compresses the data of an entry, if the options say so and it helps.
    #[inline]
    pub(crate) fn compress(&self, entry: &Entry) -> Option<Vec<u8>> {
        if !self.compresses(entry) {
            return None;
        }
        compression::compress(&entry.data)
    }

    /// Adds the deletion of a key in the raft family to `changes`.
    pub(crate) fn delete_record(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_cf(&self.families.handle(&self.families.raft_family)?, key);
        changes.append_deletion(batch.data());
        Ok(())
    }

    /// Adds the deletion of the keys `[low, high)` in the raft family to `changes`.
    fn delete_records(&self, changes: &mut BatchEncoder, low: &[u8], high: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(
            &self.families.handle(&self.families.raft_family)?,
            low,
            high,
        );
        changes.append_range_deletion(batch.data());
        Ok(())
    }

    /// Adds the deletion of all records of a group to `changes`.
    pub(crate) fn delete_group(&self, changes: &mut BatchEncoder, group: u64) -> Result<()> {
        let group_keys = keys::group_range(group);
        self.delete_records(changes, &group_keys.start, &group_keys.end)?;

        // The store's own database keeps the entries and states outside the raft family.
        if let Layout::Own(_) = self.layout {
            let one_by_one_max = 0;
            self.delete_entries(changes, group, 0..u64::MAX, one_by_one_max)?;
            for meta in keys::Meta::STATES {
                self.delete_state(changes, group, meta)?;
            }
        }
        Ok(())
    }

    /// Returns the handle of a column family that the application may read: one of its own, or the
    /// raft family.
    ///
    /// # Errors
    /// [`Reason::ColumnFamily`]: the database has no such column family.
    pub(crate) fn application_family(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let is_visible =
            family == self.families.raft_family || !self.families.is_store_family(family);
        match self.families.rocks.cf_handle(family) {
            Some(handle) if is_visible => Ok(handle),
            _ => Err(Error(Reason::ColumnFamily {
                family: family.to_owned(),
            })),
        }
    }
}

/// Returns the bytes with which RocksDB begins a put into this column family. The store encodes its
/// write batches itself, and takes these bytes from a sample that RocksDB has encoded.
pub(crate) fn learn_put_tag(rocks: &DB, column_family: &str) -> Result<PutTag> {
    const KEY: &[u8] = b"key";
    let mut batch = WriteBatch::default();
    if let Some(family) = rocks.cf_handle(column_family) {
        batch.put_cf(&family, KEY, b"");
    }

    PutTag::learn(batch.data(), KEY).ok_or_else(|| Error(Reason::InvalidArgument {
        field: "column_family",
        reason: format!(
            "this RocksDB encodes write batches for {column_family:?} in an unknown format; use the \
             RocksDB that this version of raft-rocks was released with"
        ),
    }))
}

/// Refuses a key or value of about 4 GiB or more, which RocksDB's C interface would silently drop
/// from a batch.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB stores lengths in 32 bits, and appends 8 bytes with a sequence number to each key.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error(Reason::TooLong { what, len }))
}
