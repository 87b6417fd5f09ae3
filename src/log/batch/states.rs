//! The encoding of the state records that a write changes.

use std::sync::Arc;

use crate::db::Db;
use crate::error::Result;
use crate::files::random::random_id;
use crate::format::keys;
use crate::format::record::{
    self, AppliedConfState, ConfState, CreationId, FirstIndex, LastIndex, MetaRecord,
    SnapshotRecord, UncommitIndex,
};
use crate::format::write_batch::BatchEncoder;
use crate::log::group_state::GroupState;

/// Adds the state records that differ from `old` to the changes, and deletes the record of a
/// discarded snapshot. A new group gets its random creation id here, and all state records.
pub(super) fn put_state_records(
    db: &Db,
    changes: &mut BatchEncoder,
    group: u64,
    old: &GroupState,
    next: &mut GroupState,
) -> Result<()> {
    let mut encoder = StateRecordEncoder { db, group, changes };

    let is_new_group = old.creation_id.is_none();
    if is_new_group {
        next.creation_id = Some(CreationId::from_bytes(random_id()?));
    }

    let has_same_start = next.first_index() == old.first_index()
        && next.terms.truncated_term() == old.terms.truncated_term()
        && (Arc::ptr_eq(&next.member_history, &old.member_history)
            || next.member_history.former() == old.member_history.former());
    if is_new_group || !has_same_start {
        encoder.put(&FirstIndex {
            first_index: next.first_index(),
            truncated_index: next.terms.truncated(),
            truncated_term: next.terms.truncated_term(),
            former_members: next.member_history.former().to_vec(),
        })?;
    }

    let last_of = |state: &GroupState| LastIndex {
        last_index: state.terms.last(),
        last_term: state.terms.last_term(),
        commit: state.commit(),
    };
    let last = last_of(next);
    if is_new_group || last != last_of(old) {
        encoder.put(&last)?;
    }

    if is_new_group || next.hard_state != old.hard_state {
        encoder.put(&next.hard_state)?;
    }

    // This record stores the commit index in the form of the first uncommitted index.
    if is_new_group || next.commit() != old.commit() {
        encoder.put(&UncommitIndex {
            uncommit_index: next.commit() + 1,
        })?;
    }

    let has_same_applied = next.applied == old.applied
        && next.conf_state == old.conf_state
        && next.safeguards == old.safeguards;
    if is_new_group || !has_same_applied {
        let conf_state = ConfState::clone(&next.conf_state);
        encoder.put(&AppliedConfState {
            conf_state,
            applied: next.applied,
            creation_id: next.creation_id,
            owner: next.safeguards.owner,
            has_external_data: next.safeguards.has_external_data,
            unimported_snapshot: next.safeguards.unimported_snapshot,
        })?;
    }

    if next.snapshot == old.snapshot {
        return Ok(());
    }
    match &next.snapshot {
        Some(snapshot) => encoder.put(snapshot.as_ref()),
        None => db.delete_record(changes, &keys::meta(group, SnapshotRecord::META)),
    }
}

/// Adds the state records of one group to the changes of a write.
struct StateRecordEncoder<'a> {
    db: &'a Db,
    group: u64,
    changes: &'a mut BatchEncoder,
}

impl StateRecordEncoder<'_> {
    /// Encodes `record`, and puts it under the key that its type has in this group.
    fn put<R: MetaRecord>(&mut self, record: &R) -> Result<()> {
        let encode = |out: &mut Vec<u8>| {
            record::append_meta(self.group, record, out);
            Ok(())
        };
        let len = record::meta_len(record);
        self.db
            .put_meta(self.changes, self.group, R::META, len, encode)
    }
}
