//! The votes of a node that may have lost its store.
//!
//! If a member loses its store and starts on a new one under the same id, it lacks entries that it
//! has acknowledged. Its vote could then elect a candidate that lacks them too. A node cannot know
//! whether it had an earlier store, so two rules apply to all nodes:
//! - A joined node neither votes nor campaigns until it has caught up for the first time.
//! - An initial member without entries votes only if the group is new as well, which means that the
//!   candidate has committed no entry.

use raft::eraftpb::Message;
use raft::{Raft, Storage};

/// The index of the snapshot with which each initial member begins.
pub(in crate::node) const BOOTSTRAP_INDEX: u64 = 1;

/// The first catch-up of a joined node.
///
/// It ends with an entry or a snapshot of the current leader's own term. The log then contains all
/// entries that were committed in earlier terms (Raft paper, 5.4.3).
///
/// Invariant: the end is stored atomically with that entry or snapshot. Its acknowledgement thus
/// proves to the leader that the node votes, also after a crash.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::node) enum FirstCatchUp {
    Running,
    /// raft-rs has accepted the entry or snapshot, and the next Ready writes it.
    Unwritten,
    /// The end is stored, or the node has not begun with a join.
    Complete,
}

impl FirstCatchUp {
    /// Notices the end. Call this after each message, because the next one may raise the term.
    pub(in crate::node) fn update<S: Storage>(&mut self, raft: &Raft<S>) {
        if *self == FirstCatchUp::Running && raft.term > 0 && raft.raft_log.last_term() == raft.term
        {
            *self = FirstCatchUp::Unwritten;
        }
    }
}

/// Returns whether this node may respond to a request for a vote or a pre-vote.
pub(in crate::node) fn may_vote<S: Storage>(
    raft: &Raft<S>,
    catch_up: FirstCatchUp,
    request: &Message,
) -> bool {
    // An adopted store too can be that of a node which waits for its first snapshot.
    let knows_members = raft.prs().iter().next().is_some();
    let has_entries = raft.raft_log.last_index() > BOOTSTRAP_INDEX;
    let is_new_group = request.commit <= BOOTSTRAP_INDEX;
    if catch_up != FirstCatchUp::Running && knows_members && (has_entries || is_new_group) {
        return true;
    }

    log::warn!(
        "node {} has never caught up and does not vote for node {}; start a majority of the voters \
         that have the entries",
        raft.id,
        request.from
    );
    false
}
