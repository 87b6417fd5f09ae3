//! The votes of a node that may have lost its store.
//!
//! If a member loses its store and starts on a new one under the same id, it lacks entries that it
//! has acknowledged. Its vote could then elect a candidate that lacks them too. A node cannot know
//! whether it had an earlier store. A node without entries therefore votes only if the group is new
//! as well, which means that the candidate has committed no entry.

use raft::eraftpb::Message;
use raft::{Raft, Storage};

/// The index of the snapshot with which each initial member begins.
pub(super) const BOOTSTRAP_INDEX: u64 = 1;

/// Returns whether this node may respond to a request for a vote or a pre-vote.
pub(super) fn may_vote<S: Storage>(raft: &Raft<S>, request: &Message) -> bool {
    // A joining node learns the members from its first snapshot. The leader does not promote it
    // before that, so no election needs its vote yet.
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

/// Returns whether a follower has acknowledged an entry, which proves to the leader that the
/// follower passes [`may_vote`]. The next election needs a majority of such voters.
pub(super) fn will_vote<S: Storage>(leader: &Raft<S>, follower: u64) -> bool {
    let progress = leader.prs().get(follower);
    progress.is_some_and(|progress| progress.matched > BOOTSTRAP_INDEX)
}
