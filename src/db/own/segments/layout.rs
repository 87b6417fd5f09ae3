//! The layout of a store's own database: entries in segments, and the states in their own family.
//!
//! Every append replaces the last index of its group. If that record were stored among the entries,
//! its insertion into the sorted memtable would cost more than an entry's, and all SST files would
//! overlap. The states therefore have a family whose memtable is an unsorted vector. RocksDB copies
//! and sorts that vector for each read, so an open store keeps the records in memory.

use std::ops::{ControlFlow, Range};

use rocksdb::{ReadOptions, WriteBatch};

use super::{Segments, put_extent};
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::records::entries::{CacheUse, Visitor};
use crate::db::records::layout::Layout;
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::error::Result;
use crate::format::keys;
use crate::format::keys::Meta;
use crate::format::write_batch::{BatchEncoder, EntryOp, PutKey, StateChange};

impl Layout for Segments {
    fn entry_key(&self, group: u64) -> PutKey {
        self.key_of_entries(group)
    }

    fn latest_segment(&self) -> Option<u64> {
        Some(self.latest())
    }

    fn state_key(&self, group: u64, meta: Meta) -> PutKey {
        self.states.put_tag.with_key(&keys::meta_buf(group, meta))
    }

    fn packs_progress(&self, group: u64) -> bool {
        // Group 0 has the layout that the crate promises: all its keys are always up to date.
        group != 0
    }

    fn delete_entries(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        indexes: Range<u64>,
        _one_by_one_max: u64,
    ) -> Result<()> {
        // This adds no record to the batch, only a note for the writer, which chooses the
        // tombstones.
        changes.list_entries(group, indexes, EntryOp::Delete, changes.position());
        Ok(())
    }

    fn delete_state(&self, changes: &mut BatchEncoder, group: u64, meta: Meta) -> Result<()> {
        let mut batch = WriteBatch::default();
        let key = keys::meta_buf(group, meta);
        batch.delete_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, &*key);

        changes.append_deletion(batch.data());
        changes.list_state(group, StateChange::Set(meta, None));
        Ok(())
    }

    fn delete_outside_raft_family(&self, changes: &mut BatchEncoder, group: u64) -> Result<()> {
        let one_by_one_max = 0;
        self.delete_entries(changes, group, 0..u64::MAX, one_by_one_max)?;
        for meta in Meta::STATES {
            self.delete_state(changes, group, meta)?;
        }
        Ok(())
    }

    fn state(&self, group: u64, meta: Meta) -> Result<Option<Vec<u8>>> {
        Ok(self.states.loaded.lock().get(group, meta))
    }

    fn groups(&self) -> Result<Vec<u64>> {
        Ok(self.states.loaded.lock().groups())
    }

    fn groups_outside_raft_family(&self) -> Vec<u64> {
        self.map.lock().groups().collect()
    }

    fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        self.read_entry(group, index)
    }

    fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        cache_use_for: &dyn Fn(u64) -> CacheUse,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>> {
        self.scan_extents(group, indexes, cache_use_for, visit)
    }

    fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>> {
        self.scan_stored(group, indexes, visit)
    }

    fn entry_bytes(&self, group: u64, indexes: Range<u64>) -> Result<u64> {
        let map = self.map.lock();
        Ok(map.parts(group, indexes).map(|part| part.bytes).sum())
    }

    fn lists_entries(&self, group: u64, indexes: Range<u64>) -> bool {
        let count = indexes.end.saturating_sub(indexes.start);
        let map = self.map.lock();
        let mapped_count: u64 = map.parts(group, indexes).map(|part| part.len()).sum();
        mapped_count == count
    }

    fn verified_commands(&self, group: u64, indexes: Range<u64>) -> Vec<Range<u64>> {
        self.verified_command_runs(group, indexes)
    }

    fn metadata_scan_options(&self) -> ReadOptions {
        // Prefix filters skip the SST files without metadata of the group.
        let mut options = scan_options(ScanLength::Short);
        options.set_total_order_seek(false);
        options.set_prefix_same_as_start(true);
        options
    }

    fn log_growing_at(&self, _family: &str, _key: &[u8]) -> Option<u64> {
        None
    }
}

impl Segments {
    /// Returns a batch that clears the family of the states, and writes all states and extents
    /// again from memory. No read needs an older SST file afterwards. The caller holds the writer's
    /// lock, and must write the batch next.
    pub(crate) fn copy_states(&self) -> Result<BatchEncoder> {
        let mut batch = WriteBatch::default();
        let family = self.families.handle(STATE_COLUMN_FAMILY)?;

        // All keys begin with '/', and '0' is the next byte value.
        batch.delete_range_cf(&family, "/", "0");
        self.states.loaded.lock().merge_progress();

        for group in self.groups()? {
            for meta in Meta::STATES {
                if let Some(record) = self.state(group, meta)? {
                    batch.put_cf(&family, keys::meta(group, meta), record);
                }
            }
        }

        for (group, extent) in self.map.lock().all() {
            put_extent(&self.families, &mut batch, group, &extent)?;
        }
        Ok(BatchEncoder::of(batch.data()))
    }
}
