//! The addresses of members that have moved, until the log has them. `replica/moving.rs` exchanges
//! them.

use super::{AddressBook, LEARNED_MAX};
use crate::model::{Membership, NodeInfo};

impl AddressBook {
    /// Adopts the addresses of the next membership.
    pub(super) fn follow_log(&mut self, membership: &Membership) {
        // An address that the log has just changed is newer than a learned one.
        self.learned.retain(|id, _| {
            let old = self.membership.node(*id);
            let new = membership.node(*id);
            old.map(|node| &node.address) == new.map(|node| &node.address)
        });
        if let Some(own) = membership.node(self.identity.node_id) {
            self.is_published = own.address == self.address;
        }
    }

    /// Returns the nodes with learned addresses, members or not.
    pub(crate) fn learned(&self) -> impl Iterator<Item = &NodeInfo> {
        self.learned.values()
    }

    /// Remembers a member's address that another one has reported, unless the member itself has.
    /// The member may have joined while this node was down, and may be the leader.
    pub(crate) fn learn_indirectly(&mut self, node: NodeInfo) {
        self.trust(node.id, &node.address);

        let known = self.member(node.id).map(|known| &known.address);
        if known != Some(&node.address) && self.learned.len() < LEARNED_MAX {
            self.learned.entry(node.id).or_insert(node);
        }
    }

    /// Forgets the learned addresses from which nothing has arrived since the last call. A late
    /// packet or a lagging member may have named a former address, and its node may not know where
    /// to correct that.
    pub(crate) fn age(&mut self) {
        self.learned.retain(|id, _| !self.unconfirmed.contains(id));
        self.unconfirmed = self.learned.keys().copied().collect();
    }
}
