//! The leader's duties to a follower that needs a snapshot. Does no I/O.

use std::collections::BTreeMap;

use raft::{ProgressState, RawNode, SnapshotStatus, StateRole, Storage};

/// The longest pause before a snapshot is sent again, as a multiple of the first pause.
const PAUSE_GROWTH_MAX: usize = 32;

/// Tells a loop when to compact its log, and lets the followers catch up that then need a snapshot.
///
/// raft-rs sends a snapshot to a follower whose entries are compacted, and leaves two duties to the
/// application. Keep one `CatchUps` next to each `RawNode`, and call both methods:
///
/// - [`tick`](Self::tick) repeats a lost snapshot. Without it, the follower would get nothing until
///   the next election.
/// - [`due_compaction`](Self::due_compaction) keeps the entries after a sent snapshot. Without
///   them, a follower with a slow restore would need one snapshot after another.
///
/// The loop need not call `RawNode::report_snapshot`. The [first page](crate#example) has an
/// example.
#[derive(Clone, Debug)]
pub struct CatchUps {
    /// The followers that were sent a snapshot, and have not caught up yet.
    followers: BTreeMap<u64, CatchUp>,
    backlog_entries_max: u64,
    /// The first pause, in election timeouts.
    first_pause: usize,
}

#[derive(Clone, Debug)]
struct CatchUp {
    snapshot_index: u64,
    /// The ticks for which the leader waits for the acknowledgement of the snapshot.
    pause_ticks: usize,
    waited_ticks: usize,
}

impl Default for CatchUps {
    fn default() -> Self {
        CatchUps {
            followers: BTreeMap::new(),
            backlog_entries_max: 100_000,
            first_pause: 2,
        }
    }
}

impl CatchUps {
    /// Sets the most applied entries that a leader keeps for a follower; the default is 100,000.
    ///
    /// Choose more than arrive during the transfer and the restore of a snapshot, and no more than
    /// fit on the disk. A follower that falls further behind needs another snapshot.
    #[must_use]
    pub fn with_backlog_entries_max(mut self, entries: u64) -> Self {
        self.backlog_entries_max = entries;
        self
    }

    /// Sets the time after which a snapshot first counts as lost, in election timeouts. The default
    /// is 2, and 0 counts as 1. Choose more than the transfer of a snapshot takes.
    #[must_use]
    pub fn with_first_pause(mut self, election_timeouts: usize) -> Self {
        self.first_pause = election_timeouts.max(1);
        self
    }

    /// Reports a snapshot as failed if raft-rs still waits for it after a pause. Call it after each
    /// `RawNode::tick`.
    ///
    /// raft-rs then asks the follower again, and repeats the snapshot only if it is missing. The
    /// pause runs only while the follower responds to heartbeats. It doubles up to 32 times the
    /// [first one](Self::with_first_pause), so a follower with a full disk is not flooded.
    pub fn tick<S: Storage>(&mut self, node: &mut RawNode<S>) {
        self.update(node);

        let pause_ticks_max = self
            .first_pause_ticks(node)
            .saturating_mul(PAUSE_GROWTH_MAX);
        for (&id, follower) in &mut self.followers {
            // A silent follower is down or is still restoring, so a further copy would not help.
            if let Some(progress) = node.raft.prs().get(id)
                && progress.state == ProgressState::Snapshot
                && progress.recent_active
            {
                follower.waited_ticks += 1;
            }

            if follower.waited_ticks >= follower.pause_ticks {
                node.report_snapshot(id, SnapshotStatus::Failure);
                follower.pause_ticks = pause_ticks_max.min(follower.pause_ticks.saturating_mul(2));
                follower.waited_ticks = 0;
            }
        }
    }

    /// Returns the index to which the log should be [compacted](crate::RaftMachineStorage::compact)
    /// now, or `None` if that would delete at most `kept_entries`. Call it after the Readies.
    ///
    /// The log keeps `kept_entries` applied entries for slow followers, and those that followers
    /// need after their snapshots. So it usually has up to twice `kept_entries` applied entries.
    pub fn due_compaction<S: Storage>(
        &mut self,
        node: &RawNode<S>,
        kept_entries: u64,
    ) -> Option<u64> {
        let first_kept = self.first_kept(node, kept_entries);
        let deleted_entries = first_kept.saturating_sub(node.raft.raft_log.first_index());
        if deleted_entries <= kept_entries {
            return None;
        }
        Some(first_kept)
    }

    /// Returns the first index that a compaction should keep.
    fn first_kept<S: Storage>(&mut self, node: &RawNode<S>, kept_entries: u64) -> u64 {
        self.update(node);

        let progresses = node.raft.prs();
        let applied = node.raft.raft_log.applied;
        let usual_first = (applied + 1).saturating_sub(kept_entries);

        // A follower has caught up when it gets entries again, and the usual ones are enough.
        self.followers.retain(|&id, _| match progresses.get(id) {
            Some(progress) => {
                progress.state != ProgressState::Replicate || progress.matched + 1 < usual_first
            }
            None => false,
        });

        let mut first = usual_first;
        for (&id, follower) in &self.followers {
            let matched = progresses.get(id).map_or(0, |progress| progress.matched);
            let received = matched.max(follower.snapshot_index);
            if applied.saturating_sub(received) <= self.backlog_entries_max {
                first = first.min(received + 1);
            }
        }
        first
    }

    /// Records the snapshots that raft-rs has sent, and forgets former followers.
    fn update<S: Storage>(&mut self, node: &RawNode<S>) {
        let raft = &node.raft;
        let is_leader = raft.state == StateRole::Leader;
        self.followers
            .retain(|&id, _| is_leader && raft.prs().get(id).is_some());

        let pause_ticks = self.first_pause_ticks(node);
        for (&id, progress) in raft.prs().iter() {
            if progress.state == ProgressState::Snapshot {
                let follower = self.followers.entry(id).or_insert(CatchUp {
                    snapshot_index: progress.pending_snapshot,
                    pause_ticks,
                    waited_ticks: 0,
                });
                follower.snapshot_index = progress.pending_snapshot;
            }
        }
    }

    fn first_pause_ticks<S: Storage>(&self, node: &RawNode<S>) -> usize {
        self.first_pause
            .saturating_mul(node.raft.election_timeout())
    }
}
