//! The raft records of a database, as the code above it sees them.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use super::entries::Caching;
use super::layout::Layout;
use super::raw::RawRecords;
use crate::db::rocks::format_record;
use crate::error::Result;
use crate::format::keys;
use crate::format::keys::Meta;
use crate::format::limits::check_len;
use crate::format::write_batch::{BatchEncoder, PutKey, StateChange};

/// Reads raft records, and encodes them for a write. A caller names a record by its group and its
/// kind or index, and need not know where it is stored.
///
/// Each scan ends early if its visitor returns `Break` or an error.
#[derive(Clone, Copy)]
pub(crate) struct Records<'a> {
    pub(in crate::db) raw: &'a RawRecords,
    pub(in crate::db) layout: &'a dyn Layout,
}

/// # Reads
impl Records<'_> {
    /// Returns the store's id.
    ///
    /// # Errors
    /// `Reason::Corruption`: the format record is missing or corrupt.
    pub(crate) fn store_id(&self) -> Result<[u8; 16]> {
        format_record::store_id(self.record(keys::FORMAT)?)
    }

    /// Returns the value of a key in the raft family.
    pub(crate) fn record(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.raw.record(key)
    }

    /// Visits the raft family in `[low, high)`, or from `low` on. Returns `Break` once `visit` has.
    pub(crate) fn scan_records(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        self.raw.scan_records(low, high, visit)
    }

    /// Visits a range of the metadata records of one group.
    pub(crate) fn scan_metadata(
        &self,
        keys: &Range<Vec<u8>>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let Records { raw, layout } = self;
        let family = raw.families.raft_family();
        let options = layout.metadata_scan_options();
        raw.scan_in(family, options, &keys.start, Some(&keys.end), visit)
            .map(drop)
    }

    /// Returns a state or the snapshot record of a group.
    pub(crate) fn meta(&self, group: u64, meta: Meta) -> Result<Option<Vec<u8>>> {
        match meta {
            Meta::Snapshot => self.record(&keys::meta_buf(group, meta)),
            state => self.layout.state(group, state),
        }
    }

    /// Returns the stored groups in ascending order, including corrupt ones. A group that has lost
    /// all its states may be missing.
    pub(crate) fn groups(&self) -> Result<Vec<u64>> {
        self.layout.groups()
    }

    /// Returns [`groups`](Self::groups) plus the groups that have lost all their states, but still
    /// have other records. A corrupt SST file ends the search for such groups without an error.
    pub(crate) fn groups_with_any_record(&self) -> Result<Vec<u64>> {
        let mut groups = BTreeSet::from_iter(self.groups()?);
        groups.extend(self.layout.groups_outside_raft_family());

        match self.raw.find_groups(&mut groups) {
            Err(e) if !e.is_corruption() => Err(e),
            _ => Ok(groups.into_iter().collect()),
        }
    }

    /// Returns the record of an entry, or `None` if the group has no live entry at `index`.
    pub(crate) fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        self.layout.entry(group, index)
    }

    /// Visits the entries of a group with their indexes, until an entry is missing or `visit`
    /// breaks. `bytes_max` does not limit the scan: it says after about how many bytes `visit` will
    /// break, which decides on the use of the block cache.
    pub(crate) fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        bytes_max: u64,
        caching: Caching,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let mut expected = indexes.clone();
        let mut visit_next = |index: u64, value: &[u8]| {
            if expected.next() != Some(index) {
                return Ok(ControlFlow::Break(()));
            }
            visit(index, value)
        };
        let cache_use_for = |stored_bytes: u64| caching.for_read_of(stored_bytes.min(bytes_max));

        self.layout
            .scan_entries(group, indexes, &cache_use_for, &mut visit_next)
            .map(drop)
    }

    /// Visits the stored entries within `indexes`, and returns `Break` once `visit` has. Unlike
    /// `scan_entries`, this continues after a missing entry, and also finds entries beyond the
    /// group's last index.
    pub(crate) fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        self.layout.scan_stored_entries(group, indexes, &mut visit)
    }
}

/// # Encoding
impl Records<'_> {
    /// Adds a record that is neither a state nor an entry to `changes`.
    pub(crate) fn put_record(
        &self,
        changes: &mut BatchEncoder,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        check_len("record", value.len())?;
        changes.put_bytes(&self.raw.put_key(key), value);
        Ok(())
    }

    /// Adds a state or the snapshot record to `changes`. `encode` appends its `len` bytes.
    #[inline]
    pub(crate) fn put_meta(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        meta: Meta,
        len: usize,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        check_len("record", len)?;
        let place = changes.put(&self.meta_key(group, meta), len, encode)?;
        self.list_meta(changes, group, meta, place);
        Ok(())
    }

    /// Returns the encoded key for a put of a state or the snapshot record. The caller calls
    /// [`list_meta`](Self::list_meta) after the put.
    pub(crate) fn meta_key(&self, group: u64, meta: Meta) -> PutKey {
        match meta {
            Meta::Snapshot => self.raw.put_key(&keys::meta_buf(group, meta)),
            state => self.layout.state_key(group, state),
        }
    }

    /// Notes that the bytes at `place` in the batch are a state, so that the writer can update a
    /// copy of the states in memory. Does nothing for the snapshot record, which has no such copy.
    #[inline]
    pub(crate) fn list_meta(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        meta: Meta,
        place: Range<usize>,
    ) {
        if meta != Meta::Snapshot {
            changes.list_state(group, StateChange::Set(meta, Some(place)));
        }
    }

    /// Sets the newest segment in an earlier result of [`Layout::entry_key`]. With an
    /// outdated segment, the writer would have to copy the batch to correct its keys.
    #[inline]
    pub(crate) fn update_entry_key(&self, key: &mut PutKey, group: u64) {
        if let Some(segment) = self.layout.latest_segment() {
            key.set_segment(group, segment);
        }
    }

    /// Adds puts of encoded entries to `changes`, at consecutive indexes from `first` on.
    #[cfg(any(test, feature = "tools"))]
    pub(crate) fn put_entries<'a>(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        first: u64,
        records: impl IntoIterator<Item = &'a [u8]>,
    ) -> Result<()> {
        let key = self.layout.entry_key(group);
        super::entries::put_entries(changes, key, group, first, records)
    }

    /// Adds the deletion of a key in the raft family to `changes`.
    pub(crate) fn delete_record(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        self.raw.delete_record(changes, key)
    }

    /// Adds the deletion of all records of a group to `changes`.
    pub(crate) fn delete_group(&self, changes: &mut BatchEncoder, group: u64) -> Result<()> {
        let Records { raw, layout } = self;
        let group_keys = keys::group_range(group);
        raw.delete_records(changes, &group_keys.start, &group_keys.end)?;
        layout.delete_outside_raft_family(changes, group)
    }
}
