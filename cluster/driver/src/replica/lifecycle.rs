//! The end of a replica: its removal from the group, and its shutdown.

use std::collections::BTreeSet;

use raft::eraftpb::ConfState;

use super::outbox::Outbox;
use crate::consensus::peer::Output;
use crate::consensus::peer::Peer;
use crate::model::{Error, Identity, LogStore, NodeInfo, RaftId, contains};

/// The progress of a node towards its end.
pub(super) struct Lifecycle {
    /// Set on a removed node while it neither campaigns nor leads.
    pub is_quiet: bool,
    /// The members that have told this node of its removal.
    pub notified_by: BTreeSet<RaftId>,
    /// Whether the node had no vote in its last configuration as a member, or has had none yet.
    is_learner: bool,
    /// The cause of a shutdown, and the tick at which it ends even with requests in progress.
    stopping: Option<(Error, u64)>,
    /// Whether the shutdown is complete.
    has_ended: bool,
}

impl Lifecycle {
    pub(super) fn new(identity: &Identity, conf_state: &ConfState) -> Self {
        let mut lifecycle = Lifecycle {
            is_quiet: identity.removed,
            notified_by: BTreeSet::new(),
            is_learner: identity.removed_as_learner || conf_state.get_voters().is_empty(),
            stopping: None,
            has_ended: false,
        };
        lifecycle.follow_role(identity.node_id.0, conf_state);
        lifecycle
    }

    /// Follows each configuration of an output: a promotion and the removal can be committed together.
    pub(super) fn follow_roles(&mut self, peer: &Peer<impl LogStore>, output: &Output) {
        self.is_learner &= !output.restore;
        let changes = output
            .committed
            .iter()
            .flat_map(|part| part.changes.values());
        for (conf_state, _) in changes.flatten() {
            self.follow_role(peer.core.id(), conf_state);
        }
        self.follow_role(peer.core.id(), peer.members.conf_state());
    }

    fn follow_role(&mut self, id: RaftId, conf_state: &ConfState) {
        if contains(conf_state, id) {
            self.is_learner = conf_state.get_learners().contains(&id);
        }
    }

    /// Stops a removed learner, once its log can reveal no promotion. A voter continues: members that have lost the
    /// commit of its removal may need its vote.
    pub(super) fn stop_removed_learner<R>(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        outbox: &mut Outbox<R>,
    ) {
        let identity = &mut outbox.book.identity;
        if identity.removed && self.is_learner && peer.core.applied >= peer.core.commit() {
            if !std::mem::replace(&mut identity.removed_as_learner, true) {
                outbox.save_identity();
            }
            self.begin_shutdown(peer, Error::Removed);
        }
    }

    /// Records that this node is no member, and stops it if `successor` has taken its address too.
    pub(super) fn mark_removed<R>(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        outbox: &mut Outbox<R>,
        successor: Option<NodeInfo>,
    ) {
        let identity = &mut outbox.book.identity;
        if identity.removed && (identity.successor.is_some() || successor.is_none()) {
            return;
        }
        log::warn!(
            "node {} was removed from group {}",
            identity.node_id,
            outbox.book.group
        );
        (identity.removed, identity.successor) = (true, successor.clone());
        outbox.save_identity();
        if let Some(successor) = successor.filter(|node| node.address == outbox.book.address) {
            self.begin_shutdown(peer, Error::StoreReplaced { by: successor.id });
        }
    }

    /// Hands over and completes the requests in progress. Corruption takes precedence as the cause.
    pub(super) fn begin_shutdown(&mut self, peer: &mut Peer<impl LogStore>, cause: Error) {
        if matches!(self.stopping, None | Some((Error::ShutDown, _))) {
            self.stopping = Some((cause, peer.core.ticks() + 2 * peer.core.election_ticks()));
            if let Some(to) = peer.successor() {
                peer.transfer_leader(to);
            }
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    /// Ends a shutdown that is complete or has taken too long, and returns whether it did.
    pub(super) fn try_end(&mut self, peer: &Peer<impl LogStore>, requests: usize) -> bool {
        self.has_ended = self.stopping.as_ref().is_some_and(|(_, until)| {
            peer.core.ticks() >= *until || (peer.successor().is_none() && requests == 0)
        });
        self.has_ended
    }

    /// Returns the cause of a shutdown that has ended.
    pub(super) fn take_cause(&mut self) -> Option<Error> {
        Some(self.stopping.take_if(|_| self.has_ended)?.0)
    }
}
