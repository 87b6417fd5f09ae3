//! The leader's duties to a follower that needs a snapshot.

use std::collections::BTreeMap;

use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};

use crate::{BulkWrite, RaftMachineStorage};

type Node = RawNode<RaftMachineStorage>;

/// The longest pause before a snapshot is sent again, as a multiple of the first pause.
const PAUSE_GROWTH_MAX: usize = 32;

/// A leader keeps entries for its followers only while proposals of this size fit on its disk.
const SPARE_BYTES: u64 = 16 << 20;

/// Tells a loop when to compact its log, and lets the followers catch up that then need a snapshot.
///
/// raft-rs sends a snapshot to a follower whose entries are compacted, and leaves two duties to the
/// application. Keep one `CatchUps` next to each `RawNode`, and call both methods:
///
/// - [`tick`](Self::tick) repeats a lost snapshot. Without it, the follower would get nothing until
///   the next election.
/// - [`due_compaction`](Self::due_compaction) keeps the entries that follow a snapshot while it
///   is produced, sent and restored. Without them, the follower would need one snapshot after
///   another.
///
/// The loop need not call `RawNode::report_snapshot`. The [first page](crate#example) has an
/// example.
#[derive(Clone, Debug)]
pub struct CatchUps {
    /// The followers that need a snapshot or were sent one, and have not caught up yet.
    followers: BTreeMap<u64, CatchUp>,
    backlog_entries_max: u64,
    /// The first pause, in election timeouts.
    first_pause: usize,
}

#[derive(Clone, Debug)]
struct CatchUp {
    /// The index of the sent snapshot, or the lowest one that the awaited snapshot can have.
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
    /// Choose more than arrive while a snapshot is produced, sent and restored. A follower that
    /// falls further behind needs another snapshot. So does each one if the leader's disk has no
    /// space for 16 MiB of proposals.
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
    pub fn tick(&mut self, node: &mut RawNode<RaftMachineStorage>) {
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
    pub fn due_compaction(
        &mut self,
        node: &RawNode<RaftMachineStorage>,
        kept_entries: u64,
    ) -> Option<u64> {
        let log = &node.raft.raft_log;
        let usual_first = (log.applied + 1).saturating_sub(kept_entries);
        let is_due = |first_kept: u64| first_kept.saturating_sub(log.first_index()) > kept_entries;

        self.update(node);
        self.forget_caught_up(node, usual_first);
        if !is_due(usual_first) {
            return None;
        }

        let store = node.store().store();
        let first_kept = match self.first_needed(node) {
            Some(needed) if store.would_accept(BulkWrite::Proposal, SPARE_BYTES) => {
                needed.min(usual_first)
            }
            _ => usual_first,
        };
        is_due(first_kept).then_some(first_kept)
    }

    /// Forgets the followers that get entries again, and need none before `usual_first`.
    fn forget_caught_up(&mut self, node: &Node, usual_first: u64) {
        let progresses = node.raft.prs();
        self.followers.retain(|&id, _| match progresses.get(id) {
            Some(progress) => {
                progress.state != ProgressState::Replicate || progress.matched + 1 < usual_first
            }
            None => false,
        });
    }

    /// Returns the first index that a follower needs, among those that can still catch up.
    fn first_needed(&self, node: &Node) -> Option<u64> {
        let log = &node.raft.raft_log;
        let mut needed_indexes = Vec::new();

        for (&id, follower) in &self.followers {
            let progress = node.raft.prs().get(id);
            let matched = progress.map_or(0, |progress| progress.matched);
            let received = matched.max(follower.snapshot_index);

            let is_in_log = received + 1 >= log.first_index();
            if is_in_log && log.applied.saturating_sub(received) <= self.backlog_entries_max {
                needed_indexes.push(received + 1);
            }
        }
        needed_indexes.into_iter().min()
    }

    /// Records the followers that need a snapshot, and forgets former followers.
    fn update(&mut self, node: &Node) {
        let raft = &node.raft;
        if raft.state != StateRole::Leader {
            self.followers.clear();
            return;
        }
        self.followers.retain(|&id, _| raft.prs().get(id).is_some());

        let first_index = raft.raft_log.first_index();
        let pause_ticks = self.first_pause_ticks(node);
        for (&id, progress) in raft.prs().iter() {
            // A compaction would overtake the snapshot that a producer is still writing.
            let awaits_snapshot = progress.recent_active && progress.next_idx < first_index;
            let snapshot_index = match progress.state {
                ProgressState::Snapshot => progress.pending_snapshot,
                _ if awaits_snapshot => first_index - 1,
                _ => continue,
            };

            let follower = self.followers.entry(id).or_insert(CatchUp {
                snapshot_index,
                pause_ticks,
                waited_ticks: 0,
            });
            follower.snapshot_index = snapshot_index;
        }
    }

    fn first_pause_ticks(&self, node: &Node) -> usize {
        self.first_pause
            .saturating_mul(node.raft.election_timeout())
    }
}
