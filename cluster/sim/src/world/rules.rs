//! The rules about several nodes, or about the past of one.

use std::collections::BTreeSet;

use raft::StateRole;
use raft::eraftpb::{ConfState, Message, MessageType};
use raft_rocks_driver::NodeId;

use super::{Step, World};
use crate::checks::is_quorum;
use crate::ids::host_of;
use crate::store::SimStore;
use raft_rocks_driver::core::Committed;

impl<S: SimStore> World<S> {
    /// Returns whether these nodes are a quorum, with voters of two zones if there are several.
    pub(super) fn can_commit(&self, conf_state: &ConfState, has: impl Fn(u64) -> bool) -> bool {
        let zone = |id: &u64| {
            self.group
                .node_options
                .peer
                .commit_zones
                .get(&NodeId(host_of(*id)))
        };
        let halves = [conf_state.get_voters(), conf_state.get_voters_outgoing()];
        let spans_zones = |voters: &&[u64]| {
            let all: BTreeSet<_> = voters.iter().map(zone).collect();
            let having: BTreeSet<_> = voters.iter().filter(|id| has(**id)).map(zone).collect();
            having.len() >= all.len().min(2)
        };
        is_quorum(conf_state, &has) && halves.iter().all(spans_zones)
    }

    /// Checks that a committed entry is durable on a quorum.
    pub(super) fn check_quorum(&self, id: u64, before: &ConfState, index: u64, term: u64) -> Step {
        let is_durable_on = |id: u64| {
            let durable = self
                .group
                .nodes
                .get(&id)
                .and_then(|node| node.durable_term(index));
            durable.is_some_and(|found| found.is_none_or(|found| found == term))
        };

        let running = self.group.running(id);
        let after = running.map(|running| running.replica.peer().members.conf_state());
        if is_quorum(before, is_durable_on)
            || after.is_some_and(|after| is_quorum(after, is_durable_on))
        {
            return Ok(());
        }

        // A leader with a slow disk may not have reached the last change yet.
        if self
            .group
            .checks
            .last_two_configurations(index)
            .any(|conf_state| is_quorum(conf_state, is_durable_on))
        {
            return Ok(());
        }

        let having: Vec<u64> = self
            .group
            .nodes
            .keys()
            .copied()
            .filter(|id| is_durable_on(*id))
            .collect();
        Err((
            "committed entries are durable on a quorum",
            format!("{id} hands out {index}, durable on {having:?} of {before:?}"),
        ))
    }

    /// Checks that a promoted learner has nearly caught up, and was not demoted.
    pub(super) fn check_promotion(&mut self, id: u64, index: u64, committed: &Committed) -> Step {
        let Some(Ok((conf_state, _))) = committed.changes.get(&index) else {
            return Ok(());
        };
        let before = self.group.checks.configuration_before(index);
        for node in self.group.nodes.values_mut() {
            node.is_demoted |= before.get_voters().contains(&node.id)
                && conf_state.get_learners().contains(&node.id);
        }

        let promoted = conf_state.get_voters().iter();
        let promoted: Vec<u64> = promoted
            .copied()
            .filter(|voter| before.get_learners().contains(voter))
            .collect();
        for voter in promoted {
            self.count("learner promoted");
            self.note(|| format!("node {voter} becomes a voter at {index}"));
            let node = self.group.nodes.get(&voter);
            if node.is_some_and(|node| node.is_demoted) {
                let found = format!("{id} promotes {voter} at {index}");
                return Err(("a demoted node stays a learner", found));
            }

            let needed = index.saturating_sub(self.group.node_options.peer.promote_lag_max + 1);
            if node.and_then(|node| node.durable_term(needed)).is_none() {
                return Err((
                    "promoted learners have caught up",
                    format!("{id} makes {voter} one at {index}, which lacks {needed}"),
                ));
            }
        }
        Ok(())
    }

    /// Checks the changes of a node's log since the last call.
    pub(super) fn check_log(&mut self, id: u64) -> Step {
        let Some(node) = self.group.nodes.get_mut(&id) else {
            return Ok(());
        };
        let written = &mut node.written;
        let Some(running) = node.running.as_mut() else {
            return Ok(());
        };
        let store = running.replica.peer().core.store().clone();
        let unreadable = |e: raft::Error| ("a log can be read", format!("{id}: {e}"));
        let first = store.first_index().map_err(unreadable)?;
        let last = store.last_index().map_err(unreadable)?;
        let earlier_commit =
            std::mem::replace(&mut running.commit, running.replica.peer().core.commit());

        // The first entry after a snapshot must follow it.
        let has_new_first_entry = running.first_index != first && last >= first;
        running.first_index = first;
        if has_new_first_entry {
            let context = raft::GetEntriesContext::empty(false);
            let entries = store.entries(first, first + 1, None, context);
            for entry in entries.map_err(unreadable)? {
                let before = store.term(first - 1).ok();
                self.group.checks.observe_write(id, &entry, before)?;
            }
        }

        // Find the first entry that is new or replaced since the last call.
        let mut low = last + 1;
        while low > first {
            let term = store.term(low - 1).map_err(unreadable)?;
            if running.terms.get(&(low - 1)) == Some(&term) {
                break;
            }
            low -= 1;
        }
        running.terms.split_off(&low);
        if low > last {
            return Ok(());
        }

        let stored = store.hard_state().commit;
        if stored < earlier_commit {
            let found =
                format!("{id} stores {low}..={last} with commit {stored}, not {earlier_commit}");
            return Err(("entries are written with all earlier commits", found));
        }

        let context = raft::GetEntriesContext::empty(false);
        let entries = store
            .entries(low, last + 1, None, context)
            .map_err(unreadable)?;
        for entry in entries {
            running.terms.insert(entry.index, entry.term);
            written.insert((entry.index, entry.term));
            let before = store.term(entry.index - 1).ok();
            self.group.checks.observe_write(id, &entry, before)?;
        }
        Ok(())
    }

