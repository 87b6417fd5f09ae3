//! The end of a replica: its removal from the group, and its shutdown.

use std::collections::BTreeSet;

use raft::eraftpb::ConfState;

use super::outbox::Outbox;
use crate::consensus::peer::{Output, Peer};
use crate::model::{Error, Identity, LogStore, NodeInfo, RaftId, contains};

/// Election timeouts after which a shutdown ends even with requests in progress.
const SHUTDOWN_ELECTIONS: u64 = 2;

/// The progress of a node towards its end.
pub(super) struct Lifecycle {
    /// Whether this node is removed, and currently neither campaigns nor leads.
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

    /// Follows each configuration of an output: a promotion and the removal can be committed
    /// together.
    pub(super) fn follow_roles(&mut self, peer: &Peer<impl LogStore>, output: &Output) {
        // A snapshot may hide a promotion.
        if output.restore {
            self.is_learner = false;
        }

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

    /// Stops a removed learner, once its log can reveal no promotion. A voter continues: members
    /// that have lost the commit of its removal may need its vote.
    pub(super) fn stop_removed_learner<R>(
        &mut self,
        peer: &mut Peer<impl LogStore>,
        outbox: &mut Outbox<R>,
    ) {
        let identity = &mut outbox.book.identity;
        if identity.removed && self.is_learner && peer.core.applied >= peer.core.commit() {
            if !identity.removed_as_learner {
                identity.removed_as_learner = true;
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
        let learns_successor = identity.successor.is_none() && successor.is_some();
        if identity.removed && !learns_successor {
            return;
        }

        log::warn!(
            "node {} was removed from group {}",
            identity.node_id,
            outbox.book.group
        );
        identity.removed = true;
        identity.successor = successor.clone();
        outbox.save_identity();

        if let Some(successor) = successor.filter(|node| node.address == outbox.book.address) {
            self.begin_shutdown(peer, Error::StoreReplaced { by: successor.id });
        }
    }

    /// Begins to hand over and to complete the requests in progress. The first cause stays, unless
    /// it is only a requested shutdown.
    pub(super) fn begin_shutdown(&mut self, peer: &mut Peer<impl LogStore>, cause: Error) {
        if matches!(self.stopping, None | Some((Error::ShutDown, _))) {
            let until = peer.core.ticks() + SHUTDOWN_ELECTIONS * peer.core.election_ticks();
            self.stopping = Some((cause, until));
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
        if !self.has_ended {
            return None;
        }
        self.stopping.take().map(|(cause, _)| cause)
    }
}
