//! One member of one group, without threads, clock or sockets. A host runs it, and so does the simulator.
//!
//! The caller passes any number of [`Input`]s, calls [`Replica::drain`], and carries out its [`Action`]s
//! in order. It drains again when [`Replica::has_more`], and at
//! [`Replica::deadline`]. After an error it calls [`Replica::stop`], and nothing else.
//!
//! Invariants:
//! 1. Every request has exactly one response, from the one table in `requests.rs`.
//! 2. Every [`Action::SendSnapshot`] and [`Action::MakeSnapshot`] is reported back once.
//! 3. Entries are submitted only while the host's limit has room. Heartbeats, votes, changes of the members and
//!    empty entries do not wait.
//! 4. A response follows the entries that were committed before it on their way to the machine.

mod forwarding;
mod listed;
mod messages;
mod moving;
mod packets;
mod proposing;
mod requests;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raft::SnapshotStatus;
use raft::eraftpb::{ConfState, Message};

pub use self::messages::{
    Action, Input, Leadership, MemoryLimits, NodeStatus, PersistedHook, Refusal, ReplicaConfig,
};
use self::requests::{Caller, Requests, Wait};
use crate::apply::{Applier, Comparison};
use crate::consensus::peer::{self, Committed, OnDurable, Peer};
use crate::model::{
    Error, GroupLoad, Load, LogStore, NodeId, NodeInfo, Preprocessor, RaftId, RequestKey,
    Reservation, Result, Share, StateMachine, contains, has_machine_data,
};
use crate::options::NodeOptions;
use crate::protocol::{AddressBook, Body, Inquiry, ReceivedRequests, Rejection};

/// How long a commit waits for entries that carry it to the followers.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// How long a follower collects committed entries for which no request waits: each batch costs a write.
const APPLY_DELAY: Duration = Duration::from_millis(5);

/// One member of one group. `R` identifies the caller of a request.
pub struct Replica<S: LogStore, R> {
    peer: Peer<S>,
    options: NodeOptions,
    book: AddressBook,
    preprocessor: Option<Preprocessor>,
    on_persisted: PersistedHook,
    requests: Requests<R>,
    /// The key of the last request that this start has forwarded.
    forwarded: RequestKey,
    received: ReceivedRequests,
    /// Nodes that could not be reached and have not sent a packet since.
    unreachable: HashSet<RaftId>,
    /// The highest term of an applied entry.
    applied_term: u64,
    memory: MemoryLimits,
    /// This group's share of [`MemoryLimits::requests`].
    request_share: Share,
    /// The entries that raft has accepted and that are not durable.
    unpersisted: Reservation,
    load: GroupLoad,
    /// Appends that wait for the disk.
    held: VecDeque<(Message, Reservation)>,
    /// Committed entries that are collected, and when they are due.
    collected: Option<(Committed, Duration)>,
    /// A commit that a follower lacks, and when to send it separately.
    unshared: Option<(u64, Duration)>,
    comparison: Comparison,
    /// The questions to the listed hosts, until most of them have confirmed this node.
    inquiry: Inquiry,
    leadership: Leadership,
    /// Whether the machine has the data of an earlier replica, until its first snapshot.
    has_leftover_data: bool,
    /// Set on a removed node: it neither campaigns nor leads.
    is_quiet: bool,
    /// Whether the node had no vote in its last configuration as a member, or has had none yet.
    is_learner: bool,
    /// The cause of a shutdown, and the tick at which it ends even with requests in progress.
    stopping: Option<(Error, u64)>,
    /// Whether the applier's report has left work for the next drain.
    is_due: bool,
    /// Whether the shutdown is complete.
    has_ended: bool,
    /// Logged refusals of packets, by sender.
    refusals: HashSet<(NodeId, Rejection)>,
    packets_refused: u64,
    messages_dropped: u64,
    actions: Vec<Action<R>>,
    /// They follow the other actions.
    responses: Vec<Action<R>>,
}

