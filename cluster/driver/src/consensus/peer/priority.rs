//! The handover of leadership to nodes with a higher priority, and away from corrupt or full stores.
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
//! 5. A node with a corrupt store or a full disk has the lowest priority, so two of them never hand
//!    over to each other. Its first attempt waits for one election timeout only, and for no change
//!    of the members. A corrupt node does not wait for its snapshots either.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::core::Core;
use super::followers::Followers;
use super::members::Members;
use crate::model::{LogStore, RaftId};

const HEALTHY_ELECTIONS: u64 = 5;
const DOUBLINGS_MAX: u32 = 6;

/// The state of this node at the end of a round.
#[derive(Clone, Copy)]
pub(super) struct Condition {
    pub is_corrupt: bool,
    pub is_disk_full: bool,
    /// Whether its disk hangs, or did so recently.
    pub has_stalled: bool,
    pub is_serving_snapshot: bool,
}

/// The observations of a node, in rounds of one election timeout.
#[derive(Default)]
pub(super) struct Priorities {
    /// The commit at the start of this round.
    commit: u64,
    /// Whether this node kept up in the last round.
    is_healthy: bool,
    /// The priorities that followers have reported in this round.
    reported: BTreeMap<RaftId, i64>,
    /// The rounds for which each of the preferred followers has been healthy.
    healthy_rounds: BTreeMap<RaftId, u64>,
    attempts: u32,
    /// The target of the last attempt, and the rounds for which it has led since.
    target: Option<RaftId>,
    led_rounds: u64,
}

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

    /// Ends a round, and returns the preferred node if this leader should hand over to it now.
    pub(super) fn end_round(
        &mut self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        members: &Members,
        condition: Condition,
    ) -> Option<RaftId> {
        let is_unfit = condition.is_corrupt || condition.is_disk_full;
        let (own, elections) = if is_unfit {
            (i64::MIN, 1)
        } else {
            (core.options.priority, HEALTHY_ELECTIONS)
        };
        let (commit, leader) = (core.commit(), core.leader());
        let id = core.id();
        let can_change = if is_unfit {
            // A change of the members may wait for data that this node cannot send.
            core.is_leader() && core.raw.raft.lead_transferee.is_none()
// If a snapshot has filled the disk, the next leader would fill its own with another one.
&& (condition.is_corrupt || !condition.is_serving_snapshot)
        } else {
            members.can_change(core) && !condition.is_serving_snapshot
        };
        let earlier_commit = std::mem::replace(&mut self.commit, commit);
        self.is_healthy = core.applied >= earlier_commit && !condition.has_stalled && !is_unfit;
        self.led_rounds += u64::from(leader.is_some() && leader == self.target);
        if self.led_rounds >= HEALTHY_ELECTIONS {
            self.attempts = 0;
        }

        let outgoing = members.conf_state().get_voters_outgoing();
        let mut preferred = std::mem::take(&mut self.reported);
        preferred.retain(|id, priority| {
            let progress = core.raw.raft.prs().get(*id);
            *priority > own
                && !followers.is_disk_full(*id)
                && (members.conf_state().get_voters().contains(id)
                    || (is_unfit && outgoing.contains(id)))
                && progress.is_some_and(|progress| progress.matched >= earlier_commit)
        });
        self.healthy_rounds
            .retain(|id, _| preferred.contains_key(id));
        let needed = elections << self.attempts.min(DOUBLINGS_MAX);
        preferred.retain(|id, _| {
            let rounds = self.healthy_rounds.entry(*id).or_default();
            *rounds += 1;
            *rounds >= needed
        });
        let best = preferred.into_iter().max_by_key(|(_, priority)| *priority);
        let (to, _) = best.filter(|_| can_change)?;
        self.healthy_rounds.clear();
        self.attempts = self.attempts.saturating_add(1);
        (self.target, self.led_rounds) = (Some(to), 0);
        if condition.is_disk_full {
            log::warn!("node {id} hands over to node {to}, because its disk is full");
        } else if condition.is_corrupt {
            log::warn!("node {id} hands over to node {to}, because its store is corrupt");
        } else {
            log::info!("node {id} hands over to node {to}, which has a higher priority");
        }
        Some(to)
    }
}
