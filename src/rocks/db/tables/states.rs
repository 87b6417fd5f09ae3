//! Reads and writes of the [states](Meta::STATES). Their type, [`States`], has the invariants.
//!
//! Every append replaces the last index of its group. Among the entries, that record costs more than an entry in the
//! sorted memtable, and makes all tables overlap. The states therefore have a family whose memtable is an unsorted
//! vector. RocksDB copies and sorts that for each read, so an open store keeps the records in memory.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};

use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::{Tables, check_len, close_extent, learn_put_tag};
use crate::config::{RAFT_COLUMN_FAMILY, STATE_COLUMN_FAMILY};
use crate::error::Result;
use crate::format::keys::{self, Meta};
use crate::format::write_batch::{BatchEncoder, PutKey, StateChange};
use crate::rocks::db::families::scan_options;
use crate::rocks::db::segments::put_extent;
use crate::rocks::db::state_family::{Records, States};
use crate::rocks::format_record;

impl Tables {
    /// Returns the states if they have their own family. Without a readable format record, as tools may find a store,
    /// that family is in use unless it is empty.
    ///
    /// # Errors
    /// [`Reason::InvalidArgument`](crate::error::Reason::InvalidArgument): the family is not open.
    pub(super) fn find_states(&self) -> Result<Option<States>> {
        if self.families.log != RAFT_COLUMN_FAMILY {
            return Ok(None);
        }
        let format = self.get(keys::FORMAT).ok().flatten();
        let is_used = match format.and_then(|bytes| format_record::decode(&bytes).ok()) {
            Some(format) => format.has_state_family,
            None if self.families.rocks.cf_handle(STATE_COLUMN_FAMILY).is_none() => false,
            None => !self
                .read_states()
                .is_ok_and(|found| found.groups().is_empty()),
        };
        is_used.then(|| self.new_states()).transpose()
    }

    fn new_states(&self) -> Result<States> {
        self.families.handle(STATE_COLUMN_FAMILY)?;
        learn_put_tag(&self.families.rocks, STATE_COLUMN_FAMILY).map(States::new)
    }

    /// Notes in a format record where the states and the entries are.
    #[cfg(feature = "tools")]
    pub(in crate::rocks) fn describe_layout(
        &self,
        format: &mut crate::format::record::StoreFormat,
    ) {
        (format.has_state_family, format.has_segments) =
            (self.states.is_some(), self.segments.is_some());
    }

    /// Returns a batch that replaces the whole family of the states by its records, so that no read needs an older
    /// table. The caller holds the lock of the writer.
    pub(in crate::rocks::db) fn copy_states(&self) -> Result<BatchEncoder> {
        let (mut batch, family) = (
            WriteBatch::default(),
            self.families.handle(STATE_COLUMN_FAMILY)?,
        );
        batch.delete_range_cf(&family, "/", "0");
        for group in self.groups()? {
            for key in Meta::STATES.map(|meta| keys::meta(group, meta)) {
                self.get(&key)?
                    .into_iter()
                    .for_each(|record| batch.put_cf(&family, &key, record));
            }
        }
        if let Some(segments) = &self.segments {
            for (group, extent) in segments.map.lock().all() {
                put_extent(&self.families, &mut batch, group, &extent)?;
            }
        }
        Ok(BatchEncoder::of(batch.data()))
    }

    /// Adds the move of all states into their family to `changes`, which the caller has to write next. Returns false
    /// and changes nothing if a corrupt table hides some.
    pub(in crate::rocks::db) fn move_states(&mut self, changes: &mut BatchEncoder) -> Result<bool> {
        let read_all = || -> Result<Vec<_>> {
            let mut found = Vec::new();
            for group in self.groups()? {
                for key in Meta::STATES.map(|meta| keys::meta(group, meta)) {
                    found.extend(self.get(&key)?.map(|record| (key, record)));
                }
            }
            Ok(found)
        };
        let found = match read_all() {
            Err(e) if e.is_corruption() => return Ok(false),
            found => found?,
        };
        for (key, _) in &found {
            self.delete(changes, key)?;
        }
        self.states = Some(self.new_states()?);
        for (key, record) in &found {
            self.put(changes, key, record)?;
        }
        Ok(true)
    }

    /// Reads all states into memory, from where all later reads get them.
    ///
    /// # Errors
    /// [`Reason::Corruption`](crate::error::Reason::Corruption), [`Reason::Rocks`](crate::error::Reason::Rocks): a table cannot be read.
    pub(crate) fn load_states(&mut self) -> Result<()> {
        let loaded = self.states.as_ref().map(|_| self.read_states());
        if let Some((states, loaded)) = self.states.as_mut().zip(loaded.transpose()?) {
            states.loaded = Some(Mutex::new(loaded));
        }
        Ok(())
    }

