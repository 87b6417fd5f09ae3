//! Reads of raft records.
//!
//! Invariants:
//! 1. Every iterator's status is checked at its end.
//! 2. An iterator seeks in total order, or stays within one [`keys::filter_prefix`] after each seek. Beyond it, RocksDB
//!    may omit records or return deleted ones.
//! 3. None reads below a group's first entry (rule 20 of the contract).

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use rocksdb::ReadOptions;

use super::Tables;
use crate::error::Result;
use crate::format::keys;
use crate::rocks::db::families::scan_options;

impl Tables {
    /// Returns the value of a raft record.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some((entries, keys::Key::Entry(group, index))) =
            self.entries().zip(keys::parse(key))
        {
            return entries.get(group, index);
        }
        match self.states.as_ref().zip(keys::state_of(key)) {
            Some((states, (group, meta))) => self.get_state(states, group, meta),
            None => self.get_in(&self.families.log, key),
        }
    }

    pub(super) fn get_in(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self
            .families
            .rocks
            .get_cf(&self.families.handle(family)?, key);
        value.map_err(|e| self.health.read_failed(family, e))
    }

    /// Visits the raft records in `[low, high)`, or from `low` on, in order until `visit` breaks. Omits the states if
    /// they have their own family.
    pub(crate) fn scan(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        self.scan_counted(low, high, 0, visit)
    }

    /// Runs a [`Tables::scan`] that is expected to visit `count` records.
    pub(crate) fn scan_counted(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        count: u64,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        match self.entries() {
            Some(entries) => entries.scan_with_records(low, high, visit),
            None => self.scan_unsegmented(low, high, count, visit),
        }
    }

    /// Runs a [`Tables::scan_counted`] without the entries in segments.
    pub(in crate::rocks::db) fn scan_unsegmented(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        count: u64,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        if high.is_some_and(|high| high <= low) {
            return Ok(());
        }
        self.scan_in(&self.families.log, scan_options(count), low, high, visit)
    }

    /// Visits a range of the metadata records of one group. Reads only tables that have some.
    pub(crate) fn scan_metadata(
        &self,
        keys: &Range<Vec<u8>>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let (family, mut options) = (&self.families.log, scan_options(0));
        options.set_total_order_seek(!self.has_filters);
        options.set_prefix_same_as_start(self.has_filters);
        self.scan_in(family, options, &keys.start, Some(&keys.end), visit)
    }

    pub(super) fn scan_in(
        &self,
        family: &str,
        mut options: ReadOptions,
        low: &[u8],
        high: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        if let Some(high) = high {
            options.set_iterate_upper_bound(high);
        }
        let handle = self.families.handle(family)?;
        let mut iterator = self.families.rocks.raw_iterator_cf_opt(&handle, options);
        iterator.seek(low);
        while let Some((key, value)) = iterator.item() {
            if visit(key, value)?.is_break() {
                return Ok(());
            }
            iterator.next();
        }
        iterator
            .status()
            .map_err(|e| self.health.read_failed(family, e))
    }

    /// Visits the entries of a group with their indexes, until one is missing or `visit` breaks.
    pub(crate) fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let mut expected = indexes.clone();
        let mut visit_next = |index: u64, value: &[u8]| {
            let goes_on = expected.next() == Some(index)
                && visit(index, value)?.is_continue()
                && !expected.is_empty();
            Ok(if goes_on {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        };
        if let Some(entries) = self.entries() {
            return entries.scan(group, indexes, visit_next).map(drop);
        }
        let (low, high) = (
            keys::entry_buf(group, indexes.start),
            keys::entry_buf(group, indexes.end),
        );
        let count = indexes.end.saturating_sub(indexes.start);
        self.scan_unsegmented(&low, Some(&high), count, |key, value| {
            match keys::parse(key) {
                Some(keys::Key::Entry(_, index)) => visit_next(index, value),
                _ => Ok(ControlFlow::Break(())),
            }
        })
    }

    /// Adds the groups that have keys of a [`Tables::scan`], up to an error. Reads a block of most tables for each.
    pub(super) fn find_groups(&self, groups: &mut BTreeSet<u64>) -> Result<()> {
        if let Some(segments) = &self.segments {
            groups.extend(segments.map.lock().groups());
        }
        let family = &self.families.log;
        let (handle, options) = (self.families.handle(family)?, scan_options(0));
        let mut iterator = self.families.rocks.raw_iterator_cf_opt(&handle, options);
        iterator.seek(keys::group_floor(1));
        while let Some(key) = iterator.key() {
            let group = keys::group_of(key);
            groups.extend(group);
            // The keys of group 0 sort after those of all others.
            if key >= keys::GROUP_ZERO {
                break;
            }
            let next = group.and_then(|group| group.checked_add(1));
            iterator.seek(next.map_or_else(|| keys::GROUP_ZERO.to_vec(), keys::group_floor));
        }
        iterator
            .status()
            .map_err(|e| self.health.read_failed(family, e))
    }
}
