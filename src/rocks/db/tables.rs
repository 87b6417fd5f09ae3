//! Reads of raft records, and their encoding for a write.
//!
//! The raft records are in one column family, except for the [`states`] and the [`entries`] of a store's own
//! database. Callers see neither: they name each record by its key in [`keys`].

pub(crate) mod application;
pub(super) mod entries;
mod scan;
mod states;

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use raft::eraftpb::Entry;
use rocksdb::{AsColumnFamilyRef, DB, WriteBatch};

use super::families::Families;
use super::health::Health;
use super::segments::Segments;
use super::state_family::States;
use super::wal::Wal;
use crate::config::COLUMN_FAMILIES;
use crate::error::{Error, Reason, Result};
use crate::files::sync_marker::slot;
use crate::format::keys::{Key, Meta};
use crate::format::record::{self, StoreFormat};
use crate::format::write_batch::{BatchEncoder, EntryOp, PutKey, PutTag};
use crate::format::{compression, keys};
use crate::rocks::format_record;

/// The records of a database. Each key is routed to its column family, and each failed read to the [`Health`].
pub(crate) struct Tables {
    pub(super) families: Arc<Families>,
    pub(super) health: Arc<Health>,
    put_tag: PutTag,
    /// `None` if the states are in the family of the log, too.
    pub(super) states: Option<States>,
    /// `None` if all entries are in the family of the log, without a map.
    pub(super) segments: Option<Segments>,
    /// Whether the log's family is known to have the prefixes of [`keys::filter_prefix`]. Otherwise each scan seeks in
    /// total order.
    has_filters: bool,
    /// [`StoreOptions::compress_bytes_min`](crate::StoreOptions::compress_bytes_min)
    compress_bytes_min: Option<usize>,
}

impl Tables {
    pub(super) fn new(
        families: &Arc<Families>,
        health: &Arc<Health>,
        has_filters: bool,
        compress_bytes_min: Option<usize>,
    ) -> Result<Self> {
        let mut tables = Tables {
            families: Arc::clone(families),
            // The caller reads the format record again, and corruption is reported then.
            health: Health::new(families, None, false, None),
            put_tag: learn_put_tag(&families.rocks, &families.log)?,
            states: None,
            segments: None,
            has_filters,
            compress_bytes_min,
        };
        tables.states = tables.find_states()?;
        tables.find_segments()?;
        tables.health = Arc::clone(health);
        Ok(tables)
    }

    /// Returns the format record, `None` in an empty column family.
    pub(in crate::rocks) fn format(&self) -> Result<Option<StoreFormat>> {
        if let Some(bytes) = self.get(keys::FORMAT)? {
            return format_record::decode(&bytes).map(Some);
        }
        let mut other = self.states.as_ref().map(|_| "states".to_owned());
        self.scan(b"", None, |first, _| {
            other = Some(format!("a key {}", keys::display(first)));
            Ok(ControlFlow::Break(()))
        })?;
        other.map_or(Ok(None), |other| {
            let found = format!("none, but {other}");
            Err(format_record::corrupt("a format record", found))
        })
    }

    /// Returns the format record, `None` in a new store.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: `marker` shows that the store was synced, but it has no record.
    pub(in crate::rocks) fn format_of_synced(
        &self,
        marker: Option<&slot::Record>,
    ) -> Result<Option<StoreFormat>> {
        let format = self.format()?;
        if format.is_none() && marker.is_some_and(|record| record.sequence > 0) {
            let expected = "the record of a store that has been synced";
            return Err(format_record::corrupt(expected, "none"));
        }
        Ok(format)
    }

    /// Returns the store's id.
    ///
    /// # Errors
    /// [`Reason::Corruption`]: the format record is missing or corrupt.
    pub(crate) fn store_id(&self) -> Result<[u8; 16]> {
        let none = || format_record::corrupt("a format record", "none");
        format_record::store_id(&self.format()?.ok_or_else(none)?)
    }

    /// Writes the format record together with `changes`, and syncs.
    pub(in crate::rocks) fn write_format(
        &self,
        wal: &Wal,
        mut changes: BatchEncoder,
        format: &StoreFormat,
    ) -> Result<()> {
        self.put(&mut changes, keys::FORMAT, &record::encode_format(format))?;
        self.write(&mut wal.lock(), &[changes.finish()])?;
        wal.sync()
    }

