//! The steps that copy the log of a stopped node from another storage.
//!
//! A copy is complete, or it is refused. The first write marks the group, and the last one replaces
//! the mark by the vote. A marked group does not open, because its node would start without votes
//! or entries that it has acknowledged.
//!
//! A copy reads one entry at a time. A source does not tell the size of its entries before it
//! returns them, so no larger number would limit the memory.

use std::ops::Range;

use raft_rocks::raft::eraftpb::Entry;

use crate::encoding::{COPYING, VOTE, encode_record};
use crate::error::{Error, Result};
use crate::log_storage::{Bounds, GroupLog, acknowledgement, submit};
use crate::types::Types;

/// The size from which the entries that a copy has read are written, in bytes.
const WRITE_BYTES: usize = 1 << 20;

/// The entries that a copy has read, but not written yet.
#[derive(Default)]
pub(crate) struct Unwritten {
    entries: Vec<Entry>,
    bytes: usize,
}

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

    /// Moves the start of the log to that of the source, and returns the indexes to copy.
    pub(crate) async fn copy_log_start(&self, source: &Source<T>) -> Result<Range<u64>> {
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

        Ok(index_after(&source.bounds.purged)..end)
    }

    /// Takes the entries that the source has returned for `index`.
    pub(crate) async fn copy_entry(
        &self,
        unwritten: &mut Unwritten,
        index: u64,
        returned: Vec<T::Entry>,
    ) -> Result<()> {
        let entry = match <[_; 1]>::try_from(returned) {
            Ok([entry]) if T::index(&T::log_id(&entry)) == index => self.encode(&entry)?,
            _ => return Err(corrupt_source(&format!("it lacks entry {index}"))),
        };

        unwritten.bytes += size_of::<Entry>() + entry.data.len();
        unwritten.entries.push(entry);
        if unwritten.bytes >= WRITE_BYTES {
            self.write_copied(std::mem::take(unwritten)).await?;
        }
        Ok(())
    }

    async fn write_copied(&self, unwritten: Unwritten) -> Result<()> {
        let (on_durable, outcome) = acknowledgement();
        self.submit_entries(self.batch(), unwritten.entries, on_durable)?;
        outcome.await
    }

    /// Writes the last entries, checks that the log is complete and that the source is as it was
    /// `before`, and stores its other records.
    pub(crate) async fn finish_copy(
        &self,
        unwritten: Unwritten,
        before: &Source<T>,
        source: &Source<T>,
    ) -> Result<()> {
        self.write_copied(unwritten).await?;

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
