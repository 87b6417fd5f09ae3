//! Membership and leadership, from the handle of a node.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;
use raft_rocks::RaftMessage;

use super::Node;
use crate::consensus::peer::Consistency;
use crate::host::mailbox::Event;
use crate::model::membership::{
    CONDITIONAL_CHANGES, MemberChange, MembershipChange, MembershipError, NodeInfo, encode_changes,
};
use crate::model::request::{Request, RequestError};
use crate::model::state_machine::StateMachine;

impl<M: StateMachine> Node<M> {
    /// Tells all members the address of this node, for instance because it has moved and hears of no leader.
    pub fn announce(&self) {
        self.shared().network.announce();
    }

    /// Sends messages for member `id` to this address, until it or the log reports another one.
    pub fn learn_address(&self, id: u64, address: &str) {
        self.shared().network.learn_address(id, address);
    }

    /// Stores the [address](crate::NodeOptions::address) and the context of this node in the
    /// membership, and keeps its role. While a member runs a version without conditional changes,
    /// it can undo a concurrent change of this role.
    ///
    /// # Errors
    /// As [`change_membership_from`](Node::change_membership_from).
    pub async fn publish_address(&self) -> Result<(), RequestError> {
        // This node may not know yet that it was promoted.
        self.read(Consistency::Linearizable).await?;
        let status = self.status().await?.raft;
        let known = status.membership.node(status.id);
        let options = &self.shared().options;
        let node = NodeInfo {
            address: options.address.clone(),
            context: options.context.clone(),
            ..known.ok_or(RequestError::Removed)?.clone()
        };
        let change = if status.conf_state.get_voters().contains(&node.id) {
            MemberChange::Voter(node)
        } else {
            MemberChange::Learner(node)
        };
        let seen = (status.membership.level >= CONDITIONAL_CHANGES).then_some(&status.conf_state);
        self.with_forwarding().change(seen, vec![change]).await
    }

    /// Adds a node without a vote, by [`change_membership`](Node::change_membership).
    pub async fn add_learner(&self, node: NodeInfo) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Learner(node)])
            .await
    }

    /// Makes a learner a voter, by [`change_membership`](Node::change_membership).
    pub async fn promote(&self, id: u64) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Promote(id)])
            .await
    }

    /// Removes a node, by [`change_membership`](Node::change_membership). Its id is never assigned
    /// again.
    pub async fn remove(&self, id: u64) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Remove(id)]).await
    }

    /// Changes the membership and returns once the change is applied. Several changes form one
    /// joint change: until it is complete, decisions need a majority of both the old and the new
    /// voters. The cluster leaves the joint configuration by itself.
    ///
    /// A new voter without a log counts for the quorum at once: prefer to add a learner, and
    /// promote it when it has caught up.
    ///
    /// # Errors
    /// As [`propose`](Node::propose). [`RequestError::ChangeInProgress`] and
    /// [`RequestError::InvalidChange`]: nothing has happened.
    pub async fn change_membership(&self, changes: Vec<MemberChange>) -> Result<(), RequestError> {
        self.change(None, changes).await
    }

    /// Changes the membership like [`change_membership`](Node::change_membership), but only in the
    /// configuration `seen`, such as [`RaftStatus::conf_state`](crate::RaftStatus::conf_state). Programs that
    /// decide by the members they see do not undo each other's changes then.
    ///
    /// # Errors
    /// As there; [`MembershipError::ConfigurationChanged`]: nothing has happened.
    /// [`MembershipError::MixedVersions`]: not all members support this yet.
    pub async fn change_membership_from(
        &self,
        seen: &ConfState,
        changes: Vec<MemberChange>,
    ) -> Result<(), RequestError> {
        if self.shared().network.level_in_force() < CONDITIONAL_CHANGES {
            return Err(MembershipError::MixedVersions.into());
        }
        if seen.get_voters().is_empty() {
            // That of a node that has not joined yet.
            return Err(MembershipError::ConfigurationChanged.into());
        }
        self.change(Some(seen), changes).await
    }

    async fn change(
        &self,
        seen: Option<&ConfState>,
        changes: Vec<MemberChange>,
    ) -> Result<(), RequestError> {
        if changes.is_empty() {
            return Ok(());
        }
        let invalid = |e: std::io::Error| MembershipError::Raft(e.to_string());
        let (change, nodes) = encode_changes(changes);
        let request = Request::ChangeMembership(MembershipChange {
            change: change.to_bytes().map_err(invalid)?,
            nodes,
            seen: seen
                .map_or(Ok(Vec::new()), RaftMessage::to_bytes)
                .map_err(invalid)?,
        });
        self.request(request).await.map(drop)
    }

    /// Lets this node, when it leads, commit entries only if voters of two zones have stored them
    /// ([`PeerOptions::commit_zones`](crate::PeerOptions::commit_zones)). Call it on every node.
    pub fn set_commit_zones(&self, zones: BTreeMap<u64, u64>) {
        self.shared().mailbox.send(Event::CommitZones(zones));
    }

    /// Transfers leadership and returns once `to` is the leader. The leader accepts no proposals
    /// meanwhile; a transfer to itself calls off the other one.
    ///
    /// # Errors
    /// [`RequestError::Dropped`]: the transfer took longer than two election timeouts.
    pub async fn transfer_leader(&self, to: u64) -> Result<(), RequestError> {
        self.request(Request::TransferLeader(to)).await.map(drop)
    }

    /// Removes this node from the cluster. Shut it down afterwards.
    ///
    /// # Errors
    /// As [`change_membership`](Node::change_membership); a single voter cannot leave.
    pub async fn leave(&self) -> Result<(), RequestError> {
        if let Some(successor) = self.status().await?.raft.successor() {
            // Without a transfer the others would wait for an election timeout.
            self.transfer_leader(successor).await?;
        }
        let removed = self.remove(self.id()).await;
        if removed == Err(RequestError::OutcomeUnknown) {
            // The others close their connections to a removed node, perhaps before the response
            // arrives. A read ends when this node knows of the removal.
            let _ = self.read(Consistency::Linearizable).await;
        }
        match removed {
            Err(_) if self.shared().is_removed() => Ok(()),
            result => result,
        }
    }
}
