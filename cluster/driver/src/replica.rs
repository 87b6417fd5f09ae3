//! One member of one group, without threads, clock or sockets. A host runs it, and so does the
//! simulator.
//!
//! The caller passes any number of [`Input`]s, calls [`Replica::drain`], and carries out its
//! [`Action`]s in order. It drains again when [`Replica::has_more`], and at [`Replica::deadline`].
//! After an error it calls [`Replica::stop`], and nothing else.
//!
//! Invariants:
//! 1. Every request has exactly one response, from the one table in `requests.rs`.
//! 2. Every [`Action::SendSnapshot`] and [`Action::MakeSnapshot`] is reported back once.

mod admission;
mod delays;
mod forwarding;
mod lifecycle;
mod listed;
mod messages;
mod moving;
mod outbox;
mod packets;
mod proposing;
mod rejections;
mod requests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raft::SnapshotStatus;
use raft::eraftpb::Message;

use self::admission::Admission;
use self::delays::Delays;
use self::forwarding::Forwarder;
use self::lifecycle::Lifecycle;
use self::listed::ListedHosts;
pub use self::messages::{
    Action, Input, Leadership, MemoryLimits, NodeStatus, PersistedHook, Refusal, ReplicaConfig,
};
use self::outbox::{Caller, Outbox};
use self::rejections::Rejections;
use self::requests::{LAST_TICK, Requests, Wait};
use crate::apply::{Applier, Comparison, Progress};
use crate::consensus::peer::{self, OnDurable, Peer};
use crate::model::{
    BatchMachine, Error, GroupLoad, Load, LogStore, NodeId, Preprocessor, RaftId, Result, contains,
    has_machine_data,
};
use crate::options::NodeOptions;
use crate::protocol::{AddressBook, Body, ReceivedRequests};

/// One member of one group. `R` identifies the caller of a request.
///
/// Each part owns its state, and uses only the parts before it. The replica itself passes the
/// inputs to them.
pub struct Replica<S: LogStore, R> {
    peer: Peer<S>,
    outbox: Outbox<R>,
    requests: Requests<R>,
    admission: Admission,
    forwarder: Forwarder,
    lifecycle: Lifecycle,
    listed: ListedHosts,
    delays: Delays,
    comparison: Comparison,
    received: ReceivedRequests,
    rejections: Rejections,
    load: GroupLoad,
    options: NodeOptions,
    preprocessor: Option<Preprocessor>,
    on_persisted: PersistedHook,
    /// The leadership that was last published.
    leadership: Leadership,
    /// Whether the machine has the data of an earlier replica, until its first snapshot.
    has_leftover_data: bool,
    /// Whether a checkpoint or a shutdown has left work for the next drain.
    is_due: bool,
}

impl<S: LogStore, R> Replica<S, R> {
    /// Starts the replica of an applier whose machine has the state in the store.
    pub fn new(config: ReplicaConfig, applier: &mut Applier<S, impl BatchMachine>) -> Result<Self> {
        let options = config.options;
        let identity = config.identity;
        let memory = config.memory;

        let checkpoint = applier.configure(&options);
        let store = applier.store().clone();
        let has_leftover_data = applier.applied() == 0 && has_machine_data(&store)?;

        let mut peer = Peer::new(
            identity.node_id.0,
            config.incarnation,
            options.peer.clone(),
            store,
            applier.applied(),
            applier.membership().clone(),
        )?;
        peer.compaction.on_checkpoint(checkpoint);

        let lifecycle = Lifecycle::new(&identity, peer.members.conf_state());
        let book = AddressBook::new(config.group, config.address, options.level, identity);
        let mut replica = Replica {
            peer,
            outbox: Outbox::new(book),
            requests: Requests::new(),
            load: GroupLoad::new(memory.load.clone()),
            admission: Admission::new(memory),
            forwarder: Forwarder::new(config.incarnation),
            lifecycle,
            listed: ListedHosts::default(),
            delays: Delays::default(),
            comparison: Comparison::new(&options.application_version),
            received: ReceivedRequests::default(),
            rejections: Rejections::default(),
            options,
            preprocessor: applier.machine().preprocessor(),
            on_persisted: config.on_persisted,
            leadership: Leadership::default(),
            has_leftover_data,
            is_due: false,
        };
        replica.follow_membership()?;
        Ok(replica)
    }

