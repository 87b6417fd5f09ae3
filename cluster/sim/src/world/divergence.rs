//! Nodes whose state diverges, and the digests that reveal them.
//!
//! An alteration is invisible to clients and to the other checks, so that a node continues
//! correctly after it was found and restarted.

use raft::eraftpb::{Entry, EntryType};
use raft_rocks_driver::core::Applier;

use super::event::Event;
use super::{REST_TIMEOUT, Step, World};
use crate::machine::Registers;
use crate::node::Alteration;
use crate::store::SimStore;

/// Alters what a machine is about to apply, or to read.
pub(super) fn alter<S: SimStore>(
    applier: &mut Applier<S, Registers>,
    entries: &mut [Entry],
    alteration: Option<Alteration>,
) {
    match alteration {
        Some(Alteration::Entries) => {
            let is_command = |entry: &&mut Entry| {
                entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty()
            };
            if let Some(entry) = entries.iter_mut().rfind(is_command) {
                // An unknown protobuf field has no effect on the machine and the responses.
                entry.context = [&entry.context[..], &[0x78, 1]].concat().into();
            }
        }
        Some(Alteration::Reads) => applier.machine_mut().misread(),
        None => {}
    }
}

impl<S: SimStore> World<S> {
    /// Lets the state of a node diverge, and returns whether that was possible. Only one node of a
    /// group may diverge, because two wrong digests could be a majority.
    pub(super) fn diverge(&mut self, id: u64) -> bool {
        let mut others = self.group.nodes.values().filter(|node| node.id != id);
        if others.any(|node| node.was_altered) {
            return false;
        }

        let alteration = if self.rng.bool() {
            Alteration::Entries
        } else {
            Alteration::Reads
        };
        if let Some(node) = self.group.nodes.get_mut(&id) {
            node.alteration = Some(alteration);
            node.was_altered = true;
        }
        self.note(|| format!("the state of node {id} diverges: {alteration:?}"));
        true
    }

    /// Lets the state of a voter diverge in a healthy cluster, which must find it.
    pub(super) fn find_divergence(&mut self) -> Step {
        let voters = self.leader().and_then(|leader| self.status(leader));
        let voters = voters.map_or(Vec::new(), |status| status.conf_state.get_voters().to_vec());
        let has_digests = self.group.node_options.digest_entries > 0;
        let Some(id) = self.rng.choice(voters.clone()).filter(|_| has_digests) else {
            return Ok(());
        };

        // Earlier alterations no longer have an effect, but the nodes may have objected to them.
        self.days += 1;
        self.queue.retain(|_, (group, event)| match event {
            Event::Deliver { envelope, .. } if *group == self.group.id => {
                !envelope.packet.raft_messages().is_empty()
            }
            _ => true,
        });
        for node in self.group.nodes.values_mut() {
            node.was_altered = false;
        }

        self.diverge(id);
        let deadline = self.now + REST_TIMEOUT;
        let start = self.start_of(id);
        // A diverged node restarts when it is found. That takes a majority against it, and
        // therefore at least three voters.
        while voters.len() > 2 && self.start_of(id) == start {
            if self.now > deadline {
                let found = format!("node {id} continues");
                return Err(("a node whose state has diverged is found", found));
            }
            if let Some(leader) = self.leader().filter(|_| self.is_at_rest()) {
                self.burst(leader, 10..40)?;
            }
            self.next_event()?;
        }
        Ok(())
    }

    fn was_altered(&self, id: u64) -> bool {
        self.group
            .nodes
            .get(&id)
            .is_some_and(|node| node.was_altered)
    }

    /// Checks the members whose digests have begun to differ from those of a node.
    pub(super) fn check_digests(&mut self, id: u64) -> Step {
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        let mut new = running.replica.status().differing_members;
        new.retain(|other| !running.differing.contains(&other.0));
        running.differing.extend(new.iter().map(|other| other.0));

        let mut unexplained = new.into_iter().filter(|other| !self.was_altered(other.0));
        match unexplained.next().filter(|_| !self.was_altered(id)) {
            Some(other) => Err((
                "equal states have equal digests",
                format!("{other} and {id} differ"),
            )),
            None => Ok(()),
        }
    }

    /// Checks a node that stops because its state has diverged at `index`.
    pub(super) fn check_diverged(&mut self, id: u64, index: u64) -> Step {
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        if running.has_diverged {
            return Ok(());
        }
        running.has_diverged = true;

        if !self.was_altered(id) {
            let found = format!("{id} stops at {index}");
            return Err(("only a node whose state has diverged stops", found));
        }

        self.note(|| format!("node {id} finds that its state has diverged"));
        self.count(if self.calm {
            "divergence found"
        } else {
            "divergence found under faults"
        });
        Ok(())
    }
}
