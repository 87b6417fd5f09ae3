//! The state of the node's thread, as the other threads see it.

use std::sync::Arc;

use raft_rocks::raft::eraftpb::ConfState;
use raft_rocks_node::Role;
use tokio::sync::watch;

use crate::generated::peer::MemberTable;
use crate::members::plan::{contains, is_joint, spare_voters};
use crate::status::Phase;

/// The state that the thread publishes after each step, before it responds to a caller.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct View {
    pub phase: Phase,
    pub raft: Option<raft_rocks_node::Status>,
    /// The Raft id of the leader.
    pub leader: Option<u64>,
    /// The term in which this node leads, once it has applied all commands of earlier terms.
    pub leading_term: Option<u64>,
    pub configuration: Arc<ConfState>,
    pub table: Arc<MemberTable>,
    pub is_corrupt: bool,
}

impl View {
    /// Returns whether this node leads, and knows that `id` was a member and has left. The answer
    /// of a deposed leader is right too, because a Raft id is never assigned again.
    pub(crate) fn proves_removal(&self, id: u64) -> bool {
        let was_assigned = id < self.table.next_id;
        self.leading_term.is_some()
            && !is_joint(&self.configuration)
            && was_assigned
            && !contains(&self.configuration, id)
    }

    /// Returns how many voters the majority could lose, among those that have caught up and have
    /// disk space. Returns `None` if these are no majority, or if this node does not lead.
    pub(crate) fn spare_voters(&self) -> Option<usize> {
        let raft = self
            .raft
            .as_ref()
            .filter(|raft| raft.role == Role::Leader)?;
        let is_fit = |id| match raft.followers.iter().find(|follower| follower.id == id) {
            Some(follower) => follower.is_caught_up && !follower.is_disk_full,
            None => id == raft.id && !raft.is_disk_full,
        };
        spare_voters(&self.configuration, is_fit)
    }

    /// Returns whether this node leads, and has the disk space and the majority for a write.
    pub(crate) fn takes_writes(&self) -> bool {
        !self.is_disk_full() && self.spare_voters().is_some()
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.raft.as_ref().is_some_and(|raft| raft.is_disk_full)
    }
}

/// The latest view.
///
/// Invariant: a stopped node stays stopped.
#[derive(Default)]
pub(crate) struct Published {
    view: watch::Sender<View>,
    /// The Raft id of the leader. Unlike the view, it does not wake its watchers at each command.
    leader: watch::Sender<Option<u64>>,
}

impl Published {
    /// Returns the view, and blocks its next change until the result is dropped.
    pub(crate) fn view(&self) -> watch::Ref<'_, View> {
        self.view.borrow()
    }

    pub(crate) fn watch_view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        *self.leader.borrow()
    }

    pub(crate) fn watch_leader(&self) -> watch::Receiver<Option<u64>> {
        self.leader.subscribe()
    }

    /// Replaces the view, unless the node has stopped.
    pub(crate) fn replace(&self, new: View) {
        self.view.send_if_modified(|view| {
            if view.phase == Phase::Stopped || *view == new {
                return false;
            }

            // This happens under the view's lock, so that a status never names an older leader than
            // the one that requests use.
            if self.leader() != new.leader {
                self.leader.send_replace(new.leader);
            }
            *view = new;
            true
        });
    }

    /// Changes only the view, as a caller sees it that has read the leader just before a change.
    #[cfg(test)]
    pub(crate) fn begin_to_publish_leader(&self, id: u64) {
        self.view.send_modify(|view| view.leader = Some(id));
    }

    pub(super) fn mark_stopped(&self) {
        self.view.send_modify(|view| {
            view.phase = Phase::Stopped;
            view.leader = None;
            view.leading_term = None;
            if let Some(raft) = &mut view.raft {
                raft.role = Role::Stopped;
                raft.leader = None;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_outside_a_joint_configuration_proves_the_removal_of_an_assigned_id() {
        let removed = |view: &View| Vec::from_iter((1..=4).filter(|id| view.proves_removal(*id)));
        let mut view = View {
            configuration: Arc::new(ConfState::from(([1], [2]))),
            table: Arc::new(MemberTable {
                next_id: 4,
                ..MemberTable::default()
            }),
            ..View::default()
        };
        assert!(removed(&view).is_empty());

        view.leading_term = Some(1);
        assert_eq!(removed(&view), [3]);

        Arc::make_mut(&mut view.configuration).voters_outgoing = vec![1, 3];
        assert!(removed(&view).is_empty());
    }
}