    /// Begins to compare this node's cluster with that of the hosts at these addresses, which may
    /// include its own.
    pub(crate) fn compare_with(&mut self, addresses: BTreeSet<String>) {
        let mut listed = addresses.clone();
        if !listed.is_empty() {
            listed.extend(self.options.seeds.iter().cloned());
        }
        self.outbox.book.set_listed(listed);

        self.listed = ListedHosts::new(self.peer.core.incarnation(), addresses);
    }

    /// Returns the raft core.
    pub fn peer(&self) -> &Peer<S> {
        &self.peer
    }

    /// Handles an input. `now` never decreases and counts pauses of the process, as CLOCK_BOOTTIME
    /// does.
    pub fn handle(&mut self, input: Input<R>, now: Duration) {
        let peer = &mut self.peer;
        let requests = &mut self.requests;
        let outbox = &mut self.outbox;

        match input {
            Input::Tick => self.tick(now),
            Input::Packet(packet) => self.receive(packet, now),
            Input::Request(request, caller) => self.admit(request, Caller::Local(caller)),
            Input::Read(consistency, caller) => self.read(consistency, caller, now),
            Input::Persisted(number, result) => peer.on_persisted(number, result),
            Input::Fetched(context) => peer.core.on_fetched(context),
            Input::Refused(Refusal::Messages(to)) => peer.core.report_unreachable(to),
            Input::Refused(Refusal::Entries { to, term, index }) => {
                peer.replication
                    .report_full(&mut peer.core, to, term, index)
            }
            Input::Refused(Refusal::Request(counter)) => {
                self.forwarder.on_refused(requests, outbox, counter)
            }
            Input::Unreachable(address, number) => self
                .forwarder
                .on_unreachable(peer, requests, outbox, &address, number),
            Input::SnapshotMade(outcome) => peer.compaction.on_snapshot(&peer.core, outcome),
            Input::SnapshotSent(to, status) => {
                peer.compaction.report_snapshot(&mut peer.core, to, status)
            }
            Input::MakeSnapshot => peer.compaction.request_snapshot(),
            Input::Campaign => peer.campaign(),
            Input::CommitZones(zones) => peer.core.set_commit_zones(zones),
            Input::Shutdown => self.lifecycle.begin_shutdown(peer, Error::ShutDown),
        }
    }

    /// Handles the leader's snapshot, whose data is complete and staged. Returns the data if raft
    /// refuses it.
    pub fn on_snapshot_received(&mut self, message: Message, data: S::Staged) -> Option<S::Staged> {
        self.peer.step_snapshot(message, data)
    }

    /// Handles the applier's report, and returns the responses that it completes.
    ///
    /// The call handles no Ready, so the applier's thread can make it and respond without a thread
    /// switch. The replica must have got no input since its last [`drain`](Self::drain).
    pub fn on_applied(&mut self, progress: Progress) -> Vec<Action<R>> {
        self.peer.core.applied = self.peer.core.applied.max(progress.applied);
        match progress.entries {
            Some(entries) => {
                for entry in entries {
                    self.requests
                        .settle(&self.peer.core, &mut self.outbox, entry);
                }
            }
            // The machine has restored a snapshot.
            None => {
                self.has_leftover_data = false;
                self.forwarder
                    .end_tracing(&mut self.requests, &mut self.outbox);
            }
        }

        self.finish_changes();
        self.requests
            .skip_through(&mut self.outbox, progress.applied);
        self.requests.serve_reads(&self.peer.core, &mut self.outbox);
        self.peer
            .core
            .share_commits_at_once(self.requests.has_remote());

        if let Some(digest) = progress.digest {
            // An interval whose digests are lost is not compared.
            let report = self.comparison.add(digest);
            self.outbox.send_to_members(&Body::Digest(report));
        }
        if let Some(checkpoint) = progress.checkpoint {
            self.peer.compaction.on_checkpoint(checkpoint);
        }

        // A shutdown ends with the last request.
        self.is_due |= progress.checkpoint.is_some() || self.lifecycle.is_stopping();
        self.outbox.take()
    }