impl<S: LogStore, R> Replica<S, R> {
    /// Starts the replica of an applier whose machine has the state in the store.
    pub fn new(config: ReplicaConfig, applier: &mut Applier<S, impl StateMachine>) -> Result<Self> {
        let (options, identity, memory) = (config.options, config.identity, config.memory);
        let mut forwarded = RequestKey::default();
        forwarded.incarnation = config.incarnation;
        let (checkpoint, store) = (applier.configure(&options), applier.store().clone());
        let has_leftover_data = applier.applied() == 0 && has_machine_data(&store)?;
        let state = (applier.applied(), applier.membership().clone());
        let start = (identity.node_id.0, config.incarnation);
        let mut peer = Peer::new(start, options.peer.clone(), store, state)?;
        peer.compaction.on_checkpoint(checkpoint);
        let mut replica = Replica {
            is_learner: identity.removed_as_learner
                || peer.members.conf_state().get_voters().is_empty(),
            peer,
            is_quiet: identity.removed,
            book: AddressBook::new(config.group, config.address, options.level, identity),
            preprocessor: applier.machine().preprocessor(),
            on_persisted: config.on_persisted,
            requests: Requests::new(),
            forwarded,
            received: ReceivedRequests::default(),
            unreachable: HashSet::new(),
            applied_term: 0,
            request_share: Share::new(&memory.requests, memory.group_request_bytes),
            unpersisted: memory.unpersisted.reserve(0),
            load: GroupLoad::new(memory.load.clone()),
            memory,
            held: VecDeque::new(),
            collected: None,
            unshared: None,
            comparison: Comparison::new(&options.application_version),
            inquiry: Inquiry::default(),
            options,
            leadership: Leadership::default(),
            has_leftover_data,
            stopping: None,
            is_due: false,
            has_ended: false,
            refusals: HashSet::new(),
            packets_refused: 0,
            messages_dropped: 0,
            actions: Vec::new(),
            responses: Vec::new(),
        };
        replica.follow_role(&replica.peer.members.conf_state().clone());
        replica.follow_membership()?;
        Ok(replica)
    }

    /// Returns the raft core.
    pub fn peer(&self) -> &Peer<S> {
        &self.peer
    }

    /// Handles an input. `now` never decreases and counts pauses of the process, as CLOCK_BOOTTIME does.
    pub fn handle(&mut self, input: Input<R>, now: Duration) {
        match input {
            Input::Tick => self.tick(now),
            Input::Packet(packet) => self.receive(packet, now),
            Input::Request(request, caller) => self.admit(request, Caller::Local(caller)),
            Input::Read(consistency, caller) => self.read(consistency, caller, now),
            Input::Persisted(number, result) => self.peer.on_persisted(number, result),
            Input::Fetched(context) => self.peer.core.on_fetched(context),
            Input::Refused(refusal) => self.on_refused(refusal),
            Input::Unreachable(address, number) => self.on_unreachable(&address, number),
            Input::SnapshotMade(outcome) => {
                self.peer.compaction.on_snapshot(&self.peer.core, outcome)
            }
            Input::SnapshotSent(to, status) => {
                self.peer
                    .compaction
                    .report_snapshot(&mut self.peer.core, to, status)
            }
            Input::MakeSnapshot => self.peer.compaction.request_snapshot(),
            Input::Campaign => self.peer.campaign(),
            Input::CommitZones(zones) => self.peer.core.set_commit_zones(zones),
            Input::Shutdown => self.begin_shutdown(Error::ShutDown),
        }
    }

    /// Handles the leader's snapshot, whose data is complete and staged. Returns the data if raft refuses it.
    pub fn on_snapshot_received(&mut self, message: Message, data: S::Staged) -> Option<S::Staged> {
        self.peer.step_snapshot(message, data)
    }

    /// Returns the work since the last call. After a shutdown it fails with its cause.
    pub fn drain(&mut self, now: Duration) -> Result<Vec<Action<R>>> {
        if let Some((cause, _)) = self.stopping.take_if(|_| self.has_ended) {
            return Err(cause);
        }
        self.release_held();
        self.release_changes();
        if self.unshared.take_if(|(_, at)| *at <= now).is_some() {
            self.peer.replication.share_commit(&mut self.peer.core);
        }
        let output = self.drain_peer()?;
        self.unpersisted.resize(self.peer.persistence.bytes());
        // Before other nodes can report the change.
        self.follow_leader();
        self.carry_out(output, now)?;
        let (commit, shared) = (
            self.peer.core.commit(),
            self.peer.replication.shared_commit(&self.peer.core),
        );
        if self.unshared.is_none_or(|(commit, _)| commit <= shared) {
            self.unshared = (commit > shared).then(|| (commit, now + COMMIT_DELAY));
        }
        // The last responses and messages leave first.
        self.is_due = self.is_shut_down();
        self.has_ended = self.is_due;
        Ok(self.take_actions())
    }

    fn drain_peer(&mut self) -> Result<peer::Output> {
        let acknowledge = |number, messages| -> OnDurable {
            let envelopes = self.book.envelopes(messages).collect();
            let on_persisted = Arc::clone(&self.on_persisted);
            Box::new(move |result| on_persisted(number, result.map(|()| envelopes)))
        };
        let output = self.peer.drain(&acknowledge);
        if let Err(Error::AcknowledgedEntriesLost { acknowledged, .. }) = output {
            // The store is not opened again, whatever happens next.
            self.book.identity.lost = Some(acknowledged);
            self.save_identity();
        }
        output
    }

