//! Configuration changes: proposed, and followed once they are committed.

use std::collections::BTreeSet;

use prost::Message as _;
use raft::ProgressState;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, ConfState};
use raft_rocks::internal::{EntryId, propose_change};

use super::core::Core;
use super::followers::Followers;
use super::output::ChangeResult;
use crate::model::{
    ChangeContext, LogStore, MemberChange, Membership, MembershipError, NodeId, NodeInfo, RaftId,
    RequestError, Roles, encode_changes, membership, node_number, roles, zone_of,
};

/// The committed configuration, and the descriptions of its nodes.
pub struct Members {
    conf_state: ConfState,
    membership: Membership,
}

impl Members {
    /// Adopts the members of a start or of a snapshot.
    pub(super) fn new(
        core: &mut Core<impl LogStore>,
        conf_state: ConfState,
        membership: Membership,
    ) -> Self {
        core.assign_commit_zones();
        Members {
            conf_state,
            membership,
        }
    }

    /// Returns the committed membership.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the committed configuration.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// Returns whether the configuration is not joint, and one of its voters leads with the commit
    /// of all earlier changes.
    pub(crate) fn is_settled(&self, core: &Core<impl LogStore>) -> bool {
        let voters = self.conf_state.get_voters();
        self.conf_state.get_voters_outgoing().is_empty()
            && core.leader().is_some_and(|leader| voters.contains(&leader))
            && core.raw.raft.commit_to_current_term()
    }

    /// Returns whether a node commits alone, also in a joint configuration.
    pub(super) fn is_sole_voter(&self, id: RaftId) -> bool {
        let outgoing = self.conf_state.get_voters_outgoing();
        self.conf_state.get_voters() == [id] && outgoing.iter().all(|voter| *voter == id)
    }

    /// Proposes a change on the leader. An empty one leaves a joint configuration. With `seen`, the
    /// members must still have these roles. A change of the voters needs their answers to the [roll
    /// call](Followers::begin_roll_call) with this number; without one, only this node counts as
    /// live.
    pub(crate) fn propose_change(
        &self,
        core: &mut Core<impl LogStore>,
        followers: &Followers,
        mut changes: Vec<MemberChange>,
        seen: Option<Roles>,
        roll_call: Option<u64>,
    ) -> Result<EntryId, RequestError> {
        for node in &self.membership.nodes {
            // A replacement leaves with the member that it replaces.
            let is_removed = |id| changes.contains(&MemberChange::Remove(id));
            let mut replaced = self.membership.replaced_by(node).into_iter();
            if !is_removed(node.id) && replaced.any(is_removed) {
                changes.push(MemberChange::Remove(node.id));
            }
        }
        let (change, nodes) = encode_changes(changes);
        let may_move = seen.is_some();

        if !core.raw.raft.apply_to_current_term() {
            // A new leader may not have applied an earlier change yet.
            return Err(RequestError::Dropped);
        }
        if seen.is_some_and(|seen| seen != roles(&self.conf_state)) {
            return Err(MembershipError::ConfigurationChanged.into());
        }
        self.membership.check(&change, &nodes)?;

        // raft-rs would silently replace the change by an empty entry.
        let is_joint = !self.conf_state.get_voters_outgoing().is_empty();
        let leaves_joint = change.get_changes().is_empty();
        if core.raw.raft.has_pending_conf() || is_joint != leaves_joint {
            return Err(RequestError::ChangeInProgress);
        }

        self.membership.check_addresses(&change, &nodes)?;
        self.check_live_majority(core, followers, &change, roll_call)?;
        self.check_promoted_learners(core, followers, &change)?;

        let merged = |node| self.merged(&change, node, may_move);
        let nodes = nodes.into_iter().map(merged).collect();
        let context = ChangeContext { nodes, level: 0 }.encode_to_vec();
        let proposed = propose_change(&mut core.raw, context, change);
        proposed.map_err(|_| RequestError::Dropped)?;
        Ok(core.last_entry())
    }