    /// Returns the work since the last call. After a shutdown it fails with its cause.
    pub fn drain(&mut self, now: Duration) -> Result<Vec<Action<R>>> {
        if let Some(cause) = self.lifecycle.take_cause() {
            return Err(cause);
        }

        self.admission.release(&mut self.peer);
        self.release_proposals();
        self.release_changes();
        self.delays.share_due_commit(&mut self.peer, now);

        let output = self.drain_peer()?;
        self.admission
            .set_unpersisted(self.peer.persistence.bytes());

        // The application learns of a new leader before other nodes can report it.
        self.follow_leader();
        self.carry_out(output, now)?;
        self.finish_changes();
        self.delays.watch_commit(&self.peer, now);

        // The last responses and messages leave first; the next drain returns the cause.
        self.is_due = self.lifecycle.try_end(&self.peer, self.requests.len());
        Ok(self.outbox.take())
    }

    /// Drains the peer, and records in the identity if the store has lost acknowledged entries.
    fn drain_peer(&mut self) -> Result<peer::Output> {
        self.outbox.book.report = self.peer.report();
        let acknowledge = |number, messages| -> OnDurable {
            let envelopes = self.outbox.book.envelopes(messages).collect();
            let on_persisted = Arc::clone(&self.on_persisted);
            Box::new(move |result| on_persisted(number, result.map(|()| envelopes)))
        };
        let output = self.peer.drain(&acknowledge);

        if let Err(Error::AcknowledgedEntriesLost { acknowledged, .. }) = output {
            // The store is not opened again, whatever happens next.
            self.outbox.book.identity.lost = Some(acknowledged);
            self.outbox.save_identity();
        }
        output
    }

    /// Turns the output of the peer into actions.
    fn carry_out(&mut self, output: peer::Output, now: Duration) -> Result<()> {
        let affects_members =
            output.restore || output.committed.iter().any(|part| !part.changes.is_empty());
        if affects_members {
            self.lifecycle.follow_roles(&self.peer, &output);
        }

        self.outbox.send_messages(output.messages);
        for message in output.snapshots {
            self.send_snapshot(message);
        }

        if affects_members {
            self.follow_membership()?;
        }
        for (round, index) in output.confirmed {
            self.requests
                .confirm_reads(&self.peer.core, &mut self.outbox, round, index);
        }

        if output.restore {
            self.apply_collected();
            self.outbox.push(Action::Restore);
        }
        for part in output.committed {
            self.delays.collect(part, now);
        }

        let is_awaited = self.peer.core.is_leader()
            || output.snapshot_wanted
            || self.outbox.has_responses()
            || self.requests.has(Wait::ENTRIES)
            || self.requests.has(Wait::MACHINE);
        if is_awaited || self.delays.is_apply_due(now) {
            self.apply_collected();
        }

        if let Some(index) = output.discard {
            self.outbox.push(Action::DiscardSnapshot(index));
        }
        if let Some(index) = output.compact {
            self.outbox.push(Action::Compact(index));
        }
        if output.snapshot_wanted {
            self.outbox.push(Action::MakeSnapshot);
        }

        Ok(())
    }

    /// Asks the caller to stream a snapshot. The stream fails at once if its receiver has no known
    /// address.
    fn send_snapshot(&mut self, message: Message) {
        let Some(to) = self.outbox.book.node(message.to) else {
            self.peer.compaction.report_snapshot(
                &mut self.peer.core,
                message.to,
                SnapshotStatus::Failure,
            );
            return;
        };

        let envelope = self.outbox.book.envelope(to, Body::Raft(Vec::new()));
        self.outbox
            .push(Action::SendSnapshot(Box::new(message), envelope));
    }

    fn apply_collected(&mut self) {
        if let Some(entries) = self.delays.take_collected() {
            self.outbox.push(Action::Apply(entries));
        }
    }

    /// Returns whether [`drain`](Self::drain) has work without another input.
    pub fn has_more(&self) -> bool {
        self.is_due
            || (!self.peer.core.is_leader() && self.requests.has(Wait::DISK))
            || self.peer.has_more()
            || (self.is_holding() && self.admission.has_capacity())
    }

