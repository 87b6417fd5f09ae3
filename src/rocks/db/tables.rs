//! Reads of raft records, and their encoding for a write.
//!
//! The raft records are in one column family, except for the [`states`] of a store's own database.

pub(crate) mod application;
mod scan;
mod states;

use std::ops::ControlFlow;
use std::sync::Arc;

use raft::eraftpb::Entry;
use rocksdb::{AsColumnFamilyRef, DB, WriteBatch};

use super::families::Families;
use super::health::Health;
use super::state_family::States;
use super::wal::Wal;
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::{Error, Result};
use crate::files::sync_marker::slot;
use crate::format::record::{self, StoreFormat};
use crate::format::write_batch::{BatchEncoder, PutKey, PutTag};
use crate::format::{compression, keys};
use crate::rocks::format_record;

/// The records of a database. Each key is routed to its column family, and each failed read to the [`Health`].
pub(crate) struct Tables {
    pub(super) families: Arc<Families>,
    pub(super) health: Arc<Health>,
    put_tag: PutTag,
    /// `None` if the states are in the family of the log, too.
    pub(super) states: Option<States>,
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
            // The caller reads the format record again, and damage is reported then.
            health: Health::new(families, None, false, None),
            put_tag: learn_put_tag(&families.rocks, &families.log)?,
            states: None,
            has_filters,
            compress_bytes_min,
        };
        tables.states = tables.find_states()?;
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
    /// [`Error::Corruption`]: `marker` shows that the store was synced, but it has no record.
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
    /// [`Error::Corruption`]: the format record is missing or damaged.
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
        wal.write(&[changes.finish()], self.states.as_ref())?;
        wal.sync()
    }

    /// Adds a raft record to `changes`.
    pub(crate) fn put(&self, changes: &mut BatchEncoder, key: &[u8], value: &[u8]) -> Result<()> {
        let copy = |out: &mut Vec<u8>| {
            out.extend_from_slice(value);
            Ok(())
        };
        if let Some((group, meta)) = keys::state_of(key) {
            return self.put_meta(changes, group, meta, value.len(), copy);
        }
        check_len("record", value.len())?;
        changes.put(&self.put_key(key), value.len(), copy).map(drop)
    }

    /// Returns the start of a put of a raft record that is no [state](keys::state_of).
    #[inline]
    pub(crate) fn put_key(&self, key: &[u8]) -> PutKey {
        self.put_tag.with_key(key)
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
        self.delete_states_in(changes, low, high)
    }

    /// Returns whether a column family holds raft records.
    fn is_raft_family(&self, family: &str) -> bool {
        self.families.has_records(family)
            || (self.states.is_some() && family == STATE_COLUMN_FAMILY)
    }

    /// Returns the handle of an application's column family.
    ///
    /// # Errors
    /// [`Error::ColumnFamily`]: the database has no such column family.
    pub(super) fn application_family(&self, family: &str) -> Result<impl AsColumnFamilyRef> {
        let handle = self.families.rocks.cf_handle(family);
        let handle = handle.filter(|_| family == self.families.log || !self.is_raft_family(family));
        handle.ok_or_else(|| Error::ColumnFamily {
            family: family.to_owned(),
        })
    }
}

/// Returns the bytes with which RocksDB begins a put into this column family.
pub(super) fn learn_put_tag(rocks: &DB, column_family: &str) -> Result<PutTag> {
    const KEY: &[u8] = b"key";
    let mut batch = WriteBatch::default();
    if let Some(family) = rocks.cf_handle(column_family) {
        batch.put_cf(&family, KEY, b"");
    }
    PutTag::learn(batch.data(), KEY).ok_or_else(|| Error::InvalidOptions {
        field: "column_family",
        reason: format!(
            "this RocksDB encodes write batches for {column_family:?} in an unknown format; use the \
             RocksDB that this version of raft-rocks was released with"
        ),
    })
}

/// Refuses longer keys and values, which RocksDB's C interface silently drops from a batch.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB appends eight bytes to keys, a sequence number.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error::TooLong { what, len })
}
