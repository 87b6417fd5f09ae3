//! Access for tools, which name each record of a store's own database by its key in [`keys`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::Records;
use crate::error::Result;
use crate::format::keys::{self, Key, Meta};
use crate::format::write_batch::{BatchEncoder, EntryOp};

/// Records of a group that are not in the log's family.
enum Part {
    State(u64, Meta),
    Entries(u64, Range<u64>),
}

impl Records {
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => self.entry(group, index),
            Some(Key::Meta(group, meta)) => self.meta(group, meta),
            _ => self.record(key),
        }
    }

    pub(crate) fn put(&self, changes: &mut BatchEncoder, key: &[u8], value: &[u8]) -> Result<()> {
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

    pub(crate) fn delete(&self, changes: &mut BatchEncoder, key: &[u8]) -> Result<()> {
        match keys::parse(key) {
            Some(Key::Entry(group, index)) => {
                self.delete_entries(changes, group, index..index.saturating_add(1), 1)
            }
            Some(Key::Meta(group, meta)) if meta != Meta::Snapshot => {
                close_extent(changes, group, meta);
                self.delete_state(changes, group, meta)
            }
            _ => self.delete_record(changes, key),
        }
    }

    /// Adds the deletion of all records in `[low, high)` to `changes`.
    pub(crate) fn delete_range(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        for (key, part) in self.parts(low, high, changes.groups().collect()) {
            match part {
                Part::State(..) => self.delete(changes, &key)?,
                Part::Entries(group, indexes) => self.delete_entries(changes, group, indexes, 0)?,
            }
        }
        self.delete_records(changes, low, high)
    }

    /// Visits all records in `[low, high)` in order until `visit` breaks.
    #[cfg(feature = "tools")]
    pub(crate) fn scan(
        &self,
        low: &[u8],
        high: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<std::ops::ControlFlow<()>>,
    ) -> Result<()> {
        let (mut from, has_ended) = (low.to_vec(), std::cell::Cell::new(false));
        let mut visit = |key: &[u8], value: &[u8]| {
            visit(key, value).inspect(|flow| has_ended.set(flow.is_break()))
        };
        for (key, part) in self.parts(low, high, BTreeSet::new()) {
            self.scan_records(&from, Some(&key), 0, &mut visit)?;
            from = match part {
                _ if has_ended.get() => key,
                Part::State(group, meta) => {
                    let record = self.meta(group, meta)?;
                    record.map(|record| visit(&key, &record)).transpose()?;
                    key
                }
                Part::Entries(group, indexes) => {
                    let visit = |index, value: &[u8]| visit(&keys::entry_buf(group, index), value);
                    self.scan_stored_entries(group, indexes, visit)?;
                    keys::entries_end(group)
                }
            };
            if has_ended.get() {
                return Ok(());
            }
        }
        self.scan_records(&from, Some(high), 0, visit)
    }

    /// Returns the parts that can lie in `[low, high)` by their first keys, for the stored groups
    /// and for `groups`.
    fn parts(&self, low: &[u8], high: &[u8], mut groups: BTreeSet<u64>) -> BTreeMap<Vec<u8>, Part> {
        if let Some(group) = keys::only_group_in(low, high) {
            groups = [group].into();
        } else if let Some(segments) = &self.segments {
            groups.extend(segments.states.loaded.lock().groups());
            groups.extend(segments.map.lock().groups());
        }
        let mut parts = BTreeMap::new();
        for group in groups {
            parts.extend(Meta::STATES.map(|of| (keys::meta(group, of), Part::State(group, of))));
            let [first, end] = [low, high].map(|key| keys::first_index_from(group, key));
            if first < end {
                parts.insert(keys::entry(group, first), Part::Entries(group, first..end));
            }
        }
        parts.retain(|key, _| (low..high).contains(&key.as_slice()));
        parts
    }
}

/// Keeps the end of a log in the segment map, if its last index is about to change without its
/// entries.
fn close_extent(changes: &mut BatchEncoder, group: u64, meta: Meta) {
    if meta == Meta::LastIndex {
        changes.list_entries(group, 0..0, EntryOp::Close, changes.position());
    }
}
