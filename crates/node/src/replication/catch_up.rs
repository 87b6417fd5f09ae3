//! The time for which a leader keeps entries and snapshots for a member that lags.
//!
//! A leader keeps the entries that a member lacks, and the snapshot that it receives, until it
//! *gives up* that member. It does so for one of two reasons:
//!
//! - **The member stays silent** for longer than the store's rule of [`Silence`] allows. The leader
//!   sends each chunk of a snapshot itself, so it knows whether the member can be restoring one.
//! - **A compaction overtakes the member**, because the log has reached its
//!   [limit](crate::space::retention), or because the disk is about to refuse proposals. A
//!   compaction for disk space spares the *essential* members: those that keep up, and those that a
//!   majority needs.
//!
//! A silent member that is given up may still find its entries when it returns, because the rule
//! for the length of the log [spares them](crate::space::retention) while a snapshot would cost
//! more. The leader promises nothing then: they are the first to go if disk space is short.
//! Nothing is spared for a member that probably needs a snapshot anyway: one that has not
//! acknowledged its snapshot, or a *newcomer*, which this leader has added and which has
//! acknowledged nothing. Until a newcomer responds, the leader keeps no entries for it at all.
//!
//! A member that is overtaken after it was sent a snapshot is too slow for the load. Its next
//! snapshot follows a back-off, which doubles each time. The back-off ends early if the member
//! becomes essential, or if the load ends.

use std::ops::Range;

use raft::{Progress, ProgressState, Raft, RawNode, SnapshotStatus, Storage};
use raft_rocks::{Restoring, Silence};

use crate::snapshot::sender::SnapshotSender;

/// The first and the longest back-off of a member that is too slow, in election timeouts.
const BACKOFF_MIN: usize = 2;
const BACKOFF_MAX: usize = 256;

/// The lowest indexes that the followers need from the log.
#[derive(Default)]
pub(crate) struct NeededIndexes {
    /// The lowest index that the leader keeps for any follower, if it keeps entries for one.
    pub by_any: Option<u64>,
    /// The lowest index that it keeps for a follower that keeps up, or that a majority needs.
    pub by_essential: Option<u64>,
    /// The first entry that each silent follower lacks, unless it needs a snapshot in any case.
    pub by_silent: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The leader keeps the entries and the snapshot that the member needs.
    Kept,
    /// The member is given up until it responds.
    Silent(Restoring),
    /// The member is given up for this many further ticks. Its progress stays in the state
    /// `Snapshot`, in which raft-rs sends it only heartbeats.
    Backoff { ticks: usize },
}

/// The leader's commitment to one member in one term.
///
/// Invariant: a member that is given up has neither a needed index nor an open snapshot.
pub(super) struct CatchUp {
    /// The id of the member.
    id: u64,
    phase: Phase,
    /// The time since the member's last response, or else since the creation of this record.
    silence: Silence,
    has_responded: bool,
    /// Whether the member was a newcomer or had an unacknowledged snapshot at the last tick. The
    /// next index of raft-rs is then only a guess.
    needs_snapshot: bool,
    /// The next back-off in election timeouts, or `None` if the member has not been sent a snapshot
    /// since it last kept up.
    next_backoff: Option<usize>,
}

impl CatchUp {
    pub(super) fn new(id: u64) -> Self {
        CatchUp {
            id,
            phase: Phase::Kept,
            silence: Silence::default(),
            has_responded: false,
            needs_snapshot: false,
            next_backoff: None,
        }
    }

    /// Returns the index of the first entry that the leader keeps for the member, or `None` if it
    /// keeps no entries for it.
    pub(super) fn needed_index<S: Storage>(&self, raft: &Raft<S>) -> Option<u64> {
        if !self.keeps_entries() {
            return None;
        }
        self.first_missing_index(raft)
    }

    fn keeps_entries(&self) -> bool {
        self.phase == Phase::Kept && (self.has_responded || !self.needs_snapshot)
    }

    /// Returns the index of the first entry that a silent member lacks, if the entries in the log
    /// are enough for its return. It does so well before the member is given up, so that no
    /// compaction falls between this index and [`needed_index`](Self::needed_index).
    pub(super) fn missed_index<S: Storage>(&self, raft: &Raft<S>) -> Option<u64> {
        if self.silence.elections() == 0 || self.needs_snapshot {
            return None;
        }
        self.first_missing_index(raft)
    }

    /// Returns the index of the first entry that the member may lack, unless that is compacted.
    fn first_missing_index<S: Storage>(&self, raft: &Raft<S>) -> Option<u64> {
        let progress = raft.prs().get(self.id)?;
        let first_index = raft.raft_log.first_index();

        // A member whose next entry is already compacted needs a snapshot in any case.
        if next_index(progress) < first_index {
            return None;
        }

        // Until a member has acknowledged an entry of this leader, it may need the whole log.
        let received_index = progress.matched.max(progress.pending_snapshot);
        Some(first_index.max(received_index + 1))
    }

