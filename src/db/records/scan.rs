//! Reads of raft records.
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
use std::ops::{ControlFlow, Range};

use rocksdb::ReadOptions;

use super::Records;
use crate::db::families::{ScanLength, scan_options};
use crate::db::segments::Layout;
use crate::error::Result;
use crate::format::keys;

impl Records {
    /// Returns the value of a key in the raft family.
    pub(crate) fn record(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.get_in(&self.families.raft_family, key)
    }

    /// Returns the value of a key in any family, and records the corruption that the read finds.
    pub(super) fn get_in(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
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

    /// Visits a range of the metadata records of one group. In the store's own database, prefix
    /// filters skip the SST files without metadata of that group.
    pub(crate) fn scan_metadata(
        &self,
        keys: &Range<Vec<u8>>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let family = &self.families.raft_family;
        let mut options = scan_options(ScanLength::Short);
        let has_filters = !self.families.is_borrowed();
        options.set_total_order_seek(!has_filters);
        options.set_prefix_same_as_start(has_filters);

        self.scan_in(family, options, &keys.start, Some(&keys.end), visit)
            .map(drop)
    }

    /// Visits any family in `[low, high)`, or from `low` on. Returns `Break` once `visit` has.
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

    /// Adds the groups that have entries, or keys in the raft family, to `groups`. After an error,
    /// the set keeps the groups found so far. Each group costs a seek, which reads a block of most
    /// SST files.
    pub(super) fn find_groups(&self, groups: &mut BTreeSet<u64>) -> Result<()> {
        if let Layout::Own(segments) = &self.layout {
            groups.extend(segments.map.lock().groups());
        }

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
}
