//! The states in their own column family, and their copy in memory.

use parking_lot::Mutex;

use crate::format::keys::Meta;
use crate::format::write_batch::{EncodedBatch, PutTag};
use crate::rocks::group_map::GroupMap;

/// The states of a store whose format record has [`has_state_family`](crate::format::record::StoreFormat).
///
/// Invariants:
/// 1. No state is in the family of the entries. One write has moved them all and set the flag.
/// 2. The two families are flushed one after the other. RocksDB keeps a write-ahead log until both have its writes in
///    tables, so a crash in between loses nothing.
/// 3. `loaded` has the records that RocksDB would return. It changes with each write that RocksDB has accepted, before
///    anybody learns of that write.
pub(super) struct States {
    pub(super) put_tag: PutTag,
    /// `None` for tools and for a caller's database, which read from a sorted memtable.
    pub(super) loaded: Option<Mutex<Records>>,
}

/// The unverified records of each group that has any, in the order of [`Meta::STATES`].
#[derive(Default)]
pub(super) struct Records(GroupMap<GroupRecords>);

type GroupRecords = [Option<Vec<u8>>; Meta::STATES.len()];

// A kind is its own index.
const _: () = assert!(Meta::Snapshot as usize == Meta::STATES.len());

impl Records {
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
    pub(super) fn new(put_tag: PutTag) -> Self {
        States {
            put_tag,
            loaded: None,
        }
    }

    /// Applies the batches that RocksDB has accepted.
    pub(super) fn update<'a>(&self, batches: impl Iterator<Item = &'a EncodedBatch>) {
        let Some(mut loaded) = self.loaded.as_ref().map(Mutex::lock) else {
            return;
        };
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
