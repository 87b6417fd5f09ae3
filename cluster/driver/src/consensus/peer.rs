//! One `RawNode`, with the checks that raft-rs leaves to its caller. `ready.rs` has the order of a
//! Ready.
//!
//! Invariants:
//! 1. A node takes no part in elections for an election timeout after its start: it may have
//!    confirmed a lease that it no longer remembers. Without leases it may campaign on request,
//!    because no read depends on its confirmation. It votes in a transfer, before which the leader
//!    has ended its lease.
//! 2. A node does not campaign in a state in which raft-rs would panic or read its whole log.

mod compaction;
mod core;
mod followers;
mod members;
mod options;
mod output;
mod persistence;
mod priority;
mod reads;
mod ready;
mod replication;
mod space;
mod stall;
mod status;

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_rocks::internal::{EntryId, proves_lost_entries};

use self::compaction::Compaction;
pub(crate) use self::core::Core;
use self::followers::Followers;
use self::members::Members;
pub use self::options::PeerOptions;
pub use self::output::{Committed, Consistency, PeerProgress, RaftStatus, SnapshotOutcome};
pub(crate) use self::output::{OnDurable, Output};
use self::persistence::Persistence;
use self::priority::{Condition, Priorities};
use self::reads::Reads;
use self::replication::Replication;
use self::space::Space;
use self::stall::Stall;
use crate::model::{
    Error, LogStore, MemberChange, Membership, NodeReport, RaftId, RequestError, Result, Roles,
};

/// One node of one group. An error of its output stops the node.
///
/// Each part owns its state, and uses only the parts before it. The peer itself passes ticks,
/// messages and Readies to them.
pub struct Peer<S: LogStore> {
    /// The `RawNode` and its store.
    pub core: Core<S>,
    pub(crate) persistence: Persistence,
    pub(crate) followers: Followers,
    pub(crate) space: Space,
    pub(crate) replication: Replication,
    /// The rounds that confirm reads, and the lease.
    pub reads: Reads,
    /// The committed members.
    pub members: Members,
    pub(crate) compaction: Compaction,
    stall: Stall,
    priorities: Priorities,
    /// A received snapshot and its index, for the Ready with its metadata.
    staged: Option<(u64, S::Staged)>,
    /// Whether raft-rs may have a Ready that the last drain has not handled.
    has_more: bool,
    /// Whether a requested campaign waits for the end of the replay.
    campaigns_after_replay: bool,
}

impl<S: LogStore> Peer<S> {
    /// Starts a node whose machine is at `applied`, with the membership of that index.
    pub(crate) fn new(
        id: RaftId,
        incarnation: u64,
        options: PeerOptions,
        store: S,
        applied: u64,
        membership: Membership,
    ) -> Result<Self> {
        let initial = store.initial_state()?;
        let mut core = Core::new(id, incarnation, options, store, applied)?;
        Ok(Peer {
            members: Members::new(&mut core, initial.conf_state, membership),
            core,
            persistence: Persistence::new(&initial.hard_state),
            followers: Followers::new(applied),
            space: Space::default(),
            replication: Replication::default(),
            reads: Reads::default(),
            compaction: Compaction::new(applied),
            stall: Stall::default(),
            priorities: Priorities::default(),
            staged: None,
            has_more: true,
            campaigns_after_replay: false,
        })
    }

    /// Advances raft's clock by one tick. `now` never decreases and counts pauses of the process,
    /// as CLOCK_BOOTTIME does.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.count_tick(now);
        if !self.must_not_campaign() {
            self.core.raw.tick();
        } else if self.core.leader().is_some() {
            // raft-rs refuses votes until the leader has been silent for an election timeout, so
            // that time must pass. The timeout of a candidate begins only when its own vote is
            // durable.
            self.core.raw.raft.election_elapsed += 1;
        }

        let ticks = self.core.ticks();
        let core = &mut self.core;
        self.replication.share_commit(core);
        self.reads.ask_quorum(core);

        if ticks.is_multiple_of(core.options.heartbeat_ticks as u64) {
            self.followers.record_applied(core.applied);
            self.members.promote_learner(core, &self.followers);
            self.compaction.check_snapshots(core);
        }

        if self.persistence.is_host_stalled(core)
            && let Some(to) = self.successor()
            && self
                .stall
                .try_begin_handover(&mut self.core, &self.persistence, to)
        {
            self.transfer_leader(to);
        }

