//! The decisions to make snapshots, to send them, and to compact the log.
//!
//! Invariants:
//! 1. One snapshot is made at a time. A compaction waits for it, because its receiver needs the
//!    entries after it, and follows it whether it succeeds or not.
//! 2. The pause before a failed snapshot is made or sent again doubles with each failure. The log
//!    is not kept for a follower during such a pause. A stream has also failed if its receiver
//!    needs another snapshot before it has caught up.

mod corruption;

use std::collections::HashMap;

use raft::eraftpb::{Entry, Message};
use raft::{Progress, ProgressState, SnapshotStatus};

use super::core::Core;
use super::followers::Followers;
use super::output::SnapshotOutcome;
use crate::model::{Checkpoint, LogStore, RaftId, membership};

/// Pauses grow from 2 to 64 election timeouts.
const DOUBLINGS_MAX: u32 = 6;
/// Failed streams that are repeated at once, because a stream resumes after a lost connection.
const FREE_STREAMS: u32 = 2;
/// Election timeouts without a need for another attempt, after which failures are forgotten.
const FORGET_ELECTIONS: u64 = 10;

/// Failures in a row, and the first tick of the next attempt.
#[derive(Default)]
struct Backoff {
    failures: u32,
    until: u64,
    /// Whether the last stream has ended without an error.
    is_delivered: bool,
}

impl Backoff {
    /// Counts a delivered stream as failed, because its receiver needs another snapshot.
    fn fail_if_delivered(&mut self, now: u64, election_ticks: usize) {
        if std::mem::take(&mut self.is_delivered) {
            self.fail(now, election_ticks, FREE_STREAMS);
        }
    }

    /// Counts a failure. The first `free_failures` in a row cause no pause.
    fn fail(&mut self, now: u64, election_ticks: usize, free_failures: u32) {
        self.failures = self.failures.saturating_add(1);
        if self.failures > free_failures {
            let doublings = (self.failures - free_failures).min(DOUBLINGS_MAX);
            self.until = now + ((election_ticks as u64) << doublings);
        }
    }
}

/// The replacement of the stored snapshot while the store is corrupt; see `corruption.rs`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Renewal {
    #[default]
    NotBegun,
    Wanted,
    /// The snapshot was replaced during this [`LogStore::corruption_episode`].
    Done(Option<u64>),
}

/// The snapshots and compactions of one node.
#[derive(Default)]
pub(crate) struct Compaction {
    checkpoint: Checkpoint,
    /// Whether the machine's state is durable only in snapshots.
    needs_snapshots: bool,
    /// No committed entry after this index has data.
    last_data: u64,
    /// Whether a checkpoint or a snapshot is newer than the last compaction.
    is_due: bool,
    /// Whether the application has asked for a snapshot.
    is_requested: bool,
    /// Whether a follower was found in this turn that needs a newer snapshot.
    is_needed: bool,
    renewal: Renewal,
    /// Whether a snapshot is being made.
    is_making: bool,
    /// The failures to make a snapshot.
    making: Backoff,
    /// The failures of streams, by receiver.
    streams: HashMap<RaftId, Backoff>,
    /// The last snapshot sent to followers that have not caught up since.
    sent: HashMap<RaftId, u64>,
}

