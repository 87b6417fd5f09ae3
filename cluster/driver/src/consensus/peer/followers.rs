//! A leader's knowledge of its followers beyond their logs, and the choice of its successor.
//!
//! Each packet has a [`NodeReport`] with the state of its sender.
//!
//! Invariants:
//! 1. A report has no effect on a vote or a commit.
//! 2. A machine is compared with the leader's machine of at least one heartbeat ago, so that a
//!    follower that keeps up has no lag under any load.

use std::cmp::Reverse;
use std::collections::HashMap;

use raft::eraftpb::{Message, MessageType};

use super::core::Core;
use crate::model::{LogStore, NodeReport, RaftId};

/// Election timeouts without a message after which a node counts as lost, if another one claims to
/// replace it.
const SILENT_ELECTIONS: u64 = 2;

fn is_response(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
    )
}

/// The last response of a follower.
#[derive(Clone, Copy, Default)]
struct Follower {
    /// The tick of its arrival.
    responded_at: u64,
    /// The last roll call that the follower has answered.
    roll_call: u64,
    /// The entries that its machine lacks; `None` if the machine has no state yet, or the disk
    /// hangs or is full.
    lag: Option<u64>,
    /// The number of leaders on its host.
    host_leaders: u64,
    is_disk_full: bool,
}

/// The messages that a leader has received from the other nodes, which show whether they are live.
pub(crate) struct Followers {
    /// The tick of the last message of any kind, by sender.
    heard: HashMap<RaftId, u64>,
    /// The nodes that have responded.
    followers: HashMap<RaftId, Follower>,
    /// The number of the last roll call.
    roll_call: u64,
    /// This node's applied index at the last two heartbeat intervals, the earlier one first.
    applied_at_heartbeats: [u64; 2],
    /// The last tick at which this node was not the leader.
    followed_at: u64,
    /// The last [`NodeReport::replicated`] of a leader.
    reported_replicated: u64,
}

impl Followers {
    pub(super) fn new(applied: u64) -> Self {
        Followers {
            heard: HashMap::new(),
            followers: HashMap::new(),
            roll_call: 0,
            applied_at_heartbeats: [applied; 2],
            followed_at: 0,
            reported_replicated: 0,
        }
    }

    /// Forgets the followers unless this node leads. Runs at each tick.
    pub(super) fn tick(&mut self, core: &Core<impl LogStore>) {
        if !core.is_leader() {
            self.followed_at = core.ticks();
            self.heard.clear();
            self.followers.clear();
        }
    }

    /// Records this node's applied index. Runs once in a heartbeat interval.
    pub(super) fn record_applied(&mut self, applied: u64) {
        let [_, last] = self.applied_at_heartbeats;
        self.applied_at_heartbeats = [last, applied];
    }

    /// Returns whether a member has responded to this leader within an election timeout. The flag
    /// `recent_active` of raft-rs is no substitute: it is false for a moment in every election
    /// timeout.
    pub(super) fn is_recent_active(&self, core: &Core<impl LogStore>, id: RaftId) -> bool {
        let responded = self
            .followers
            .get(&id)
            .map_or(0, |follower| follower.responded_at);
        // A new leader has no responses yet.
        let last = responded.max(self.followed_at);
        id == core.id() || core.ticks() <= last + core.election_ticks()
    }

    /// Returns whether a node may be running: it has been silent for less than [`SILENT_ELECTIONS`]
    /// election timeouts.
    pub(super) fn may_be_running(&self, core: &Core<impl LogStore>, id: RaftId) -> bool {
        // Silence counts only since this node leads, because a follower hears from few nodes.
        let heard = self.heard.get(&id).copied().unwrap_or(0);
        let silent_since = heard.max(self.followed_at);
        let silent_ticks = SILENT_ELECTIONS * core.election_ticks();
        id == core.id() || core.ticks() < silent_since + silent_ticks
    }

    /// Records a message for this leader.
    pub(super) fn record(&mut self, core: &Core<impl LogStore>, message: &Message) {
        self.heard.insert(message.from, core.ticks());
        if is_response(message) {
            self.followers.entry(message.from).or_default().responded_at = core.ticks();
        }
    }

    /// Records the report in the packet of a message, before raft handles that message.
    pub(crate) fn record_report(
        &mut self,
        core: &Core<impl LogStore>,
        message: &Message,
        report: NodeReport,
    ) {
        if core.leader() == Some(message.from) {
            self.reported_replicated = report.replicated;
        }
        if !core.is_leader() || !is_response(message) || message.reject {
            return;
        }

        let follower = self.followers.entry(message.from).or_default();
        let [expected, _] = self.applied_at_heartbeats;
        follower.host_leaders = report.host_leaders;
        follower.is_disk_full = report.is_disk_full;
        let can_serve = report.applied > 0 && !report.is_disk_full && !report.is_disk_stalled;
        follower.lag = can_serve.then(|| expected.saturating_sub(report.applied));
        if !report.is_disk_stalled {
            follower.roll_call = self.roll_call;
        }
    }

