//! The rules of a log that only compare a write with a state, and change neither.

use raft::eraftpb::{Entry, EntryType};

use super::request::{IncomingSnapshot, RareParts, Write};
use crate::error::{Error, Reason, Result};
use crate::format::record::{HardState, SnapshotRecord};
use crate::log::group_state::GroupState;
use crate::log::term_index::lowest_term_after;

/// The highest index that a log may have, so that `index + 1` cannot overflow.
pub(super) const INDEX_MAX: u64 = u64::MAX - 1;

/// Returns whether a write may delete entries that do not conflict with its own.
///
/// An explicit truncation may do so, and so may a `Ready`: raft has compared it with its own log,
/// which can be ahead of the stored one.
pub(super) fn may_shorten_log(
    state: &GroupState,
    write: &Write<'_>,
    rare_parts: &RareParts<'_>,
) -> bool {
    // A caller may also pass the entries and the hard state of a `Ready` separately, which does not
    // set `is_from_raft_ready`. A `Ready` has a hard state only if that has changed, so a write
    // that changes the hard state is assumed to come from a `Ready`.
    let old = &state.hard_state;
    let changes_hard_state = write
        .hard_state
        .as_ref()
        .is_some_and(|new| !has_same_term_and_vote(old, new) || new.commit > old.commit);

    write.is_from_raft_ready || changes_hard_state || rare_parts.truncate.is_some()
}

#[inline]
pub(super) fn has_same_term_and_vote(old: &HardState, new: &HardState) -> bool {
    old.term == new.term && old.vote == new.vote
}

/// Refuses a write that deletes entries without a conflict, because the node may have acknowledged
/// them to its leader (Raft paper, figures 2 and 13). Also refuses to install a snapshot that
/// contradicts the last committed entry.
pub(super) fn check_keeps_acknowledged(
    old: &GroupState,
    next: &GroupState,
    installed_snapshot: Option<&IncomingSnapshot>,
) -> Result<()> {
    if let Some(IncomingSnapshot { record, .. }) = installed_snapshot
        && record.index == old.commit()
        && old.terms.term(record.index) != Some(record.term)
    {
        return Err(invalid_snapshot(record));
    }

    // If the old log has the new last entry with the same term, both logs are equal up to that
    // entry. The write would then delete the later entries although none of its own conflicts.
    let index = next.last_index();
    let last = old.last_index();
    if index < last && old.terms.term(index) == Some(next.terms.last_term()) {
        return Err(Error(Reason::AlreadyInLog { index, last }));
    }
    Ok(())
}

pub(super) fn invalid_snapshot(record: &SnapshotRecord) -> Error {
    Error(Reason::InvalidSnapshot {
        index: record.index,
        term: record.term,
    })
}

/// Refuses further entries of a started node that has not stored the term of its earlier ones, and
/// does not store it with `hard_state` either. Such a loop stores no votes, so it could vote twice.
pub(super) fn check_term_is_stored(
    state: &GroupState,
    hard_state: Option<&HardState>,
) -> Result<()> {
    let last_term = state.terms.last_term();
    let stores_term = hard_state.is_some_and(|new| new.term >= last_term);
    if stores_term || !state.lacks_term_of_started_node() {
        return Ok(());
    }

    let reason = format!(
        "the log has an entry of term {last_term}, but the stored term is still {}; store each \
         Ready with write_ready, which also stores its term and vote",
        state.hard_state.term
    );
    Err(Error::invalid("entries", reason))
}

/// Refuses an entry that cannot directly follow the entry with index `last` and term `last_term`.
#[inline]
pub(super) fn check_next_entry(entry: &Entry, last: u64, last_term: u64) -> Result<()> {
    if entry.index != last + 1 || entry.index > INDEX_MAX {
        return Err(Error(Reason::Gap {
            last,
            first: entry.index,
        }));
    }
    if entry.term < lowest_term_after(last_term) {
        return Err(Error(Reason::EntryTerm {
            index: entry.index,
            term: entry.term,
            previous: last_term,
        }));
    }
    Ok(())
}

#[inline]
pub(super) fn is_conf_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}
