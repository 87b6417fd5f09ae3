//! A leader's record of one follower: its liveness, its lag and its disk space.

use raft::{Raft, Storage};

use super::claims::Claims;
use super::lag::Lag;
use crate::envelope::content::{Report, SpaceFor};
use crate::options::MESSAGE_BYTES;
use crate::replication::catch_up::CatchUp;
use crate::replication::flow::Flow;
use crate::replication::overload::Delivery;
use crate::replication::pacing::Window;
use crate::snapshot::sender::SnapshotSender;

/// A leader's record of one other member, in one term.
pub(super) struct Follower {
    id: u64,
    pub flow: Flow,
    pub snapshots: SnapshotSender,
    pub catch_up: CatchUp,
    pub claims: Claims,
    /// The disk space and the applied index that the follower has reported in its last response.
    pub report: Report,
    /// The value of `Followers::acknowledgement_count` at this follower's last acknowledgement. Of
    /// two followers with equal logs, the one with the lower value has acknowledged that log first.
    pub acknowledgement_order: u64,
    /// The ticks since the follower's last response, or `None` before its first one.
    silent_ticks: Option<usize>,
    /// The time by which the follower's log is behind the commit index.
    log_lag: Lag,
    /// The time by which the follower's applied index is behind the commit index.
    apply_lag: Lag,
}

impl Follower {
    /// Creates the record of the member `id`, which gets snapshots in chunks of `chunk_bytes`.
    pub(super) fn new<S: Storage>(raft: &Raft<S>, id: u64, chunk_bytes: u64) -> Self {
        Follower {
            id,
            flow: Flow::new(raft, id, chunk_bytes.min(MESSAGE_BYTES)),
            snapshots: SnapshotSender::new(id, chunk_bytes),
            catch_up: CatchUp::new(id),
            claims: Claims::new(raft.raft_log.last_index()),
            report: Report::default(),
            acknowledgement_order: 0,
            silent_ticks: None,
            log_lag: Lag::new(raft.raft_log.committed),
            apply_lag: Lag::new(raft.raft_log.committed),
        }
    }

    /// Counts a tick of the follower's silence and of its lags.
    pub(super) fn tick<S: Storage>(&mut self, raft: &Raft<S>) {
        if let Some(ticks) = &mut self.silent_ticks {
            *ticks = ticks.saturating_add(1);
        }

        let commit = raft.raft_log.committed;
        let matched = matched_index(raft, self.id);
        self.log_lag.tick(matched, commit);
        self.apply_lag.tick(self.reached_index(matched), commit);
    }

    /// Records that the follower is live, and keeps the report that came with its message.
    pub(super) fn record_response(&mut self, report: Report) {
        // The timeout has grown while the full follower dropped entries. Retry soon, now that it
        // has space again.
        if self.is_full() && report.space > SpaceFor::Votes {
            self.flow.pacing.reset_timeout();
        }

        self.catch_up.record_response();
        self.silent_ticks = Some(0);
        self.report = report;
    }

    pub(super) fn send<S: Storage>(&mut self, raft: &mut Raft<S>, mut window: Window) {
        if self.is_full() {
            // Keep sending, but one message at a time. A follower with a full disk drops commands,
            // but still accepts the entries of elections and configuration changes.
            window.messages = 1;
        }
        self.flow.send(raft, window);
    }

    pub(super) fn delivery<S: Storage>(&self, raft: &Raft<S>) -> Delivery {
        let Some(silent_ticks) = self.silent_ticks else {
            return Delivery::Unknown;
        };

        let election_ticks = raft.election_timeout();
        if silent_ticks >= election_ticks || self.flow.is_stalled(raft) {
            Delivery::Stopped
        } else if self.log_lag.round_ticks() > election_ticks / 2 {
            Delivery::Late
        } else {
            Delivery::Timely
        }
    }

    /// Returns the last index that the follower has both acknowledged and applied.
    fn reached_index(&self, matched_index: u64) -> u64 {
        matched_index.min(self.report.applied_index)
    }

    /// Returns whether the follower lacks the disk space for entries.
    pub(super) fn is_full(&self) -> bool {
        self.report.space == SpaceFor::Votes
    }

    /// Returns whether the follower has responded within an election timeout.
    pub(super) fn is_live<S: Storage>(&self, raft: &Raft<S>) -> bool {
        self.silent_ticks
            .is_some_and(|ticks| ticks < raft.election_timeout())
    }

    /// Returns the ticks by which the response to a heartbeat is overdue.
    pub(super) fn overdue_ticks<S: Storage>(&self, raft: &Raft<S>) -> usize {
        let silent_ticks = self.silent_ticks.unwrap_or(usize::MAX);
        silent_ticks.saturating_sub(raft.heartbeat_timeout())
    }

    /// Returns whether the follower is live, and both its log and its machine follow the commits.
    fn keeps_up<S: Storage>(&self, raft: &Raft<S>) -> bool {
        let commit = raft.raft_log.committed;
        let matched = matched_index(raft, self.id);
        let applied = self.reached_index(matched);
        let election_ticks = raft.election_timeout();

        // The applied index may lag more than the log, because the report of an applied entry takes
        // a further round trip after its commit.
        self.is_live(raft)
            && !self.flow.is_stalled(raft)
            && self.log_lag.is_within(election_ticks / 2, matched, commit)
            && self.apply_lag.is_within(election_ticks, applied, commit)
    }

    /// Returns whether the follower keeps up, and has acknowledged the entry at `voting_index`.
    pub(super) fn is_caught_up<S: Storage>(&self, raft: &Raft<S>, voting_index: u64) -> bool {
        matched_index(raft, self.id) >= voting_index && self.keeps_up(raft)
    }
}

/// Returns the last index that a member has acknowledged to this leader, or 0.
pub(crate) fn matched_index<S: Storage>(raft: &Raft<S>, id: u64) -> u64 {
    raft.prs().get(id).map_or(0, |progress| progress.matched)
}
