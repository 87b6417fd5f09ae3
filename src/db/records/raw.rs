//! Reads of records by their keys, and changes of the raft family.
//!
//! A scan calls `visit` with the key and the value of each record, in the order of the keys. It
//! ends early if `visit` returns `Break` or an error.
//!
//! Invariants:
//! 1. Every iterator's status is checked at its end.
//! 2. An iterator seeks in total order, or stays within one [`keys::filter_prefix`] after each
//!    seek. Beyond that prefix, RocksDB may omit records or return deleted ones.
//! 3. No iterator reads below a group's first entry.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use rocksdb::{DB, ReadOptions, WriteBatch};

use crate::db::health::SstHealth;
use crate::db::rocks::families::{Families, ScanLength, scan_options};
use crate::error::{Error, Reason, Result};
use crate::format::keys;
use crate::format::write_batch::{BatchEncoder, PutKey, PutTag};

/// The records of a database as RocksDB stores them. Each failed read is reported to `health`.
pub(crate) struct RawRecords {
    pub families: Arc<Families>,
    pub health: Arc<SstHealth>,
    /// The bytes that begin a put into the raft family.
    put_tag: PutTag,
}

impl RawRecords {
    pub(crate) fn new(families: &Arc<Families>, health: Arc<SstHealth>) -> Result<Arc<Self>> {
        Ok(Arc::new(RawRecords {
            families: Arc::clone(families),
            health,
            put_tag: learn_put_tag(&families.rocks, &families.raft_family)?,
        }))
    }

    /// Returns the value of a key in the raft family.
    pub(crate) fn record(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.get_in(&self.families.raft_family, key)
    }

    /// Returns the value of a key in any family, and records the corruption that the read finds.
    pub(crate) fn get_in(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self
            .families
            .rocks
            .get_cf(&self.families.handle(family)?, key);
        value.map_err(|e| self.health.read_failed(family, e))
    }

    /// Visits the raft family in `[low, high)`, or from `low` on. Returns `Break` once `visit` has.
    pub(crate) fn scan_records(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        if high.is_some_and(|high| high <= low) {
            return Ok(ControlFlow::Continue(()));
        }
        self.scan_in(
            &self.families.raft_family,
            scan_options(ScanLength::Short),
            low,
            high,
            visit,
        )
    }

    /// Visits the records of `family` in `[low, high)`, or from `low` on if `high` is `None`.
    /// Returns `Break` once `visit` has.
    pub(crate) fn scan_in(
        &self,
        family: &str,
        mut options: ReadOptions,
        low: &[u8],
        high: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        if let Some(high) = high {
            options.set_iterate_upper_bound(high);
        }
        let handle = self.families.handle(family)?;
        let mut iterator = self.families.rocks.raw_iterator_cf_opt(&handle, options);

        iterator.seek(low);
        while let Some((key, value)) = iterator.item() {
            if visit(key, value)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            iterator.next();
        }

        let status = iterator.status();
        status.map_err(|e| self.health.read_failed(family, e))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Adds the groups that have keys in the raft family to `groups`. After an error, the set keeps
    /// the groups found so far. Each group costs a seek, which reads a block of most SST files.
    pub(crate) fn find_groups(&self, groups: &mut BTreeSet<u64>) -> Result<()> {
        let family = &self.families.raft_family;
        let handle = self.families.handle(family)?;
        let options = scan_options(ScanLength::Short);
        let mut iterator = self.families.rocks.raw_iterator_cf_opt(&handle, options);

        // Read the first key of each group, and then skip to the next group. Group 1 has the lowest
        // keys.
        iterator.seek(keys::group_floor(1));
        while let Some(key) = iterator.key() {
            let group = keys::group_of(key);
            groups.extend(group);
            // The keys of group 0 sort after those of all others.
            if key >= keys::GROUP_ZERO {
                break;
            }

            match group.and_then(|group| group.checked_add(1)) {
                Some(next_group) => iterator.seek(keys::group_floor(next_group)),
                // The key belongs to no group, or to the highest possible group.
                None => iterator.seek(keys::GROUP_ZERO),
            }
        }

        iterator
            .status()
            .map_err(|e| self.health.read_failed(family, e))
    }

    /// Returns the encoded key for a put into the raft family.
    #[inline]
    pub(crate) fn put_key(&self, key: &[u8]) -> PutKey {
        self.put_tag.with_key(key)
    }

    /// Adds the deletion of a key in the raft family to `changes`.
    pub(crate) fn delete_record(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_cf(&self.families.handle(&self.families.raft_family)?, key);
        changes.append_deletion(batch.data());
        Ok(())
    }

    /// Adds the deletion of the keys `[low, high)` in the raft family to `changes`.
    pub(crate) fn delete_records(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(
            &self.families.handle(&self.families.raft_family)?,
            low,
            high,
        );
        changes.append_range_deletion(batch.data());
        Ok(())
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
