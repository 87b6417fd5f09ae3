//! The leader's duties to a follower that needs a snapshot, which raft-rs leaves to the
//! application. Both examples of a plain `RawNode` use this module.

use std::collections::BTreeMap;

use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::{ProgressState, RawNode, SnapshotStatus, StateRole};

/// The most applied entries that a leader keeps for a follower. Choose more than arrive during the
/// transfer and the restore of a snapshot, and no more than fit on the disk.
const BACKLOG_ENTRIES_MAX: u64 = 100_000;

/// The first and the longest pause before a snapshot is sent again, in election timeouts.
const PAUSE_MIN: usize = 2;
const PAUSE_MAX: usize = 64;

/// The followers that were sent a snapshot, and have not caught up yet.
#[derive(Default)]
pub struct CatchUps {
    followers: BTreeMap<u64, CatchUp>,
}

struct CatchUp {
    snapshot_index: u64,
    /// The ticks for which the leader waits for the acknowledgement of the snapshot.
    pause_ticks: usize,
    waited_ticks: usize,
}

impl CatchUps {
    /// Reports a snapshot as failed if raft-rs still waits for it after a pause. raft-rs then asks
    /// the follower again, and repeats the snapshot only if it is missing.
    pub fn tick(&mut self, raw: &mut RawNode<RaftMachineStorage>) {
        self.update(raw);

        for (&id, follower) in &mut self.followers {
            // A silent follower is down or is still restoring, so a further copy would not help.
            if let Some(progress) = raw.raft.prs().get(id)
                && progress.state == ProgressState::Snapshot
                && progress.recent_active
            {
                follower.waited_ticks += 1;
            }

            if follower.waited_ticks >= follower.pause_ticks {
                raw.report_snapshot(id, SnapshotStatus::Failure);

                // The next copy may fail too, for example on a full disk.
                let pause_ticks_max = PAUSE_MAX * raw.raft.election_timeout();
                follower.pause_ticks = pause_ticks_max.min(2 * follower.pause_ticks);
                follower.waited_ticks = 0;
            }
        }
    }

    /// Returns the first index that a compaction should keep. The log keeps `kept_entries` applied
    /// entries, and those that followers need after their snapshots.
    pub fn first_kept(&mut self, raw: &RawNode<RaftMachineStorage>, kept_entries: u64) -> u64 {
        self.update(raw);

        let applied = raw.raft.raft_log.applied;
        let usual_first = (applied + 1).saturating_sub(kept_entries);
        let matched = |id| {
            raw.raft
                .prs()
                .get(id)
                .map_or(0, |progress| progress.matched)
        };

        // A follower has caught up when it gets entries again, and the usual ones are enough.
        self.followers.retain(|&id, _| {
            let state = raw.raft.prs().get(id).map(|progress| progress.state);
            state != Some(ProgressState::Replicate) || matched(id) < usual_first
        });

        let mut first = usual_first;
        for (&id, follower) in &self.followers {
            let received = matched(id).max(follower.snapshot_index);
            if applied <= received + BACKLOG_ENTRIES_MAX {
                first = first.min(received + 1);
            }
        }
        first
    }

    /// Records the snapshots that raft-rs has sent, and forgets former followers.
    fn update(&mut self, raw: &RawNode<RaftMachineStorage>) {
        let raft = &raw.raft;
        let is_leader = raft.state == StateRole::Leader;
        self.followers
            .retain(|&id, _| is_leader && raft.prs().get(id).is_some());

        for (&id, progress) in raft.prs().iter() {
            if progress.state == ProgressState::Snapshot {
                let follower = self.followers.entry(id).or_insert(CatchUp {
                    snapshot_index: progress.pending_snapshot,
                    pause_ticks: PAUSE_MIN * raft.election_timeout(),
                    waited_ticks: 0,
                });
                follower.snapshot_index = progress.pending_snapshot;
            }
        }
    }
}