    /// Returns whether inputs wait for capacity in [`MemoryLimits::unpersisted`], which other
    /// groups may free.
    pub fn is_holding(&self) -> bool {
        self.admission.is_holding()
            || (self.requests.has(Wait::DISK) && !self.admission.lacks_space())
    }

    /// Returns the time at which [`drain`](Self::drain) has work that was delayed to form a batch.
    pub fn deadline(&self) -> Option<Duration> {
        self.delays.deadline()
    }

    fn tick(&mut self, now: Duration) {
        self.peer.core.host = self.load.update(Load {
            stalled_ticks: self.peer.persistence.stalled_ticks(&self.peer.core),
            leaders: u64::from(self.peer.core.is_leader()),
        });
        self.admission.tick(&mut self.peer, &self.options, now);

        let identity = &self.outbox.book.identity;
        if self.lifecycle.is_quiet || self.listed.is_contradicted(&self.peer, identity) {
            self.peer.tick_quietly(now);
        } else {
            self.peer.tick(now);
        }

        let peer = &mut self.peer;
        let outbox = &mut self.outbox;
        self.listed.ask(peer, outbox);
        moving::follow_addresses(peer, outbox, &mut self.forwarder, &self.options);
        self.lifecycle.stop_removed_learner(peer, outbox);
        self.ask_for_notices();

        self.requests
            .expire(&mut self.outbox, self.peer.core.ticks());
        if self.options.level > self.peer.members.membership().level {
            self.peer
                .members
                .raise_level(&mut self.peer.core, self.outbox.book.common_level());
        }
    }

    /// Publishes a new leader or term, and ends the transfers to that leader.
    fn follow_leader(&mut self) {
        let leadership = Leadership {
            term: self.peer.core.term(),
            leader: self.peer.core.leader().map(NodeId),
        };
        if self.leadership != leadership {
            self.leadership = leadership;
            self.outbox.push(Action::Leadership(leadership));
        }
        self.requests
            .finish_transfers(&self.peer.core, &mut self.outbox);
    }

    /// Adopts the committed membership. A downgraded node may find the level in force only when it
    /// reads its log again.
    fn follow_membership(&mut self) -> Result<()> {
        let membership = self.peer.members.membership();
        let level = membership.level;
        let supported = self.options.level;
        if level > supported {
            return Err(Error::UnsupportedLevel { level, supported });
        }

        self.outbox.book.set_membership(membership.clone());
        self.received
            .retain(|id| self.outbox.book.member(id).is_some());
        self.forwarder.retain(&self.outbox.book);
        self.outbox.push(Action::Membership(membership.clone()));

        if membership.is_retired(self.peer.core.id()) {
            let successor = membership.successor(self.peer.core.id()).cloned();
            self.lifecycle
                .mark_removed(&mut self.peer, &mut self.outbox, successor);
        }
        Ok(())
    }

    /// Ends all requests, because the node stops. No packets leave other than their responses.
    pub fn stop(&mut self) -> Vec<Action<R>> {
        self.requests.expire(&mut self.outbox, LAST_TICK);
        self.admission.clear();
        self.load.update(Load::default());
        self.outbox.take_at_stop()
    }

    /// Returns the status. Its `disk_stall` is zero, because only the host knows the length of a
    /// tick.
    pub fn status(&self) -> NodeStatus {
        let mut raft = self.peer.status();
        raft.has_pending_change |= self.requests.has(Wait::VOTERS);
        raft.proposals = self.requests.count(Wait::ENTRIES);
        raft.reads = self.requests.count(Wait::READS);

        let is_member = |id: &RaftId| contains(&raft.conf_state, *id);
        let differing = self.comparison.differing.iter().copied();
        NodeStatus {
            removed: self.outbox.book.identity.removed,
            disk_stall: Duration::ZERO,
            requests: self.requests.len(),
            messages_dropped: self.admission.messages_dropped(),
            packets_refused: self.rejections.count(),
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
            messages_dropped: replica.admission.messages_dropped(),
            packets_refused: replica.rejections.count(),
            ..Self::from(&replica.peer)
        }
    }
}
