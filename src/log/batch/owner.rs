//! The effect of a write on the owner of its group, and the refusal of a vote on a copy.

use super::checks::has_same_term_and_vote;
use super::request::Write;
use crate::db::Incarnation;
use crate::error::Result;
use crate::format::record::Owner;
use crate::log::group_state::GroupState;

/// Updates the owner in `next`, the state that `write` makes of `old`.
///
/// # Errors
/// The write has a vote, the store is a copy, and no start has accepted that.
pub(super) fn update_owner(
    store: &Incarnation,
    old: &GroupState,
    next: &mut GroupState,
    write: &Write<'_>,
) -> Result<()> {
    let vote = next.hard_state.vote;
    let has_new_hard_state = !has_same_term_and_vote(&old.hard_state, &next.hard_state);
    let has_voted = has_new_hard_state && vote != raft::INVALID_ID;

    // A joining node can vote before it learns the members.
    next.take_over_if(|state, id| {
        state.conf_state.contains(id) || (has_voted && state.conf_state.voters.is_empty())
    });

    // A node of `RawNode::new` shows only by its Readies. And in a renewed store, a new group must
    // not look like one from before the renewal.
    let needs_incarnation = match store.is_renewed {
        false => write.is_from_raft_ready && has_new_hard_state,
        true => old.creation_id.is_none(),
    };
    if needs_incarnation {
        next.safeguards.owner.get_or_insert(store.owner(None));
    }

    let is_alone = || {
        let mut ids = next.conf_state.ids().peekable();
        ids.peek().is_some() && ids.all(|id| id == vote) && next.unapplied_changes.is_empty()
    };
    if !has_voted || next.admitted.is_some() {
        return Ok(());
    }
    if !is_alone() {
        return store.check(store.provenance(next.safeguards.owner));
    }

    // The only member has left its original behind, and may add others later.
    let id = next.safeguards.owner.and_then(Owner::id);
    next.safeguards.owner = Some(store.owner(id));
    Ok(())
}