    pub(super) fn is_backing_off(&self) -> bool {
        matches!(self.phase, Phase::Backoff { .. })
    }

    /// Records a response, after which the leader keeps entries for a silent member again.
    pub(super) fn record_response(&mut self) {
        self.silence.record_response();
        self.has_responded = true;

        if let Phase::Silent(restoring) = self.phase {
            self.phase = Phase::Kept;
            self.silence.record_late_return(restoring);
        }
    }

    /// Records that the member is sent a snapshot. If a compaction overtakes it before it has
    /// caught up, the next snapshot follows a back-off.
    pub(super) fn record_snapshot(&mut self) {
        self.next_backoff.get_or_insert(BACKOFF_MIN);
    }

    /// Resets the back-off, because the member keeps up with the load.
    pub(super) fn record_caught_up(&mut self) {
        self.next_backoff = None;
    }

    /// Warns if a compaction has deleted the member's next entry. If the member has not caught up
    /// since its last snapshot, also ends any transfer and begins a back-off.
    pub(super) fn record_compaction<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        snapshots: &mut SnapshotSender,
        deleted: &Range<u64>,
    ) {
        let leader = raft.id;
        let election_ticks = raft.election_timeout();
        let last_index = raft.raft_log.last_index();
        let Some(progress) = raft.mut_prs().get_mut(self.id) else {
            return;
        };
        if !self.keeps_entries() || !deleted.contains(&next_index(progress)) {
            return;
        }

        // A member that was not sent a snapshot yet gets its first one without a back-off.
        let backoff = self.next_backoff.unwrap_or(0);
        log::warn!(
            "node {leader} gives up node {}, whose {} missing entries exceed the limit of the log or \
             the free disk space, and will offer it a snapshot in {backoff} election timeouts; if this \
             recurs, write less, or give that node a faster link or disk",
            self.id,
            last_index + 1 - next_index(progress)
        );

        if backoff > 0 {
            snapshots.reset();

            // No snapshot is sent yet. This state only makes raft-rs send nothing but heartbeats.
            progress.become_snapshot(last_index);
            self.phase = Phase::Backoff {
                ticks: backoff * election_ticks,
            };
            self.next_backoff = Some(BACKOFF_MAX.min(2 * backoff));
        }
    }

    /// Counts a tick. Gives up a member that has been silent for too long, and ends a back-off that
    /// has expired.
    pub(super) fn tick<S: Storage>(
        &mut self,
        raw: &mut RawNode<S>,
        snapshots: &mut SnapshotSender,
    ) {
        self.silence.tick(raw.raft.election_timeout());
        if let Some(progress) = raw.raft.prs().get(self.id) {
            self.needs_snapshot = snapshots.is_active(progress) || is_newcomer(&raw.raft, progress);
        }

        match &mut self.phase {
            Phase::Kept => self.give_up_if_silent(&raw.raft, snapshots),
            Phase::Silent(_) => {}
            Phase::Backoff { ticks: 0 } => self.end_backoff(raw),
            Phase::Backoff { ticks } => *ticks -= 1,
        }
    }

    /// Stops keeping entries and a snapshot for a member whose silence has reached its limit.
    fn give_up_if_silent<S: Storage>(&mut self, raft: &Raft<S>, snapshots: &mut SnapshotSender) {
        let restoring = if snapshots.has_sent_all() {
            Restoring::Likely
        } else {
            Restoring::No
        };
        if !self.silence.is_too_long(restoring) {
            return;
        }

        let elections_max = self.silence.elections_max(restoring);
        log::info!(
            "node {} waits no longer for node {}, which has been silent for {elections_max} \
             election timeouts and may need a snapshot when it returns",
            raft.id,
            self.id
        );
        snapshots.cancel();
        self.phase = Phase::Silent(restoring);
    }

    /// Ends the back-off, if there is one. The report of a failed snapshot makes raft-rs ask for a
    /// new one.
    pub(super) fn end_backoff<S: Storage>(&mut self, raw: &mut RawNode<S>) {
        if self.is_backing_off() {
            self.phase = Phase::Kept;
            raw.report_snapshot(self.id, SnapshotStatus::Failure);
        }
    }
}

/// Returns whether this leader has added the member, which has acknowledged nothing since.
///
/// A matched index of 0 does not suffice, because each election resets it. But raft-rs then probes
/// at the last entry of the earlier terms, and after an addition at an entry of the present one.
fn is_newcomer<S: Storage>(raft: &Raft<S>, progress: &Progress) -> bool {
    let probed_index = progress.next_idx.saturating_sub(1);
    progress.matched == 0
        && progress.state == ProgressState::Probe
        && raft.raft_log.match_term(probed_index, raft.term)
}

/// Returns the index of the next entry that raft-rs will send.
fn next_index(progress: &Progress) -> u64 {
    match progress.state {
        ProgressState::Snapshot => progress.pending_snapshot + 1,
        ProgressState::Probe | ProgressState::Replicate => progress.next_idx,
    }
}
