//! Reads and writes of the [states](Meta::STATES). Their type, [`States`], has the invariants.
//!
//! Every append replaces the last index of its group. If that record were stored among the entries,
//! its insertion into the sorted memtable would cost more than an entry's, and all SST files would
//! overlap. The states therefore have a family whose memtable is an unsorted vector. RocksDB copies
//! and sorts that vector for each read, so an open store keeps the records in memory.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use rocksdb::WriteBatch;

use super::{Records, check_len};
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::families::{ScanLength, scan_options};
use crate::db::segments::{Layout, Segments, put_extent};
use crate::db::states::{StateRecords, States};
use crate::error::Result;
use crate::format::keys::{self, Meta};
use crate::format::write_batch::{BatchEncoder, PutKey, StateChange};

impl Records {
    /// Returns the [`States`] if they hold records of this kind, or `None` if the raft family does.
    #[inline]
    fn states_with(&self, meta: Meta) -> Option<&States> {
        match &self.layout {
            Layout::Own(segments) if meta != Meta::Snapshot => Some(&segments.states),
            Layout::Own(_) | Layout::Borrowed => None,
        }
    }

    /// Returns a batch that clears the family of the states, and writes all states and extents
    /// again from memory. No read needs an older SST file afterwards. The caller holds the writer's
    /// lock.
    pub(crate) fn copy_states(&self, segments: &Segments) -> Result<BatchEncoder> {
        let mut batch = WriteBatch::default();
        let family = self.families.handle(STATE_COLUMN_FAMILY)?;

        // All keys begin with '/', and '0' is the next byte value.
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

    /// Reads the states of all groups from RocksDB. Their family also holds the extents of the
    /// segment map, whose keys sort first, so the scan begins after the extents.
    pub(super) fn read_states(&self) -> Result<StateRecords> {
        let mut records = StateRecords::default();
        let options = scan_options(ScanLength::Long);
        let _ = self.scan_in(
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

    /// Returns the stored groups in ascending order, including corrupt ones. In the store's own
    /// database, a group is listed only if it has at least one state record.
    pub(crate) fn groups(&self) -> Result<Vec<u64>> {
        if let Layout::Own(segments) = &self.layout {
            return Ok(segments.states.loaded.lock().groups());
        }

        let mut groups = BTreeSet::new();
        self.find_groups(&mut groups)?;
        Ok(groups.into_iter().collect())
    }

    /// Returns [`Records::groups`] plus the groups that have lost all their states, but still have
    /// other records. A corrupt SST file ends the search for such groups without an error.
    pub(crate) fn groups_with_any_record(&self) -> Result<Vec<u64>> {
        let mut groups = self.groups()?.into_iter().collect();
        match self.find_groups(&mut groups) {
            Err(e) if !e.is_corruption() => Err(e),
            _ => Ok(groups.into_iter().collect()),
        }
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
    /// [`Records::list_meta`] after the put.
    pub(crate) fn meta_key(&self, group: u64, meta: Meta) -> PutKey {
        let tag = match self.states_with(meta) {
            Some(states) => &states.put_tag,
            None => &self.put_tag,
        };
        tag.with_key(&keys::meta_buf(group, meta))
    }

    /// Notes that the bytes at `place` in the batch are a state record, so that the writer can
    /// update the copy of the states in memory. Does nothing for a record of the raft family, which
    /// has no such copy.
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

    /// Adds the deletion of a state record to `changes`, in the store's own database.
    pub(super) fn delete_state(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        meta: Meta,
    ) -> Result<()> {
        let mut batch = WriteBatch::default();
        let key = keys::meta_buf(group, meta);
        batch.delete_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, &*key);

        changes.append_deletion(batch.data());

        // A change without a place in the batch removes the record from the copy in memory.
        changes.list_state(StateChange {
            group,
            meta,
            place: None,
        });
        Ok(())
    }
}
