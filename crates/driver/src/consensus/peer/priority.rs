//! The handover of leadership to nodes with a higher priority, and away from corrupt stores.
//!
//! In raft-rs 0.7.0 a voter refuses candidates with a lower priority than its own (`Raft::step`),
//! also in a transfer. So raft-rs gets no priorities; followers report them in heartbeat responses.
//!
//! Invariants:
//! 1. A priority has no effect on a vote.
//! 2. A leader hands over only to a voter whose log and machine have kept up for
//!    [`HEALTHY_ELECTIONS`] election timeouts.
//! 3. This time doubles with each attempt until a handover lasts, because a leader accepts no
//!    proposals during one.
//! 4. A leader completes its snapshots first. The preferred node may be unable to make one.
//! 5. A node with a corrupt store has the lowest priority, so two of them never hand over to each other. Its first
//!    attempt waits for one election timeout only, and for no snapshot or change of the members.

use raft::eraftpb::{Message, MessageType};

use super::Peer;
use super::state::Priorities;
use crate::model::LogStore;

const HEALTHY_ELECTIONS: u64 = 5;
const DOUBLINGS_MAX: u32 = 6;

impl Priorities {
    /// Removes the priority from a received message.
    pub(super) fn receive(&mut self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            self.reported.insert(message.from, message.priority);
        }
        message.priority = 0;
    }

    /// Adds a priority to a message of a node whose own one is `priority`.
    pub(super) fn send(&self, message: &mut Message, priority: i64) {
        message.priority = match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if self.is_healthy => priority,
            MessageType::MsgHeartbeatResponse => i64::MIN,
            _ => 0,
        };
    }
}

impl<S: LogStore> Peer<S> {
    /// Ends a round, and hands leadership over if a preferred node is ready for it. Returns whether it has
    /// made an attempt.
    pub(super) fn prefer_priority(&mut self, is_corrupt: bool) -> bool {
        let (own, elections) = if is_corrupt {
            (i64::MIN, 1)
        } else {
            (self.options.priority, HEALTHY_ELECTIONS)
        };
        let (commit, leader) = (self.commit(), self.leader());
        let id = self.id();
        let can_change = if is_corrupt {
            // A change of the members may wait for data that this node cannot send.
            self.is_leader() && self.raw.raft.lead_transferee.is_none()
        } else {
            self.can_change() && !self.is_serving_snapshot()
        };
        let has_stalled = self.has_left_stalled_disk() || self.is_host_stalled();
        let state = &mut self.priorities;
        let earlier_commit = std::mem::replace(&mut state.commit, commit);
        state.is_healthy = self.applied >= earlier_commit && !has_stalled && !is_corrupt;
        state.led_rounds += u64::from(leader.is_some() && leader == state.target);
        if state.led_rounds >= HEALTHY_ELECTIONS {
            state.attempts = 0;
        }

        let outgoing = self.conf_state.get_voters_outgoing();
        let mut preferred = std::mem::take(&mut state.reported);
        preferred.retain(|id, priority| {
            let progress = self.raw.raft.prs().get(*id);
            *priority > own
                && (self.conf_state.get_voters().contains(id)
                    || (is_corrupt && outgoing.contains(id)))
                && progress.is_some_and(|progress| progress.matched >= earlier_commit)
        });
        state
            .healthy_rounds
            .retain(|id, _| preferred.contains_key(id));
        let needed = elections << state.attempts.min(DOUBLINGS_MAX);
        preferred.retain(|id, _| {
            let rounds = state.healthy_rounds.entry(*id).or_default();
            *rounds += 1;
            *rounds >= needed
        });
        let best = preferred.into_iter().max_by_key(|(_, priority)| *priority);
        let Some((to, _)) = best.filter(|_| can_change) else {
            return false;
        };
        state.healthy_rounds.clear();
        state.attempts = state.attempts.saturating_add(1);
        (state.target, state.led_rounds) = (Some(to), 0);
        if is_corrupt {
            log::warn!("node {id} hands over to node {to}, because its store is corrupt");
        } else {
            log::info!("node {id} hands over to node {to}, which has a higher priority");
        }
        self.transfer_leader(to);
        true
    }
}
