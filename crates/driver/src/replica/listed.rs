//! Compares the cluster of a restarted node with that of the hosts in its configuration.
//!
//! Invariants:
//! 1. The node runs while it asks, so a restart never depends on a listed host.
//! 2. Only a majority of the listed hosts stops it. Its store stays usable.

use std::collections::{BTreeMap, BTreeSet};

use super::Replica;
use crate::model::{Error, LogStore, Membership, NodeId};
use crate::protocol::{Answer, Body, Inquiry, Packet, Question, node_at};

impl<S: LogStore, R> Replica<S, R> {
    /// Begins to ask the hosts at these addresses, which may include this one.
    pub(crate) fn compare_with(&mut self, listed: BTreeSet<String>) {
        self.inquiry = Inquiry::new(self.forwarded.incarnation, listed);
    }

    /// Repeats the questions. A working cluster asks ever more rarely, because a listed host may
    /// be gone for good.
    pub(super) fn ask_listed(&mut self) {
        let ticks = self.peer.core.ticks();
        let is_working =
            self.peer.core.leader().is_some() && self.peer.members.membership().nodes.len() > 1;
        if ticks.is_power_of_two() || (!is_working && ticks.is_multiple_of(self.election_ticks())) {
            for question in self.inquiry.questions() {
                if question.address != self.book.address {
                    let to = node_at(NodeId(0), question.address.clone());
                    self.send(&to, Body::Question(question));
                }
            }
        }
    }

    /// Answers a host of any cluster, or of none.
    pub(super) fn answer(&mut self, packet: &Packet, question: Question) {
        let (identity, latest) = (&self.book.identity, self.peer.members.membership());
        let mut first = identity.members.iter();
        let is_initial = identity.is_initial_member
            && packet.cluster_id.is_empty()
            && first.any(|node| node.store_id == packet.from_store);
        let membership = if is_initial || latest.nodes.is_empty() {
            identity.first_membership()
        } else {
            latest.clone()
        };
        let answer = Answer::Node {
            membership,
            is_initial,
        };
        let to = node_at(NodeId(0), packet.from_address.clone());
        self.send(&to, Body::Answer(question, answer));
    }

    pub(super) fn on_answer(&mut self, from: NodeId, question: Question, answer: Answer) {
        if let Answer::Node { membership, .. } = &answer
            && membership.cluster_id != self.book.identity.cluster_id
            && self.inquiry.addresses.contains(&question.address)
            && self
                .inquiry
                .nodes()
                .all(|(known, ..)| *known != question.address)
        {
            log::warn!(
                "the listed host at {} has another cluster than node {}; correct the list, or \
                 the directory of one of the two",
                question.address,
                self.book.identity.node_id
            );
        }
        self.inquiry.receive(from, question, answer);
        let (identity, listed) = (&self.book.identity, &self.inquiry.addresses);
        let id = identity.node_id;
        let others = listed.len() - usize::from(listed.contains(&self.book.address));
        let (removing, keeping): (Vec<&Membership>, Vec<_>) = (self.inquiry.nodes())
            .map(|(.., membership)| membership)
            .filter(|membership| membership.cluster_id == identity.cluster_id)
            .partition(|membership| membership.is_retired(id));
        if let Some(addresses) = self.foreign_majority() {
            self.begin_shutdown(Error::OtherCluster { addresses });
        } else if removing.len() * 2 > others {
            let successor = removing.iter().find_map(|known| known.successor(id));
            self.mark_removed(successor.cloned());
            self.begin_shutdown(Error::Removed);
        } else if keeping.len() * 2 > others {
            self.inquiry = Inquiry::default();
        }
    }

    /// Returns the listed hosts that share another cluster, if they are a majority.
    fn foreign_majority(&self) -> Option<Vec<String>> {
        let mut clusters: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (address, from, membership) in self.inquiry.nodes() {
            if membership.cluster_id != self.book.identity.cluster_id {
                let nodes = clusters.entry(&membership.cluster_id).or_default();
                nodes.insert(from, address.clone());
            }
        }
        let largest = clusters.into_values().max_by_key(BTreeMap::len)?;
        // One host with a wrong store must not stop all members that have joined through it. A
        // former member can also have another cluster on purpose, after its removal.
        let is_alone = self.book.others().next().is_none();
        let is_stranger = |id: &NodeId| !self.peer.members.membership().has_left(*id);
        let is_credible = largest.len() > 1 || (is_alone && largest.keys().all(is_stranger));
        let is_majority = largest.len() * 2 > self.inquiry.addresses.len();
        (is_credible && is_majority).then(|| largest.into_values().collect())
    }
}
