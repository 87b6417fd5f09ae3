//! The decisions to make snapshots, to send them, and to compact the log.
//!
//! Invariants:
//! 1. One snapshot is made at a time. A compaction waits for it, because its receiver needs the
//!    entries after it, and follows it whether it succeeds or not.
//! 2. The pause before a failed snapshot is made or sent again doubles with each failure. The log is
//!    not kept for a follower during such a pause. A stream has also failed if its receiver needs
//!    another snapshot before it has caught up.

use raft::eraftpb::Message;
use raft::{Progress, ProgressState, SnapshotStatus};

use super::Peer;
use super::output::SnapshotOutcome;
use super::state::Backoff;
use crate::model::{Checkpoint, LogStore, RaftId, membership};

/// Pauses grow from 2 to 64 election timeouts.
const DOUBLINGS_MAX: u32 = 6;
/// Failed streams that are repeated at once, because a stream resumes after a lost connection.
const FREE_STREAMS: u32 = 2;
/// Election timeouts without a need for another attempt, after which failures are forgotten.
const FORGET_ELECTIONS: u64 = 10;

impl Backoff {
    /// Counts a delivered stream as failed, because its receiver needs another snapshot.
    fn repeat(&mut self, now: u64, election_ticks: usize) {
        if std::mem::take(&mut self.is_delivered) {
            self.fail(now, election_ticks, FREE_STREAMS);
        }
    }

    fn fail(&mut self, now: u64, election_ticks: usize, free: u32) {
        self.failures = self.failures.saturating_add(1);
        if self.failures > free {
            let doublings = (self.failures - free).min(DOUBLINGS_MAX);
            self.until = now + ((election_ticks as u64) << doublings);
        }
    }
}

