//! Nodes whose state diverges, and the digests that reveal them.
//!
//! An alteration is invisible to clients and to the other checks, so that a node continues correctly after it
//! was found and restarted.

use std::time::Duration;

use raft_rocks_driver::core::{Applier, Committed, Digest, DigestReport};

use super::event::Event;
use super::{REST, Step, World};
use crate::machine::Registers;
use crate::network::MILLISECOND;
use crate::node::Alteration;
use crate::store::SimStore;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Alters what a machine is about to apply, or to read.
pub(super) fn alter<S: SimStore>(
    applier: &mut Applier<S, Registers>,
    committed: &mut Committed,
    alteration: Option<Alteration>,
) {
    match alteration {
        Some(Alteration::Entries) => {
            if let Some(entry) = committed.entries.last_mut() {
                // The term has no effect on the machine.
                entry.term += 1;
            }
        }
        Some(Alteration::Reads) => applier.machine_mut().misread(),
        None => {}
    }
}

impl<S: SimStore> World<S> {
    /// Lets the state of a node diverge, unless another one's has: two wrong digests could be a majority.
    pub(super) fn diverge(&mut self, id: u64) -> bool {
        let mut others = self.nodes.values().filter(|node| node.id != id);
        if others.any(|node| node.was_altered) {
            return false;
        }
        let alteration = if self.rng.bool() {
            Alteration::Entries
        } else {
            Alteration::Reads
        };
        if let Some(node) = self.nodes.get_mut(&id) {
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
        let has_digests = self.node_options.digest_entries > 0;
        let Some(id) = self.rng.choice(voters.clone()).filter(|_| has_digests) else {
            return Ok(());
        };
        // Earlier alterations no longer have an effect, but the nodes may have objected to them.
        self.days += 1;
        self.queue
            .retain(|_, event| !matches!(event, Event::Digest { .. }));
        for node in self.nodes.values_mut() {
            node.was_altered = false;
        }
        self.diverge(id);
        let deadline = self.now + REST;
        let start = self.start_of(id);
        // It restarts when it is found. Of two nodes, none is a majority.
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

    pub(super) fn report_digest(&mut self, id: u64, digest: Digest) {
        let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) else {
            return;
        };
        let report = running.comparison.add(digest);
        let members = running.peer.membership().nodes.iter();
        let members: Vec<u64> = members.map(|member| member.id).collect();
        for to in members.into_iter().filter(|to| *to != id) {
            self.send_digest(id, to, report.clone());
        }
    }

    fn send_digest(&mut self, from: u64, to: u64, report: DigestReport) {
        let is_lost = self.rng.u32(0..1000) < self.network.lost_per_mille;
        if !is_lost && !self.network.is_cut(from, to) {
            let delay = self.rng.u64(100..self.network.delay_max + MILLISECOND);
            self.schedule(self.now + delay, Event::Digest { from, to, report });
        }
    }

    /// Compares a received digest.
    pub(super) fn compare(&mut self, from: u64, to: u64, report: &DigestReport) -> Step {
        let now = self.now() + self.days * DAY;
        let was_altered = |id: u64| self.nodes.get(&id).is_some_and(|node| node.was_altered);
        let (is_own, is_known) = (was_altered(to), was_altered(from) || was_altered(to));
        let running = self.nodes.get_mut(&to).and_then(|n| n.running.as_mut());
        let Some(running) = running.filter(|of| of.peer.membership().node(from).is_some()) else {
            return Ok(());
        };
        let compared = running.comparison.receive(from, report, now);
        if compared.is_new && !is_known {
            let found = format!("{from} and {to} differ at {}", report.last());
            return Err(("equal states have equal digests", found));
        }
        if let Some(response) = compared.response {
            self.send_digest(to, from, response);
        }
        if !compared.has_diverged {
            return Ok(());
        }
        if !is_own {
            let found = format!("{to} stops because of {from} at {}", report.last());
            return Err(("only a node whose state has diverged stops", found));
        }
        self.note(|| format!("node {to} finds that its state has diverged"));
        self.count(if self.calm {
            "divergence found"
        } else {
            "divergence found under faults"
        });
        self.crash(to, true)
    }
}
