//! Turns the parts of a write into one batch of changes, and decides whether it needs a sync.

use std::sync::Arc;

use super::buffer::WriteBuffer;
use super::checks::{check_keeps_acknowledged, has_same_term_and_vote, may_shorten_log};
use super::compressor::{Attempt, Compressor};
use super::draft::Draft;
use super::encoded::{Effect, EncodedWrite, Replacement, Update};
use super::extension::{self, ExtensionKeys, LogEnd};
use super::owner::update_owner;
use super::request::{RareParts, Write};
use super::states::put_state_records;
use crate::commit::demand::SyncNeed;
use crate::config::StoreOptions;
use crate::db::Db;
use crate::error::{Error, Reason, Result};
use crate::log::group_state::{GroupState, Violation};

/// The estimated size of the deletions that destroy a group.
pub(crate) const DESTROY_BYTES: usize = 512;

/// What the encoding keeps from one write of a group to the next.
pub(crate) struct GroupEncoding {
    pub keys: ExtensionKeys,
    pub compressor: Compressor,
}

impl GroupEncoding {
    pub(crate) fn new(db: &Db, group: u64, options: &StoreOptions) -> Self {
        GroupEncoding {
            keys: ExtensionKeys::new(db, group),
            compressor: Compressor::new(options.compress_bytes_min),
        }
    }
}

/// Validates the parts of one atomic write, and encodes them into one buffer. Writes nothing.
///
/// After an error the buffer may have a half-encoded part, so the encoder has to be dropped.
pub(crate) struct WriteEncoder<'a> {
    db: &'a Db,
    buffer: WriteBuffer,
    /// Whether no part so far has anything to commit.
    is_empty: bool,
    /// The strongest sync that any part so far needs.
    sync: SyncNeed,
}

impl<'a> WriteEncoder<'a> {
    /// Begins a write. `later_len` is the estimated size of its parts after the first.
    #[inline(always)]
    pub(crate) fn new(db: &'a Db, later_len: usize) -> Self {
        WriteEncoder {
            db,
            buffer: WriteBuffer::new(later_len),
            is_empty: true,
            sync: SyncNeed::No,
        }
    }

    /// Validates `write` against the `state` of its group, and adds its changes. Returns its
    /// effect, or `None` if it changes nothing.
    ///
    /// # Errors
    /// The errors with which [`RaftMachineStorage`](crate::RaftMachineStorage) refuses operations.
    pub(crate) fn add_write(
        &mut self,
        group: u64,
        state: &GroupState,
        write: &Write<'_>,
        compression: Option<&mut Attempt>,
    ) -> Result<Option<Effect>> {
        let no_rare_parts = RareParts::default();
        let rare_parts = write.rare_parts.as_deref().unwrap_or(&no_rare_parts);

        let changes = self.buffer.begin_part(write.estimated_len());
        let mut draft = Draft::new(self.db, group, state, changes, compression);
        draft.apply(write, rare_parts)?;
        check_as_a_whole(state, &draft.next, write, rare_parts)?;
        draft.delete_tail()?;

        // The state holds only the terms of entries, so it can stay equal when entries are
        // overwritten.
        let changes_group = draft.next != *state || draft.unchanged_up_to != state.last_index();

        let new_snapshot = rare_parts.snapshot().map(|snapshot| &snapshot.record);

        // Metadata can be the first record of a group, which then needs its state records as well.
        let puts_metadata = rare_parts.metadata.iter().any(|(_, value)| value.is_some());
        if changes_group || puts_metadata {
            let next = &mut draft.next;
            update_owner(&self.db.incarnation, state, next, write)?;
            let new_snapshot = new_snapshot.map(Arc::as_ref);
            put_state_records(self.db, draft.changes, group, state, next, new_snapshot)?;
        }

        // A declaration needs no sync. If a power cut loses it, the caller repeats it. The sync of
        // a later vote also covers it, because it comes earlier in the WAL.
        let sync = if !rare_parts.declarations.is_empty() {
            SyncNeed::No
        } else {
            sync_needed(state, &draft, write)
        };
        self.sync = self.sync.max(sync);

        if !changes_group && !rare_parts.has_data() {
            return Ok(None);
        }
        self.is_empty = false;
        let replacement = Replacement {
            next: draft.next,
            appended: draft.appended,
            installs_snapshot: draft.installs_snapshot,
            new_snapshot: new_snapshot.cloned(),
        };
        let effect = Effect {
            unchanged_up_to: draft.unchanged_up_to,
            sync,
            update: Update::Replace(Box::new(replacement)),
        };
        self.buffer.has_compressed |= draft
            .compression
            .is_some_and(|attempt| attempt.has_compressed());
        Ok(Some(effect))
    }

