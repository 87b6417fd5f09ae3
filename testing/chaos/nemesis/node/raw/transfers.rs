//! The followers to which a leader has sent a snapshot.

use std::collections::HashMap;

use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::eraftpb::Message;
use raft_rocks::raft::{RawNode, SnapshotStatus, StateRole};

const PAUSE_TICKS_MIN: u64 = 40;
const PAUSE_TICKS_MAX: u64 = 160;

#[derive(Default)]
struct Transfer {
    /// The index of the snapshot, or a later one that the follower has acknowledged.
    index: u64,
    /// The time after which the snapshot counts as lost.
    pause_ticks: u64,
    elapsed_ticks: u64,
}

/// Invariants:
/// 1. A snapshot is repeated only after a pause, which grows with each repetition. A success needs
///    no report, because the follower's response ends the wait of raft-rs.
/// 2. A follower stays here until the regular log suffices for it, or the leader steps down.
#[derive(Default)]
pub struct Transfers {
    by_follower: HashMap<u64, Transfer>,
}

impl Transfers {
    pub fn begin(&mut self, snapshot: &Message) {
        let transfer = self.by_follower.entry(snapshot.to).or_default();
        transfer.index = snapshot.get_snapshot().get_metadata().index;
        transfer.pause_ticks = (2 * transfer.pause_ticks).clamp(PAUSE_TICKS_MIN, PAUSE_TICKS_MAX);
        transfer.elapsed_ticks = 0;
    }

    /// Reports lost snapshots, and forgets the followers that lack at most `kept_entries`.
    pub fn tick(&mut self, raw: &mut RawNode<RaftMachineStorage>, kept_entries: u64) {
        if raw.raft.state != StateRole::Leader {
            self.by_follower.clear();
        }

        self.by_follower.retain(|&id, transfer| {
            transfer.elapsed_ticks += 1;
            if transfer.elapsed_ticks == transfer.pause_ticks {
                // raft-rs ignores this report if the follower has responded.
                raw.report_snapshot(id, SnapshotStatus::Failure);
            }

            let matched = raw
                .raft
                .prs()
                .get(id)
                .map_or(0, |progress| progress.matched);
            transfer.index = transfer.index.max(matched);
            matched < transfer.index || matched + kept_entries < raw.raft.raft_log.applied
        });
    }

    /// Returns the first entry that one of the followers needs after its snapshot.
    pub fn first_needed_index(&self) -> Option<u64> {
        self.by_follower
            .values()
            .map(|transfer| transfer.index + 1)
            .min()
    }
}
