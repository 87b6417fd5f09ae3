//! The steps in which a node deletes its log for a write that lacks disk space.
//!
//! The store frees space in the background, which can take seconds. The node refuses writes
//! meanwhile instead of waiting. Its followers may need the entries, so it deletes further ones
//! only if the space of the last step has returned, and is not enough.

use crate::rocks::space::rule::BulkWrite;
use crate::storage::RaftStore;

/// The rounds of the store's reclaimer, its background work to free space, that a step needs. The
/// first round may have begun before the step.
const ROUNDS_PER_STEP: u64 = 2;

/// The applied entries that a step deletes.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::node) enum Step {
    /// The older half, as far as no follower needs it.
    Half,
    /// All that no follower needs.
    Unneeded,
    /// All that no [essential](crate::node::replication::catch_up) follower needs.
    All,
}

/// A refused write, and the step that it has caused.
struct Refusal {
    write: BulkWrite,
    bytes: u64,
    step: Step,
    /// The value that `RaftStore::reclaim_rounds` reaches once the space of the step is free.
    completion_round: u64,
    /// The ticks since any write was refused.
    ticks_since_refusal: usize,
}

/// The progress since the first of a series of refused writes.
#[derive(Default)]
pub(in crate::node) struct LogReclaim {
    refusal: Option<Refusal>,
}

impl LogReclaim {
    /// Records a refused write, and returns the step that the caller has to take. After the first
    /// step, returns `None` while the store may still free space: until its reclaimer has completed
    /// the previous step, and while RocksDB compacts the application's families.
    pub(in crate::node) fn next_step(
        &mut self,
        store: &RaftStore,
        write: BulkWrite,
        bytes: u64,
    ) -> Option<Step> {
        let mut step = Step::Half;
        if let Some(refusal) = &mut self.refusal {
            refusal.ticks_since_refusal = 0;
            if store.reclaim_rounds() < refusal.completion_round
                || store.is_compacting_application()
            {
                return None;
            }

            step = match refusal.step {
                Step::Half => Step::Unneeded,
                Step::Unneeded | Step::All => Step::All,
            };
        }

        let completion_round = store.reclaim_rounds() + ROUNDS_PER_STEP;
        self.refusal = Some(Refusal {
            write,
            bytes,
            step,
            completion_round,
            ticks_since_refusal: 0,
        });
        Some(step)
    }

    /// Returns whether a series of steps has begun and has not reached `Step::All`, so that a
    /// further step may yet free the space.
    pub(in crate::node) fn is_under_way(&self) -> bool {
        self.refusal
            .as_ref()
            .is_some_and(|refusal| refusal.step != Step::All)
    }

    /// Ends the series once the write fits, or no write was refused for an election timeout.
    pub(in crate::node) fn tick(&mut self, store: &RaftStore, election_ticks: usize) {
        let Some(refusal) = &mut self.refusal else {
            return;
        };

        refusal.ticks_since_refusal += 1;
        let have_retries_ended = refusal.ticks_since_refusal > election_ticks;
        if have_retries_ended || store.check_space(refusal.write, refusal.bytes).is_ok() {
            self.refusal = None;
        }
    }
}
