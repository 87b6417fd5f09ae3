//! One node of one group: raft-rs, the order of a Ready, and the requests in progress. No threads,
//! clock or sockets, so that a simulator can drive it.
//!
//! The caller runs [`Peer::drain`] after every input and carries out its [`Output`]: it sends the
//! messages, streams the snapshots, applies the committed entries, and reports back with
//! [`Peer::on_applied`] and [`Peer::on_restored`]. A [`PersistedHook`] tells it what is durable.
//!
//! Invariants:
//! 1. A message that promises durability leaves only when its Ready and all earlier ones are
//!    durable. raft-rs releases a leader's messages at once, because responses to a durable vote
//!    elected it; but a single voter elects itself without any. So no message leaves in a term
//!    that is not durable: after a crash that term could have another leader and other entries.
//! 2. The whole content of a Ready is submitted before raft continues. Only a commit without
//!    entries waits for the next write.
//! 3. Configuration changes reach raft in log order when they are committed. Their configuration
//!    and membership are output with the entries, so that the applier records those of its index.
//! 4. After a failed write no message leaves, and every call returns the error.
//! 5. Every request has exactly one result.
//! 6. A node takes no part in elections for an election timeout after its start: it may have
//!    confirmed a lease that it no longer remembers. Without leases it may campaign on request,
//!    because no read depends on its confirmation.
//! 7. No entry is durable before the commits that raft output earlier. In raft-rs a configuration
//!    counts once it is committed. Nodes that keep the entries of two changes but forget the commits
//!    would elect a leader with the old voters, without the entries committed by the new ones.

mod can_wait;
mod changes;
mod commits;
mod compaction;
mod damage;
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

pub use self::options::PeerOptions;
pub use self::output::{
    AppliedEntry, CanWait, ChangeResult, Committed, Consistency, FaultHook, Output, PeerProgress,
    PersistedHook, RaftStatus, SnapshotOutcome,
};
use self::state::{Compaction, Priorities};
use crate::consensus::proposals::Proposals;
use crate::consensus::reads::Reads;
use crate::model::destruction;
use crate::model::error::{Error, Result};
use crate::model::log_store::LogStore;
use crate::model::membership::{EXPIRING_SESSIONS, Membership, NodeInfo};
use crate::model::request::{Applied, Proposal, RequestError, RequestId};
use crate::model::sessions::CommandContext;

/// One node of one group. An error of any method stops the node.
pub struct Peer<S: LogStore> {
    raw: RawNode<S>,
    options: PeerOptions,
    membership: Membership,
    conf_state: ConfState,
    unpersisted: VecDeque<Unpersisted>,
    durable_term: u64,
    /// The commit of the last Ready; not stored yet if that had nothing to sync.
    ready_commit: u64,
    /// The highest commit that a message has carried, by receiver.
    shared_commits: HashMap<u64, u64>,
    compaction: Compaction,
    on_persisted: PersistedHook,
    proposals: Proposals,
    reads: Reads,
    /// A received snapshot and its index, for the Ready with its metadata.
    staged: Option<(u64, S::Staged)>,
    /// The applied index of the machine.
    applied: u64,
    /// Whether the machine has the data of an earlier replica, until its first snapshot.
    has_leftover_data: bool,
    ticks: u64,
    /// On a leader, the tick of the last message, by sender.
    heard: HashMap<u64, u64>,
    /// The same, of the last response.
    responded: HashMap<u64, u64>,
    /// The last tick at which this node was not the leader.
    followed_at: u64,
    now: Duration,
    /// The last attempt to hand over because of a stalled disk.
    handover: Option<Handover>,
    priorities: Priorities,
    out: Output,
    has_more: bool,
    campaigns_after_replay: bool,
    failed: bool,
    /// The last entry that a leader counts on this node, and that of the log, if it ends before.
    lost: Option<(u64, u64)>,
    /// The error at an entry that the group cannot do without.
    unreadable: Option<raft::Error>,
    fault_hook: Option<FaultHook>,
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
    bytes: u64,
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
        let is_response = |of: &Message| of.get_msg_type() == MessageType::MsgHeartbeatResponse;
        if is_response(&message) {
            let to = message.to;
            self.messages.retain(|of| !is_response(of) || of.to != to);
        }
        self.messages.push(message);
    }
}

