//! Membership and leadership, from the handle of a node.

use std::collections::BTreeMap;

use raft::eraftpb::ConfState;

use super::Node;
use crate::consensus::peer::Consistency;
use crate::model::{
    BatchMachine, CHANGES_MAX, MemberChange, MembershipError, NodeId, NodeInfo, Request,
    RequestError, Roles, roles,
};
use crate::replica::Input;

impl<M: BatchMachine> Node<M> {
    /// Adds a node without a vote, by [`change_membership`](Node::change_membership).
    pub async fn add_learner(&self, node: NodeInfo) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Learner(node)])
            .await
    }

    /// Makes a learner a voter, by [`change_membership`](Node::change_membership).
    ///
    /// The call fails with [`RequestError::Busy`] unless the learner
    /// [catches up](crate::PeerOptions::promote_lag_max) within two election timeouts.
    pub async fn promote(&self, id: impl Into<NodeId>) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Promote(id.into())])
            .await
    }

    /// Removes a node, by [`change_membership`](Node::change_membership). Its id is never assigned
    /// again. The leader of two voters hands over before its removal.
    pub async fn remove(&self, id: impl Into<NodeId>) -> Result<(), RequestError> {
        self.change_membership(vec![MemberChange::Remove(id.into())])
            .await
    }

    /// Changes the membership and returns once the change is complete. The removed nodes can then
    /// be stopped. After [`OutcomeUnknown`](RequestError::OutcomeUnknown), keep them running until
    /// a remaining voter leads without them.
    ///
    /// Several changes form one joint change. Until it is complete, decisions need a majority of
    /// both the old and the new voters.
    ///
    /// A new voter counts for the quorum at once, although its log is empty. Prefer to add a
    /// learner, and promote it when it has caught up.
    ///
    /// The leader changes the voters only after a majority of the future voters has responded to
    /// it. Nodes that are not members yet cannot respond. After two election timeouts the leader
    /// refuses, and names the [silent voters](MembershipError::silent_voters).
    ///
    /// # Errors
    /// As [`propose`](Node::propose). [`RequestError::ChangeInProgress`] and
    /// [`RequestError::InvalidChange`]: nothing has happened.
    pub async fn change_membership(&self, changes: Vec<MemberChange>) -> Result<(), RequestError> {
        self.change(None, changes).await
    }

    /// Changes the membership only if the configuration still equals `seen`.
    ///
    /// Take `seen` from [`RaftStatus::conf_state`](crate::RaftStatus::conf_state). The condition
    /// prevents two programs that manage the members from undoing each other's changes.
    ///
    /// # Errors
    /// As [`change_membership`](Node::change_membership). If the [configuration has
    /// changed](MembershipError::is_configuration_changed), the call has no effect.
    pub async fn change_membership_from(
        &self,
        seen: &ConfState,
        changes: Vec<MemberChange>,
    ) -> Result<(), RequestError> {
        if seen.get_voters().is_empty() {
            // Only a node that has not joined yet reports a configuration without voters.
            return Err(MembershipError::ConfigurationChanged.into());
        }
        self.change(Some(roles(seen)), changes).await
    }

    async fn change(
        &self,
        seen: Option<Roles>,
        changes: Vec<MemberChange>,
    ) -> Result<(), RequestError> {
        if let [MemberChange::Remove(id)] = changes[..] {
            self.hand_over_to_last_voter(id).await?;
        }

        let request = match changes.len() {
            0 => return Ok(()),
            1..=CHANGES_MAX => Request::ChangeMembership(changes, seen),
            // Refuse here, because the leader might not even decode such a request.
            _ => return Err(MembershipError::TooLarge.into()),
        };
        self.request(request).await.map(drop)
    }

    /// Transfers the leadership if `removed` leads a group of two voters. Otherwise the remaining
    /// voter could miss the commit of the removal. It would then need the vote of the removed node,
    /// which may have been destroyed.
    async fn hand_over_to_last_voter(&self, removed: NodeId) -> Result<(), RequestError> {
        if self.leader().leader != Some(removed) {
            return Ok(());
        }

        let mut voters = self.status().await?.raft.conf_state.voters;
        voters.retain(|id| *id != removed.0);
        if let [last] = voters[..] {
            // A failure is ignored: if that voter is silent, the leader refuses the removal.
            let _ = self.transfer_leader(last).await;
        }
        Ok(())
    }

    /// Lets this node, when it leads, commit entries only if voters of two zones have stored them
    /// ([`PeerOptions::commit_zones`](crate::PeerOptions::commit_zones)). Call it on every node.
    pub fn set_commit_zones(&self, zones: BTreeMap<NodeId, u64>) {
        self.running.mailbox.input(Input::CommitZones(zones));
    }

    /// Transfers leadership and returns once `to` is the leader. The leader accepts no proposals
    /// meanwhile. A transfer to the current leader cancels a transfer in progress.
    ///
    /// # Errors
    /// [`RequestError::Dropped`]: the transfer took longer than two election timeouts.
    pub async fn transfer_leader(&self, to: impl Into<NodeId>) -> Result<(), RequestError> {
        self.request(Request::TransferLeader(to.into()))
            .await
            .map(drop)
    }

    /// Removes this node from the cluster. The call also succeeds if the node was removed earlier.
    ///
    /// Shut the node down afterwards. A learner stops by itself, with an error of the kind
    /// [`Removed`](crate::ErrorKind::Removed).
    ///
    /// # Errors
    /// As [`change_membership`](Node::change_membership); repeat the call after a retryable error.
    /// A voter cannot leave if it is the only one, or if the remaining voters have no running
    /// majority.
    pub async fn leave(&self) -> Result<(), RequestError> {
        let Err(error) = self.request_own_removal().await else {
            return Ok(());
        };

        // The node may have been removed despite the error, or before this call.
        match self.status().await {
            Ok(status) if status.removed => Ok(()),
            Err(RequestError::Removed) => Ok(()),
            _ if self.membership().is_retired(self.id()) => Ok(()),
            _ => Err(error),
        }
    }

    /// Hands over if this node leads, and asks for its removal. Retries once if there was no
    /// leader.
    async fn request_own_removal(&self) -> Result<(), RequestError> {
        if let Some(successor) = self.status().await?.successor {
            // Without a transfer the others would wait for an election timeout.
            self.transfer_leader(successor).await?;
        }

        let mut removed = self.remove(self.id()).await;
        let lacks_leader = matches!(
            removed,
            Err(RequestError::Dropped | RequestError::NotLeader { leader: None })
        );
        if lacks_leader || removed == Err(RequestError::OutcomeUnknown) {
            // A read ends when a new leader accepts changes, or when this node knows of its
            // removal.
            let _ = self.read(Consistency::Linearizable).await;
        }
        if lacks_leader {
            removed = self.remove(self.id()).await;
        }
        removed
    }
}
