//! Access for tools, which name each record of a store's own database by its key in [`keys`].
//!
//! Tools see one ordered key space, although states and entries are stored in their own families.
//! These methods parse each key and route it to the right family.

use std::collections::{BTreeMap, BTreeSet};
#[cfg(feature = "tools")]
use std::ops::ControlFlow;
use std::ops::Range;

use super::view::Records;
use crate::error::Result;
use crate::format::keys::{self, Key, Meta};
use crate::format::write_batch::{BatchEncoder, EntryOp};

/// Records of a group that are stored outside the raft family. The first field is the group.
enum RoutedRecords {
    State(u64, Meta),
    Entries(u64, Range<u64>),
}

impl Records<'_> {
    /// Returns the record with this key, from whichever family has it.
    pub(crate) fn get_by_key(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => self.entry(group, index),
            Some(Key::Meta(group, meta)) => self.meta(group, meta),
            _ => self.record(key),
        }
    }

    /// Adds a put of the encoded record `value` to `changes`, in the family to which `key` belongs.
    pub(crate) fn put_by_key(
        &self,
        changes: &mut BatchEncoder,
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => self.put_entries(changes, group, index, [value]),
            Some(Key::Meta(group, meta)) => {
                close_extent(changes, group, meta);
                self.put_meta(changes, group, meta, value.len(), |out| {
                    out.extend_from_slice(value);
                    Ok(())
                })
            }
            _ => self.put_record(changes, key, value),
        }
    }

    /// Adds the deletion of the record with this key to `changes`.
    pub(crate) fn delete_by_key(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => {
                let one_by_one_max = 1;
                let indexes = index..index.saturating_add(1);
                self.layout
                    .delete_entries(changes, group, indexes, one_by_one_max)
            }
            Some(Key::Meta(group, meta)) if meta != Meta::Snapshot => {
                close_extent(changes, group, meta);
                self.layout.delete_state(changes, group, meta)
            }
            _ => self.delete_record(changes, key),
        }
    }

    /// Adds the deletion of all records in `[low, high)` to `changes`.
    pub(crate) fn delete_key_range(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        // Delete the states and entries first, also those of groups that exist only in `changes` so
        // far. The range deletion below reaches only the raft family.
        for (key, part) in self.routed_parts(low, high, changes.groups().collect())? {
            match part {
                RoutedRecords::State(..) => self.delete_by_key(changes, &key)?,
                RoutedRecords::Entries(group, indexes) => {
                    let one_by_one_max = 0;
                    self.layout
                        .delete_entries(changes, group, indexes, one_by_one_max)?
                }
            }
        }
        self.raw.delete_records(changes, low, high)
    }

    /// Calls `visit` with the key and the value of each record in `[low, high)`, in the order of
    /// the keys. The scan ends early if `visit` returns `Break` or an error.
    #[cfg(feature = "tools")]
    pub(crate) fn scan_by_key(
        &self,
        low: &[u8],
        high: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        // To keep the order of the keys, visit the raft family up to each part, and then the part.
        // A part is a state or a range of entries, which other families hold. `from` is the key at
        // which the raft family continues.
        let mut from = low.to_vec();
        for (key, part) in self.routed_parts(low, high, BTreeSet::new())? {
            if self.scan_records(&from, Some(&key), &mut visit)?.is_break() {
                return Ok(());
            }
            if self.scan_part(&key, &part, &mut visit)?.is_break() {
                return Ok(());
            }

            from = match part {
                RoutedRecords::State(..) => key,
                RoutedRecords::Entries(group, _) => keys::entries_end(group),
            };
        }

        self.scan_records(&from, Some(high), visit).map(drop)
    }

    /// Visits the records of a part whose first key is `key`. Returns `Break` if `visit` has.
    #[cfg(feature = "tools")]
    fn scan_part(
        &self,
        key: &[u8],
        part: &RoutedRecords,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        match *part {
            RoutedRecords::State(group, meta) => match self.meta(group, meta)? {
                Some(record) => visit(key, &record),
                None => Ok(ControlFlow::Continue(())),
            },
            RoutedRecords::Entries(group, ref indexes) => {
                self.scan_stored_entries(group, indexes.clone(), |index, value| {
                    visit(&keys::entry_buf(group, index), value)
                })
            }
        }
    }

    /// Returns the parts of the key range `[low, high)` that are stored outside the raft family:
    /// states and ranges of entries, each under its first key. The records need not exist. The
    /// result covers the stored groups and the additional `groups`, which may not be written yet.
    fn routed_parts(
        &self,
        low: &[u8],
        high: &[u8],
        mut groups: BTreeSet<u64>,
    ) -> Result<BTreeMap<Vec<u8>, RoutedRecords>> {
        if let Some(group) = keys::only_group_in(low, high) {
            groups = [group].into();
        } else {
            groups.extend(self.groups()?);
            groups.extend(self.layout.groups_outside_raft_family());
        }

        let mut parts = BTreeMap::new();
        for group in groups {
            for meta in Meta::STATES {
                parts.insert(keys::meta(group, meta), RoutedRecords::State(group, meta));
            }

            let first = keys::first_index_from(group, low);
            let end = keys::first_index_from(group, high);
            if first < end {
                parts.insert(
                    keys::entry(group, first),
                    RoutedRecords::Entries(group, first..end),
                );
            }
        }

        parts.retain(|key, _| (low..high).contains(&key.as_slice()));
        Ok(parts)
    }
}

/// Closes the group's open extent if `meta` is its last index. An open extent ends at the last
/// index, so a change of that record alone would otherwise change which entries are live.
fn close_extent(changes: &mut BatchEncoder, group: u64, meta: Meta) {
    if meta == Meta::LastIndex {
        let no_entries = 0..0;
        changes.list_entries(group, no_entries, EntryOp::Close, changes.position());
    }
}
