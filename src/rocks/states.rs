//! The states in their own column family, and their copy in memory.

use parking_lot::Mutex;

use crate::format::keys::Meta;
use crate::format::write_batch::{EncodedBatch, PutTag};
use crate::rocks::group_map::GroupMap;

/// The states of a store's own database.
///
/// Invariants:
/// 1. The families are flushed one after the other. RocksDB keeps a WAL until all have its writes
///    in SST files, so a crash in between loses nothing.
/// 2. `loaded` has the records that RocksDB would return. It changes with each write that RocksDB
///    has accepted, before that write is acknowledged.
pub(super) struct States {
    pub(super) put_tag: PutTag,
    pub(super) loaded: Mutex<StateRecords>,
}

/// The unverified records of each group that has any, in the order of [`Meta::STATES`].
#[derive(Default)]
pub(super) struct StateRecords(GroupMap<GroupRecords>);

type GroupRecords = [Option<Vec<u8>>; Meta::STATES.len()];

// A kind is its own index.
const _: () = assert!(Meta::Snapshot as usize == Meta::STATES.len());

impl StateRecords {
    /// Returns the groups in ascending order.
    pub(super) fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.0.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    pub(super) fn get(&self, group: u64, meta: Meta) -> Option<&Vec<u8>> {
        self.0.get(&group)?.get(meta as usize)?.as_ref()
    }

    #[inline]
    pub(super) fn put(&mut self, group: u64, meta: Meta, record: &[u8]) {
        if let Some(place) = self.0.entry(group).or_default().get_mut(meta as usize) {
            record.clone_into(place.get_or_insert_default());
        }
    }

    fn delete(&mut self, group: u64, meta: Meta) {
        let Some(records) = self.0.get_mut(&group) else {
            return;
        };
        records.get_mut(meta as usize).map(Option::take);
        if records.iter().all(Option::is_none) {
            self.0.remove(&group);
        }
    }
}

impl States {
    /// Applies the batches that RocksDB has accepted.
    pub(super) fn update<'a>(&self, batches: impl Iterator<Item = &'a EncodedBatch>) {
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
