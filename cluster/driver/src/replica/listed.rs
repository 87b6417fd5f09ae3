//! Compares the cluster of a restarted node with that of the hosts in its configuration.
//!
//! Invariants:
//! 1. The node runs while it asks, so a restart depends on no listed host, except as in 4.
//! 2. Only a majority of the listed hosts stops a node that has peers. Its store stays usable.
//! 3. A single host stops the only member of a cluster. Each host of the list may be such a member,
//!    and then no two of them agree.
//! 4. After such a stop, the node does not lead until those hosts have given up their cluster or
//!    left its list. Hosts that are restarted automatically would otherwise serve in turns.

use std::collections::{BTreeMap, BTreeSet};

use super::lifecycle::Lifecycle;
use super::outbox::Outbox;
use crate::consensus::peer::Peer;
use crate::model::{Error, Identity, LogStore, Membership, NodeId};
use crate::protocol::{AddressBook, Answer, Body, Inquiry, Packet, Question, node_at};

/// The questions to the listed hosts, until most of them have confirmed this node.
#[derive(Default)]
pub(super) struct ListedHosts {
    inquiry: Inquiry,
}

impl ListedHosts {
    pub(super) fn new(incarnation: u64, addresses: BTreeSet<String>) -> Self {
        let inquiry = Inquiry::new(incarnation, addresses);
        ListedHosts { inquiry }
    }

    /// Returns whether a listed host has stopped this node before, and may still disagree.
    pub(super) fn is_contradicted(&self, peer: &Peer<impl LogStore>, identity: &Identity) -> bool {
        let mut hosts = identity.contradicted_by.iter();
        is_alone(peer) && hosts.any(|address| self.inquiry.addresses.contains(address))
    }

    /// Forgets the contradiction of the hosts that are now empty or in this node's cluster.
    fn forget_contradictions(&self, book: &mut AddressBook) {
        let Identity {
            cluster_id,
            contradicted_by,
            ..
        } = &mut book.identity;
        let before = contradicted_by.len();
        contradicted_by.retain(|address| match self.inquiry.answers.get(address) {
            Some((_, Answer::Node { membership, .. })) => membership.cluster_id != *cluster_id,
            Some((_, Answer::Empty { .. })) => false,
            None => true,
        });
        book.is_identity_unsaved |= contradicted_by.len() < before;
    }

    /// Repeats the questions. A working cluster asks ever more rarely, because a listed host may
    /// be gone for good.
    pub(super) fn ask<R>(&mut self, peer: &Peer<impl LogStore>, outbox: &mut Outbox<R>) {
        let ticks = peer.core.ticks();
        if ticks.is_power_of_two()
            && ticks > peer.core.election_ticks()
            && self.is_contradicted(peer, &outbox.book.identity)
        {
            log::warn!(
                "node {} does not lead, because the hosts at {} had another cluster; start them with \
                 empty directories, or correct the list",
                outbox.book.identity.node_id,
                outbox.book.identity.contradicted_by.join(", ")
            );
        }

        let is_working = peer.core.leader().is_some() && peer.members.membership().nodes.len() > 1;
        if ticks.is_power_of_two()
            || (!is_working && ticks.is_multiple_of(peer.core.election_ticks()))
        {
            for question in self.inquiry.questions() {
                if question.address != outbox.book.address {
                    let to = node_at(NodeId(0), question.address.clone());
                    outbox.send(&to, Body::Question(question));
                }
            }
        }
    }

    /// Records the answer of a listed host. Enough answers stop this node, or end the inquiry.
    pub(super) fn on_answer<R>(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        outbox: &mut Outbox<R>,
        lifecycle: &mut Lifecycle,
        from: NodeId,
        question: Question,
        answer: Answer,
    ) {
        if let Answer::Node { membership, .. } = &answer
            && membership.cluster_id != outbox.book.identity.cluster_id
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
                outbox.book.identity.node_id
            );
        }

        self.inquiry.receive(from, question, answer);
        self.forget_contradictions(&mut outbox.book);

        let identity = &outbox.book.identity;
        let listed = &self.inquiry.addresses;
        let id = identity.node_id;
        let others = listed.len() - usize::from(listed.contains(&outbox.book.address));
        let (removing, keeping): (Vec<&Membership>, Vec<_>) = (self.inquiry.nodes())
            .map(|(.., membership)| membership)
            .filter(|membership| membership.cluster_id == identity.cluster_id)
            .partition(|membership| membership.is_retired(id));

        if let Some(addresses) = self.contradicting_hosts(peer, outbox) {
            if is_alone(peer) {
                outbox.book.identity.contradicted_by.clone_from(&addresses);
                outbox.save_identity();
            }
            lifecycle.begin_shutdown(peer, Error::OtherCluster { addresses });
        } else if removing.len() * 2 > others {
            let successor = removing.iter().find_map(|known| known.successor(id));
            lifecycle.mark_removed(peer, outbox, successor.cloned());
            lifecycle.begin_shutdown(peer, Error::Removed);
        } else if keeping.len() * 2 > others {
            self.inquiry = Inquiry::default();
        }
    }

    /// Returns the listed hosts with another cluster, if they suffice to stop this node.
    fn contradicting_hosts<R>(
        &self,
        peer: &Peer<impl LogStore>,
        outbox: &Outbox<R>,
    ) -> Option<Vec<String>> {
        let mut clusters: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        let mut strangers = Vec::new();
        let own = peer.members.membership();
        for (address, from, membership) in self.inquiry.nodes() {
            if membership.cluster_id == outbox.book.identity.cluster_id {
                continue;
            }
            let nodes = clusters.entry(&membership.cluster_id).or_default();
            nodes.insert(from, address.clone());

            // A former member can have another cluster on purpose, after its removal.
            if !own.has_left(from) {
                strangers.push(address.clone());
            }
        }

        if is_alone(peer) && !strangers.is_empty() {
            return Some(strangers);
        }

        // One host with a wrong store must not stop all members that have joined through it.
        let largest = clusters.into_values().max_by_key(BTreeMap::len)?;
        let is_majority = largest.len() > 1 && largest.len() * 2 > self.inquiry.addresses.len();
        is_majority.then(|| largest.into_values().collect())
    }
}

/// Returns whether a node is the only member. During a replay it may not have reached the others.
fn is_alone(peer: &Peer<impl LogStore>) -> bool {
    peer.members.membership().nodes.len() == 1 && !peer.has_more()
}

/// Answers a host of any cluster, or of none.
pub(super) fn answer<R>(
    peer: &Peer<impl LogStore>,
    outbox: &mut Outbox<R>,
    packet: &Packet,
    question: Question,
) {
    let identity = &outbox.book.identity;
    let latest = peer.members.membership();
    // An empty host whose store is an initial member gets the initial membership.
    let mut first_members = identity.members.iter();
    let is_initial = identity.is_initial_member
        && packet.cluster_id.is_empty()
        && first_members.any(|node| node.store_id == packet.from_store);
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
    outbox.send(&to, Body::Answer(question, answer));
}
