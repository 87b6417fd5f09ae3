//! The result of encoding a write: the bytes for RocksDB, and the effect on the state in memory.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::commit::demand::SyncNeed;
use crate::format::write_batch::EncodedBatch;
use crate::log::entry_cache::ByteRanges;
use crate::log::group_state::GroupState;

/// A validated and encoded write.
pub(crate) struct EncodedWrite {
    pub changes: Arc<EncodedBatch>,
    pub sync: SyncNeed,
    /// Whether there is nothing to commit.
    pub is_empty: bool,
    /// The index up to which the write leaves the old log unchanged.
    pub unchanged_up_to: u64,
    pub effect: Effect,
}

/// The way in which a write changes the state of its group in memory.
pub(crate) enum Effect {
    /// An [extension](super::extension) updates the state in place.
    Extend {
        /// The byte range of each new entry's record in the changes.
        byte_ranges: ByteRanges,
        /// The commit index after the write.
        commit: u64,
    },
    /// Every other write replaces the whole state.
    Replace(Box<Replacement>),
}

/// The [`Effect`] of a write that is not an extension.
pub(crate) struct Replacement {
    /// The state after the write.
    pub next: GroupState,
    pub appended: AppendedRuns,
    /// Whether the write installs a snapshot, which deletes all earlier entries.
    pub installs_snapshot: bool,
}

impl EncodedWrite {
    /// Returns the changes, unless there is nothing to commit.
    #[inline]
    pub(crate) fn to_commit(&self) -> Option<Arc<EncodedBatch>> {
        if self.is_empty {
            None
        } else {
            Some(Arc::clone(&self.changes))
        }
    }

    /// Returns the last index after the write.
    #[inline]
    pub(crate) fn last_index(&self) -> u64 {
        match &self.effect {
            Effect::Extend { byte_ranges, .. } => self.unchanged_up_to + byte_ranges.len() as u64,
            Effect::Replace(effect) => effect.next.last_index(),
        }
    }

    /// Returns the state after the write. An extension has no copy of the state, so its result is
    /// derived from `published`, the group's current state in memory.
    pub(crate) fn next_state(&self, published: &GroupState) -> GroupState {
        match &self.effect {
            Effect::Extend { commit, .. } => {
                let mut next = published.clone();
                next.extend(self.last_index(), *commit);
                next
            }
            Effect::Replace(effect) => effect.next.clone(),
        }
    }
}

/// A run of consecutive entries that a write appends.
#[derive(PartialEq)]
pub(crate) struct AppendedRun {
    pub first_index: u64,
    /// The byte range of each entry's record in the changes.
    pub byte_ranges: ByteRanges,
}

/// The runs of one write, in order. Most writes have a single one.
pub(super) type AppendedRuns = SmallVec<[AppendedRun; 1]>;