    /// Adds a raft record to `changes`.
    pub(crate) fn put(&self, changes: &mut BatchEncoder, key: &[u8], value: &[u8]) -> Result<()> {
        let copy = |out: &mut Vec<u8>| {
            out.extend_from_slice(value);
            Ok(())
        };
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => {
                return self.put_entries(changes, group, index, [value]);
            }
            Some(Key::Meta(group, meta)) => {
                close_extent(changes, group, meta);
                return self.put_meta(changes, group, meta, value.len(), copy);
            }
            _ => {}
        }
        check_len("record", value.len())?;
        changes
            .put(&self.put_tag.with_key(key), value.len(), copy)
            .map(drop)
    }

    /// Returns the start of a put of a group's entry. [`BatchEncoder::list_entries`] has to follow the puts.
    pub(crate) fn entry_key(&self, group: u64) -> PutKey {
        match &self.segments {
            Some(segments) => segments.entry_key(group),
            None => self.put_tag.with_key(&keys::entry_buf(group, 0)),
        }
    }

    /// Returns the number of the newest segment, or 0 for a store without segments.
    pub(crate) fn latest_segment(&self) -> u64 {
        self.segments.as_ref().map_or(0, Segments::latest)
    }

    /// Brings an earlier result of [`entry_key`](Self::entry_key) up to date, which saves the writer a copy.
    #[inline]
    pub(crate) fn update_entry_key(&self, key: &mut PutKey, group: u64) {
        if let Some(segments) = &self.segments {
            key.set_segment(group, segments.latest());
        }
    }

    /// Adds encoded entries from index `first` on to `changes`.
    pub(crate) fn put_entries<'a>(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        first: u64,
        records: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<()> {
        let (mut key, start, mut end) = (self.entry_key(group), changes.position(), first);
        for record in records {
            check_len("record", record.len())?;
            key.set_index(end);
            end = end.checked_add(1).ok_or(Error(Reason::Unavailable {
                index: end,
                last: u64::MAX - 1,
            }))?;
            changes.put(&key, record.len(), |out| {
                out.extend_from_slice(record);
                Ok(())
            })?;
        }
        changes.list_entries(
            group,
            first..end,
            EntryOp::Put {
                key_end: key.key_end(),
            },
            start,
        );
        Ok(())
    }

    /// Adds the deletion of entries to `changes`. Without segments, more than `one_by_one_max` get a range tombstone.
    pub(crate) fn delete_entries(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        mut indexes: Range<u64>,
        one_by_one_max: u64,
    ) -> Result<()> {
        let key = |index| keys::entry_buf(group, index);
        if self.segments.is_some() {
            changes.list_entries(group, indexes, EntryOp::Delete, changes.position());
            Ok(())
        } else if indexes.end - indexes.start > one_by_one_max {
            self.delete_range(changes, &key(indexes.start), &key(indexes.end))
        } else {
            indexes.try_for_each(|index| self.delete(changes, &key(index)))
        }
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
        let data = self.compresses(entry).then_some(&entry.data)?;
        compression::compress(data)
    }

    /// Adds the deletion of a raft record to `changes`.
    pub(crate) fn delete(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        if let Some((group, meta)) = keys::state_of(key).filter(|_| self.states.is_some()) {
            return self.delete_state(changes, group, meta);
        }
        if let Some(Key::Entry(group, index)) = keys::parse(key).filter(|_| self.segments.is_some())
        {
            return self.delete_entries(changes, group, index..index.saturating_add(1), 1);
        }
        let mut batch = WriteBatch::default();
        batch.delete_cf(&self.families.handle(&self.families.log)?, key);
        changes.append_deletion(batch.data());
        Ok(())
    }

    /// Adds the deletion of all raft records in `[low, high)` to `changes`.
    pub(crate) fn delete_range(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(&self.families.handle(&self.families.log)?, low, high);
        changes.append_range_deletion(batch.data());
        for (group, indexes) in self.entries_within(changes, low, high) {
            self.delete_entries(changes, group, indexes, 0)?;
        }
        self.delete_states_in(changes, low, high)
    }

    /// Returns whether a column family holds raft records.
    fn is_raft_family(&self, family: &str) -> bool {
        self.families.has_records(family)
            || (self.states.is_some() && COLUMN_FAMILIES.contains(&family))
    }

    /// Returns the handle of an application's column family.
    ///
    /// # Errors
    /// [`Reason::ColumnFamily`]: the database has no such column family.
    pub(super) fn application_family(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.families.rocks.cf_handle(family);
        let handle = handle.filter(|_| family == self.families.log || !self.is_raft_family(family));
        handle.ok_or_else(|| {
            Error(Reason::ColumnFamily {
                family: family.to_owned(),
            })
        })
    }
}

/// Keeps the end of a log in the segment map, if its last index is about to change without its entries.
fn close_extent(changes: &mut BatchEncoder, group: u64, meta: Meta) {
    if meta == Meta::LastIndex {
        changes.list_entries(group, 0..0, EntryOp::Close, changes.position());
    }
}

/// Returns the bytes with which RocksDB begins a put into this column family.
pub(super) fn learn_put_tag(rocks: &DB, column_family: &str) -> Result<PutTag> {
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

/// Refuses longer keys and values, which RocksDB's C interface silently drops from a batch.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB appends eight bytes to keys, a sequence number.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error(Reason::TooLong { what, len }))
}
