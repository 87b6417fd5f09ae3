//! Turns a write into the changes to commit, and decides whether they need a sync.

use std::sync::Arc;

use super::checks::{check_keeps_acknowledged, has_same_term_and_vote, may_shorten_log};
use super::draft::Draft;
use super::encoded::{Effect, EncodedWrite, Replacement};
use super::request::{RareParts, Write};
use super::states::put_state_records;
use crate::commit::demand::SyncNeed;
use crate::db::Db;
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::{BatchEncoder, EncodedBatch};
use crate::log::group_state::{GroupState, Violation};

/// Validates `write` against `state` and encodes it.
///
/// # Errors
/// The errors with which [`RaftMachineStorage`](crate::RaftMachineStorage) refuses operations.
/// Nothing was written.
pub(crate) fn encode(
    db: &Db,
    group: u64,
    state: &GroupState,
    write: &Write<'_>,
) -> Result<EncodedWrite> {
    let no_rare_parts = RareParts::default();
    let rare_parts = write.rare_parts.as_deref().unwrap_or(&no_rare_parts);
    let estimated_len = write.estimated_len();

    let mut draft = Draft::new(db, group, state, estimated_len);
    draft.apply(write, rare_parts)?;

    // Each part was valid by itself. The remaining checks concern the write as a whole.
    if let Err(Violation { expected, found }) = draft.next.check() {
        return Err(Error(Reason::Inconsistent { expected, found }));
    }
    if !may_shorten_log(state, write, rare_parts) {
        check_keeps_acknowledged(state, &draft.next, rare_parts.install.as_deref())?;
    }

    // A snapshot file is gone if its group was destroyed after the file was written.
    for file in rare_parts.snapshots().flat_map(|snapshot| &snapshot.file) {
        file.check_present()?;
    }

    draft.delete_tail()?;

    // The state holds only the terms of entries, so it can stay equal when entries are overwritten.
    let changes_group = draft.next != *state || draft.unchanged_up_to != state.last_index();

    // Metadata can be the first record of a group, which then needs its state records as well.
    let puts_metadata = rare_parts.metadata.iter().any(|(_, value)| value.is_some());
    if changes_group || puts_metadata {
        let next = &mut draft.next;
        next.safeguards.record_started_node(&next.conf_state);
        put_state_records(db, &mut draft.changes, group, state, next)?;
    }

    // The record of a start needs no sync. If a power cut loses it, the next start writes it again.
    // The sync of a later vote also covers it, because it comes earlier in the WAL.
    let sync = if rare_parts.records_start {
        SyncNeed::No
    } else {
        sync_needed(state, &draft, write)
    };
    if draft.has_compressed || draft.changes.position() > estimated_len {
        // Compression leaves a part of the buffer unused, and so does growth beyond the estimate.
        // The queue and the cache keep this buffer, so its unused capacity would waste memory.
        draft.changes.shrink_to_fit();
    }

    let effect = Replacement {
        next: draft.next,
        appended: draft.appended,
        installs_snapshot: draft.installs_snapshot,
    };
    Ok(EncodedWrite {
        changes: Arc::new(draft.changes.finish()),
        sync,
        is_empty: !changes_group && !rare_parts.has_data(),
        unchanged_up_to: draft.unchanged_up_to,
        effect: Effect::Replace(Box::new(effect)),
    })
}

/// Returns the sync that a write needs. Entries, terms, votes and snapshots need one because raft
/// acknowledges them, and a configuration because it may have no entry in the log. A node can
/// recover its commit and applied indexes, so these need none. Rows and metadata need one unless
/// the write raises the applied index, because only then does a restarted node repeat it.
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

/// Returns the changes that delete all records of a group.
pub(crate) fn encode_destroy(db: &Db, group: u64) -> Result<Arc<EncodedBatch>> {
    let mut changes = BatchEncoder::default();
    db.delete_group(&mut changes, group)?;
    Ok(Arc::new(changes.finish()))
}
