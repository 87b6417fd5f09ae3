//! The encoding of the state records that a write changes.

use std::sync::Arc;

use super::checks::has_same_term_and_vote;
use crate::db::Db;
use crate::error::Result;
use crate::files::random::random_id;
use crate::format::keys;
use crate::format::progress::Progress;
use crate::format::record::{
    self, AppliedConfState, ConfState, CreationId, FirstIndex, FormerMembers, LastIndex,
    MetaRecord, SnapshotRecord, UncommitIndex,
};
use crate::format::write_batch::{BatchEncoder, StateChange};
use crate::log::group_state::GroupState;

/// Adds the state records that differ from `old` to the changes, and deletes the record of a
/// discarded snapshot. A new group gets its random creation id here, and all state records.
///
/// `new_snapshot` is the record of the write's snapshot, whose data `next` lacks.
pub(super) fn put_state_records(
    db: &Db,
    changes: &mut BatchEncoder,
    group: u64,
    old: &GroupState,
    next: &mut GroupState,
    new_snapshot: Option<&SnapshotRecord>,
) -> Result<()> {
    let mut encoder = StateRecordEncoder { db, group, changes };

    let is_new_group = old.creation_id.is_none();
    if is_new_group {
        next.creation_id = Some(CreationId::from_bytes(random_id()?));
    }

    let has_same_start = next.first_index() == old.first_index()
        && next.terms.truncated_term() == old.terms.truncated_term()
        && has_same_former_members(old, next);
    if is_new_group || !has_same_start {
        encoder.put(&FirstIndex {
            first_index: next.first_index(),
            truncated_index: next.terms.truncated(),
            truncated_term: next.terms.truncated_term(),
            former_members: former_members(next).cloned().collect(),
        })?;
    }

    match mere_progress(old, next) {
        Some(progress) if !is_new_group && db.layout().packs_progress(group) => {
            let change = StateChange::Advance(progress);
            encoder.changes.list_state(group, change);
        }
        _ => encoder.put_log_end(old, next)?,
    }

    let has_same_applied = next.applied == old.applied
        && next.conf_state == old.conf_state
        && next.safeguards == old.safeguards
        && (next.safeguards.import.is_none() || next.snapshot == old.snapshot);
    if is_new_group || !has_same_applied {
        let conf_state = ConfState::clone(&next.conf_state);
        encoder.put(&AppliedConfState {
            conf_state,
            applied: next.applied,
            creation_id: next.creation_id,
            ..next.safeguards.encode(next.snapshot_index())
        })?;
    }

    if next.snapshot == old.snapshot {
        return Ok(());
    }
    match new_snapshot {
        Some(record) if next.snapshot.is_some() => encoder.put(record),
        _ => db
            .records()
            .delete_record(changes, &keys::meta(group, SnapshotRecord::META)),
    }
}

fn former_members(state: &GroupState) -> impl Iterator<Item = &FormerMembers> {
    state.member_history.to_store(state.snapshot_index())
}

fn has_same_former_members(old: &GroupState, next: &GroupState) -> bool {
    let is_untouched = Arc::ptr_eq(&next.member_history, &old.member_history)
        && next.snapshot_index() == old.snapshot_index();
    is_untouched || former_members(next).eq(former_members(old))
}

/// Returns the progress of `next`, if it has advanced and the three records that have it are
/// otherwise as in `old`.
fn mere_progress(old: &GroupState, next: &GroupState) -> Option<Progress> {
    let [before, after] = [old, next].map(|state| Progress {
        last_index: state.last_index(),
        commit: state.commit(),
    });
    let has_same_terms = next.terms.last_term() == old.terms.last_term()
        && has_same_term_and_vote(&old.hard_state, &next.hard_state);

    (has_same_terms && after != before && after.follows(before)).then_some(after)
}

/// Adds the state records of one group to the changes of a write.
struct StateRecordEncoder<'a> {
    db: &'a Db,
    group: u64,
    changes: &'a mut BatchEncoder,
}

impl StateRecordEncoder<'_> {
    /// Puts those of the last index, the hard state and the uncommit index that differ from `old`,
    /// or all three if the group is new.
    fn put_log_end(&mut self, old: &GroupState, next: &GroupState) -> Result<()> {
        let is_new_group = old.creation_id.is_none();

        let last_of = |state: &GroupState| LastIndex {
            last_index: state.terms.last(),
            last_term: state.terms.last_term(),
            commit: state.commit(),
        };
        let last = last_of(next);
        if is_new_group || last != last_of(old) {
            self.put(&last)?;
        }

        if is_new_group || next.hard_state != old.hard_state {
            self.put(&next.hard_state)?;
        }

        // This record stores the commit index in the form of the first uncommitted index.
        if is_new_group || next.commit() != old.commit() {
            self.put(&UncommitIndex {
                uncommit_index: next.commit() + 1,
            })?;
        }
        Ok(())
    }

    /// Encodes `record`, and puts it under the key that its type has in this group.
    fn put<R: MetaRecord>(&mut self, record: &R) -> Result<()> {
        let encode = |out: &mut Vec<u8>| {
            record::append_meta(self.group, record, out);
            Ok(())
        };
        let len = record::meta_len(record);
        self.db
            .records()
            .put_meta(self.changes, self.group, R::META, len, encode)
    }
}