    pub(super) fn read_states(&self) -> Result<Records> {
        let mut records = Records::default();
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

    pub(super) fn get_state(
        &self,
        states: &States,
        group: u64,
        meta: Meta,
    ) -> Result<Option<Vec<u8>>> {
        match &states.loaded {
            Some(loaded) => Ok(loaded.lock().get(group, meta).cloned()),
            None => self.get_in(STATE_COLUMN_FAMILY, &keys::meta_buf(group, meta)),
        }
    }

    /// Returns the stored groups in ascending order, including corrupt ones. If the states have their own family, a
    /// group must have at least one.
    pub(crate) fn groups(&self) -> Result<Vec<u64>> {
        match self.states.as_ref().map(|states| &states.loaded) {
            None => {
                let mut groups = BTreeSet::new();
                self.find_groups(&mut groups)?;
                Ok(groups.into_iter().collect())
            }
            Some(None) => Ok(self.read_states()?.groups()),
            Some(Some(loaded)) => Ok(loaded.lock().groups()),
        }
    }

    /// Returns [`Tables::groups`] and those that have lost all of their states, unless a corrupt table hides these.
    pub(crate) fn groups_with_any_record(&self) -> Result<Vec<u64>> {
        let mut groups = self.groups()?.into_iter().collect();
        match self.find_groups(&mut groups) {
            Err(e) if !e.is_corruption() => Err(e),
            _ => Ok(groups.into_iter().collect()),
        }
    }

    /// Visits all raft records in `[low, high)` in order until `visit` breaks, also the states.
    #[cfg(feature = "tools")]
    pub(crate) fn scan_with_states(
        &self,
        low: &[u8],
        high: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let mut states = Vec::new();
        if self.states.is_some() {
            let keep = |key: &[u8], record: &[u8]| {
                states.push((key.to_vec(), record.to_vec()));
                Ok(ControlFlow::Continue(()))
            };
            let low = low.max(keys::EXTENTS.end);
            self.scan_in(STATE_COLUMN_FAMILY, scan_options(0), low, Some(high), keep)?;
        }
        let (mut from, mut flow) = (low, ControlFlow::Continue(()));
        for (state, record) in &states {
            self.scan(from, Some(state), |key, record| {
                flow = visit(key, record)?;
                Ok(flow)
            })?;
            if flow.is_break() || visit(state, record)?.is_break() {
                return Ok(());
            }
            from = state;
        }
        self.scan(from, Some(high), visit)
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

    /// Returns the start of a put of a record. [`Tables::list_meta`] has to follow the put.
    pub(crate) fn meta_key(&self, group: u64, meta: Meta) -> PutKey {
        let states = self.states.as_ref().filter(|_| meta != Meta::Snapshot);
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
        if self.states.is_some() && meta != Meta::Snapshot {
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
        close_extent(changes, group, meta);
        let (mut batch, place) = (WriteBatch::default(), None);
        let key = keys::meta_buf(group, meta);
        batch.delete_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, &*key);
        changes.append_deletion(batch.data());
        changes.list_state(StateChange { group, meta, place });
        Ok(())
    }

    /// Adds the deletion of the states in `[low, high)`, if they have their own family.
    pub(super) fn delete_states_in(
        &self,
        changes: &mut BatchEncoder,
        low: &[u8],
        high: &[u8],
    ) -> Result<()> {
        let Some(states) = &self.states else {
            return Ok(());
        };
        let Some(group) = keys::only_group_in(low, high) else {
            debug_assert!(states.loaded.is_none(), "only tools delete across groups");
            // Only the first group can lose its last index and keep entries.
            keys::group_of(low)
                .into_iter()
                .for_each(|group| close_extent(changes, group, Meta::LastIndex));
            let [low, high] = [low, high].map(|key| key.max(keys::EXTENTS.end));
            let mut batch = WriteBatch::default();
            batch.delete_range_cf(&self.families.handle(STATE_COLUMN_FAMILY)?, low, high);
            changes.append_deletion(batch.data());
            return Ok(());
        };
        let is_deleted = |meta: &Meta| (low..high).contains(&&*keys::meta_buf(group, *meta));
        let mut deleted = Meta::STATES.into_iter().filter(is_deleted);
        deleted.try_for_each(|meta| self.delete_state(changes, group, meta))
    }
}