        if ticks.is_multiple_of(self.core.election_ticks()) {
            self.members.leave_joint(&mut self.core, &self.followers);
            self.end_round(self.core.store().is_corrupt());
        }
    }

    /// Records whether this node's disk is full. Runs before each tick.
    pub(crate) fn record_space(&mut self, is_full: bool) {
        let lacks_snapshot_space = self.compaction.lacks_space(&self.core);
        let lacks_majority = self.followers.lack_space(&self.core, lacks_snapshot_space);
        self.space.tick(&self.core, is_full, lacks_majority);
    }

    /// Hands over to a better leader, or works around corruption. Runs once in an election timeout.
    fn end_round(&mut self, is_corrupt: bool) {
        let core = &mut self.core;
        let followers = &self.followers;
        self.compaction.renew_snapshot(core, is_corrupt);

        let condition = Condition {
            is_corrupt,
            is_disk_full: self.space.stays_full(core),
            has_stalled: self.stall.has_left_stalled_disk(core)
                || self.persistence.is_host_stalled(core),
            is_serving_snapshot: self.compaction.is_serving_snapshot(core, followers),
        };
        match self
            .priorities
            .end_round(core, followers, &self.members, condition)
        {
            Some(to) => self.transfer_leader(to),
            // This is also reached during the pause after a failed handover.
            None => self
                .compaction
                .lead_despite_corruption(core, followers, is_corrupt),
        }
    }

    /// Returns the state that this node reports to its leader.
    pub(crate) fn report(&self) -> NodeReport {
        let core = &self.core;
        let is_restoring = core.applied + 1 < core.first_index();
        NodeReport {
            applied: if is_restoring { 0 } else { core.applied },
            replicated: self.followers.replicated(core),
            host_leaders: core.host.leaders,
            is_disk_full: self.space.is_full(),
            is_disk_stalled: self.persistence.is_host_stalled(core),
        }
    }

    /// Returns the voter to which this node would hand over, if it leads.
    pub(crate) fn successor(&self) -> Option<RaftId> {
        let voters = self.members.conf_state().get_voters();
        self.followers.successor(&self.core, voters)
    }

    /// Returns whether the next inputs may cause reads from the disk: of committed entries, of a
    /// received snapshot, or of a follower's entries, which are read in place after a failure.
    pub(crate) fn may_read_disk(&self) -> bool {
        let raft = &self.core.raw.raft;
        let mut first_needed = raft.raft_log.applied + 1;
        if self.core.is_leader() {
            for (id, follower) in raft.prs().iter() {
                let lags = follower.next_idx < first_needed && follower.pending_snapshot == 0;
                if lags && self.followers.is_recent_active(&self.core, *id) {
                    first_needed = follower.next_idx;
                }
            }
        }

        let installs_snapshot = self.staged.is_some() || self.persistence.has_snapshot();
        installs_snapshot || !self.core.store().is_cached_from(first_needed)
    }

    /// Advances the time of a node that neither campaigns nor leads. It still votes: after its
    /// removal, the other one of two nodes may need its vote.
    pub(crate) fn tick_quietly(&mut self, now: Duration) {
        self.core.step_down();
        self.count_tick(now);
        // raft ignores candidates until its last leader has been silent for an election timeout.
        self.core.raw.raft.election_elapsed += 1;
    }

    fn count_tick(&mut self, now: Duration) {
        self.core.count_tick();
        self.reads.set_time(now);
        self.followers.tick(&self.core);

        if self.space.is_full() {
            let spares_followers = self.space.spares_followers(&self.core);
            self.compaction.make_space(&self.core, spares_followers);
            self.compaction
                .discard_spare_snapshot(&mut self.core, &self.followers);
        }
    }

    /// Handles a message of another node, or ignores it.
    pub(crate) fn step(&mut self, mut message: Message) {
        self.priorities.receive(&mut message);
        if self.core.is_leader() {
            self.followers.record(&self.core, &message);
            self.replication.resume_flow(&mut self.core, &message);
        }

        self.check_acknowledged(&message);
        let kind = message.get_msg_type();
        // A snapshot comes with its data, through `step_snapshot`.
        if self.must_ignore(&message) || kind == MessageType::MsgSnapshot {
            return;
        }

        if self.core.is_leader() && kind == MessageType::MsgReadIndex {
            self.reads.tag_request(&mut message);
        }
        if kind == MessageType::MsgHeartbeatResponse && self.followers.is_disk_full(message.from) {
            self.replication
                .step_without_resending(&mut self.core, message);
        } else {
            // raft-rs refuses stale messages and those of unknown nodes.
            let _ = self.core.raw.step(message);
        }
    }

    /// Handles the leader's snapshot, whose data is complete and staged. Returns the data if raft
    /// refuses it.
    pub(crate) fn step_snapshot(&mut self, message: Message, data: S::Staged) -> Option<S::Staged> {
        if self.must_ignore(&message)
            || message.get_msg_type() != MessageType::MsgSnapshot
            // An earlier snapshot still waits for its Ready.
            || self.core.raw.snap().is_some()
        {
            return Some(data);
        }

        self.staged = Some((message.get_snapshot().get_metadata().index, data));
        let _ = self.core.raw.step(message);
        let is_accepted = self.core.raw.snap().is_some();
        if is_accepted {
            return None;
        }
        self.staged.take().map(|(_, data)| data)
    }

    /// Fails the node if a message proves that it has lost acknowledged entries, as an older copy
    /// of its store has.
    fn check_acknowledged(&mut self, message: &Message) {
        let raft = &self.core.raw.raft;
        if proves_lost_entries(raft, message) {
            let acknowledged = message.commit;
            let last = raft.raft_log.last_index();
            self.core.failure = Some(Error::AcknowledgedEntriesLost { acknowledged, last });
        }
    }

    /// Returns whether a received message must not reach raft-rs.
    fn must_ignore(&self, message: &Message) -> bool {
        let refused = match message.get_msg_type() {
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => false,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.has_just_started(),
            MessageType::MsgTimeoutNow => self.must_not_campaign(),
            // The driver forwards these itself, to return their results.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => true,
            // raft-rs panics at these, and no driver sends them.
            MessageType::MsgReadIndex => message.get_entries().len() != 1 || message.term != 0,
            MessageType::MsgHeartbeat => message.commit > self.core.raw.raft.raft_log.last_index(),
            _ => false,
        };
        refused
            || message.to != self.core.id()
            || self.members.membership().is_retired(message.from)
    }

    fn has_just_started(&self) -> bool {
        self.core.ticks() < self.core.election_ticks()
    }

    /// Returns whether a campaign would be in vain, because this node cannot vote for itself until
    /// its disk has caught up, or would break an assumption of raft-rs, which panics then.
    fn must_not_campaign(&self) -> bool {
        let is_leader = self.core.is_leader();
        let persistence = &self.persistence;
        let unsubmitted = &self.core.raw.raft.raft_log.unstable;
        let has_received = unsubmitted.snapshot.is_some() || !unsubmitted.entries.is_empty();
        if !is_leader && (has_received || self.is_replaying()) {
            // In a replay, raft-rs would read all entries at once, to look for configuration
            // changes.
            return true;
        }

        // raft-rs expects a new leader's log to be durable, but a sole voter wins at once.
        let wins_too_early = self.members.is_sole_voter(self.core.id()) && !persistence.is_empty();
        // raft-rs reads committed entries, but a pending snapshot has replaced them.
        persistence.has_snapshot() || (!is_leader && (wins_too_early || persistence.is_writing()))
    }

    /// Starts an election, unless this node must not.
    pub(crate) fn campaign(&mut self) {
        self.campaigns_after_replay = self.is_replaying();

        // A node that may have promised a leader its lease does not break it.
        let promised = self.core.options.lease.is_some()
            && (self.core.leader().is_some() || self.has_just_started());
        // Without a configuration raft-rs wins the election, and panics.
        if self.core.raw.raft.promotable() && !self.must_not_campaign() && !promised {
            // A leader ignores this call.
            let _ = self.core.raw.campaign();
        }
    }

    /// Proposes a change of the members on the leader. [`Members::propose_change`] has the rules.
    pub(crate) fn propose_change(
        &mut self,
        changes: Vec<MemberChange>,
        seen: Option<Roles>,
        roll_call: Option<u64>,
    ) -> Result<EntryId, RequestError> {
        self.members
            .propose_change(&mut self.core, &self.followers, changes, seen, roll_call)
    }

    /// Transfers leadership to the voter `to`, if it catches up within an election timeout.
    pub(crate) fn transfer_leader(&mut self, to: RaftId) {
        if self.core.is_leader() {
            // The election ignores leases.
            self.reads.end_lease(self.core.raw.raft.term);
            self.core.raw.transfer_leader(to);
        }
    }
}

#[cfg(test)]
mod tests;
