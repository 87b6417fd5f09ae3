//! The layout of a borrowed database: all records in the raft family, sorted by group.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use rocksdb::ReadOptions;

use crate::db::records::entries::{CacheUse, EntryIterator, Visitor};
use crate::db::records::layout::Layout;
use crate::db::records::live_bytes::scan_live_bytes;
use crate::db::records::raw::RawRecords;
use crate::db::rocks::families::{ScanLength, scan_options};
use crate::db::signals::closing::Closing;
use crate::error::Result;
use crate::format::keys;
use crate::format::keys::{Key, Meta};
use crate::format::write_batch::{BatchEncoder, PutKey};

/// The assumed size of an entry, since no segment map records sizes.
const GUESSED_ENTRY_BYTES: u64 = 256;

pub(super) struct OneFamily {
    raw: Arc<RawRecords>,
    closing: Arc<Closing>,
}

impl OneFamily {
    pub(super) fn new(raw: &Arc<RawRecords>, closing: &Arc<Closing>) -> Self {
        OneFamily {
            raw: Arc::clone(raw),
            closing: Arc::clone(closing),
        }
    }

    fn name(&self) -> &str {
        self.raw.families.raft_family()
    }

    fn entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        cache_use: CacheUse,
    ) -> Result<EntryIterator<'_>> {
        let key_of = |index| keys::entry(group, index);
        EntryIterator::new(&self.raw, self.name(), key_of, group, indexes, cache_use)
    }
}

impl Layout for OneFamily {
    fn entry_key(&self, group: u64) -> PutKey {
        self.raw.put_key(&keys::entry_buf(group, 0))
    }

    fn latest_segment(&self) -> Option<u64> {
        None
    }

    fn state_key(&self, group: u64, meta: Meta) -> PutKey {
        self.raw.put_key(&keys::meta_buf(group, meta))
    }

    fn packs_progress(&self, _group: u64) -> bool {
        false
    }

    fn delete_entries(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        indexes: Range<u64>,
        one_by_one_max: u64,
    ) -> Result<()> {
        let key = |index| keys::entry_buf(group, index);
        if indexes.end - indexes.start > one_by_one_max {
            return self
                .raw
                .delete_records(changes, &key(indexes.start), &key(indexes.end));
        }

        for index in indexes {
            self.raw.delete_record(changes, &key(index))?;
        }
        Ok(())
    }

    fn delete_state(&self, changes: &mut BatchEncoder, group: u64, meta: Meta) -> Result<()> {
        self.raw
            .delete_record(changes, &keys::meta_buf(group, meta))
    }

    fn delete_outside_raft_family(&self, _: &mut BatchEncoder, _group: u64) -> Result<()> {
        Ok(())
    }

    fn state(&self, group: u64, meta: Meta) -> Result<Option<Vec<u8>>> {
        self.raw.record(&keys::meta_buf(group, meta))
    }

    fn groups(&self) -> Result<Vec<u64>> {
        let mut groups = BTreeSet::new();
        self.raw.find_groups(&mut groups)?;
        Ok(groups.into_iter().collect())
    }

    fn groups_outside_raft_family(&self) -> Vec<u64> {
        Vec::new()
    }

    fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
        self.raw.record(&keys::entry_buf(group, index))
    }

    fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        cache_use_for: &dyn Fn(u64) -> CacheUse,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>> {
        let count = indexes.end.saturating_sub(indexes.start);
        let cache_use = cache_use_for(count.saturating_mul(GUESSED_ENTRY_BYTES));
        self.entries(group, indexes, cache_use)?.visit(visit)
    }

    fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>> {
        self.entries(group, indexes, CacheUse::Bypass)?.visit(visit)
    }

    fn entry_bytes(&self, group: u64, indexes: Range<u64>) -> Result<u64> {
        let low = keys::entry(group, indexes.start);
        let high = keys::entry(group, indexes.end);
        scan_live_bytes(&self.raw, &self.closing, self.name(), &low, Some(&high))
    }

    fn lists_entries(&self, _group: u64, _indexes: Range<u64>) -> bool {
        false
    }

    fn verified_commands(&self, _group: u64, _indexes: Range<u64>) -> Vec<Range<u64>> {
        Vec::new()
    }

    fn metadata_scan_options(&self) -> ReadOptions {
        scan_options(ScanLength::Short)
    }

    fn log_growing_at(&self, family: &str, key: &[u8]) -> Option<u64> {
        match keys::parse(key) {
            Some(Key::Entry(group, _)) if family == self.name() => Some(group),
            _ => None,
        }
    }
}
