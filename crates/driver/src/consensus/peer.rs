//! One `RawNode`, with the checks that raft-rs leaves to its caller. `ready.rs` has the order of a Ready.
//!
//! Invariants:
//! 1. A node takes no part in elections for an election timeout after its start: it may have
//!    confirmed a lease that it no longer remembers. Without leases it may campaign on request,
//!    because no read depends on its confirmation. It votes in a transfer, before which the leader
//!    has ended its lease.
//! 2. A node does not campaign in a state in which raft-rs would panic or read its whole log.

mod changes;
mod commits;
mod compaction;
mod corruption;
mod flow;
mod followers;
mod options;
mod output;
mod priority;
mod reading;
mod ready;
mod stall;
mod state;
mod status;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use prost::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType, SnapshotMetadata};
use raft::{GetEntriesContext, RawNode, StateRole};
use raft_rocks::internal::EntryId;
use raft_rocks::internal::raft_logger;

pub use self::options::PeerOptions;
pub use self::output::{Committed, Consistency, PeerProgress, RaftStatus, SnapshotOutcome};
pub(crate) use self::output::{OnDurable, Output};
use self::state::{Compaction, Flow, Follower, Priorities};
use super::reads::Reads;
use crate::model::{
    CommandContext, Error, Load, LogStore, Membership, RaftId, RequestError, Result,
};

/// One node of one group. An error of its output stops the node.
pub struct Peer<S: LogStore> {
    raw: RawNode<S>,
    options: PeerOptions,
    membership: Membership,
    conf_state: ConfState,
    unpersisted: VecDeque<Unpersisted>,
    durable_term: u64,
    /// The commit in the last write.
    submitted_commit: u64,
    /// The highest commit that a message has carried, by receiver.
    shared_commits: HashMap<RaftId, u64>,
    compaction: Compaction,
    /// A random number per start. It separates reads from those of earlier starts, and seeds the election
    /// timeouts.
    incarnation: u64,
    reads: Reads,
    /// A received snapshot and its index, for the Ready with its metadata.
    staged: Option<(u64, S::Staged)>,
    /// The applied index of the machine.
    pub(crate) applied: u64,
    /// Since the start.
    pub(crate) ticks: u64,
    /// On a leader, the tick of the last message, by sender.
    heard: HashMap<RaftId, u64>,
    /// On a leader, the nodes that have responded.
    followers: HashMap<RaftId, Follower>,
    flows: HashMap<RaftId, Flow>,
    /// The number of the last roll call.
    roll_call: u64,
    /// The applied index at the last two heartbeat intervals, the earlier one first.
    applied_at_heartbeats: [u64; 2],
    /// The load of the host at the last tick.
    pub(crate) host: Load,
    /// The first tick at which another empty entry may test the disks.
    disk_test_at: u64,
    /// The last tick at which this node was not the leader.
    followed_at: u64,
    now: Duration,
    /// The last attempt to hand over because of a stalled disk.
    handover: Option<Handover>,
    priorities: Priorities,
    out: Output,
    has_more: bool,
    campaigns_after_replay: bool,
    /// The error that the next output is to return.
    failure: Option<Error>,
}

/// An attempt to hand over leadership because of a stalled disk.
#[derive(Clone, Copy, Debug)]
struct Handover {
    tick: u64,
    term: u64,
}

/// A submitted Ready.
struct Unpersisted {
    number: u64,
    /// When it was submitted.
    tick: u64,
    /// Of its entries.
    bytes: usize,
    /// The index of its last entry, or 0.
    last: u64,
    /// It is durable or needs no sync; earlier ones may not be.
    is_durable: bool,
    messages: Vec<Message>,
    /// The term of its hard state, or 0.
    term: u64,
    /// The metadata of its snapshot; index 0 without one.
    snapshot: SnapshotMetadata,
}

impl Unpersisted {
    /// Adds a message. It replaces an earlier heartbeat response to the same node, which asks again
    /// for what that has confirmed.
    fn add(&mut self, message: Message) {
        let is_response =
            |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
        if is_response(&message) {
            let to = message.to;
            self.messages
                .retain(|old| !is_response(old) || old.to != to);
        }
        self.messages.push(message);
    }
}

impl<S: LogStore> Peer<S> {
    /// Starts a node whose machine is at `applied`, with the membership of that index.
    pub(crate) fn new(
        (id, incarnation): (RaftId, u64),
        options: PeerOptions,
        store: S,
        (applied, membership): (u64, Membership),
    ) -> Result<Self> {
        let (config, logger) = (
            options.raft_config(id, applied),
            raft_logger(store.group_id()),
        );
        let initial = store.initial_state()?;
        let mut peer = Peer {
            raw: RawNode::new(&config, store, &logger)?,
            options,
            membership,
            conf_state: initial.conf_state,
            unpersisted: VecDeque::new(),
            durable_term: initial.hard_state.term,
            submitted_commit: initial.hard_state.commit,
            shared_commits: HashMap::new(),
            compaction: Compaction::default(),
            incarnation,
            reads: Reads::default(),
            staged: None,
            applied,
            ticks: 0,
            heard: HashMap::new(),
            followers: HashMap::new(),
            flows: HashMap::new(),
            roll_call: 0,
            applied_at_heartbeats: [applied; 2],
            host: Load::default(),
            disk_test_at: 0,
            followed_at: 0,
            now: Duration::ZERO,
            handover: None,
            priorities: Priorities::default(),
            out: Output::default(),
            has_more: true,
            campaigns_after_replay: false,
            failure: None,
        };
        peer.assign_commit_zones();
        Ok(peer)
    }

