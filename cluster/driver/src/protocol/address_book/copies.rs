//! Keeps copies of a cluster's stores away from the original cluster.
//!
//! A copy has all ids of its original, so a receiver cannot tell it from a member that has moved.
//! Only the copy has evidence: its own address is new, and its list of hosts has none of the stored
//! addresses. It then *abandons* these addresses. A cluster that has moved as a whole does the
//! same, and needs none of them.
//!
//! Invariants:
//! 1. A node sends nothing to an abandoned address, so the originals never learn of the copies.
//! 2. The identity has the abandoned addresses, and a joining node inherits them. The evidence ends
//!    with the first stored move, while other members still have the addresses of their originals.
//! 3. An address returns into use if the list names it, if its member sends from it, or if another
//!    member reports it. A list of aliases therefore still leads to all members.

use std::collections::BTreeSet;

use super::{AddressBook, node_at};
use crate::model::{NodeId, NodeInfo};

/// The most abandoned addresses that a node remembers, which is the most nodes in a packet.
const ABANDONED_MAX: usize = 256;

impl AddressBook {
    /// Adopts the addresses in the configuration of this start; none if it has no list of hosts.
    pub(crate) fn set_listed(&mut self, listed: BTreeSet<String>) {
        let has_moved_back = self.is_abandoned(self.identity.node_id, &self.address);
        self.resume(|node| has_moved_back || listed.contains(&node.address));

        // A member that has joined through a host still lists that host after both have moved.
        // The list names an original, so this start is a move.
        let mut first_members = self.identity.members.iter();
        let names_first_member = first_members.any(|node| listed.contains(&node.address));
        if names_first_member && !listed.contains(&self.address) {
            return;
        }

        self.trusted = listed;
        self.abandon_stored_addresses();
    }

    pub(super) fn is_abandoned(&self, id: NodeId, address: &str) -> bool {
        let mut abandoned = self.identity.abandoned.iter();
        abandoned.any(|node| node.id == id && node.address == address)
    }

    /// Abandons the addresses of the current membership if this node may be a copy.
    pub(super) fn abandon_stored_addresses(&mut self) {
        let own = self.member(self.identity.node_id);
        let has_moved = own.is_some_and(|own| own.address != self.address);
        let stored = self.members();
        let trusts_one = stored
            .iter()
            .any(|node| self.trusted.contains(&node.address));
        if !has_moved || self.trusted.is_empty() || trusts_one {
            return;
        }

        let new: Vec<NodeInfo> = stored
            .iter()
            .filter(|node| !self.is_abandoned(node.id, &node.address))
            .map(|node| node_at(node.id, node.address.clone()))
            .collect();
        if new.is_empty() {
            return;
        }

        log::warn!(
            "node {} of group {} has a new address, and its list has none of the stored ones; it may \
             be a copy, so it looks for its cluster only at the listed hosts",
            self.identity.node_id,
            self.group
        );

        let abandoned = &mut self.identity.abandoned;
        abandoned.extend(new);
        abandoned.drain(..abandoned.len().saturating_sub(ABANDONED_MAX));
        self.is_identity_unsaved = true;
    }

    /// Notes that a member of this node's own cluster is at this address.
    pub(super) fn trust(&mut self, id: NodeId, address: &str) {
        if self.is_abandoned(id, address) {
            self.resume(|node| node.id == id && node.address == address);
            if !self.trusted.is_empty() {
                self.trusted.insert(address.to_owned());
            }
        }
    }

    /// Puts the abandoned addresses that `is_trusted` accepts back into use.
    fn resume(&mut self, is_trusted: impl Fn(&NodeInfo) -> bool) {
        let abandoned = &mut self.identity.abandoned;
        self.is_identity_unsaved |= abandoned.iter().any(&is_trusted);
        abandoned.retain(|node| !is_trusted(node));
    }
}
