//! The votes of a node that may have lost its store.
//!
//! A new store under the id of a lost one lacks the entries that this member has acknowledged. Its
//! vote could elect a candidate that lacks them too. A node cannot know whether it had an earlier
//! store, so it does not vote while its own looks new in a group that is not.

use raft::eraftpb::Message;
use raft::{Raft, Storage};

/// The index of the snapshot with which each initial member begins.
const BOOTSTRAP_INDEX: u64 = 1;

/// Returns whether this node may respond to a request for a vote or a pre-vote.
pub(super) fn may_vote<S: Storage>(raft: &Raft<S>, request: &Message) -> bool {
    // A joining node knows no members before its first snapshot, and is not promoted before.
    let knows_members = raft.prs().iter().next().is_some();
    let has_entries = raft.raft_log.last_index() > BOOTSTRAP_INDEX;
    let is_new_group = request.commit <= BOOTSTRAP_INDEX;
    if knows_members && (has_entries || is_new_group) {
        return true;
    }

    log::warn!(
        "node {} has no entries yet and does not vote for node {}; start a majority of the voters \
         that have entries",
        raft.id,
        request.from
    );
    false
}

/// Returns whether a leader knows that [`may_vote`] holds on a follower. The next election needs a
/// majority of such voters.
pub(super) fn will_vote<S: Storage>(leader: &Raft<S>, follower: u64) -> bool {
    let progress = leader.prs().get(follower);
    progress.is_some_and(|progress| progress.matched > BOOTSTRAP_INDEX)
}