impl<S: LogStore> Peer<S> {
    /// Starts a node whose machine is at `applied`, with the membership of that index.
    pub fn new(
        options: PeerOptions,
        store: S,
        applied: u64,
        membership: Membership,
        on_persisted: PersistedHook,
    ) -> Result<Self> {
        let config = options.raft_config(applied);
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let initial = store.initial_state()?;
        let mut peer = Peer {
            has_leftover_data: applied == 0 && destruction::has_machine_data(&store)?,
            raw: RawNode::new(&config, store, &logger)?,
            options,
            membership,
            conf_state: initial.conf_state,
            unpersisted: VecDeque::new(),
            durable_term: initial.hard_state.term,
            ready_commit: initial.hard_state.commit,
            shared_commits: HashMap::new(),
            compaction: Compaction::default(),
            on_persisted,
            proposals: Proposals::default(),
            reads: Reads::default(),
            staged: None,
            applied,
            ticks: 0,
            heard: HashMap::new(),
            responded: HashMap::new(),
            followed_at: 0,
            now: Duration::ZERO,
            handover: None,
            priorities: Priorities::default(),
            out: Output::default(),
            has_more: true,
            campaigns_after_replay: false,
            failed: false,
            lost: None,
            unreadable: None,
            fault_hook: None,
        };
        peer.check_level()?;
        peer.assign_commit_zones();
        Ok(peer)
    }

    /// Stops a downgraded node. It may find the level in force only when it reads its log again.
    fn check_level(&self) -> Result<()> {
        let (level, supported) = (self.membership.level, self.options.level);
        if level > supported {
            return Err(Error::UnsupportedLevel { level, supported });
        }
        Ok(())
    }

    /// Injects faults.
    #[cfg(feature = "core")]
    pub fn set_fault_hook(&mut self, hook: Option<FaultHook>) {
        self.fault_hook = hook;
    }

    /// Returns the log store.
    pub fn store(&self) -> &S {
        self.raw.store()
    }

    /// Returns whether this node believes it is the leader.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Returns the leader's id, 0 if unknown.
    pub fn leader(&self) -> u64 {
        let raft = &self.raw.raft;
        // A learner never campaigns, so raft would keep a leader that is gone.
        if raft.state == StateRole::Follower && raft.pass_election_timeout() {
            return 0;
        }
        raft.leader_id
    }