impl Compaction {
    pub(super) fn new(applied: u64) -> Self {
        Compaction {
            last_data: applied,
            ..Compaction::default()
        }
    }

    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        let has_data = |entry: &&Entry| !entry.data.is_empty() || !entry.context.is_empty();
        if let Some(entry) = entries.iter().rfind(has_data) {
            self.last_data = entry.index;
        }
    }

    /// Reports a checkpoint of the applier: the last one at the start, and then each new one.
    pub(crate) fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        self.checkpoint = checkpoint;
        self.needs_snapshots = checkpoint.needs_snapshot;
        self.is_due = true;
    }

    /// Plans a compaction that keeps no applied commands for later, because the disk is full.
    ///
    /// The empty entries of later elections stay. They take no space, and a member that has missed
    /// one would otherwise need a snapshot, which may not fit.
    pub(super) fn make_space(&mut self, core: &Core<impl LogStore>, spares_followers: bool) {
        let keeps_entries = core.is_leader() && core.first_index() <= self.last_data;
        let drops_them = keeps_entries && !spares_followers && self.can_provide_snapshot(core);

        let checkpoint = &mut self.checkpoint;
        checkpoint.index = checkpoint.index.max(core.applied.min(self.last_data));
        checkpoint.needs_snapshot = self.needs_snapshots;
        checkpoint.limits.kept_entries = 0;
        if drops_them {
            checkpoint.first_kept = checkpoint.index + 1;
        }
        self.is_due = true;
    }

    /// Returns whether a follower can get a snapshot in place of deleted entries. Only a machine in
    /// the store lets the log be compacted without one.
    fn can_provide_snapshot(&self, core: &Core<impl LogStore>) -> bool {
        self.needs_snapshots || core.store().has_space_for_snapshot()
    }

    /// Deletes the snapshot of a machine that has its state in the store, unless a follower needs
    /// it.
    pub(super) fn discard_spare_snapshot(
        &self,
        core: &mut Core<impl LogStore>,
        followers: &Followers,
    ) {
        let stored = core.snapshot_index();
        let first = core.first_index();
        let raft = &core.raw.raft;
        let awaits_snapshot = |(id, follower): (&u64, &Progress)| {
            let waits = follower.matched + 1 < first && followers.is_recent_active(core, *id);
            follower.pending_snapshot > 0
                || (waits && self.snapshot_for(core, *id, first).is_some())
        };
        let must_stay =
            self.needs_snapshots || (core.is_leader() && raft.prs().iter().any(awaits_snapshot));

        // The machine reads its state from a received snapshot, and the peer reads the membership.
        let has_machine_read = stored <= core.applied;
        let has_peer_read = stored <= raft.raft_log.applied;
        if stored > 0 && has_machine_read && has_peer_read && !must_stay {
            core.out.discard = Some(stored);
        }
    }

    /// Asks for a snapshot, also during the pause after a failed one.
    pub(crate) fn request_snapshot(&mut self) {
        self.is_requested = true;
    }

    /// Reports the end of the work for [`Output::snapshot_wanted`](super::Output::snapshot_wanted).
    pub(crate) fn on_snapshot(&mut self, core: &Core<impl LogStore>, outcome: SnapshotOutcome) {
        self.is_making = false;
        match outcome {
            SnapshotOutcome::Stored => {
                self.making = Backoff::default();
                self.is_due = true;
                if self.renewal == Renewal::Wanted {
                    self.renewal = Renewal::Done(core.store().corruption_episode());
                    core.store().request_scrub();
                }
            }
            SnapshotOutcome::Skipped => self.making.until = self.making.until.max(core.ticks() + 1),
            SnapshotOutcome::Failed => {
                self.making
                    .fail(core.ticks(), core.options.election_ticks, 0)
            }
        }
    }

    /// Reports the end of a snapshot stream.
    pub(crate) fn report_snapshot(
        &mut self,
        core: &mut Core<impl LogStore>,
        id: RaftId,
        status: SnapshotStatus,
    ) {
        let backoff = self.streams.entry(id).or_default();
        backoff.is_delivered = status == SnapshotStatus::Finish;
        if !backoff.is_delivered {
            backoff.fail(core.ticks(), core.options.election_ticks, FREE_STREAMS);
            self.sent.remove(&id);
        }
        core.raw.report_snapshot(id, status);
    }

    /// Returns whether the last snapshot has failed, and the next one would not fit.
    pub(super) fn lacks_space(&self, core: &Core<impl LogStore>) -> bool {
        self.making.failures > 0 && !self.can_provide_snapshot(core)
    }

    /// Returns the most failures in a row to make a snapshot, or to send one to a live member.
    pub(super) fn snapshot_failures(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
    ) -> u32 {
        let streams = self.streams.iter();
        let live = streams.filter(|(id, _)| followers.is_recent_active(core, **id));
        let failures = live.map(|(_, backoff)| backoff.failures.saturating_sub(FREE_STREAMS));
        failures.fold(self.making.failures, u32::max)
    }

    /// Returns whether this leader is making or sending a snapshot for a live member, without
    /// failures.
    pub(super) fn is_serving_snapshot(
        &self,
        core: &Core<impl LogStore>,
        followers: &Followers,
    ) -> bool {
        let first = core.first_index();
        let mut progress = core.raw.raft.prs().iter();
        let is_awaited = progress.any(|(id, follower)| {
            follower.matched + 1 < first && followers.is_recent_active(core, *id)
        });
        is_awaited && self.snapshot_failures(core, followers) == 0
    }

    fn may_stream_to(&self, core: &Core<impl LogStore>, id: RaftId) -> bool {
        let backoff = self.streams.get(&id);
        backoff.is_none_or(|backoff| backoff.until <= core.ticks())
    }

    /// Outputs the message of a snapshot, if its receiver can use it now.
    pub(super) fn send_snapshot(&mut self, core: &mut Core<impl LogStore>, message: Message) {
        let to = message.to;
        let metadata = message.get_snapshot().get_metadata();
        if let Some(backoff) = self.streams.get_mut(&to) {
            backoff.fail_if_delivered(core.ticks(), core.options.election_ticks);
        }

        if self.may_stream_to(core, to) {
            // The receiver ignores a snapshot that is older than its membership.
            if membership::contains(metadata.get_conf_state(), to) {
                self.sent.insert(to, metadata.index);
                core.out.snapshots.push(message);
                return;
            }
            self.is_needed = true;
        }
        core.raw.report_snapshot(to, SnapshotStatus::Failure);
    }

    /// Looks for live followers that need a newer snapshot, and forgets failures that have ended.
    pub(super) fn check_snapshots(&mut self, core: &Core<impl LogStore>) {
        let first = core.first_index();
        let is_leader = core.is_leader();
        let progress = core.raw.raft.prs();

        for (id, backoff) in &mut self.streams {
            if progress
                .get(*id)
                .is_some_and(|follower| follower.next_idx < first)
            {
                backoff.fail_if_delivered(core.ticks(), core.options.election_ticks);
            }
        }

        let is_waiting = |(id, follower): (&u64, &Progress)| {
            follower.recent_active
                && follower.next_idx < first
                && self.may_stream_to(core, *id)
                && self.snapshot_for(core, *id, first).is_none()
        };
        let is_needed = is_leader && progress.iter().any(is_waiting);
        self.is_needed |= is_needed;

        let lags = |follower: &Progress| is_leader && follower.matched + 1 < first;
        self.streams
            .retain(|id, _| progress.get(*id).is_some_and(lags));

        let forget_at = self.making.until + FORGET_ELECTIONS * core.election_ticks();
        if !self.is_making && core.ticks() > forget_at {
            self.making.failures = 0;
        }
    }

    /// Outputs the compaction and the snapshot that are due.
    pub(super) fn plan(&mut self, core: &mut Core<impl LogStore>, followers: &Followers) {
        let is_needed = std::mem::take(&mut self.is_needed) || self.renewal == Renewal::Wanted;
        if self.is_making {
            return;
        }

        if std::mem::take(&mut self.is_due) {
            self.plan_compaction(core, followers);
        }

        let is_wanted = is_needed || self.checkpoint.needs_snapshot;
        let is_paused = core.ticks() < self.making.until;
        let is_requested = std::mem::take(&mut self.is_requested);
        self.is_making = is_requested || (is_wanted && !is_paused);
        core.out.snapshot_wanted = self.is_making;
    }

    /// Outputs a compaction if the machine's durable state and the followers allow one.
    fn plan_compaction(&mut self, core: &mut Core<impl LogStore>, followers: &Followers) {
        let mut stored = core.snapshot_index();
        let checkpoint = &mut self.checkpoint;
        checkpoint.needs_snapshot &= stored < checkpoint.index;
        if !checkpoint.needs_snapshot {
            stored = stored.max(checkpoint.index);
        }

        let to = self.compact_to(core, followers, stored);
        if to > core.first_index() {
            core.out.compact = core.out.compact.max(Some(to));
        }
    }

    /// Returns the first index to keep if the machine's state at `stored` is durable. The limit in
    /// bytes does not hold for the receiver of a snapshot until it has caught up: otherwise it
    /// would need another snapshot each time.
    fn compact_to(
        &mut self,
        core: &Core<impl LogStore>,
        followers: &Followers,
        stored: u64,
    ) -> u64 {
        let checkpoint = self.checkpoint;
        let mut first_kept = checkpoint.first_kept;
        let limits = checkpoint.limits;
        let log = &core.raw.raft.raft_log;
        let first = log.first_index();
        let last = log.last_index();
        let mut to = (stored + 1).saturating_sub(limits.kept_entries);

        // A follower may lead next, and then has to serve the slowest member.
        let needed = followers.replicated(core).saturating_add(1);
        if !core.is_leader() && needed.max(first) < to && !self.can_provide_snapshot(core) {
            to = needed;
        }

        let sent = std::mem::take(&mut self.sent);
        for (&id, follower) in core.raw.raft.prs().iter() {
            // A stream has its own timeout, and its receiver is silent while it stores the
            // snapshot.
            let is_live =
                followers.is_recent_active(core, id) || follower.state == ProgressState::Snapshot;
            if !core.is_leader() || id == core.id() || !is_live {
                continue;
            }

            let needs_snapshot = follower.next_idx < first && follower.pending_snapshot == 0;
            let snapshot = if needs_snapshot {
                self.snapshot_for(core, id, first)
            } else {
                sent.get(&id).copied()
            };
            if needs_snapshot && snapshot.is_none() {
                continue;
            }

            let needed = follower.matched.max(snapshot.unwrap_or(0)) + 1;
            to = to.min(needed);
            let lags = follower.matched.saturating_add(limits.kept_entries) < last;
            if let Some(index) = snapshot
                && (lags || follower.matched + 1 < first)
            {
                // A full follower may never catch up.
                if !followers.is_disk_full(id) {
                    first_kept = first_kept.min(needed);
                }
                self.sent.insert(id, index);
            }
        }

        // The limits of the log override the followers, but entries after `stored` always stay.
        to.max(first_kept)
            .max((last + 1).saturating_sub(limits.kept_entries_max))
            .min(stored + 1)
    }

    /// Returns the index of the stored snapshot if it can be sent to this follower now.
    fn snapshot_for(&self, core: &Core<impl LogStore>, id: RaftId, first: u64) -> Option<u64> {
        let stored = core.store().snapshot_metadata()?;
        let fits = stored.index + 1 >= first && membership::contains(stored.get_conf_state(), id);
        (fits && self.may_stream_to(core, id)).then_some(stored.index)
    }
}