    /// Returns [`NodeReport::replicated`], which a follower knows from its leader.
    pub(super) fn replicated(&self, core: &Core<impl LogStore>) -> u64 {
        if !core.is_leader() {
            return self.reported_replicated;
        }

        let first = core.first_index();
        let progress = core.raw.raft.prs().iter();
        let live = progress.filter(|(id, follower)| {
            follower.next_idx >= first && self.is_recent_active(core, **id)
        });
        live.map(|(_, follower)| follower.matched)
            .min()
            .unwrap_or(0)
    }

    /// Sends heartbeats for a roll call, and returns its number. Every later response answers it.
    pub(crate) fn begin_roll_call(&mut self, core: &mut Core<impl LogStore>) -> u64 {
        core.raw.ping();
        self.roll_call += 1;
        self.roll_call
    }

    /// Returns whether a node has responded since a roll call began, without a hanging disk.
    pub(super) fn has_answered(
        &self,
        core: &Core<impl LogStore>,
        id: RaftId,
        roll_call: u64,
    ) -> bool {
        let follower = self.followers.get(&id);
        id == core.id() || follower.is_some_and(|follower| follower.roll_call >= roll_call)
    }

    pub(super) fn is_disk_full(&self, id: RaftId) -> bool {
        self.followers
            .get(&id)
            .is_some_and(|known| known.is_disk_full)
    }

    /// Returns whether full disks leave this leader without a majority that can store new entries.
    /// A follower that waits for a snapshot cannot store any, whatever its own disk.
    pub(super) fn lack_space(
        &self,
        core: &Core<impl LogStore>,
        lacks_snapshot_space: bool,
    ) -> bool {
        let progress = core.raw.raft.prs();
        let live = || {
            progress
                .iter()
                .filter(|(id, _)| self.is_recent_active(core, **id))
        };
        let has_full_disk = || lacks_snapshot_space || live().any(|(id, _)| self.is_disk_full(*id));
        if !core.is_leader() || !has_full_disk() {
            return false;
        }

        let storing = live().filter(|(id, follower)| {
            !self.is_disk_full(**id) && follower.next_idx >= core.first_index()
        });
        !progress.has_quorum(&storing.map(|(id, _)| *id).collect())
    }

    /// Returns whether a follower needs no snapshot, and its log is close enough for a promotion.
    pub(super) fn has_recent_entries(&self, core: &Core<impl LogStore>, id: RaftId) -> bool {
        let [expected, _] = self.applied_at_heartbeats;
        core.raw.raft.prs().get(id).is_some_and(|progress| {
            progress.matched + 1 >= core.first_index()
                && expected.saturating_sub(progress.matched) <= core.options.promote_lag_max
        })
    }

    /// Returns whether a follower's machine has a state, and lacks at most `lag_max` entries.
    pub(super) fn has_applied(&self, id: RaftId, lag_max: u64) -> bool {
        let lag = self.followers.get(&id).and_then(|follower| follower.lag);
        lag.is_some_and(|lag| lag <= lag_max)
    }

    /// Returns the live voter that can serve requests soonest in the place of this leader.
    pub(super) fn successor(
        &self,
        core: &Core<impl LogStore>,
        voters: &[RaftId],
    ) -> Option<RaftId> {
        if !core.is_leader() {
            return None;
        }

        let voters = voters.iter().copied();
        let live = voters.filter(|id| *id != core.id() && self.is_recent_active(core, *id));
        live.min_by_key(|id| {
            let follower = self.followers.get(id).copied().unwrap_or_default();
            let is_late =
                core.ticks() > follower.responded_at + 2 * core.options.heartbeat_ticks as u64;
            let progress = core.raw.raft.prs().get(*id);
            let matched = progress.map(|progress| progress.matched.min(core.commit()));

            // A recent response counts most, then the lag of the machine, then the length of the
            // log.
            let delay = (is_late, follower.lag.unwrap_or(u64::MAX), Reverse(matched));
            (delay, tie_breaker(core, *id, follower.host_leaders), *id)
        })
    }
}

/// Ranks equal successors, the lowest first. All leaders of this host may choose at once and by the
/// same reports, so the random part grows with their number. Chance alone would leave three
/// quarters of the leaders on one of three hosts during a rolling restart.
fn tie_breaker(core: &Core<impl LogStore>, id: RaftId, host_leaders: u64) -> (u64, u64) {
    // Without the fork, similar seeds would have related numbers.
    let mut rng =
        fastrand::Rng::with_seed(core.incarnation() ^ id.rotate_left(32) ^ core.term()).fork();
    let random = rng.u64(0..=2 * core.host.leaders);
    (host_leaders.saturating_add(random), rng.u64(..))
}