    /// Returns the term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the bytes of submitted entries that are not durable.
    pub fn unpersisted_bytes(&self) -> u64 {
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
    pub fn tick(&mut self, now: Duration) {
        self.tick_quietly(now);
        if let Some(seed) = self.options.election_seed {
            self.set_election_timeout(seed);
        }
        if !self.must_not_campaign() {
            self.raw.tick();
        } else if self.leader() != 0 {
            // It does not protect a lost leader for longer than usual. But a candidate has not asked
            // for votes yet, while its own one is not durable.
            self.raw.raft.election_elapsed += 1;
        }
        self.share_commit();
        let every = self.options.heartbeat_ticks as u64;
        if let Some(question) = self.reads.ask_again(self.ticks, every) {
            self.ask(question);
        }
        if self.ticks.is_multiple_of(every) {
            self.promote_learner();
            self.check_snapshots();
        }
        self.leave_stalled_disk();
        if self
            .ticks
            .is_multiple_of(self.options.election_ticks as u64)
        {
            let is_damaged = self.store().is_damaged();
            // The pauses after failed attempts leave rounds for the second remedy.
            if !self.prefer_priority(is_damaged) {
                self.lead_despite_damage(is_damaged);
            }
        }
    }

    /// Advances the time of a removed node, which neither campaigns nor leads. It still votes: the
    /// other one of two nodes may need its vote.
    pub fn tick_quietly(&mut self, now: Duration) {
        self.ticks += 1;
        self.now = now;
        if !self.is_leader() {
            self.followed_at = self.ticks;
            self.heard.clear();
            self.responded.clear();
        }
        if let Some(expired) = self.ticks.checked_sub(self.options.request_ticks)
            && expired > 0
        {
            let reads = self.reads.expire(expired);
            for id in self.proposals.expire(expired).into_iter().chain(reads) {
                self.finish(id, Err(RequestError::OutcomeUnknown));
            }
            self.begin_round();
        }
    }

    fn set_election_timeout(&mut self, seed: u64) {
        let seed = seed ^ self.options.id.rotate_left(32) ^ self.raw.raft.term;
        let ticks = self.options.election_ticks;
        let random = fastrand::Rng::with_seed(seed).usize(0..ticks);
        let raft = &mut self.raw.raft;
        raft.set_randomized_election_timeout(ticks + random);
    }

    /// Handles a message of another node, or ignores it.
    pub fn step(&mut self, mut message: Message) {
        self.priorities.receive(&mut message);
        if self.is_leader() {
            self.heard.insert(message.from, self.ticks);
            if matches!(
                message.get_msg_type(),
                MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
            ) {
                self.responded.insert(message.from, self.ticks);
            }
        }
        self.check_acknowledged(&message);
        if !self.is_unwelcome(&message) && message.get_msg_type() != MessageType::MsgSnapshot {
            // raft refuses stale messages and those of strangers.
            let _ = self.raw.step(message);
        }
    }

    /// Handles the leader's snapshot, whose data is complete and staged.
    pub fn step_snapshot(&mut self, message: Message, staged: S::Staged) {
        if self.is_unwelcome(&message)
            || message.get_msg_type() != MessageType::MsgSnapshot
            // One at a time: the Ready with the other one is still to come.
            || self.raw.snap().is_some()
        {
            return;
        }
        self.staged = Some((message.get_snapshot().get_metadata().index, staged));
        let _ = self.raw.step(message);
        if self.raw.snap().is_none() {
            // raft refused it.
            self.staged = None;
        }
    }

    /// Detects that the store is an older copy. A leader sends the commit in a heartbeat only up to
    /// the entries that this node has acknowledged in the same term.
    fn check_acknowledged(&mut self, message: &Message) {
        let (acknowledged, last) = (message.commit, self.raw.raft.raft_log.last_index());
        if message.get_msg_type() == MessageType::MsgHeartbeat
            && message.to == self.options.id
            && message.term >= self.term()
            && acknowledged > last
        {
            self.lost = Some((acknowledged, last));
        }
    }

    fn is_unwelcome(&self, message: &Message) -> bool {
        let refused = match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => self.has_just_started(),
            MessageType::MsgTimeoutNow => self.must_not_campaign(),
            // The driver forwards these itself, to return their results.
            MessageType::MsgPropose | MessageType::MsgTransferLeader => true,
            // raft-rs panics at these, and no driver sends them.
            MessageType::MsgReadIndex => message.get_entries().len() != 1 || message.term != 0,
            MessageType::MsgHeartbeat => message.commit > self.raw.raft.raft_log.last_index(),
            _ => false,
        };
        refused || message.to != self.options.id || self.membership.is_retired(message.from)
    }

    fn has_just_started(&self) -> bool {
        self.ticks < self.options.election_ticks as u64
    }

