//! Reads the log and the states of a group.

use std::ops::Range;

use raft::eraftpb::{ConfState, Entry, HardState};

use super::{RaftMachineStorage, RaftStore};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};

/// # Log and states
impl RaftMachineStorage {
    /// Returns the indexes of the stored entries, half-open. The next entry to append has index
    /// `end`, also when the log is empty.
    pub fn log_range(&self) -> Range<u64> {
        self.group
            .log
            .state(|state| state.first_index()..state.last_index() + 1)
    }

    /// Returns the last index that was recorded as applied, by [`set_applied`](Self::set_applied)
    /// or by a snapshot. A state in memory need not have reached it after a restart.
    pub fn applied_index(&self) -> u64 {
        self.group.log.state(|state| state.applied)
    }

    /// Returns the index of the last entry that is synced.
    ///
    /// Under [`FsyncPolicy::Always`](crate::FsyncPolicy::Always), this is the last index of the log
    /// unless a write is in progress.
    pub fn persisted_index(&self) -> u64 {
        self.group.log.persisted_index()
    }

    /// Returns term, vote and commit.
    #[doc(alias = "rl")]
    pub fn hard_state(&self) -> HardState {
        self.group.log.state(|state| (&state.hard_state).into())
    }

    /// Returns the configuration at the stored [applied index](Self::applied_index). A running node
    /// has a newer one if it has applied a change since.
    pub fn conf_state(&self) -> ConfState {
        self.group
            .log
            .state(|state| state.conf_state.as_ref().into())
    }

    /// Returns the term at `index`, from memory. The term before the first entry is known too.
    ///
    /// # Errors
    /// [`ErrorKind::Compacted`]: `index` is below `log_range().start - 1`.
    /// [`ErrorKind::InvalidInput`]: it is past the log.
    pub fn term_at(&self, index: u64) -> Result<u64> {
        self.group.log.state(|state| state.term(index))
    }

    /// Returns the entries in `range`, up to a total encoded size of `max_size` bytes.
    ///
    /// The first entry is returned even if it exceeds the limit. `None` and `u64::MAX` mean no
    /// limit.
    ///
    /// With the protobuf codec, a cached entry keeps the buffer of its whole write in memory. Copy
    /// its data if you keep it for long.
    ///
    /// # Errors
    /// [`ErrorKind::Compacted`]: the range starts before the log. [`ErrorKind::InvalidInput`]: it
    /// ends past the log, or before its own start. [`ErrorKind::Corruption`],
    /// [`ErrorKind::Failed`]: an entry cannot be read.
    pub fn read_entries(
        &self,
        range: Range<u64>,
        max_size: impl Into<Option<u64>>,
    ) -> Result<Vec<Entry>> {
        check_not_reversed(&range)?;

        let log = &self.group.log;
        log.fetch(range.start, range.end, max_size.into())
    }

    /// Returns the group's id.
    pub fn group_id(&self) -> u64 {
        self.group.log.group()
    }

    /// Returns the store of this group.
    pub fn store(&self) -> &RaftStore {
        &self.store
    }

    /// Returns the index of the first configuration change in the log after the index `after`, from
    /// memory. Changes up to the stored [applied index](Self::applied_index) do not count.
    ///
    /// A loop that must not wait for the sync in [`apply_conf_change`](crate::apply_conf_change)
    /// uses it to see whether a `Ready` commits a change, and syncs that commit index itself.
    pub fn next_conf_change(&self, after: u64) -> Option<u64> {
        self.group.log.state(|state| {
            let mut changes = state.unapplied_changes.iter().copied();
            changes.find(|index| *index > after)
        })
    }

    /// Estimates the bytes that the entries in `range` take in SST files, now or after a flush. A
    /// loop uses it after a start, to compact its log by size. A submitted write may not count
    /// before its callback has run.
    ///
    /// An entry that is [compressed itself](crate::StoreOptions::compress_bytes_min) counts with
    /// its compressed size. The compression of whole blocks is not deducted.
    ///
    /// After [`open_with_db`](RaftStore::open_with_db), the call reads these entries. Otherwise it
    /// divides the known sizes of runs of entries evenly, so a short range can be far off.
    ///
    /// # Errors
    /// As [`read_entries`](Self::read_entries).
    pub fn entry_bytes(&self, range: Range<u64>) -> Result<u64> {
        check_not_reversed(&range)?;
        self.group.log.check_alive()?;

        let log_range = self.log_range();
        if range.start < log_range.start {
            let index = range.start;
            let first = log_range.start;
            return Err(Error(Reason::Compacted { index, first }));
        }
        if range.end > log_range.end {
            let index = range.end - 1;
            let last = log_range.end - 1;
            return Err(Error(Reason::Unavailable { index, last }));
        }

        self.store
            .inner
            .db
            .layout()
            .entry_bytes(self.group_id(), range)
    }
}

fn check_not_reversed(range: &Range<u64>) -> Result<()> {
    if range.start > range.end {
        let reason = format!("{range:?} ends before its start; pass the lower index first");
        return Err(Error::invalid("range", reason));
    }
    Ok(())
}
