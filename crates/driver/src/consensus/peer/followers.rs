//! A leader's knowledge of its followers beyond their logs, and the choice of its successor.
//!
//! Followers report their state in two fields that raft-rs reads only in rejections: `reject_hint` has the applied
//! index plus one, or [`STALLED`], and `log_term` has the number of leaders on the follower's host.
//!
//! Invariants:
//! 1. A report has no effect on a vote or a commit.
//! 2. A machine is compared with the leader's machine of at least one heartbeat ago, so that a follower that keeps
//!    up has no lag under any load.

use std::cmp::Reverse;

use raft::eraftpb::{Message, MessageType};

use super::Peer;
use crate::model::{LogStore, RaftId};

/// The report of a node whose host has a hanging disk.
const STALLED: u64 = u64::MAX;

fn is_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
    )
}

impl<S: LogStore> Peer<S> {
    /// Adds the state of this node to its responses.
    pub(super) fn add_reports(&self, messages: &mut [Message]) {
        for message in messages {
            if is_response(message) && !message.reject {
                let is_restoring = self.applied + 1 < self.raw.raft.raft_log.first_index();
                let applied = if is_restoring { 0 } else { self.applied };
                message.reject_hint = if self.is_host_stalled() {
                    STALLED
                } else {
                    applied + 1
                };
                message.log_term = self.host.leaders;
            }
        }
    }

    /// Records a message for this leader, if it is a response.
    pub(super) fn record_response(&mut self, message: &Message) {
        if !is_response(message) {
            return;
        }
        let follower = self.followers.entry(message.from).or_default();
        follower.responded_at = self.ticks;
        if message.reject {
            return;
        }
        let [expected, _] = self.applied_at_heartbeats;
        follower.host_leaders = message.log_term;
        follower.lag = match message.reject_hint {
            0 | 1 | STALLED => None,
            next => Some(expected.saturating_sub(next - 1)),
        };
        if message.reject_hint != STALLED {
            follower.roll_call = self.roll_call;
        }
    }

    /// Sends heartbeats for a roll call, and returns its number. Every later response answers it.
    pub(crate) fn begin_roll_call(&mut self) -> u64 {
        self.raw.ping();
        self.roll_call += 1;
        self.roll_call
    }

    /// Returns whether a node has responded since a roll call began, without a hanging disk.
    pub(super) fn has_answered(&self, id: RaftId, roll_call: u64) -> bool {
        let follower = self.followers.get(&id);
        id == self.id() || follower.is_some_and(|follower| follower.roll_call >= roll_call)
    }

    /// Returns whether a follower's machine has a state, and lacks at most so many entries.
    pub(super) fn has_applied(&self, id: RaftId, lag_max: u64) -> bool {
        let lag = self.followers.get(&id).and_then(|follower| follower.lag);
        lag.is_some_and(|lag| lag <= lag_max)
    }

    /// Returns the live voter that can serve requests soonest in the place of this leader.
    pub(crate) fn successor(&self) -> Option<RaftId> {
        let voters = self.conf_state.get_voters().iter().copied();
        let live =
            voters.filter(|id| self.is_leader() && *id != self.id() && self.is_recent_active(*id));
        live.min_by_key(|id| {
            let follower = self.followers.get(id).copied().unwrap_or_default();
            let is_late =
                self.ticks > follower.responded_at + 2 * self.options.heartbeat_ticks as u64;
            let matched = self
                .raw
                .raft
                .prs()
                .get(*id)
                .map(|progress| progress.matched.min(self.commit()));
            let delay = (is_late, follower.lag.unwrap_or(u64::MAX), Reverse(matched));
            (delay, self.tie_breaker(*id, follower.host_leaders), *id)
        })
    }

    /// Ranks equal successors, the lowest first. All leaders of this host may choose at once and by the same reports,
    /// so the random part grows with their number. Chance alone would leave three quarters of the leaders on one of
    /// three hosts during a rolling restart.
    fn tie_breaker(&self, id: RaftId, host_leaders: u64) -> (u64, u64) {
        // Without the fork, similar seeds would have related numbers.
        let mut rng =
            fastrand::Rng::with_seed(self.incarnation ^ id.rotate_left(32) ^ self.term()).fork();
        let random = rng.u64(0..=2 * self.host.leaders);
        (host_leaders.saturating_add(random), rng.u64(..))
    }
}