    /// Refuses a change after which the live voters could commit nothing, not even its reversal.
    /// Only a proposal is checked: all nodes must apply a committed change alike.
    fn check_live_majority(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        change: &ConfChangeV2,
        roll_call: Option<u64>,
    ) -> Result<(), MembershipError> {
        let [before, ..] = roles(&self.conf_state);
        let mut voters = before.clone();
        for part in change.get_changes() {
            match part.get_change_type() {
                ConfChangeType::AddNode => voters.insert(part.node_id),
                ConfChangeType::AddLearnerNode | ConfChangeType::RemoveNode => {
                    voters.remove(&part.node_id)
                }
            };
        }

        let is_live =
            |id: &RaftId| followers.has_answered(core, *id, roll_call.unwrap_or(u64::MAX));
        let (live, silent): (Vec<_>, Vec<_>) = voters.iter().copied().partition(is_live);

        let zones = &core.options.commit_zones;
        let all_zones: BTreeSet<_> = voters.iter().map(|id| zone_of(zones, *id)).collect();
        let live_zones: BTreeSet<_> = live.iter().filter_map(|id| zone_of(zones, *id)).collect();
        let spans_zones = zones.is_empty() || live_zones.len() >= all_zones.len().min(2);

        // raft-rs itself refuses the removal of all voters.
        if voters == before || silent.is_empty() || (live.len() > silent.len() && spans_zones) {
            return Ok(());
        }
        let silent = silent.into_iter().map(NodeId).collect();
        Err(MembershipError::NoLiveMajority { silent })
    }

    /// Refuses the promotion of a learner whose log lags, because commits might have to wait for
    /// it.
    fn check_promoted_learners(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        change: &ConfChangeV2,
    ) -> Result<(), RequestError> {
        for &id in self.conf_state.get_learners() {
            let is_promoted = membership::changes(change, NodeId(id), ConfChangeType::AddNode);
            if is_promoted && !followers.has_recent_entries(core, id) {
                return Err(RequestError::Busy);
            }
        }
        Ok(())
    }

    /// Returns the description to store for a node. The caller may have an outdated description of
    /// a member, so a change alters either the role or the address, and never causes a later
    /// promotion.
    fn merged(&self, change: &ConfChangeV2, node: NodeInfo, may_move: bool) -> NodeInfo {
        let Some(mut known) = self.membership.node(node.id).cloned() else {
            return node;
        };

        let is_learner = self.conf_state.get_learners().contains(&node.id.0);
        let as_learner = membership::changes(change, node.id, ConfChangeType::AddLearnerNode);
        let keeps_role = is_learner == as_learner;
        if may_move && keeps_role {
            known.address = node.address;
            known.context = node.context;
        }
        known.promote &= is_learner && node.promote;
        known
    }

    /// Applies a committed change to raft-rs and to the membership. A leader that loses its vote
    /// steps down.
    pub(super) fn apply_change(
        &mut self,
        core: &mut Core<impl LogStore>,
        change: &ConfChangeV2,
        context: ChangeContext,
    ) -> ChangeResult {
        self.membership.check(change, &context.nodes)?;
        let conf_state = core.raw.apply_conf_change(change);
        let conf_state = conf_state.map_err(|e| MembershipError::Raft(e.to_string()))?;
        self.membership.follow(&conf_state, context);

        let id = core.id();
        let votes = [conf_state.get_voters(), conf_state.get_voters_outgoing()];
        if !votes.iter().any(|voters| voters.contains(&id)) {
            core.step_down();
        }
        self.conf_state = conf_state.clone();
        core.assign_commit_zones();
        Ok((conf_state, self.membership.clone()))
    }

