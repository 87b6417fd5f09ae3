//! Reads and writes of the [states](Meta::STATES). Their type, [`States`], has the invariants.
//!
//! Every append replaces the last index of its group. Among the entries, that record costs more
//! than an entry in the sorted memtable, and makes all SST files overlap. The states therefore have
//! a family whose memtable is an unsorted vector. RocksDB copies and sorts that for each read, so
//! an open store keeps the records in memory.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use rocksdb::WriteBatch;

use super::{Records, check_len};
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::Result;
use crate::format::keys::{self, Meta};
use crate::format::write_batch::{BatchEncoder, PutKey, StateChange};
use crate::rocks::families::scan_options;
use crate::rocks::segments::{Segments, put_extent};
use crate::rocks::states::{StateRecords, States};

impl Records {
    /// Returns the states if records of this kind are among them.
    #[inline]
    fn states_with(&self, meta: Meta) -> Option<&States> {
        let segments = self.segments.as_ref().filter(|_| meta != Meta::Snapshot)?;
        Some(&segments.states)
    }

    /// Returns a batch that replaces the whole family of the states by its records, so that no read
    /// needs an older SST file. The caller holds the lock of the writer.
    pub(in crate::rocks) fn copy_states(&self, segments: &Segments) -> Result<BatchEncoder> {
        let (mut batch, family) = (
            WriteBatch::default(),
            self.families.handle(STATE_COLUMN_FAMILY)?,
        );
        batch.delete_range_cf(&family, "/", "0");
        for group in self.groups()? {
            for meta in Meta::STATES {
                if let Some(record) = self.meta(group, meta)? {
                    batch.put_cf(&family, keys::meta(group, meta), record);
                }
            }
        }
        for (group, extent) in segments.map.lock().all() {
            put_extent(&self.families, &mut batch, group, &extent)?;
        }
        Ok(BatchEncoder::of(batch.data()))
    }

    pub(super) fn read_states(&self) -> Result<StateRecords> {
        let mut records = StateRecords::default();
        let options = scan_options(u64::MAX);
        self.scan_in(
            STATE_COLUMN_FAMILY,
            options,
            keys::EXTENTS.end,
            None,
            |key, record| {
                if let Some((group, meta)) = keys::state_of(key) {
                    records.put(group, meta, record);
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        Ok(records)
    }

    /// Returns a state or the snapshot record of a group.
    pub(crate) fn meta(&self, group: u64, meta: Meta) -> Result<Option<Vec<u8>>> {
        match self.states_with(meta) {
            Some(states) => Ok(states.loaded.lock().get(group, meta).cloned()),
            None => self.record(&keys::meta_buf(group, meta)),
        }
    }

    /// Returns the stored groups in ascending order, including corrupt ones. If the states have
    /// their own family, a group must have at least one.
    pub(crate) fn groups(&self) -> Result<Vec<u64>> {
        if let Some(segments) = &self.segments {
            return Ok(segments.states.loaded.lock().groups());
        }
        let mut groups = BTreeSet::new();
        self.find_groups(&mut groups)?;
        Ok(groups.into_iter().collect())
    }

    /// Returns [`Records::groups`] and those that have lost all of their states, unless a corrupt
    /// SST file hides these.
    pub(crate) fn groups_with_any_record(&self) -> Result<Vec<u64>> {
        let mut groups = self.groups()?.into_iter().collect();
        match self.find_groups(&mut groups) {
            Err(e) if !e.is_corruption() => Err(e),
            _ => Ok(groups.into_iter().collect()),
        }
    }

    /// Adds a record of `len` bytes, which `encode` appends.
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

    /// Returns the start of a put of a record. [`Records::list_meta`] has to follow the put.
    pub(crate) fn meta_key(&self, group: u64, meta: Meta) -> PutKey {
        let states = self.states_with(meta);
        let tag = states.map_or(&self.put_tag, |states| &states.put_tag);
        tag.with_key(&keys::meta_buf(group, meta))
    }

    /// Lists the record at `place` for the copy of the states in memory.
    #[inline]
    pub(crate) fn list_meta(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        meta: Meta,
        place: Range<usize>,
    ) {
        if self.states_with(meta).is_some() {
            let place = Some(place);
            changes.list_state(StateChange { group, meta, place });
        }
    }

    pub(super) fn delete_state(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        meta: Meta,
    ) -> Result<()> {
        let (mut batch, place) = (WriteBatch::default(), None);
        let key = keys::meta_buf(group, meta);
        batch.delete_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, &*key);
        changes.append_deletion(batch.data());
        changes.list_state(StateChange { group, meta, place });
        Ok(())
    }
}