    /// Returns whether a campaign would be in vain, because this node cannot vote for itself until
    /// its disk has caught up, or would break an assumption of raft-rs, which panics then.
    fn must_not_campaign(&self) -> bool {
        let (is_leader, is_sole_voter) = (self.is_leader(), self.is_sole_voter());
        if !is_leader && self.is_replaying() {
            // raft-rs would read all these entries at once, to look for configuration changes.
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
        self.conf_state.get_voters() == [self.options.id]
            && outgoing.iter().all(|voter| *voter == self.options.id)
    }

    /// Proposes a command. The result is in [`Output::finished`].
    pub fn propose(&mut self, id: RequestId, mut proposal: Proposal) {
        let is_late = proposal.term != 0 && proposal.term != self.term();
        if !self.is_leader() || is_late {
            return self.finish(id, Err(self.not_leader()));
        }
        if let Some(session) = &mut proposal.session {
            // All members must decide alike, and earlier versions would apply the command.
            let can_expire = self.membership.level >= EXPIRING_SESSIONS;
            session.since = if can_expire { session.since.max(1) } else { 0 };
        }
        let context = CommandContext::of(&proposal);
        match self.raw.propose(context.encode_to_vec(), proposal.command) {
            Ok(()) => self.proposed(id),
            Err(_) => self.finish(id, Err(RequestError::Dropped)),
        }
    }

    fn proposed(&mut self, id: RequestId) {
        let raft = &self.raw.raft;
        let (index, term) = (raft.raft_log.last_index(), raft.term);
        self.proposals.insert(id, index, term, self.ticks);
    }

    /// Starts an election, unless this node must not.
    pub fn campaign(&mut self) {
        self.campaigns_after_replay = self.is_replaying();
        // A node that may have promised a leader its lease does not break it.
        let promised =
            self.options.lease.is_some() && (self.leader() != 0 || self.has_just_started());
        // Without a configuration raft-rs wins the election, and panics.
        if self.raw.raft.promotable() && !self.must_not_campaign() && !promised {
            // Refused on the leader.
            let _ = self.raw.campaign();
        }
    }

    /// Transfers leadership to the voter `to`, if it catches up within an election timeout.
    pub fn transfer_leader(&mut self, to: u64) {
        if self.is_leader() {
            // The election ignores leases.
            self.reads.end_lease(self.raw.raft.term);
            self.raw.transfer_leader(to);
        }
    }

    /// Reports that messages to a node were lost.
    pub fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Reports that the Ready with this number is durable.
    pub fn on_persisted(&mut self, number: u64, result: raft_rocks::Result<()>) -> Result<()> {
        if let Err(e) = result {
            self.failed = true;
            return Err(Error::Store(e));
        }
        let mut unpersisted = self.unpersisted.iter_mut();
        if let Some(ready) = unpersisted.find(|ready| ready.number == number) {
            ready.is_durable = true;
        }
        Ok(())
    }

    /// Reports that the entries of an earlier read for a follower can be read
    /// ([`LogStore::set_async_fetch`]).
    pub fn on_fetched(&mut self, context: GetEntriesContext) {
        self.raw.on_entries_fetched(context);
    }

    /// Reports that the machine has applied these entries.
    pub fn on_applied(&mut self, applied: Vec<AppliedEntry>) {
        for entry in applied {
            let index = entry.index;
            self.applied = self.applied.max(index);
            for (at, id) in self.proposals.settle(index) {
                let result = if at == index {
                    entry.result.clone()
                } else {
                    Err(RequestError::OutcomeUnknown)
                };
                self.finish(id, result.map(|output| Applied { index, output }));
            }
        }
        self.serve_reads();
    }

    /// Reports that the machine was restored from the snapshot at `index`.
    pub fn on_restored(&mut self, index: u64) {
        self.has_leftover_data = false;
        self.applied = self.applied.max(index);
        for (_, id) in self.proposals.settle(index) {
            self.finish(id, Err(RequestError::OutcomeUnknown));
        }
        self.serve_reads();
    }

    fn finish(&mut self, id: RequestId, result: Result<Applied, RequestError>) {
        self.out.finished.push((id, result));
    }

    /// Names the leader by its id alone, because only the caller knows its latest address.
    fn not_leader(&self) -> RequestError {
        let leader = NodeInfo {
            id: self.leader(),
            ..NodeInfo::default()
        };
        let leader = (leader.id != 0).then(|| Box::new(leader));
        RequestError::NotLeader { leader }
    }

    /// Ends all requests with an unknown outcome, because the node stops.
    pub fn abandon(&mut self) -> Vec<(RequestId, Result<Applied, RequestError>)> {
        let reads = self.reads.take_all();
        for id in self.proposals.expire(u64::MAX).into_iter().chain(reads) {
            self.finish(id, Err(RequestError::OutcomeUnknown));
        }
        std::mem::take(&mut self.out.finished)
    }

    /// Returns the work since the last call.
    pub fn drain(&mut self) -> Result<Output> {
        if let Some((acknowledged, last)) = self.lost {
            self.failed = true;
            return Err(Error::AcknowledgedEntriesLost { acknowledged, last });
        }
        let drained = match self.unreadable.take() {
            Some(error) => Err(error.into()),
            None => self.handle_readies(),
        };
        self.failed |= drained.is_err();
        drained?;
        self.plan_compaction();
        Ok(std::mem::take(&mut self.out))
    }
}

#[cfg(test)]
mod tests;