    /// Completes the description of a node that has lost its store and was the member
    /// `node.replaces`: it gets a new id, because it has forgotten its votes, and the role of that
    /// member. Other nodes stay as they are.
    ///
    /// # Errors
    /// - [`MembershipError::StoreMismatch`]: the member may be running.
    /// - [`MembershipError::RetiredId`], [`MembershipError::UnknownNode`]: there is no such member.
    pub(crate) fn replacement(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        mut node: NodeInfo,
    ) -> Result<NodeInfo, MembershipError> {
        let Some(lost) = node.replaces else {
            return Ok(node);
        };

        let membership = &self.membership;
        // The node may not know that it was replaced before, and has lost that store too.
        let is_lost = |member: &&NodeInfo| {
            let has_number = node_number(member.id) == node_number(lost);
            member.id == lost || (has_number && member.replaces >= Some(lost))
        };
        let Some(member) = membership.nodes.iter().rev().find(is_lost) else {
            if membership.is_retired(lost) {
                return Err(MembershipError::RetiredId(lost));
            }
            return Err(MembershipError::UnknownNode(lost));
        };
        if followers.may_be_running(core, member.id.0) {
            return Err(MembershipError::StoreMismatch(member.id));
        }

        node.id = membership.next_id_of(member.id);
        node.replaces = Some(member.id);
        node.promote = member.promote || !self.conf_state.get_learners().contains(&member.id.0);
        Ok(node)
    }

    /// Returns whether this leader can begin a change on its own initiative.
    pub(super) fn can_change(&self, core: &Core<impl LogStore>) -> bool {
        let raft = &core.raw.raft;
        core.is_leader()
            && !raft.has_pending_conf()
            && raft.apply_to_current_term()
            && raft.lead_transferee.is_none()
            && self.conf_state.get_voters_outgoing().is_empty()
    }

    /// Puts a level in force that all members support.
    pub(crate) fn raise_level(&self, core: &mut Core<impl LogStore>, level: u32) {
        if level > self.membership.level && self.can_change(core) {
            // The promotion of the leader has no effect, and only carries the level.
            let (change, nodes) = encode_changes(vec![MemberChange::Promote(NodeId(core.id()))]);
            let context = ChangeContext { nodes, level }.encode_to_vec();
            // A dropped proposal is repeated.
            let _ = propose_change(&mut core.raw, context, change);
        }
    }

    /// Leaves a joint configuration. raft-rs does so by itself, but not after an election in it.
    pub(super) fn leave_joint(&self, core: &mut Core<impl LogStore>, followers: &Followers) {
        if core.is_leader() && !self.conf_state.get_voters_outgoing().is_empty() {
            // A refused proposal is repeated.
            let _ = self.propose_change(core, followers, Vec::new(), None, None);
        }
    }

    /// Promotes a learner whose log and machine have caught up, and removes the members that it
    /// replaces.
    pub(super) fn promote_learner(&self, core: &mut Core<impl LogStore>, followers: &Followers) {
        if !self.can_change(core) {
            return;
        }

        let mut nodes = self.membership.nodes.iter();
        let changes = nodes.find_map(|node| self.due_changes(core, followers, node));
        if let Some(changes) = changes {
            let (change, _) = encode_changes(changes);
            let context = ChangeContext::default().encode_to_vec();
            // A dropped proposal is repeated.
            let _ = propose_change(&mut core.raw, context, change);
        }
    }

    /// Returns the promotion of a node and the removal of the members that it replaces, if any of
    /// these is due.
    fn due_changes(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        node: &NodeInfo,
    ) -> Option<Vec<MemberChange>> {
        let id = node.id.0;
        let replaced = self.membership.replaced_by(node);
        let mut changes = Vec::new();
        if node.promote && self.conf_state.get_learners().contains(&id) {
            changes.push(MemberChange::Promote(node.id));
        }
        changes.extend(replaced.iter().copied().map(MemberChange::Remove));

        // A member that is running was not lost.
        let may_be_running = |member: &NodeId| followers.may_be_running(core, member.0);
        let is_due = !changes.is_empty()
            && has_log_caught_up(core, id)
            && followers.has_applied(id, core.options.promote_lag_max)
            && !replaced.iter().any(may_be_running);
        is_due.then_some(changes)
    }
}

/// Returns whether a node is active, and its log is close enough for an automatic promotion.
fn has_log_caught_up(core: &Core<impl LogStore>, id: RaftId) -> bool {
    let raft = &core.raw.raft;
    let Some(progress) = raft.prs().get(id) else {
        return false;
    };

    // A learner with all entries stays in the probing state until the next one.
    let lag_max = match progress.state {
        ProgressState::Replicate => core.options.promote_lag_max,
        ProgressState::Probe | ProgressState::Snapshot => 0,
    };
    progress.recent_active && progress.matched + lag_max >= raft.raft_log.last_index()
}
