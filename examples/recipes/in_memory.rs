use raft_rocks::raft::eraftpb::{ConfState, Entry};

use super::machine::{Counters, Machine, counter_of, stored_snapshot};
use super::support::{RaftMachineStorage, Result};

/// Data in memory. Only snapshots move the stored applied index and configuration, so a restarted
/// node restores the snapshot and applies the later entries again.
#[derive(Default)]
pub struct InMemory {
    index: u64,
    counters: Counters,
}

impl Machine for InMemory {
    fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        if let Some(snapshot) = stored_snapshot(storage, self.index + 1)? {
            (self.index, self.counters) = snapshot;
        }
        if self.index < storage.applied_index() {
            return Err(
                "no snapshot has the applied entries; replace the node under a new id".into(),
            );
        }
        Ok(())
    }

    fn apply(&mut self, _: &RaftMachineStorage, entries: &[Entry], _: &ConfState) -> Result<()> {
        // After `set_applied` or `set_conf_state`, a restarted node would skip these entries.
        for name in entries.iter().filter_map(counter_of) {
            *self.counters.entry(name).or_default() += 1;
        }
        self.index = entries.last().map_or(self.index, |last| last.index);
        Ok(())
    }

    fn read(&self, _: &RaftMachineStorage) -> Result<(u64, Counters)> {
        Ok((self.index, self.counters.clone()))
    }
}