    /// Checks that the sender of a vote or a vote request supports only one candidate in its term.
    pub(super) fn check_vote(&mut self, message: &Message) -> Step {
        let from = message.from;
        let term = message.term;
        match message.get_msg_type() {
            MessageType::MsgRequestVote => self.group.checks.observe_vote(from, term, from),
            MessageType::MsgRequestVoteResponse if !message.reject => {
                self.group.checks.observe_vote(from, term, message.to)
            }
            _ => Ok(()),
        }
    }

    /// Checks that no other leader is elected while a leader serves reads alone.
    fn check_leases(&mut self) -> Step {
        let now = self.now();
        let latest = self.group.led_term;
        if self.group.node_options.peer.lease.is_none() {
            return Ok(());
        }
        for node in self.group.nodes.values_mut() {
            let Some(running) = node.running.as_mut() else {
                continue;
            };
            let peer = running.replica.peer();
            let term = peer.core.term();
            if term < latest && peer.reads.has_lease(&peer.core, now) {
                let id = node.id;
                return Err((
                    "a lease keeps other leaders away",
                    format!("{id} holds one in term {term}, and {latest} has a leader"),
                ));
            }
        }
        Ok(())
    }

    /// Checks that the oldest request of a node has not outlived its timeout.
    pub(super) fn check_responses(&self, id: u64) -> Step {
        let Some(running) = self.group.running(id) else {
            return Ok(());
        };
        let options = &self.group.node_options.peer;
        let timeout = options.request_ticks.max(2 * options.election_ticks as u64);
        match running.requests.first_key_value() {
            Some((request, (caller, since))) if running.ticks > since + timeout + 1 => {
                let found = format!("{id} has none for request {request} of {caller:?}");
                Err(("every request has one response", found))
            }
            _ => Ok(()),
        }
    }

    /// Checks that neither the disk nor the machine delays the ticks.
    pub(super) fn check_ticks(&self, id: u64) -> Step {
        let Some(node) = self.group.nodes.get(&id) else {
            return Ok(());
        };
        let Some(running) = node.running.as_ref() else {
            return Ok(());
        };
        // After a pause the node must be in time again.
        let since = running.ticked.max(node.paused_until);
        let passed = self.now.saturating_sub(since);
        if passed <= 2 * node.tick {
            return Ok(());
        }
        Err((
            "a tick comes within two intervals",
            format!("{id} has had none for {passed} of {} us", node.tick),
        ))
    }

    /// Checks that a node begins an election only with a durable log: behind a hanging disk it
    /// could not vote for itself, and raft-rs panics in a sole voter.
    pub(super) fn check_campaign(&mut self, id: u64) -> Step {
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        let status = running.replica.peer().status();
        let follows = status.role == StateRole::Follower;
        let has_begun = running.was_follower && !follows;
        running.was_follower = follows;
        if !has_begun {
            return Ok(());
        }

        // A new leader has already added an entry.
        let is_own = |term: u64| status.role == StateRole::Leader && term == status.term;
        let mut earlier = running
            .terms
            .iter()
            .rev()
            .filter(|(_, term)| !is_own(**term));
        let last = earlier.next();

        let store = running.replica.peer().core.store();
        let is_durable = |(index, term): (&u64, &u64)| {
            let durable = store.durable_term(*index);
            durable.is_some_and(|found| found.is_none_or(|found| found == *term))
        };
        if let Some(last @ (index, _)) = last
            && !is_durable(last)
        {
            let found = format!("{id} campaigns, but {index} is not durable");
            return Err(("an election begins with a durable log", found));
        }
        Ok(())
    }

    /// If the node leads, checks election safety, the leases and the completeness of its log.
    pub(super) fn check_role(&mut self, id: u64) -> Step {
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        if !running.replica.peer().core.is_leader() {
            return Ok(());
        }

        let status = running.replica.peer().status();
        if running.led_term == status.term {
            return self.check_leases();
        }
        let store = running.replica.peer().core.store().clone();
        if store.durable_hard_state().term < status.term {
            // No message leaves in a term that is not durable. A sole voter may forget that it led.
            return Ok(());
        }

        running.led_term = status.term;
        self.note(|| format!("node {id} leads in term {}", status.term));
        self.group.checks.observe_leader(id, status.term)?;
        self.group.led_term = self.group.led_term.max(status.term);
        self.check_leases()?;
        self.group
            .checks
            .check_completeness(id, status.term, status.first_index, |index| {
                store.term(index).ok()
            })
    }
}
