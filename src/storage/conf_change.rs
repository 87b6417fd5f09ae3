//! The steps with which a loop applies a committed configuration change, and checks members.

use raft::eraftpb::{ConfState, Entry};
use raft::{INVALID_ID, RawNode, StateRole};

use super::RaftMachineStorage;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::log::batch::members;
use crate::log::conf_changes::decode_conf_change;
use crate::log::member_history::ObservedChange;

/// Applies the configuration change in a committed `entry`, and returns the members after it.
///
/// Record the result together with the index of the entry: in a
/// [snapshot](RaftMachineStorage::create_snapshot), or with
/// [`set_applied_and_conf_state`](RaftMachineStorage::set_applied_and_conf_state). Both calls then
/// refuse any other members, for each index up to the next change.
///
/// The call [decodes](decode_conf_change) the change, and adds three steps to
/// `RawNode::apply_conf_change`:
/// - It syncs the commit of the entry. A restarted node could otherwise wait for removed voters.
/// - It skips a change that raft-rs refuses, such as the removal of the last voter, and logs a
///   warning. Every node refuses the same changes, and the members stay as they were.
/// - It ends the term of a leader that has lost its vote, which raft-rs 0.7 would let go on.
///
/// # Errors
/// [`ErrorKind::InvalidInput`]: `entry` is a command, cannot be decoded, or is not in the log. The
/// node is then unchanged. Otherwise as [`Batch::write`](crate::Batch::write).
pub fn apply_conf_change(
    node: &mut RawNode<RaftMachineStorage>,
    entry: &Entry,
) -> Result<ConfState> {
    let change = decode_conf_change(entry)?;
    sync_commit(node.store(), entry)?;

    let before = members_of(node);
    if let Err(error) = node.apply_conf_change(&change) {
        log::warn!(
            "group {}: the configuration change at index {} has no effect: {error}",
            node.store().group_id(),
            entry.index
        );
    }

    let raft = &mut node.raft;
    if raft.state != StateRole::Follower && !raft.promotable() {
        raft.become_follower(raft.term, INVALID_ID);
    }

    let after = members_of(node);
    node.store().group.log.observe_change(ObservedChange {
        index: entry.index,
        before: (&before).into(),
        after: (&after).into(),
    });
    Ok(after)
}

/// Refuses members with which raft-rs could not start, or could elect no leader.
///
/// The store makes this check before it stores members. Make it before you pass a received snapshot
/// to raft-rs, which panics at invalid members.
///
/// # Errors
/// [`ErrorKind::InvalidInput`]: there is no voter, an id is 0 or repeated, or the parts of a joint
/// configuration contradict each other.
pub fn check_members(conf_state: &ConfState) -> Result<()> {
    members::check_members(&conf_state.into())
}

fn members_of(node: &RawNode<RaftMachineStorage>) -> ConfState {
    node.raft.prs().conf().to_conf_state()
}

fn sync_commit(storage: &RaftMachineStorage, entry: &Entry) -> Result<()> {
    storage.batch().set_commit(entry.index).must_sync().write()
}
