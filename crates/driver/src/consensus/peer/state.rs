//! The state that `compaction.rs`, `flow.rs`, `followers.rs` and `priority.rs` keep in a peer; they list its invariants.

use std::collections::{BTreeMap, HashMap};

use crate::model::{Checkpoint, RaftId};

#[derive(Default)]
pub(super) struct Compaction {
    pub checkpoint: Checkpoint,
    /// Whether a checkpoint or a snapshot is newer than the last compaction.
    pub is_due: bool,
    /// Whether the application has asked for a snapshot.
    pub is_requested: bool,
    /// Whether a follower was found in this turn that needs a newer snapshot.
    pub is_needed: bool,
    /// Whether a leader with a corrupt store has asked for a snapshot in place of the stored one.
    pub has_renewed: bool,
    pub is_making: bool,
    pub making: Backoff,
    /// By receiver.
    pub streams: HashMap<RaftId, Backoff>,
    /// The last snapshot sent to followers that have not caught up since.
    pub sent: HashMap<RaftId, u64>,
}

/// Failures in a row, and the first tick of the next attempt.
#[derive(Default)]
pub(super) struct Backoff {
    pub failures: u32,
    pub until: u64,
    /// Whether the last stream has ended without an error.
    pub is_delivered: bool,
}

/// The observations of a node, in rounds of one election timeout.
#[derive(Default)]
pub(super) struct Priorities {
    /// The commit at the start of this round.
    pub commit: u64,
    /// Whether this node kept up in the last round.
    pub is_healthy: bool,
    /// The priorities that followers have reported in this round.
    pub reported: BTreeMap<RaftId, i64>,
    /// The rounds for which each of the preferred followers has been healthy.
    pub healthy_rounds: BTreeMap<RaftId, u64>,
    pub attempts: u32,
    /// The target of the last attempt, and the rounds for which it has led since.
    pub target: Option<RaftId>,
    pub led_rounds: u64,
}

/// The last response of a follower.
#[derive(Clone, Copy, Default)]
pub(super) struct Follower {
    /// The tick of its arrival.
    pub responded_at: u64,
    /// The last roll call that the follower has answered.
    pub roll_call: u64,
    /// The entries that its machine lacks; `None` if the machine has no state yet, or the disk hangs.
    pub lag: Option<u64>,
    /// The number of leaders on its host.
    pub host_leaders: u64,
}

/// The replication to a member. It outlasts a term, like the size of the window in raft-rs.
#[derive(Default)]
pub(super) struct Flow {
    /// The term of the last probe with entries, and the index before them.
    pub probe: Option<(u64, u64)>,
    /// The limit of unacknowledged messages, once a full queue has lowered it.
    pub window: Option<usize>,
}
