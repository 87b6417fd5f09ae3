//! Nodes that lose their stores, and the new ones that take their places.

use raft::eraftpb::{ConfState, EntryType};
use raft_rocks_driver::core::{Request, RequestResult, Response, load_identity};
use raft_rocks_driver::{MembershipError, NodeId, RequestError};

use super::event::Event;
use super::{SECOND, Step, World, unexplained};
use crate::checks::Broken;
use crate::network::MILLISECOND;
use crate::node::{Caller, Downtime, LEVEL, Node};
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Destroys the store of a member, which never runs again. The others must be a quorum, and
    /// know that they are one: in raft-rs a configuration counts once its commit is known.
    pub(super) fn lose_store(&mut self) -> Result<bool, Broken> {
        let Some((changed_at, conf_state)) = self.latest_configuration() else {
            return Ok(false);
        };
        let members = [conf_state.get_voters(), conf_state.get_learners()].concat();
        let lost = self.rng.choice(&members).copied().unwrap_or(0);

        let is_healthy = |id| {
            let node = self
                .group
                .nodes
                .get(&id)
                .filter(|node| id != lost && !node.is_lost && !self.is_corrupt(id));
            let state = node.and_then(Node::log).map(S::durable_hard_state);
            state.is_some_and(|state| state.commit >= changed_at)
        };

        // The leader may promote learners before it notices the loss.
        let is_quorum_with = |learners: &[u64]| {
            let mut promoted = conf_state.clone();
            promoted.set_voters([conf_state.get_voters(), learners].concat());
            self.can_commit(&promoted, is_healthy)
        };
        let learners = conf_state.get_learners();
        let lost_learner: Vec<u64> = learners.iter().copied().filter(|id| *id == lost).collect();
        let is_replaceable = is_quorum_with(&lost_learner) && is_quorum_with(learners);
        if !is_replaceable || self.group.nodes.get(&lost).is_none_or(|node| node.is_lost) {
            return Ok(false);
        }

        self.replace_store(lost)?;
        Ok(true)
    }

    /// Gives up the store of a node, and lets an empty one ask for its place.
    pub(super) fn replace_store(&mut self, lost: u64) -> Step {
        self.crash(lost, Downtime::Long)?;
        if let Some(node) = self.group.nodes.get_mut(&lost) {
            // The checks still need its log: it may have acknowledged entries.
            node.is_lost = true;
        }
        self.note(|| format!("node {lost} loses its store"));

        let store = if self.rng.bool() {
            self.new_store()?
        } else {
            self.destroy(lost)?
        };
        self.group.joining.insert(lost, store);
        self.schedule(self.now + SECOND / 10, Event::Replace { lost });
        Ok(())
    }

    /// Returns the configuration of the highest index, if no log or request has a later change:
    /// that could remove the remaining healthy members.
    pub(super) fn latest_configuration(&self) -> Option<(u64, ConfState)> {
        let (index, conf_state) = self.group.checks.latest_configuration()?;
        let has_later_change = self.group.nodes.values().filter_map(Node::log).any(|log| {
            let first = log.first_index().unwrap_or(0).max(index + 1);
            let end = log.last_index().unwrap_or(0) + 1;
            let context = raft::GetEntriesContext::empty(false);
            if first >= end {
                return false;
            }
            let mut entries = log.entries(first, end, None, context).into_iter().flatten();
            entries.any(|entry| entry.get_entry_type() != EntryType::EntryNormal)
        });
        if has_later_change || self.has_requested_change() {
            return None;
        }
        Some((index, conf_state.clone()))
    }

    /// Returns a removed node whose vote no member can need any more.
    pub(super) fn unneeded_node(&self) -> Option<u64> {
        let (changed_at, conf_state) = self.latest_configuration()?;
        let knows = |id: &u64| {
            let log = self.group.nodes.get(id).and_then(Node::log);
            log.is_some_and(|log| log.durable_hard_state().commit >= changed_at)
        };
        let membership = self.status(self.leader()?)?.membership;

        let mut nodes = self.group.nodes.values();
        let removed = nodes.find(|node| !node.is_lost && membership.is_retired(node.id))?;
        let mut voters = conf_state
            .get_voters()
            .iter()
            .chain(conf_state.get_voters_outgoing());
        voters.all(knows).then_some(removed.id)
    }

    /// Destroys the group of node `old`, and returns its store. The data of a machine in the store
    /// remains.
    pub(super) fn destroy(&mut self, old: u64) -> Result<S, Broken> {
        self.crash(old, Downtime::Long)?;
        let store = self.group.nodes.get_mut(&old).and_then(|node| {
            node.is_lost = true;
            node.destroyed_terms = (0..).map_while(|index| node.durable_term(index)).collect();
            node.store.take()
        });
        let Some(store) = store else {
            return self.new_store();
        };

        let failed = |e: raft_rocks::Error| unexplained(old)(e.into());
        let old_id = store.store_id().map_err(failed)?;
        let store = store.destroy().map_err(failed)?;
        self.count("replica destroyed");

        // A join opens a store with an identity, and a leader recognises members by their store
        // ids.
        let identity = load_identity(&store).map_err(unexplained(old))?;
        if identity.is_some() || store.store_id().map_err(failed)? == old_id {
            let found = format!("{old} would return without log and vote");
            return Err(("a destroyed replica joins as a new member", found));
        }
        Ok(store)
    }

    /// Returns whether a member has lost its store and is not replaced yet, or may lose it.
    pub(super) fn misses_a_member(&self, conf_state: &ConfState) -> bool {
        let halves = [conf_state.get_voters(), conf_state.get_voters_outgoing()];
        let is_lost = |id: &u64| self.group.nodes.get(id).is_some_and(|node| node.is_lost);
        halves
            .concat()
            .iter()
            .any(|id| is_lost(id) || self.is_corrupt(*id))
    }

    /// Asks the leader to replace a node, until it is done.
    pub(super) fn replace(&mut self, lost: u64) -> Step {
        if let Some(node) = self.group.nodes.get_mut(&lost) {
            // The new store asks with the latest version, so the leader counts that level.
            node.level = LEVEL;
        }
        let Some(store) = self.group.joining.get(&lost) else {
            return Ok(());
        };
        let mut node = self.info(lost, store)?;
        node.id = NodeId(0);
        node.replaces = Some(NodeId(lost));

        let retry_at = self.now + self.rng.u64(20 * MILLISECOND..SECOND / 2);
        self.schedule(retry_at, Event::Replace { lost });
        let Some(leader) = self.leader().filter(|id| !self.is_paused(*id)) else {
            return Ok(());
        };
        self.enqueue(leader, Request::Join(node), Caller::Replacement(lost));
        self.run_turns(leader)
    }

    /// Starts the replacement of a node under the id that the leader has assigned.
    pub(super) fn finish_replacement(&mut self, lost: u64, result: RequestResult) -> Step {
        match result {
            Ok(Response::Joined { id, membership, .. }) => {
                let Some(store) = self.group.joining.remove(&lost) else {
                    return Ok(());
                };
                self.count("lost node joined again");
                self.note(|| format!("node {id} replaces {lost}"));
                self.create(id.0, store, &membership)?;
                self.start(id.0)
            }
            // An operator has removed the lost node in the meantime.
            Err(RequestError::InvalidChange(MembershipError::RetiredId(id))) if id == lost => {
                self.group.joining.remove(&lost);
                Ok(())
            }
            // The request will be repeated. The leader refuses, for instance, if it has heard from
            // the lost node recently.
            Err(_) => Ok(()),
            Ok(other) => Err((
                "responses fit their requests",
                format!("{other:?} to a join"),
            )),
        }
    }
}
