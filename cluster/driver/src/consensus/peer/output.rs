//! The inputs and outputs of a peer.

use std::collections::BTreeMap;
use std::ops::Range;

use raft::StateRole;
use raft::eraftpb::{ConfState, Message};

use crate::model::{Membership, MembershipError, NodeId};

/// Called when a Ready is durable or has failed, on the thread that syncs the log store.
pub(crate) type OnDurable = Box<dyn FnOnce(raft_rocks::Result<()>) + Send>;

/// Returns the callback for the Ready with this number. The callback has to send the messages,
/// which acknowledge the entries, and to cause a call of
/// [`Peer::on_persisted`](super::Peer::on_persisted).
pub(crate) type Acknowledge<'a> = &'a dyn Fn(u64, Vec<Message>) -> OnDurable;

/// How recent the state of a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Consistency {
    /// The state of this node, which may be old.
    Stale,
    /// The state of this node if it is the leader; another node may have replaced it unnoticed.
    Leader,
    /// Linearizable as long as the nodes' clocks run at about the same rate. A leader with a valid
    /// [lease](crate::PeerOptions::lease) serves the read without asking a quorum. In all other
    /// cases this equals [`Consistency::Linearizable`].
    Lease,
    /// Linearizable: confirmed by a quorum. Works on every node that knows a leader.
    Linearizable,
}

/// The configuration and membership after a change, or the reason why nothing has changed.
pub type ChangeResult = Result<(ConfState, Membership), MembershipError>;

/// Committed entries for the state machine. They stay in the log until the applier reads them.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    /// The indexes of the entries.
    pub indexes: Range<u64>,
    /// The results of the configuration changes among them, by index.
    pub changes: BTreeMap<u64, ChangeResult>,
}

impl Committed {
    /// Adds the entries that follow.
    pub(crate) fn append(&mut self, next: Committed) {
        self.indexes.end = next.indexes.end;
        self.changes.extend(next.changes);
    }
}

/// The end of an attempt to make a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// The store has the snapshot, or a newer one.
    Stored,
    /// The machine's state has no index in the log now.
    Skipped,
    /// The machine or the disk failed.
    Failed,
}

/// Work for the caller of [`Peer::drain`](super::Peer::drain); `restore` comes before `committed`.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Messages to send, in order per receiver.
    pub messages: Vec<Message>,
    /// Snapshots to stream, each with a call of `Compaction::report_snapshot` at its end.
    pub snapshots: Vec<Message>,
    /// Whether to restore the machine from the stored snapshot.
    pub restore: bool,
    /// Entries to apply, in order.
    pub committed: Vec<Committed>,
    /// The size of the committed entries, which raft-rs has read to find the configuration changes.
    pub committed_bytes: usize,
    /// Rounds of reads that a quorum has confirmed, with the index that the machine must reach.
    pub confirmed: Vec<(u64, u64)>,
    /// The index before which to remove the entries of the log.
    pub compact: Option<u64>,
    /// The index of the stored snapshot, if it is to be deleted.
    pub discard: Option<u64>,
    /// Whether to make a snapshot, with a call of `Compaction::on_snapshot` at its end.
    pub snapshot_wanted: bool,
}

/// The state of a node's raft core.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct RaftStatus {
    /// The node's id.
    pub id: NodeId,
    /// The node's role.
    pub role: StateRole,
    /// The node's current term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest index that the state machine has applied.
    pub applied: u64,
    /// The first index of the log.
    pub first_index: u64,
    /// The last index of the log.
    pub last_index: u64,
    /// The index of the stored snapshot, or 0.
    pub snapshot_index: u64,
    /// Attempts in a row that failed to make a snapshot or to send it, for instance on a full disk.
    /// The pauses between them grow from 2 to 64 election timeouts.
    pub snapshot_failures: u32,
    /// Whether the store is corrupt, and the node has not replaced its snapshot since.
    pub(crate) is_snapshot_suspect: bool,
    /// Proposals in progress.
    pub proposals: usize,
    /// Reads in progress.
    pub reads: usize,
    /// Ticks for which the oldest write that is not durable has been waiting.
    pub stalled_ticks: u64,
    /// Whether this node's disk has been too full for commands for two election timeouts, although
    /// the node has compacted its log. It still votes, and the state ends as soon as there is
    /// space.
    pub storage_full: bool,
    /// Whether this node leads and has a membership change in progress. The change either waits for
    /// responses of the voters, or may be in the log without being applied.
    pub has_pending_change: bool,
    /// The configuration in force.
    pub conf_state: ConfState,
    /// The [zones](crate::PeerOptions::commit_zones) that apply while this node leads.
    pub commit_zones: BTreeMap<NodeId, u64>,
    /// The members.
    pub membership: Membership,
    /// On the leader, the replication progress of each node.
    pub progress: Vec<PeerProgress>,
}

/// The replication progress of a node, as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerProgress {
    /// The node's id.
    pub id: NodeId,
    /// The highest index that is durable on the node.
    pub matched: u64,
    /// Whether the node has responded within an election timeout.
    pub recent_active: bool,
    /// The index of the snapshot that it is receiving, or 0.
    pub pending_snapshot: u64,
}
