//! A list of runs of equal terms that is cheap to change after a clone.
//!
//! Each write that is no plain append changes a clone of its group's terms. With one shared vector,
//! each new term and each compaction would copy all runs.

use std::sync::Arc;

/// The most runs in a chunk, which then takes 4 KiB.
const CHUNK_RUNS_MAX: usize = 256;

/// Consecutive entries of one term. A run ends where the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TermRun {
    pub first_index: u64,
    pub term: u64,
}

type Chunk = Arc<Vec<TermRun>>;

/// Runs in ascending order, in chunks that clones share. A change copies at most the newest chunk,
/// and the list of the older ones only if it adds or removes a whole chunk.
///
/// Invariant: no chunk is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TermRuns {
    older: Arc<Vec<Chunk>>,
    newest: Chunk,
}

impl TermRuns {
    pub(super) fn new(first: TermRun) -> Self {
        TermRuns {
            older: Arc::default(),
            newest: Arc::new(vec![first]),
        }
    }

    #[inline]
    pub(super) fn last(&self) -> Option<&TermRun> {
        self.newest.last()
    }

    /// Returns the last run that begins at or before `index`.
    pub(super) fn containing(&self, index: u64) -> Option<&TermRun> {
        let chunk = if begins_after(&self.newest, index) {
            self.older.get(self.older_chunk_with(index))?
        } else {
            &self.newest
        };
        chunk.get(runs_up_to(chunk, index).checked_sub(1)?)
    }

    /// Adds a run that begins after all others.
    pub(super) fn push(&mut self, run: TermRun) {
        if self.newest.len() == CHUNK_RUNS_MAX {
            let full_chunk = std::mem::take(&mut self.newest);
            Arc::make_mut(&mut self.older).push(full_chunk);
        }
        Arc::make_mut(&mut self.newest).push(run);
    }

    /// Removes the runs that begin after `index`, but never the first one.
    pub(super) fn remove_after(&mut self, index: u64) {
        while begins_after(&self.newest, index)
            && let Some(previous) = Arc::make_mut(&mut self.older).pop()
        {
            self.newest = previous;
        }

        let kept = runs_up_to(&self.newest, index).max(1);
        if kept < self.newest.len() {
            Arc::make_mut(&mut self.newest).truncate(kept);
        }
    }

    /// Frees runs that end before `index`. Those of an older chunk stay until all of them have.
    pub(super) fn free_before(&mut self, index: u64) {
        let dead_chunks = if begins_after(&self.newest, index) {
            self.older_chunk_with(index)
        } else {
            self.older.len()
        };
        if dead_chunks > 0 {
            Arc::make_mut(&mut self.older).drain(..dead_chunks);
        }

        let dead_runs = runs_up_to(&self.newest, index).saturating_sub(1);
        if dead_runs > 0 {
            Arc::make_mut(&mut self.newest).drain(..dead_runs);
        }
    }

    /// Returns the position of the last older chunk that begins at or before `index`, or else 0.
    fn older_chunk_with(&self, index: u64) -> usize {
        let next_chunk = self
            .older
            .partition_point(|chunk| !begins_after(chunk, index));
        next_chunk.saturating_sub(1)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.older.len() * CHUNK_RUNS_MAX + self.newest.len()
    }
}

fn begins_after(chunk: &[TermRun], index: u64) -> bool {
    chunk.first().is_some_and(|run| run.first_index > index)
}

/// Returns the number of runs in `chunk` that begin at or before `index`.
fn runs_up_to(chunk: &[TermRun], index: u64) -> usize {
    chunk.partition_point(|run| run.first_index <= index)
}
