//! The steps that copy the log of a stopped node from another storage.
//!
//! A copy is complete, or it is refused. The first write marks the group, and the last one replaces
//! the mark by the vote. A marked group does not open, because its node would start without votes
//! or entries that it has acknowledged.

use std::ops::Range;

use crate::encoding::{COPYING, VOTE, encode_record};
use crate::error::{Error, Result};
use crate::log_storage::{Bounds, GroupLog, acknowledgement, submit};
use crate::types::Types;

/// The number of entries that a copy reads and writes at a time.
const ENTRIES_PER_WRITE: u64 = 1000;

/// The records of the source other than its entries.
pub(crate) struct Source<T: Types> {
    pub bounds: Bounds<T::LogId>,
    pub committed: Option<T::LogId>,
    pub vote: Option<T::Vote>,
}

impl<T: Types> Source<T> {
    /// Returns the bounds as openraft defines them: the last log id is at least the purged one.
    /// Some storages report their last stored entry instead, or none, after a snapshot.
    fn log_bounds(&self) -> Bounds<T::LogId> {
        let Bounds { purged, last } = &self.bounds;
        let ends_before_purged = last.as_ref().map(T::index) < purged.as_ref().map(T::index);
        let last = if ends_before_purged { purged } else { last };
        Bounds {
            purged: purged.clone(),
            last: last.clone(),
        }
    }
}

impl<T: Types> GroupLog<T> {
    /// Marks an empty log as an incomplete copy. This precedes the first read of the source, so
    /// that a refused source leaves no empty log on which its node could start.
    pub(crate) async fn begin_copy(&self) -> Result<()> {
        if self.bounds()?.last.is_some() || self.vote()?.is_some() {
            let group = self.group_id();
            let text = format!("group {group} has a log or a vote; copy into an empty group");
            return Err(Error::new(raft_rocks::ErrorKind::AlreadyExists, text));
        }
        submit(self.batch().put_metadata(COPYING, []).must_sync()).await
    }

    /// Moves the start of the log to that of the source, and returns the ranges to copy.
    pub(crate) async fn copy_log_start(&self, source: &Source<T>) -> Result<Vec<Range<u64>>> {
        let index_after =
            |id: &Option<_>| id.as_ref().map_or(0, |id| T::index(id).saturating_add(1));
        let end = index_after(&source.log_bounds().last);
        // A node votes before it receives entries, but it writes entry 0 itself.
        if source.vote.is_none() && end > 1 {
            return Err(corrupt_source("it has entries, but no vote"));
        }

        if let Some(purged) = &source.bounds.purged {
            self.purge(purged).await?;
        }

        let first = index_after(&source.bounds.purged);
        let ranges = (first..end)
            .step_by(ENTRIES_PER_WRITE as usize)
            .map(|start| start..end.min(start.saturating_add(ENTRIES_PER_WRITE)));
        Ok(ranges.collect())
    }

    /// Appends the entries that the source has returned for `range`.
    pub(crate) async fn copy_entries(
        &self,
        range: Range<u64>,
        entries: Vec<T::Entry>,
    ) -> Result<()> {
        let indexes = entries.iter().map(|entry| T::index(&T::log_id(entry)));
        if !indexes.eq(range.clone()) {
            return Err(corrupt_source(&format!(
                "it lacks some of the entries {range:?}"
            )));
        }

        let (on_durable, outcome) = acknowledgement();
        self.append(entries, on_durable)?;
        outcome.await
    }

    /// Checks that the log is complete and that the source is as it was `before`, and stores its
    /// other records.
    pub(crate) async fn finish_copy(&self, before: &Source<T>, source: &Source<T>) -> Result<()> {
        let encode = |vote: &T::Vote| encode_record(VOTE, vote);
        let vote = source.vote.as_ref().map(encode).transpose()?;
        let earlier_vote = before.vote.as_ref().map(encode).transpose()?;
        if before.bounds != source.bounds
            || before.committed != source.committed
            || earlier_vote != vote
        {
            return Err(Error::invalid(
                "source",
                "it has changed during the copy; stop its node, delete this storage and repeat \
                 the copy",
            ));
        }

        if self.bounds()? != source.log_bounds() {
            return Err(corrupt_source(
                "its last entry has another log id than its log state",
            ));
        }

        self.save_committed(source.committed.as_ref())?;
        // This last write also makes the earlier ones durable.
        let mut batch = self.batch().delete_metadata(COPYING);
        if let Some(vote) = vote {
            batch = batch.put_metadata(VOTE, vote);
        }
        submit(batch.must_sync()).await
    }
}

fn corrupt_source(evidence: &str) -> Error {
    Error::invalid(
        "source",
        format!("{evidence}; replace the node instead of copying its log"),
    )
}
