//! Several groups of a store with their workloads, to be compared after a fault.

use raft::eraftpb::HardState;
use raft_rocks::{RaftStore, Result};

use super::workload::{Expected, Workload};

/// The model of a group, against which a test compares the store.
#[derive(Clone)]
pub struct Group {
    pub id: u64,
    /// The number of writes that `workload` has generated so far.
    pub done: u64,
    pub workload: Workload,
}

/// The position in its workload at which a group was found after a fault.
pub struct Place {
    /// The number of writes that the store has.
    pub done: u64,
    /// The number of writes that a power cut must leave: all up to the last one that was both
    /// acknowledged and synced.
    pub synced: u64,
}

impl Group {
    pub fn new(id: u64, workload: Workload) -> Group {
        Group {
            id,
            done: 0,
            workload,
        }
    }

    /// Advances the model to the last write after which its state equals `found`.
    ///
    /// `acknowledged` and `at_most` count writes from the start of the workload. Returns `None` if
    /// no state from the current one up to write `at_most` matches.
    pub fn go_to(&mut self, found: &Expected, acknowledged: u64, at_most: u64) -> Option<Place> {
        let mut synced = self.done;
        let mut at = None;
        let mut workload = self.workload.clone();
        let mut done = self.done;

        loop {
            // The search continues after a match, because a later write can restore an earlier
            // state, as a truncation after an append does.
            if workload.expected == *found {
                at = Some(done);
                self.workload = workload.clone();
            }
            if done == at_most {
                break;
            }
            let is_synced = workload.next().is_synced();
            done += 1;
            if is_synced && done <= acknowledged {
                synced = done;
            }
        }

        self.done = at?;
        Some(Place {
            done: self.done,
            synced,
        })
    }

    /// Returns the hard state after the last acknowledged and synced write.
    pub fn synced_hard_state(&self, acknowledged: u64) -> HardState {
        let mut workload = self.workload.clone();
        let mut synced = workload.expected.hard_state.clone();
        for _ in self.done..acknowledged {
            if workload.next().is_synced() {
                synced = workload.expected.hard_state.clone();
            }
        }
        synced
    }

    /// Reads the group from the store, and advances the model to the state that it has there.
    ///
    /// The store may have up to `under_way_max` writes more than the `acknowledged` ones. It may
    /// also have fewer, so the caller has to check the returned [`Place`] for lost writes.
    ///
    /// # Errors
    ///
    /// The outer error means that the group does not open. The inner error describes a state that
    /// the group never had.
    pub fn check(
        &mut self,
        store: &RaftStore,
        acknowledged: u64,
        under_way_max: u64,
    ) -> Result<std::result::Result<Place, String>> {
        let found = Expected::found_in(&store.group(self.id)?);
        Ok(self
            .go_to(&found, acknowledged, acknowledged + under_way_max)
            .ok_or_else(|| {
                format!(
                    "group {}: matches no state up to write {acknowledged} and \
                     {under_way_max} beyond: hard state {:?}, entries {}..={}, applied {}, \
                     snapshot {:?}",
                    self.id,
                    found.hard_state,
                    found.first,
                    found.last(),
                    found.applied,
                    found.snapshot
                )
            }))
    }
}
