//! The result of encoding a write: the bytes for RocksDB, and the effect of each part in memory.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::commit::demand::SyncNeed;
use crate::format::record::SnapshotRecord;
use crate::format::write_batch::EncodedBatch;
use crate::log::entry_cache::{ByteRanges, Chunk, ChunkBytes};
use crate::log::group_state::GroupState;

/// All parts of a write, as the group commit takes them.
pub(crate) struct EncodedWrite {
    /// `None` if there is nothing to commit.
    pub changes: Option<Arc<EncodedBatch>>,
    /// The strongest sync that any part needs.
    pub sync: SyncNeed,
}

/// The way in which one part of a write changes its group in memory.
pub(crate) struct Effect {
    /// The index up to which the part leaves the old log unchanged.
    pub unchanged_up_to: u64,
    /// The sync that this part needs.
    pub sync: SyncNeed,
    pub update: Update,
}

/// The change of a group's state, with the entries for its cache.
pub(crate) enum Update {
    /// An [extension](super::extension) updates the state in place.
    Extend {
        run: AppendedRun,
        /// The commit index after the write.
        commit: u64,
    },
    /// Every other write replaces the whole state.
    Replace(Box<Replacement>),
}

/// The [`Update`] of a write that is not an extension.
pub(crate) struct Replacement {
    /// The state after the write.
    pub next: GroupState,
    pub appended: AppendedRuns,
    /// Whether the write installs a snapshot, which deletes all earlier entries.
    pub installs_snapshot: bool,
    /// The record of the write's snapshot, whose data `next` lacks.
    pub new_snapshot: Option<Arc<SnapshotRecord>>,
}

impl Effect {
    /// Returns the last index after the part.
    #[inline]
    pub(crate) fn last_index(&self) -> u64 {
        match &self.update {
            Update::Extend { run, .. } => self.unchanged_up_to + run.byte_ranges.len() as u64,
            Update::Replace(replacement) => replacement.next.last_index(),
        }
    }

    /// Returns the state after the part. An extension has no copy of the state, so its result is
    /// derived from `published`, the group's current state in memory.
    pub(crate) fn next_state(&self, published: &GroupState) -> GroupState {
        match &self.update {
            Update::Extend { commit, .. } => {
                let mut next = published.clone();
                next.extend(self.last_index(), *commit);
                next
            }
            Update::Replace(replacement) => replacement.next.clone(),
        }
    }

    /// Returns the runs of entries that the part appends.
    pub(crate) fn appended(&mut self) -> &mut [AppendedRun] {
        match &mut self.update {
            Update::Extend { run, .. } => std::slice::from_mut(run),
            Update::Replace(replacement) => &mut replacement.appended,
        }
    }
}

/// The runs of one part, in order. Most parts have a single one.
pub(super) type AppendedRuns = SmallVec<AppendedRun, 1>;

/// A run of consecutive entries that a write appends.
#[derive(PartialEq)]
pub(crate) struct AppendedRun {
    first_index: u64,
    /// The byte range of each entry's record: in `copy` if there is one, or else in the changes.
    byte_ranges: ByteRanges,
    copy: Option<Bytes>,
}

impl AppendedRun {
    /// Returns the run whose records lie at `byte_ranges` in the changes of its write.
    #[inline]
    pub(super) fn new(first_index: u64, byte_ranges: ByteRanges) -> Self {
        AppendedRun {
            first_index,
            byte_ranges,
            copy: None,
        }
    }

    /// Copies the records out of `changes`, so that the cache will not keep that whole buffer.
    pub(crate) fn copy_from(&mut self, changes: &EncodedBatch) {
        let start = self.byte_ranges.first().map_or(0, |first| first.start);
        let end = self.byte_ranges.last().map_or(0, |last| last.end);
        let records = changes.bytes().get(start..end).unwrap_or_default();

        self.copy = Some(Bytes::copy_from_slice(records));
        for range in &mut self.byte_ranges {
            *range = range.start - start..range.end - start;
        }
    }

    /// Returns the entries for the cache. Without a copy, they share the buffer of `changes`.
    #[inline]
    pub(crate) fn into_chunk(self, changes: &Arc<EncodedBatch>) -> Chunk {
        let bytes = match self.copy {
            Some(copy) => ChunkBytes::Copy(copy),
            None => ChunkBytes::Write(Arc::clone(changes)),
        };
        Chunk {
            first: self.first_index,
            byte_ranges: self.byte_ranges,
            bytes,
        }
    }
}
