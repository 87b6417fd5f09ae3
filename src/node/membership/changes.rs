//! The rules for configuration changes: which ones a leader proposes, and when it may leave.

use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
};
use raft::{Changer, INVALID_ID, Raft, StateRole, Storage};

use crate::error::{Error, Result};
use crate::format::messages::RaftMessage;
use crate::node::diagnostics::events;
use crate::node::envelope::SpaceFor;
use crate::node::replication::followers::{Followers, matched_index};
use crate::storage::RaftMachineStorage;

/// The longest wait of a removed leader for the remaining voters, in election timeouts.
const DEPARTURE_ELECTIONS: usize = 2;

/// Builds a configuration change from pairs of action and node id, or refuses the pairs.
///
/// `DurableNode::change_members` lists the reasons for a refusal. `context` is empty unless the
/// change has membership data.
pub(in crate::node) fn validate<S: Storage>(
    raft: &Raft<S>,
    followers: &Followers,
    members: &ConfState,
    changes: &[(ConfChangeType, u64)],
    context: Vec<u8>,
) -> Result<ConfChangeV2> {
    let invalid = |reason: &str| Err(Error::invalid("changes", reason));
    if raft.has_pending_conf() || !members.voters_outgoing.is_empty() {
        return Err(Error::busy(
            "an election or an earlier configuration change is incomplete",
        ));
    }

    let mut change = ConfChangeV2::default();
    change.context = context.into();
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
            _ => change.changes.push(single_change(action, id)),
        }
    }

    // Compute the future voters. The `Changer` works on a copy of the configuration.
    let voters = match Changer::new(raft.prs()).enter_joint(true, &change.changes) {
        Ok((configuration, _)) if !changes.is_empty() => configuration.to_conf_state().voters,
        _ => return invalid("they are empty or remove all voters; keep at least one voter"),
    };

    // The future voters must be able to elect a leader.
    let can_vote =
        |id| id == raft.id || (followers.is_live(raft, id) && followers.will_vote(raft, id));
    if !is_majority(&voters, can_vote) {
        return Err(Error::busy(
            "no majority of the future voters responds and has acknowledged an entry",
        ));
    }

    Ok(change)
}

/// Returns the configuration change in an entry, or `None` for a normal or undecodable entry.
pub(in crate::node) fn decode(entry: &Entry) -> Option<ConfChangeV2> {
    match entry.get_entry_type() {
        EntryType::EntryNormal => None,
        EntryType::EntryConfChangeV2 => ConfChangeV2::from_bytes(&entry.data).ok(),
        EntryType::EntryConfChange => {
            let v1_change = ConfChange::from_bytes(&entry.data).ok()?;
            let mut change = ConfChangeV2::default();
            change.changes.push(single_change(
                v1_change.get_change_type(),
                v1_change.node_id,
            ));
            Some(change)
        }
    }
}

/// Returns whether a majority of `voters` has reported the commit of `index` to this node.
pub(in crate::node) fn majority_knows_commit<S: Storage>(
    raft: &Raft<S>,
    voters: &[u64],
    index: u64,
) -> bool {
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
pub(in crate::node) struct Departure {
    /// The ticks for which the leader has waited so far, or `None` if it is not waiting.
    waited_ticks: Option<usize>,
}

impl Departure {
    pub(in crate::node) fn has_begun(&self) -> bool {
        self.waited_ticks.is_some()
    }

    pub(in crate::node) fn tick(&mut self) {
        if let Some(waited_ticks) = &mut self.waited_ticks {
            *waited_ticks += 1;
        }
    }

    /// Returns whether the leader has to wait before it applies a committed configuration change.
    ///
    /// After `false`, the caller must apply the entry at once, because this call may have told a
    /// successor to campaign.
    pub(in crate::node) fn delays(
        &mut self,
        raft: &mut Raft<RaftMachineStorage>,
        followers: &Followers,
        entry: &Entry,
    ) -> bool {
        let waited_ticks = self.waited_ticks.take().unwrap_or(0);
        let Some(voters) = voters_without_leader(raft, entry) else {
            return false;
        };

        let last_index = raft.raft_log.last_index();
        let successor = followers.successor(raft, &voters, SpaceFor::Votes);
        let can_hand_over = majority_knows_commit(raft, &voters, entry.index)
            && raft.raft_log.committed == last_index
            && successor.is_some_and(|id| matched_index(raft, id) == last_index);
        let has_timed_out = waited_ticks >= DEPARTURE_ELECTIONS * raft.election_timeout();
        if !can_hand_over && !has_timed_out {
            self.waited_ticks = Some(waited_ticks);
            return true;
        }

        if let Some(successor) = successor {
            raft.send_timeout_now(successor);
            events::began_handover(raft, successor);
        }
        false
    }
}

/// Returns the voters after an entry, if this node leads and is not among them.
fn voters_without_leader<S: Storage>(raft: &Raft<S>, entry: &Entry) -> Option<Vec<u64>> {
    let change = decode(entry)?;

    // A change that enters a joint configuration takes no vote yet: all former voters remain until
    // the group leaves that configuration.
    if raft.state != StateRole::Leader || change.enter_joint().is_some() {
        return None;
    }

    let mut changer = Changer::new(raft.prs());
    let result = if change.leave_joint() {
        changer.leave_joint()
    } else {
        changer.simple(&change.changes)
    };
    let (configuration, _) = result.ok()?;

    let voters = configuration.to_conf_state().voters;
    if voters.contains(&raft.id) {
        return None;
    }
    Some(voters)
}

/// Returns whether `condition` holds for a majority of `voters`.
fn is_majority(voters: &[u64], condition: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|id| condition(**id)).count() >= raft::majority(voters.len())
}

fn single_change(action: ConfChangeType, id: u64) -> ConfChangeSingle {
    let mut single = ConfChangeSingle::default();
    single.node_id = id;
    single.set_change_type(action);
    single
}
