//! The handover of leadership to nodes with a higher priority, and away from corrupt or full
//! stores.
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

/// Election timeouts for which a preferred voter must keep up before the first handover.
const HEALTHY_ELECTIONS: u64 = 5;
/// The number of times that failed handovers double this time.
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

impl Condition {
    /// Returns whether any healthy voter would be a better leader than this node.
    fn is_unfit(self) -> bool {
        self.is_corrupt || self.is_disk_full
    }

    /// Returns whether this node leads, and has no work that a handover must wait for.
    fn allows_handover(self, core: &Core<impl LogStore>, members: &Members) -> bool {
        if !self.is_unfit() {
            return members.can_change(core) && !self.is_serving_snapshot;
        }

        // If a snapshot has filled the disk, the next leader would fill its own with another one.
        let awaits_snapshot = self.is_serving_snapshot && !self.is_corrupt;
        // A pending change of the members is ignored: it may need data that this node cannot send.
        core.is_leader() && core.raw.raft.lead_transferee.is_none() && !awaits_snapshot
    }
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
    /// The attempts to hand over since the last handover that lasted.
    attempts: u32,
    /// The target of the last attempt, and the rounds for which it has led since.
    target: Option<RaftId>,
    led_rounds: u64,
}

impl Priorities {
    /// Records the priority in a heartbeat response, and clears it in every received message.
    pub(super) fn receive(&mut self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            self.reported.insert(message.from, message.priority);
        }
        message.priority = 0;
    }

    /// Puts this node's `priority` into a heartbeat response, or the lowest one if the node is not
    /// healthy.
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
        let is_unfit = condition.is_unfit();
        let (own_priority, elections) = if is_unfit {
            (i64::MIN, 1)
        } else {
            (core.options.priority, HEALTHY_ELECTIONS)
        };

        // Judge this node, and its last handover.
        let leader = core.leader();
        let earlier_commit = std::mem::replace(&mut self.commit, core.commit());
        self.is_healthy = core.applied >= earlier_commit && !condition.has_stalled && !is_unfit;
        if leader.is_some() && leader == self.target {
            self.led_rounds += 1;
        }
        if self.led_rounds >= HEALTHY_ELECTIONS {
            self.attempts = 0;
        }

        // Find the voters with a higher priority that have kept up in this round.
        let outgoing = members.conf_state().get_voters_outgoing();
        let mut preferred = std::mem::take(&mut self.reported);
        preferred.retain(|id, priority| {
            let progress = core.raw.raft.prs().get(*id);
            *priority > own_priority
                && !followers.is_disk_full(*id)
                && (members.conf_state().get_voters().contains(id)
                    || (is_unfit && outgoing.contains(id)))
                && progress.is_some_and(|progress| progress.matched >= earlier_commit)
        });

        // Keep those that have done so for enough rounds in a row.
        self.healthy_rounds
            .retain(|id, _| preferred.contains_key(id));
        let needed = elections << self.attempts.min(DOUBLINGS_MAX);
        preferred.retain(|id, _| {
            let rounds = self.healthy_rounds.entry(*id).or_default();
            *rounds += 1;
            *rounds >= needed
        });

        if !condition.allows_handover(core, members) {
            return None;
        }
        let (to, _) = preferred
            .into_iter()
            .max_by_key(|(_, priority)| *priority)?;

        self.healthy_rounds.clear();
        self.attempts = self.attempts.saturating_add(1);
        self.target = Some(to);
        self.led_rounds = 0;

        let id = core.id();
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
