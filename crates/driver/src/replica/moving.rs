//! Nodes that start with another address or context than their group has stored.
//!
//! The log replicates the addresses. But the leader sends its messages to the old one until this node has
//! reported to it. If the leader has moved too, this node learns its address from any member that it finds.
//!
//! Invariants:
//! 1. A node compares its description for as long as it runs, so a late request of an earlier start is undone.
//! 2. The leader changes nothing but address and context, so a concurrent change of the role stays.
//! 3. A removed node that may have moved announces its address for as long as it runs. Members that have missed
//!    the commit of the removal need its vote, and one that has sent a notice can still lose that commit.
//! 4. A learner without a leader announces its address too. It never campaigns, so no other packet of it would
//!    get the notice of its removal.

use std::collections::BTreeSet;

use raft_rocks::internal::EntryId;

use super::Replica;
use crate::model::{
    LogStore, MemberChange, MembershipError, NodeId, NodeInfo, RaftId, Request, RequestError, roles,
};
use crate::protocol::{Body, node_at};

/// Election timeouts without a leader after which the operator is told about seeds.
const ELECTIONS_LOGGED: u64 = 15;
/// Election timeouts for which a learned address lasts at least. A node that has moved repeats it sooner.
const ADDRESS_ELECTIONS: u64 = 3;

fn is_same(node: &NodeInfo, address: &str, context: &[u8]) -> bool {
    node.address == address && node.context == context
}

impl<S: LogStore, R> Replica<S, R> {
    /// Forgets former addresses, and publishes this node's. Runs at each tick.
    pub(super) fn follow_addresses(&mut self) {
        if !self
            .peer
            .members
            .membership()
            .is_retired(self.peer.core.id())
        {
            self.publish_address();
        } else if !self.book.is_published {
            self.announce_address();
        }
        let period = ADDRESS_ELECTIONS * self.election_ticks();
        if self.peer.core.ticks().is_multiple_of(period) {
            self.book.age();
        }
    }

    /// Takes the next step if the group has another description of this node.
    fn publish_address(&mut self) {
        let (id, address, context) = (
            self.peer.core.id(),
            &self.book.address,
            &self.options.context,
        );
        // A new member has only the description from its join, until its first snapshot.
        if self
            .book
            .member(id)
            .is_none_or(|stored| is_same(stored, address, context))
        {
            if self.may_be_removed_learner() {
                self.announce_address();
            }
            return;
        }
        let (ticks, group) = (self.peer.core.ticks() - 1, self.book.group);
        if ticks == 0 {
            log::info!(
                "node {id} tells group {group} its new description, with the address {address}"
            );
        } else if ticks == ELECTIONS_LOGGED * self.election_ticks() {
            log::warn!(
                "the new address of node {id} in group {group} is not stored yet; if the other members have moved \
                 too, start the node with one of their new addresses as a seed (NodeOptions::seeds)"
            );
        }
        let mut own = node_at(NodeId(id), address.clone());
        own.context.clone_from(context);
        if self.peer.core.is_leader() {
            // A refused change is repeated.
            let _ = self.store_address(own);
        } else if let Some(leader) = self.peer.core.leader().and_then(|id| self.book.node(id)) {
            // The membership shows the result, so nothing waits for the response.
            if ticks.is_multiple_of(self.options.peer.heartbeat_ticks as u64) {
                self.forwarded.counter += 1;
                self.send(
                    &leader.clone(),
                    Body::Request(self.forwarded, Request::Publish(own)),
                );
            }
        } else {
            self.announce_address();
        }
    }

    /// Returns whether this node has no vote, and has not heard of a leader for an election timeout.
    fn may_be_removed_learner(&self) -> bool {
        let (id, known) = (self.peer.core.id(), self.peer.members.conf_state());
        self.peer.core.leader().is_none()
            && self.peer.core.ticks() > self.election_ticks()
            && !self.book.identity.removed
            && !known.get_voters().contains(&id)
            && !known.get_voters_outgoing().contains(&id)
    }

    /// Sends this node's address to all known nodes and seeds, once per election timeout.
    fn announce_address(&mut self) {
        if (self.peer.core.ticks() - 1).is_multiple_of(self.election_ticks()) {
            // Members may have exchanged their addresses, so the packets name no receiver.
            let nodes = self.book.others().chain(self.book.learned());
            let known = nodes.map(|node| &node.address);
            let addresses: BTreeSet<String> = known.chain(&self.options.seeds).cloned().collect();
            for address in addresses {
                self.send(&node_at(NodeId(0), address), Body::Moved);
            }
        }
    }

    /// Responds to a member that has moved with the latest known addresses of the others.
    pub(super) fn send_members(&mut self, to: RaftId) {
        if let Some(to) = self
            .book
            .node(to)
            .filter(|_| to != self.peer.core.id())
            .cloned()
        {
            let others = self.book.others().filter(|node| node.id != to.id);
            self.send(&to, Body::Members(others.cloned().collect()));
        }
    }

    /// Proposes the address and context of a member, unless they are stored.
    pub(super) fn store_address(
        &mut self,
        node: NodeInfo,
    ) -> Result<Option<EntryId>, RequestError> {
        let stored = self.peer.members.membership().node(node.id);
        let mut stored = stored.ok_or(MembershipError::UnknownNode(node.id))?.clone();
        if is_same(&stored, &node.address, &node.context) {
            return Ok(None);
        }
        (stored.address, stored.context) = (node.address, node.context);
        let seen = self.peer.members.conf_state();
        let change = if seen.get_voters().contains(&node.id.0) {
            MemberChange::Voter(stored)
        } else {
            MemberChange::Learner(stored)
        };
        let seen = Some(roles(seen));
        self.peer
            .members
            .propose_change(
                &mut self.peer.core,
                &self.peer.followers,
                vec![change],
                seen,
                None,
            )
            .map(Some)
    }
}
