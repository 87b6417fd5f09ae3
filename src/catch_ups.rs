//! The leader's duties to a follower that needs a snapshot.

mod backlog;
mod follower;
pub(crate) mod silence;

use std::collections::BTreeMap;

use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};

use self::backlog::Backlog;
use self::follower::{Follower, Snapshot};
use crate::{BulkWrite, RaftMachineStorage};

type Node = RawNode<RaftMachineStorage>;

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
///
/// # Limits
/// The leader stops keeping entries for a follower at the first of these limits:
///
/// | limit | first value |
/// |---|---|
/// | [silence](crate::Silence) | 16 election timeouts, or 128 while the follower may be restoring a snapshot |
/// | bytes | 128 MiB of new entries, or 8 times the stored snapshot if that is more |
/// | entries | 100,000, unless you [set a fixed limit](Self::with_backlog_entries_max) |
/// | disk | no space for 16 MiB of proposals |
///
/// The first three double whenever a restore has outlasted them, so a slow restore ends after a few
/// snapshots. The limit of bytes also doubles for a slow producer. All begin again once the
/// follower has caught up, and under a new leader.
#[derive(Clone, Debug)]
pub struct CatchUps {
    /// The followers that need a snapshot or were sent one, and have not caught up yet.
    followers: BTreeMap<u64, Follower>,
    /// The sizes of the entries that they need.
    backlog: Backlog,
    /// The application's limit, which replaces the growing one of each follower.
    backlog_entries_max: Option<u64>,
    /// The first pause, in election timeouts.
    first_pause: usize,
}

impl Default for CatchUps {
    fn default() -> Self {
        CatchUps {
            followers: BTreeMap::new(),
            backlog: Backlog::default(),
            backlog_entries_max: None,
            first_pause: 2,
        }
    }
}

impl CatchUps {
    /// Sets the most applied entries that a leader keeps for a follower. Unlike the default of
    /// 100,000, this limit never grows. The [other limits](Self#limits) still apply.
    ///
    /// Choose more than arrive while a snapshot is produced, sent and restored. A follower that
    /// falls further behind needs another snapshot.
    #[must_use]
    pub fn with_backlog_entries_max(mut self, entries: u64) -> Self {
        self.backlog_entries_max = Some(entries);
        self
    }

    /// Sets the time after which a snapshot first counts as lost, in election timeouts. The default
    /// is 2, and 0 counts as 1. Choose more than the transfer of a snapshot takes.
    #[must_use]
    pub fn with_first_pause(mut self, election_timeouts: usize) -> Self {
        self.first_pause = election_timeouts.max(1);
        self
    }

    /// Measures the silence of followers, and ends the wait for a snapshot's acknowledgement after
    /// a pause. Call it after each `RawNode::tick`.
    ///
    /// raft-rs then asks the follower again, and repeats the snapshot only if it is missing. The
    /// pause runs only while the follower responds to heartbeats. It doubles up to 32 times the
    /// [first one](Self::with_first_pause), so a follower with a full disk is not flooded. It grows
    /// further only if snapshots arrive later than that.
    ///
    /// Without `Config::check_quorum`, raft-rs never clears `Progress::recent_active`. The call
    /// then does so once in each election timeout, for the followers that are catching up.
    pub fn tick(&mut self, node: &mut RawNode<RaftMachineStorage>) {
        self.update(node);

        let election_ticks = node.raft.election_timeout();
        let first_pause_ticks = self.first_pause.saturating_mul(election_ticks);
        let clears_activity = !node.raft.check_quorum && node.raft.election_elapsed == 0;

        for (&id, follower) in &mut self.followers {
            let Some(progress) = node.raft.mut_prs().get_mut(id) else {
                continue;
            };
            if clears_activity {
                progress.recent_active = false;
            }

            if !progress.recent_active {
                // The follower is down or is still restoring, so a further copy would not help.
                follower.silence.tick(election_ticks);
            } else if progress.state == ProgressState::Snapshot
                && follower.tick_pause(first_pause_ticks)
            {
                // raft-rs now probes for the entry after the snapshot, which the follower rejects
                // if it lacks the snapshot. After `Failure`, it would send another one unasked.
                node.report_snapshot(id, SnapshotStatus::Finish);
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
        let first_index = log.first_index();
        let usual_first = (log.applied + 1).saturating_sub(kept_entries);
        let is_due = |first_kept: u64| first_kept.saturating_sub(first_index) > kept_entries;

        self.update(node);
        self.forget_caught_up(node, usual_first);
        self.count_backlog(node);
        if !is_due(usual_first) {
            return None;
        }

        let store = node.store().store();
        let first_kept = match self.first_needed(node) {
            Some(_) if !store.would_accept(BulkWrite::Proposal, SPARE_BYTES) => {
                // Higher limits would not help a follower that the disk has no space for.
                return Some(usual_first);
            }
            Some(needed) => needed.min(usual_first),
            None => usual_first,
        };
        if !is_due(first_kept) {
            return None;
        }

        for follower in self.followers.values_mut() {
            if (first_index..first_kept).contains(&follower.needed_index()) {
                follower.record_overtaking();
            }
        }
        Some(first_kept)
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

    /// Counts the newly applied entries, as long as the log has all that some follower needs.
    fn count_backlog(&mut self, node: &Node) {
        let applied = node.raft.raft_log.applied;
        match self
            .followers_in_log(node)
            .map(Follower::needed_index)
            .min()
        {
            Some(first_needed) => self.backlog.count(node.store(), first_needed, applied),
            None => self.backlog = Backlog::default(),
        }
    }

    /// Returns the first index that a follower needs, among those that are within their limits.
    fn first_needed(&self, node: &Node) -> Option<u64> {
        let end = node.raft.raft_log.applied + 1;
        let is_within_limits = |follower: &&Follower| {
            let needed = follower.needed_index();
            let entries_max = self.backlog_entries_max.unwrap_or(follower.entries_max());

            !follower.is_released()
                && end.saturating_sub(needed) <= entries_max
                && self.backlog.bytes_from(needed) <= follower.bytes_max()
        };

        let kept = self.followers_in_log(node).filter(is_within_limits);
        kept.map(Follower::needed_index).min()
    }

    /// Returns the followers that no compaction has overtaken.
    fn followers_in_log(&self, node: &Node) -> impl Iterator<Item = &Follower> {
        let first_index = node.raft.raft_log.first_index();
        let followers = self.followers.values();
        followers.filter(move |follower| follower.needed_index() >= first_index)
    }

    /// Records the followers that need a snapshot and their responses, and forgets former ones.
    fn update(&mut self, node: &Node) {
        let raft = &node.raft;
        if raft.state != StateRole::Leader {
            self.followers.clear();
            return;
        }
        self.followers.retain(|&id, _| raft.prs().get(id).is_some());

        let first_index = raft.raft_log.first_index();
        for (&id, progress) in raft.prs().iter() {
            let pending = Snapshot::pending(progress, first_index);
            if let Some(snapshot) = pending {
                let new = Follower::new(snapshot, progress.matched);
                self.followers.entry(id).or_insert(new);
            }

            if let Some(follower) = self.followers.get_mut(&id) {
                follower.update(progress, pending, node.store());
            }
        }
    }
}