impl<S: LogStore> Peer<S> {
    /// Reports a checkpoint of the applier: the last one at the start, and then each new one.
    pub(crate) fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        self.compaction.checkpoint = checkpoint;
        self.compaction.is_due = true;
    }

    /// Asks for a snapshot, also during the pause after a failed one.
    pub(crate) fn request_snapshot(&mut self) {
        self.compaction.is_requested = true;
    }

    /// Reports the end of the work for [`Output::snapshot_wanted`](super::Output::snapshot_wanted).
    pub(crate) fn on_snapshot(&mut self, outcome: SnapshotOutcome) {
        let (state, options) = (&mut self.compaction, &self.options);
        state.is_making = false;
        match outcome {
            SnapshotOutcome::Stored => (state.making, state.is_due) = (Backoff::default(), true),
            SnapshotOutcome::Skipped => {
                (state.making.until, state.has_renewed) =
                    (state.making.until.max(self.ticks + 1), false);
            }
            SnapshotOutcome::Failed => state.making.fail(self.ticks, options.election_ticks, 0),
        }
    }

    /// Reports the end of a snapshot stream.
    pub(crate) fn report_snapshot(&mut self, id: RaftId, status: SnapshotStatus) {
        let backoff = self.compaction.streams.entry(id).or_default();
        backoff.is_delivered = status == SnapshotStatus::Finish;
        if !backoff.is_delivered {
            backoff.fail(self.ticks, self.options.election_ticks, FREE_STREAMS);
            self.compaction.sent.remove(&id);
        }
        self.raw.report_snapshot(id, status);
    }

    /// Returns the most failures in a row to make a snapshot, or to send one to a live member.
    pub(super) fn snapshot_failures(&self) -> u32 {
        let streams = self.compaction.streams.iter();
        let live = streams.filter(|(id, _)| self.is_recent_active(**id));
        let failures = live.map(|(_, backoff)| backoff.failures.saturating_sub(FREE_STREAMS));
        failures.fold(self.compaction.making.failures, u32::max)
    }

    /// Returns whether this leader is making or sending a snapshot for a live member, without failures.
    pub(super) fn is_serving_snapshot(&self) -> bool {
        let first = self.raw.raft.raft_log.first_index();
        let mut progress = self.raw.raft.prs().iter();
        progress.any(|(id, follower)| follower.matched + 1 < first && self.is_recent_active(*id))
            && self.snapshot_failures() == 0
    }

    fn may_stream_to(&self, id: RaftId) -> bool {
        let backoff = self.compaction.streams.get(&id);
        backoff.is_none_or(|backoff| backoff.until <= self.ticks)
    }

    /// Outputs the message of a snapshot, if its receiver can use it now.
    pub(super) fn send_snapshot(&mut self, message: Message) {
        let (to, metadata) = (message.to, message.get_snapshot().get_metadata());
        if let Some(backoff) = self.compaction.streams.get_mut(&to) {
            backoff.repeat(self.ticks, self.options.election_ticks);
        }
        if self.may_stream_to(to) {
            // The receiver ignores a snapshot that is older than its membership.
            if membership::contains(metadata.get_conf_state(), to) {
                self.compaction.sent.insert(to, metadata.index);
                return self.out.snapshots.push(message);
            }
            self.compaction.is_needed = true;
        }
        self.raw.report_snapshot(to, SnapshotStatus::Failure);
    }

    /// Returns the index of the stored snapshot, or 0.
    pub(super) fn snapshot_index(&self) -> u64 {
        let stored = self.store().snapshot_metadata();
        stored.map_or(0, |stored| stored.index)
    }

    /// Looks for live followers that need a newer snapshot, and forgets failures that have ended.
    pub(super) fn check_snapshots(&mut self) {
        let (first, is_leader) = (self.raw.raft.raft_log.first_index(), self.is_leader());
        let progress = self.raw.raft.prs();
        for (id, backoff) in &mut self.compaction.streams {
            if progress
                .get(*id)
                .is_some_and(|follower| follower.next_idx < first)
            {
                backoff.repeat(self.ticks, self.options.election_ticks);
            }
        }
        let is_waiting = |(id, follower): (&u64, &Progress)| {
            follower.recent_active
                && follower.next_idx < first
                && self.may_stream_to(*id)
                && self.snapshot_for(*id, first).is_none()
        };
        let is_needed = is_leader && progress.iter().any(is_waiting);
        let state = &mut self.compaction;
        state.is_needed |= is_needed;
        let lags = |follower: &Progress| is_leader && follower.matched + 1 < first;
        state
            .streams
            .retain(|id, _| progress.get(*id).is_some_and(lags));
        let forget_at = state.making.until + FORGET_ELECTIONS * self.options.election_ticks as u64;
        if !state.is_making && self.ticks > forget_at {
            state.making.failures = 0;
        }
    }

    /// Outputs the compaction and the snapshot that are due.
    pub(super) fn plan_compaction(&mut self) {
        let is_needed = std::mem::take(&mut self.compaction.is_needed);
        if self.compaction.is_making {
            return;
        }
        if std::mem::take(&mut self.compaction.is_due) {
            let mut stored = self.snapshot_index();
            let checkpoint = &mut self.compaction.checkpoint;
            checkpoint.needs_snapshot &= stored < checkpoint.index;
            if !checkpoint.needs_snapshot {
                stored = stored.max(checkpoint.index);
            }
            let to = self.compact_to(stored);
            let to = (to > self.raw.raft.raft_log.first_index()).then_some(to);
            self.out.compact = self.out.compact.max(to);
        }
        let state = &mut self.compaction;
        let is_due =
            (is_needed || state.checkpoint.needs_snapshot) && state.making.until <= self.ticks;
        state.is_making = std::mem::take(&mut state.is_requested) || is_due;
        self.out.snapshot_wanted = state.is_making;
    }

    /// Returns the first index to keep if the machine's state at `stored` is durable. The limit in
    /// bytes does not hold for the receiver of a snapshot until it has caught up: otherwise it would
    /// need another snapshot each time.
    fn compact_to(&mut self, stored: u64) -> u64 {
        let checkpoint = self.compaction.checkpoint;
        let (mut first_kept, limits) = (checkpoint.first_kept, checkpoint.limits);
        let log = &self.raw.raft.raft_log;
        let (first, last) = (log.first_index(), log.last_index());
        let mut to = (stored + 1).saturating_sub(limits.keep_entries);
        let sent = std::mem::take(&mut self.compaction.sent);
        for (&id, follower) in self.raw.raft.prs().iter() {
            let is_live = self.is_recent_active(id) || follower.state != ProgressState::Probe;
            if !self.is_leader() || id == self.id() || !is_live {
                continue;
            }
            let needs_snapshot = follower.next_idx < first && follower.pending_snapshot == 0;
            let snapshot = if needs_snapshot {
                self.snapshot_for(id, first)
            } else {
                sent.get(&id).copied()
            };
            if needs_snapshot && snapshot.is_none() {
                continue;
            }
            let needed = follower.matched.max(snapshot.unwrap_or(0)) + 1;
            to = to.min(needed);
            let lags = follower.matched.saturating_add(limits.keep_entries) < last;
            if let Some(index) = snapshot.filter(|_| lags || follower.matched + 1 < first) {
                first_kept = first_kept.min(needed);
                self.compaction.sent.insert(id, index);
            }
        }
        to.max(first_kept)
            .max((last + 1).saturating_sub(limits.keep_entries_max))
            .min(stored + 1)
    }

    /// Returns the index of the stored snapshot if it can be sent to this follower now.
    fn snapshot_for(&self, id: RaftId, first: u64) -> Option<u64> {
        let stored = self.store().snapshot_metadata()?;
        let fits = stored.index + 1 >= first && membership::contains(stored.get_conf_state(), id);
        (fits && self.may_stream_to(id)).then_some(stored.index)
    }
}