    /// Adds a write on the fast path, and returns its effect. Adds nothing and returns `None` if
    /// it needs the general path. `end` must be the result of [`extension::end_after`] for it.
    #[inline(always)]
    pub(crate) fn add_extension(
        &mut self,
        keys: &mut ExtensionKeys,
        write: &Write<'_>,
        end: &LogEnd,
    ) -> Result<Option<Effect>> {
        let effect = extension::encode(self.db, keys, &mut self.buffer, write, end)?;
        if let Some(effect) = &effect {
            self.is_empty = false;
            self.sync = self.sync.max(effect.sync);
        }
        Ok(effect)
    }

    /// Adds the deletion of all records of a group, and of its rows in the shared families.
    pub(crate) fn add_destruction(&mut self, group: u64) -> Result<()> {
        self.is_empty = false;

        // The snapshot files of the group are deleted afterwards, so the write must be durable.
        self.sync = SyncNeed::Force;
        let changes = self.buffer.begin_part(DESTROY_BYTES);
        self.db.records().delete_group(changes, group)?;
        self.db.delete_shared_rows(changes, group)
    }

    /// Returns the changes of all parts, and leaves the buffer empty.
    #[inline(always)]
    pub(crate) fn finish(&mut self) -> EncodedWrite {
        let changes = if self.is_empty {
            None
        } else {
            self.buffer.take()
        };
        EncodedWrite {
            changes,
            sync: self.sync,
        }
    }
}

/// Checks a write whose pieces were each valid, and which leads from the state `old` to `next`.
#[inline]
fn check_as_a_whole(
    old: &GroupState,
    next: &GroupState,
    write: &Write<'_>,
    rare_parts: &RareParts<'_>,
) -> Result<()> {
    if let Err(Violation { expected, found }) = next.check() {
        return Err(Error(Reason::Inconsistent { expected, found }));
    }
    if !may_shorten_log(old, write, rare_parts) {
        check_keeps_acknowledged(old, next, rare_parts.install.as_deref())?;
    }

    // A snapshot file is gone if its group was destroyed after the file was written.
    if let Some(snapshot) = rare_parts.snapshot()
        && let Some(file) = &snapshot.file
    {
        file.check_present()?;
    }
    Ok(())
}

/// Returns the sync that a write needs. Entries, terms, votes and snapshots need one because raft
/// acknowledges them, and a configuration because it may have no entry in the log. A node can
/// recover its commit and applied indexes, so these need none. Rows and metadata need one unless
/// the write raises the applied index, because only then does a restarted node repeat it.
#[inline]
fn sync_needed(old: &GroupState, draft: &Draft<'_>, write: &Write<'_>) -> SyncNeed {
    let next = &draft.next;
    let same_snapshot = old.snapshot == next.snapshot;
    let involves_file = old.snapshot_file().is_some() || next.snapshot_file().is_some();
    if !same_snapshot && involves_file {
        // The file of the old snapshot is deleted after the write. If a crash then lost the new
        // record, the old record would name a missing file.
        return SyncNeed::Force;
    }

    let same_log_end = !draft.installs_snapshot
        && old.terms.last() == next.terms.last()
        && draft.unchanged_up_to == old.last_index();

    // A group without a creation id is new, and the write that creates it is never safe to lose.
    let is_safe_to_lose = old.creation_id.is_some()
        && same_snapshot
        && same_log_end
        && has_same_term_and_vote(&old.hard_state, &next.hard_state)
        && old.conf_state == next.conf_state;

    let has_unrepeatable_data = write.has_durable_data() && next.applied == old.applied;

    if is_safe_to_lose && !has_unrepeatable_data && !write.must_sync {
        SyncNeed::No
    } else {
        SyncNeed::ByPolicy
    }
}
