//! The rules for configuration changes: which ones a leader proposes, and when it may leave.

use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
};
use raft::{Changer, INVALID_ID, Raft, StateRole, Storage};

use super::envelope::SpaceFor;
use super::followers::{Followers, matched};
use super::votes::will_vote;
use crate::error::{Error, Result};
use crate::format::messages::RaftMessage;

/// The election timeouts for which a removed leader waits for the remaining voters.
const DEPARTURE_ELECTIONS: usize = 2;

/// Returns the change for these pairs of action and id, unless a leader has to refuse it.
pub(super) fn checked<S: Storage>(
    raft: &Raft<S>,
    followers: &Followers,
    members: &ConfState,
    changes: &[(ConfChangeType, u64)],
) -> Result<ConfChangeV2> {
    let invalid = |reason: &str| Err(Error::invalid("changes", reason));
    if raft.has_pending_conf() || !members.voters_outgoing.is_empty() {
        return Err(Error::busy(
            "an election or an earlier configuration change is incomplete",
        ));
    }

    let mut change = ConfChangeV2::default();
    for &(action, id) in changes {
        let is_learner = members.learners.contains(&id);
        let is_member = is_learner || members.voters.contains(&id);
        match action {
            _ if id == INVALID_ID => return invalid("one has the id 0; ids start at 1"),
            ConfChangeType::AddNode if !is_member => {
                return invalid("a new voter is not a member; propose AddLearnerNode first");
            }
            ConfChangeType::RemoveNode if !is_member => {
                return invalid("a node to remove is not a member; check its id");
            }
            ConfChangeType::AddNode if is_learner && !followers.is_caught_up(raft, id) => {
                return Err(Error::busy(
                    "a new voter has not acknowledged the recent entries yet",
                ));
            }
            _ => change.changes.push(single(action, id)),
        }
    }

    let voters = match Changer::new(raft.prs()).enter_joint(true, &change.changes) {
        Ok((next, _)) if !changes.is_empty() => next.to_conf_state().voters,
        _ => return invalid("they are empty or remove all voters; keep at least one voter"),
    };
    let can_vote = |id| id == raft.id || (followers.is_live(raft, id) && will_vote(raft, id));
    if !is_majority(&voters, can_vote) {
        return Err(Error::busy(
            "no majority of the future voters responds and has acknowledged an entry",
        ));
    }
    Ok(change)
}

/// Returns the change in an entry, unless it has none or an unreadable one.
pub(super) fn decode(entry: &Entry) -> Option<ConfChangeV2> {
    match entry.get_entry_type() {
        EntryType::EntryNormal => None,
        EntryType::EntryConfChangeV2 => ConfChangeV2::from_bytes(&entry.data).ok(),
        EntryType::EntryConfChange => {
            let old = ConfChange::from_bytes(&entry.data).ok()?;
            let mut change = ConfChangeV2::default();
            change
                .changes
                .push(single(old.get_change_type(), old.node_id));
            Some(change)
        }
    }
}

/// Returns whether a majority of `voters` has reported the commit of `index` to this node.
pub(super) fn know_commit<S: Storage>(raft: &Raft<S>, voters: &[u64], index: u64) -> bool {
    is_majority(voters, |id| {
        raft.prs()
            .get(id)
            .is_some_and(|progress| progress.committed_index >= index)
    })
}

/// The wait of a leader before it applies the change that takes its vote.
///
/// A voter that has missed the commit of this change would need the votes of removed nodes. The
/// leader therefore keeps replicating, without new proposals, until a majority of the remaining
/// voters knows of the commit. It then lets one of them campaign at once.
#[derive(Default)]
pub(super) struct Departure {
    /// The duration of the wait, once it has begun.
    ticks: Option<usize>,
}

impl Departure {
    pub(super) fn has_begun(&self) -> bool {
        self.ticks.is_some()
    }

    pub(super) fn tick(&mut self) {
        if let Some(ticks) = &mut self.ticks {
            *ticks += 1;
        }
    }

    /// Returns whether a committed entry has to wait. If not, the caller must apply it now.
    pub(super) fn delays<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        followers: &Followers,
        entry: &Entry,
    ) -> bool {
        let waited = self.ticks.take().unwrap_or(0);
        let Some(voters) = voters_without_leader(raft, entry) else {
            return false;
        };

        let last_index = raft.raft_log.last_index();
        let successor = followers.successor(raft, &voters, SpaceFor::Votes);
        let is_ready = know_commit(raft, &voters, entry.index)
            && raft.raft_log.committed == last_index
            && successor.is_some_and(|id| matched(raft, id) == last_index);
        if !is_ready && waited < DEPARTURE_ELECTIONS * raft.election_timeout() {
            self.ticks = Some(waited);
            return true;
        }

        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
        }
        false
    }
}

/// Returns the voters after an entry, if this node leads and is not among them.
fn voters_without_leader<S: Storage>(raft: &Raft<S>, entry: &Entry) -> Option<Vec<u64>> {
    let change = decode(entry)?;
    // A joint configuration still has all former voters.
    if raft.state != StateRole::Leader || change.enter_joint().is_some() {
        return None;
    }

    let mut changer = Changer::new(raft.prs());
    let changed = if change.leave_joint() {
        changer.leave_joint()
    } else {
        changer.simple(&change.changes)
    };
    let (next, _) = changed.ok()?;
    Some(next.to_conf_state().voters).filter(|voters| !voters.contains(&raft.id))
}

fn is_majority(voters: &[u64], counts: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|id| counts(**id)).count() >= raft::majority(voters.len())
}

fn single(action: ConfChangeType, id: u64) -> ConfChangeSingle {
    let mut single = ConfChangeSingle::default();
    single.node_id = id;
    single.set_change_type(action);
    single
}
