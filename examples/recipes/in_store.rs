use raft_rocks::raft::eraftpb::{ConfState, Entry};

use super::machine::{Counters, Machine, counter_of, stored_snapshot};
use super::support::{RaftMachineStorage, Result};

/// The column family of the data. List it in `StoreOptions::column_families`.
pub const FAMILY: &str = "counters";

/// Data in the store's database. One write changes data, applied index and configuration. It needs
/// no sync, because a node that loses it applies the entries again.
pub struct InStore;

impl Machine for InStore {
    fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        // A received snapshot moves the applied index before the data follows. The restore can be
        // repeated until a later entry is applied.
        let Some((_, counters)) = stored_snapshot(storage, storage.applied_index())? else {
            return Ok(());
        };
        let mut batch = storage.batch();
        for name in self.read(storage)?.1.into_keys() {
            batch = batch.delete(FAMILY, name);
        }
        for (name, count) in counters {
            batch = batch.put(FAMILY, name, count.to_be_bytes());
        }
        Ok(batch.write_unsynced()?)
    }

    fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entries: &[Entry],
        members: &ConfState,
    ) -> Result<()> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        // Reads do not see the puts of an unwritten batch.
        let mut additions = Counters::new();
        for name in entries.iter().filter_map(counter_of) {
            *additions.entry(name).or_default() += 1;
        }
        let mut batch = storage
            .batch()
            .set_applied_and_conf_state(last.index, members);
        for (name, added) in additions {
            let stored = storage.store().database().get(FAMILY, &name)?;
            let count = stored.as_deref().map_or(Ok(0), count_in)? + added;
            batch = batch.put(FAMILY, name, count.to_be_bytes());
        }
        Ok(batch.write_unsynced()?)
    }

    fn read(&self, storage: &RaftMachineStorage) -> Result<(u64, Counters)> {
        let mut counters = Counters::new();
        for row in storage.store().database().scan(FAMILY, ..)? {
            let (name, value) = row?;
            counters.insert(String::from_utf8(name.into())?, count_in(&value)?);
        }
        Ok((storage.applied_index(), counters))
    }
}

fn count_in(value: &[u8]) -> Result<u64> {
    Ok(u64::from_be_bytes(value.try_into()?))
}
