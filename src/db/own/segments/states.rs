//! The states in their own column family, and their copy in memory.
//!
//! The *states* are the small records of a group that writes replace often, such as its hard state
//! and last index ([`Meta::STATES`]).

use parking_lot::Mutex;

use super::group_map::GroupMap;
use crate::format::keys::Meta;
use crate::format::write_batch::{EncodedBatch, PutTag};

/// The states of a store's own database.
///
/// Invariants:
/// 1. The states and the entries of one write are flushed at different times. A crash in between
///    loses nothing, because RocksDB keeps a WAL until all families have flushed its writes.
/// 2. `loaded` has the records that RocksDB would return. It changes with each write that RocksDB
///    has accepted, before that write is acknowledged.
pub(crate) struct States {
    /// The bytes that begin a put into the family of the states.
    pub(crate) put_tag: PutTag,
    /// The copy in memory, which serves the reads of an open store.
    pub(crate) loaded: Mutex<StateRecords>,
}

/// The encoded state records of each group that has any. Their checksums are not verified yet.
#[derive(Default)]
pub(crate) struct StateRecords(GroupMap<GroupRecords>);

/// The state records of one group, in the order of [`Meta::STATES`].
type GroupRecords = [Option<Vec<u8>>; Meta::STATES.len()];

// `meta as usize` indexes `GroupRecords`. The snapshot record is no state, so it must come last.
const _: () = assert!(Meta::Snapshot as usize == Meta::STATES.len());

impl StateRecords {
    /// Returns the groups in ascending order.
    pub(crate) fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.0.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    pub(crate) fn get(&self, group: u64, meta: Meta) -> Option<&Vec<u8>> {
        self.0.get(&group)?.get(meta as usize)?.as_ref()
    }

    /// Stores a copy of a state record, in the buffer of the record that it replaces.
    #[inline]
    pub(crate) fn put(&mut self, group: u64, meta: Meta, record: &[u8]) {
        if let Some(place) = self.0.entry(group).or_default().get_mut(meta as usize) {
            record.clone_into(place.get_or_insert_default());
        }
    }

    /// Removes a state record, and also its group if that has no other record.
    fn delete(&mut self, group: u64, meta: Meta) {
        let Some(records) = self.0.get_mut(&group) else {
            return;
        };

        if let Some(record) = records.get_mut(meta as usize) {
            *record = None;
        }
        if records.iter().all(Option::is_none) {
            self.0.remove(&group);
        }
    }
}

impl States {
    /// Updates the copy in memory with batches that RocksDB has accepted.
    pub(crate) fn update<'a>(&self, batches: impl Iterator<Item = &'a EncodedBatch>) {
        let mut loaded = self.loaded.lock();
        for batch in batches {
            for (group, meta, record) in batch.states() {
                match record {
                    Some(record) => loaded.put(group, meta, record),
                    None => loaded.delete(group, meta),
                }
            }
        }
    }
}
