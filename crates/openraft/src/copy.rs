//! The steps that copy the log of a stopped node from another storage.

use std::ops::Range;

use raft_rocks::{Error, Result};

use crate::log_storage::{Bounds, GroupLog, acknowledgement};
use crate::types::Types;

/// Entries per write.
const ENTRIES: u64 = 1000;

impl<T: Types> GroupLog<T> {
    /// Moves the start of an empty log to that of the source, and returns the ranges to copy.
    pub(crate) async fn begin_copy(&self, source: &Bounds<T::LogId>) -> Result<Vec<Range<u64>>> {
        if self.bounds()?.last.is_some() || self.vote()?.is_some() {
            let group = self.group_id();
            return Err(Error::AlreadyInitialized { group });
        }
        if let Some(purged) = &source.purged {
            self.purge(purged).await?;
        }
        let after = |id: &Option<_>| id.as_ref().map_or(0, |id| T::index(id) + 1);
        let end = after(&source.last);
        let starts = (after(&source.purged)..end).step_by(ENTRIES as usize);
        Ok(starts
            .map(|start| start..end.min(start + ENTRIES))
            .collect())
    }

    pub(crate) async fn copy_entries(&self, entries: Vec<T::Entry>) -> Result<()> {
        let (on_durable, outcome) = acknowledgement();
        self.append(entries, on_durable)?;
        outcome.await
    }

    /// Checks that the log is complete, and stores the other records of the source.
    pub(crate) async fn finish_copy(
        &self,
        source: &Bounds<T::LogId>,
        committed: Option<T::LogId>,
        vote: Option<T::Vote>,
    ) -> Result<()> {
        let copied = self.bounds()?;
        if copied != *source {
            let (expected, found) = (format!("{source:?}"), format!("{copied:?}"));
            return Err(Error::Inconsistent { expected, found });
        }
        self.save_committed(committed.as_ref())?;
        // The last write, which also makes the others durable.
        match vote {
            Some(vote) => self.save_vote(&vote).await,
            None => Ok(()),
        }
    }
}