    fn carry_out(&mut self, output: peer::Output, now: Duration) -> Result<()> {
        let envelopes = self.book.envelopes(output.messages);
        self.actions.extend(envelopes.map(Action::Send));
        for message in output.snapshots {
            let Some(to) = self.book.node(message.to) else {
                self.peer.compaction.report_snapshot(
                    &mut self.peer.core,
                    message.to,
                    SnapshotStatus::Failure,
                );
                continue;
            };
            let envelope = self.book.envelope(to, Body::Raft(Vec::new()));
            self.actions
                .push(Action::SendSnapshot(Box::new(message), envelope));
        }
        if output.restore || output.committed.iter().any(|part| !part.changes.is_empty()) {
            // A promotion and the removal can be committed together.
            let changes = output
                .committed
                .iter()
                .flat_map(|part| part.changes.values());
            self.is_learner &= !output.restore;
            changes
                .flatten()
                .for_each(|(conf_state, _)| self.follow_role(conf_state));
            self.follow_role(&self.peer.members.conf_state().clone());
            self.follow_membership()?;
        }
        for (round, index) in output.confirmed {
            self.confirm_reads(round, index);
        }
        if output.restore {
            self.apply_collected();
            self.actions.push(Action::Restore);
        }
        for part in output.committed {
            match &mut self.collected {
                Some((earlier, _)) => earlier.append(part),
                None => self.collected = Some((part, now + APPLY_DELAY)),
            }
        }
        let is_awaited = self.peer.core.is_leader()
            || !self.responses.is_empty()
            || self.requests.has(Wait::ENTRIES)
            || self.requests.has(Wait::MACHINE);
        if is_awaited
            || output.snapshot_wanted
            || self.collected.as_ref().is_some_and(|(.., due)| *due <= now)
        {
            self.apply_collected();
        }
        self.actions.extend(output.compact.map(Action::Compact));
        self.actions
            .extend(output.snapshot_wanted.then_some(Action::MakeSnapshot));
        Ok(())
    }

    fn apply_collected(&mut self) {
        let collected = self.collected.take().map(|(committed, ..)| committed);
        self.actions.extend(collected.map(Action::Apply));
    }

    /// Returns whether [`drain`](Self::drain) has work without another input.
    pub fn has_more(&self) -> bool {
        self.is_due
            || (!self.peer.core.is_leader() && self.requests.has(Wait::DISK))
            || self.peer.has_more()
            || (self.is_holding() && self.memory.unpersisted.has_room())
    }

    /// Returns whether inputs wait for capacity in [`MemoryLimits::unpersisted`], which other groups may free.
    pub fn is_holding(&self) -> bool {
        !self.held.is_empty() || self.requests.has(Wait::DISK)
    }

    /// Returns when [`drain`](Self::drain) has work that waits for more of its kind.
    pub fn deadline(&self) -> Option<Duration> {
        let collected = self.collected.as_ref().map(|(.., due)| *due);
        self.unshared
            .map(|(_, due)| due)
            .into_iter()
            .chain(collected)
            .min()
    }

    fn tick(&mut self, now: Duration) {
        self.peer.core.host = self.load.update(Load {
            stalled_ticks: self.peer.persistence.stalled_ticks(&self.peer.core),
            leaders: u64::from(self.peer.core.is_leader()),
        });
        if self.is_quiet {
            self.peer.tick_quietly(now);
        } else {
            self.peer.tick(now);
        }
        self.ask_listed();
        self.follow_addresses();
        self.stop_removed_learner();
        self.expire(self.peer.core.ticks());
        if self.options.level > self.peer.members.membership().level {
            self.peer
                .members
                .raise_level(&mut self.peer.core, self.book.common_level());
        }
    }

    fn follow_leader(&mut self) {
        let (term, leader) = (self.peer.core.term(), self.peer.core.leader());
        if self.leadership
            != (Leadership {
                term,
                leader: leader.map(NodeId),
            })
        {
            self.leadership = Leadership {
                term,
                leader: leader.map(NodeId),
            };
            self.actions.push(Action::Leadership(self.leadership));
        }
        self.finish_transfers();
    }

    /// Adopts the committed membership. A downgraded node may find the level in force only when it reads
    /// its log again.
    fn follow_membership(&mut self) -> Result<()> {
        let membership = self.peer.members.membership();
        let (level, supported) = (membership.level, self.options.level);
        if level > supported {
            return Err(Error::UnsupportedLevel { level, supported });
        }
        self.book.set_membership(membership.clone());
        self.received.retain(|id| self.book.member(id).is_some());
        self.unreachable.retain(|id| self.book.node(*id).is_some());
        self.actions.push(Action::Membership(membership.clone()));
        if membership.is_retired(self.peer.core.id()) {
            self.mark_removed(membership.successor(self.peer.core.id()).cloned());
        }
        Ok(())
    }