    /// Returns the node's id.
    pub fn id(&self) -> RaftId {
        self.raw.raft.id
    }

    /// Returns the log store.
    pub fn store(&self) -> &S {
        self.raw.store()
    }

    /// Returns whether this node believes it is the leader.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns the leader, if it is known.
    pub fn leader(&self) -> Option<RaftId> {
        let raft = &self.raw.raft;
        // A learner never campaigns, so raft would keep a leader that is gone.
        let is_gone = raft.state == StateRole::Follower && raft.pass_election_timeout();
        Some(raft.leader_id).filter(|id| *id != raft::INVALID_ID && !is_gone)
    }

    /// Returns the term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the bytes of submitted entries that are not durable.
    pub fn unpersisted_bytes(&self) -> usize {
        self.unpersisted.iter().map(|ready| ready.bytes).sum()
    }

    /// Returns the committed membership.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the committed configuration.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// Advances raft's clock by one tick. `now` never decreases and counts pauses of the process,
    /// as CLOCK_BOOTTIME does.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.count_tick(now);
        if !self.must_not_campaign() {
            self.raw.tick();
        } else if self.leader().is_some() {
            // It does not protect a lost leader for longer than usual. But a candidate has not asked
            // for votes yet, while its own one is not durable.
            self.raw.raft.election_elapsed += 1;
        }
        self.share_commit();
        self.ask_quorum();
        if self
            .ticks
            .is_multiple_of(self.options.heartbeat_ticks as u64)
        {
            let [_, last] = self.applied_at_heartbeats;
            self.applied_at_heartbeats = [last, self.applied];
            self.promote_learner();
            self.check_snapshots();
        }
        self.leave_stalled_disk();
        if self
            .ticks
            .is_multiple_of(self.options.election_ticks as u64)
        {
            self.leave_joint();
            let is_corrupt = self.store().is_corrupt();
            // The pauses after failed attempts leave rounds for the second remedy.
            if !self.prefer_priority(is_corrupt) {
                self.lead_despite_corruption(is_corrupt);
            }
        }
    }

    /// Returns whether the next inputs may cause reads from the disk: of committed entries, of a received snapshot,
    /// or of a follower's entries, which are read in place after a failure.
    pub(crate) fn may_read_disk(&self) -> bool {
        let mut first = self.raw.raft.raft_log.applied + 1;
        for (id, follower) in self.raw.raft.prs().iter().filter(|_| self.is_leader()) {
            let lags = follower.next_idx < first && follower.pending_snapshot == 0;
            if lags && self.is_recent_active(*id) {
                first = follower.next_idx;
            }
        }
        let has_snapshot = |ready: &Unpersisted| ready.snapshot.index != 0;
        let installs = self.staged.is_some() || self.unpersisted.iter().any(has_snapshot);
        installs || !self.store().is_cached_from(first)
    }

    /// Advances the time of a removed node, which neither campaigns nor leads. It still votes: the
    /// other one of two nodes may need its vote.
    pub(crate) fn tick_quietly(&mut self, now: Duration) {
        self.step_down();
        self.count_tick(now);
        // raft ignores candidates until its last leader has been silent for an election timeout.
        self.raw.raft.election_elapsed += 1;
    }

    fn count_tick(&mut self, now: Duration) {
        self.set_election_timeout();
        self.ticks += 1;
        self.now = now;
        if !self.is_leader() {
            self.followed_at = self.ticks;
            self.heard.clear();
            self.followers.clear();
        }
    }

    /// Replaces the random numbers of raft-rs, so that equal inputs have equal outputs.
    fn set_election_timeout(&mut self) {
        let seed = self.incarnation ^ self.id().rotate_left(32) ^ self.term();
        let ticks = self.options.election_ticks;
        let random = fastrand::Rng::with_seed(seed).usize(0..ticks);
        let raft = &mut self.raw.raft;
        raft.set_randomized_election_timeout(ticks + random);
    }

    /// Handles a message of another node, or ignores it.
    pub(crate) fn step(&mut self, mut message: Message) {
        self.priorities.receive(&mut message);
        if self.is_leader() {
            self.heard.insert(message.from, self.ticks);
            self.record_response(&message);
            self.resume_flow(&message);
        }
        self.check_acknowledged(&message);
        if !self.is_unwelcome(&message) && message.get_msg_type() != MessageType::MsgSnapshot {
            if self.is_leader() && message.get_msg_type() == MessageType::MsgReadIndex {
                self.reads.tag_question(&mut message);
            }
            // raft refuses stale messages and those of strangers.
            let _ = self.raw.step(message);
        }
    }

    /// Handles the leader's snapshot, whose data is complete and staged. Returns the data if raft refuses it.
    pub(crate) fn step_snapshot(&mut self, message: Message, data: S::Staged) -> Option<S::Staged> {
        if self.is_unwelcome(&message)
            || message.get_msg_type() != MessageType::MsgSnapshot
            // One at a time: the Ready with the other one is still to come.
            || self.raw.snap().is_some()
        {
            return Some(data);
        }
        self.staged = Some((message.get_snapshot().get_metadata().index, data));
        let _ = self.raw.step(message);
        Some(self.staged.take_if(|_| self.raw.snap().is_none())?.1)
    }

    /// Detects that the store is an older copy. A leader sends the commit in a heartbeat only up to
    /// the entries that this node has acknowledged in the same term.
    fn check_acknowledged(&mut self, message: &Message) {
        let (acknowledged, last) = (message.commit, self.raw.raft.raft_log.last_index());
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.to == self.id()
            && message.term >= self.term()
            && acknowledged > last
        {
            self.failure = Some(Error::AcknowledgedEntriesLost { acknowledged, last });
        }
    }

    fn is_unwelcome(&self, message: &Message) -> bool {
        let refused = match message.get_msg_type() {
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => false,
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.has_just_started(),
            MessageType::MsgTimeoutNow => self.must_not_campaign(),
            // The driver forwards these itself, to return their results.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => true,
            // raft-rs panics at these, and no driver sends them.
            MessageType::MsgReadIndex => message.get_entries().len() != 1 || message.term != 0,
            MessageType::MsgHeartbeat => message.commit > self.raw.raft.raft_log.last_index(),
            _ => false,
        };
        refused || message.to != self.id() || self.membership.is_retired(message.from)
    }

    fn has_just_started(&self) -> bool {
        self.ticks < self.options.election_ticks as u64
    }

    /// Returns whether a campaign would be in vain, because this node cannot vote for itself until
    /// its disk has caught up, or would break an assumption of raft-rs, which panics then.
    fn must_not_campaign(&self) -> bool {
        let (is_leader, is_sole_voter) = (self.is_leader(), self.is_sole_voter());
        let unsubmitted = &self.raw.raft.raft_log.unstable;
        let has_received = unsubmitted.snapshot.is_some() || !unsubmitted.entries.is_empty();
        if !is_leader && (has_received || self.is_replaying()) {
            // In a replay, raft-rs would read all entries at once, to look for configuration changes.
            return true;
        }
        let mut unpersisted = self.unpersisted.iter();
        unpersisted.any(|ready| {
            // raft-rs reads committed entries, but a pending snapshot has replaced them.
            ready.snapshot.index != 0
                // raft-rs expects a new leader's log to be durable, but a sole voter wins at once.
                || (!is_leader && (is_sole_voter || !ready.is_durable))
        })
    }

    /// Returns whether this node commits alone, also in a joint configuration.
    fn is_sole_voter(&self) -> bool {
        let outgoing = self.conf_state.get_voters_outgoing();
        self.conf_state.get_voters() == [self.id()]
            && outgoing.iter().all(|voter| *voter == self.id())
    }

    /// Proposes a command on the leader.
    pub(crate) fn propose(
        &mut self,
        command: Vec<u8>,
        mut context: CommandContext,
    ) -> Result<EntryId, RequestError> {
        context.empty = command.is_empty() && context == CommandContext::default();
        let proposed = self.raw.propose(context.encode_to_vec(), command);
        proposed.map_err(|_| RequestError::Dropped)?;
        Ok(self.last_entry())
    }

    fn last_entry(&self) -> EntryId {
        let (index, term) = (self.raw.raft.raft_log.last_index(), self.term());
        EntryId { index, term }
    }

    /// Starts an election, unless this node must not.
    pub(crate) fn campaign(&mut self) {
        self.campaigns_after_replay = self.is_replaying();
        // A node that may have promised a leader its lease does not break it.
        let promised =
            self.options.lease.is_some() && (self.leader().is_some() || self.has_just_started());
        // Without a configuration raft-rs wins the election, and panics.
        if self.raw.raft.promotable() && !self.must_not_campaign() && !promised {
            // Refused on the leader.
            let _ = self.raw.campaign();
        }
    }

    /// Transfers leadership to the voter `to`, if it catches up within an election timeout.
    pub(crate) fn transfer_leader(&mut self, to: RaftId) {
        if self.is_leader() {
            // The election ignores leases.
            self.reads.end_lease(self.raw.raft.term);
            self.raw.transfer_leader(to);
        }
    }

    /// Reports that messages to a node were lost.
    pub(crate) fn report_unreachable(&mut self, id: RaftId) {
        self.raw.report_unreachable(id);
    }

    /// Reports that the entries of an earlier read for a follower can be read
    /// ([`LogStore::set_async_fetch`]).
    pub(crate) fn on_fetched(&mut self, context: GetEntriesContext) {
        self.raw.on_entries_fetched(context);
    }
}

#[cfg(test)]
mod tests;