    fn follow_role(&mut self, conf_state: &ConfState) {
        if contains(conf_state, self.peer.core.id()) {
            self.is_learner = conf_state.get_learners().contains(&self.peer.core.id());
        }
    }

    /// Stops a removed learner, once its log can reveal no promotion. A voter continues: members that have lost the
    /// commit of its removal may need its vote.
    fn stop_removed_learner(&mut self) {
        let identity = &mut self.book.identity;
        if identity.removed && self.is_learner && self.peer.core.applied >= self.peer.core.commit()
        {
            if !std::mem::replace(&mut identity.removed_as_learner, true) {
                self.save_identity();
            }
            self.begin_shutdown(Error::Removed);
        }
    }

    /// Records that this node is no member, and stops it if `successor` has taken its address too.
    fn mark_removed(&mut self, successor: Option<NodeInfo>) {
        let identity = &mut self.book.identity;
        if identity.removed && (identity.successor.is_some() || successor.is_none()) {
            return;
        }
        log::warn!(
            "node {} was removed from group {}",
            identity.node_id,
            self.book.group
        );
        (identity.removed, identity.successor) = (true, successor.clone());
        self.save_identity();
        if let Some(successor) = successor.filter(|node| node.address == self.book.address) {
            self.begin_shutdown(Error::StoreReplaced { by: successor.id });
        }
    }

    fn save_identity(&mut self) {
        self.actions
            .push(Action::SaveIdentity(self.book.identity.clone()));
    }

    /// Hands over and completes the requests in progress. Corruption takes precedence as the cause.
    fn begin_shutdown(&mut self, cause: Error) {
        if matches!(self.stopping, None | Some((Error::ShutDown, _))) {
            self.stopping = Some((cause, self.peer.core.ticks() + 2 * self.election_ticks()));
            if let Some(to) = self.peer.successor() {
                self.peer.transfer_leader(to);
            }
        }
    }

    /// Returns whether a shutdown is complete, or has taken too long.
    fn is_shut_down(&self) -> bool {
        self.stopping.as_ref().is_some_and(|(_, until)| {
            let leads_others = self.peer.successor().is_some();
            self.peer.core.ticks() >= *until || (!leads_others && self.requests.len() == 0)
        })
    }

    /// Ends all requests, because the node stops. No message leaves.
    pub fn stop(&mut self) -> Vec<Action<R>> {
        self.expire(u64::MAX);
        self.held.clear();
        self.unpersisted.resize(0);
        self.load.update(Load::default());
        self.actions.retain(|action| match action {
            Action::Send(envelope) => matches!(envelope.packet.body, Body::Response(..)),
            action => matches!(action, Action::SaveIdentity(_)),
        });
        self.take_actions()
    }

    fn take_actions(&mut self) -> Vec<Action<R>> {
        self.actions.append(&mut self.responses);
        std::mem::take(&mut self.actions)
    }

    fn election_ticks(&self) -> u64 {
        self.options.peer.election_ticks as u64
    }

    fn send(&mut self, to: &NodeInfo, body: Body) {
        self.actions
            .push(Action::Send(self.book.envelope(to, body)));
    }

    /// Returns the status, without the mailbox and the clock of the host.
    pub fn status(&self) -> NodeStatus {
        let mut raft = self.peer.status();
        raft.has_pending_change |= self.requests.has(Wait::VOTERS);
        raft.proposals = self.requests.count(Wait::ENTRIES);
        raft.reads = self
            .requests
            .count(Wait::Round(0)..=Wait::Machine(u64::MAX));
        let is_member = |id: &RaftId| contains(&raft.conf_state, *id);
        let differing = self.comparison.differing.iter().copied();
        NodeStatus {
            removed: self.book.identity.removed,
            disk_stall: Duration::ZERO,
            requests: self.requests.len(),
            messages_dropped: self.messages_dropped,
            packets_refused: self.packets_refused,
            differing_members: differing.filter(is_member).map(NodeId).collect(),
            successor: self.peer.successor().map(NodeId),
            raft,
        }
    }
}

#[cfg(feature = "metrics")]
impl<S: LogStore, R> From<&Replica<S, R>> for crate::metrics::Sample {
    fn from(replica: &Replica<S, R>) -> Self {
        Self {
            messages_dropped: replica.messages_dropped,
            packets_refused: replica.packets_refused,
            ..Self::from(&replica.peer)
        }
    }
}
