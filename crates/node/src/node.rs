//! `DurableNode` and its public calls, except for the [starts](crate::start).

use std::collections::BTreeSet;
use std::fmt;
use std::task::Waker;

use raft::RawNode;
use raft::eraftpb::{ConfChangeType, ConfState};
use raft_rocks::{Admission, RaftMachineStorage};

use crate::calls::fuse::{self, Fuse};
use crate::calls::requests::{Outcome, RequestId, Requests};
use crate::diagnostics::labels;
use crate::diagnostics::status::{Role, Status};
use crate::envelope::Envelope;
use crate::envelope::content::SpaceFor;
use crate::error::Result;
use crate::forwarding::decisions::Decisions;
use crate::forwarding::proposer::Proposer;
use crate::guards;
use crate::machine::StateMachine;
use crate::machine::comparison::Comparison;
use crate::membership::data::MembershipData;
use crate::membership::{Membership, handover};
use crate::mode::{Mode, Upkeep};
use crate::ready::backlog::{Backlog, Pause};
use crate::ready::outgoing::HeldMessages;
use crate::ready::writes::PendingWrites;
use crate::replication::disputes::Disputes;
use crate::replication::followers::Followers;
use crate::replication::reorder::EarlyAppends;
use crate::replication::stall::Stall;
use crate::snapshot::backup::Backup;
use crate::snapshot::receiver::SnapshotReceiver;
use crate::space::admission::NodeSpace;
use crate::state::AppliedState;
#[cfg(doc)]
use crate::{Error, ErrorKind, FollowerStatus, NodeConfig, RowMachine};

/// One member of a Raft group: a [`RawNode`], its storage and a [`StateMachine`].
///
/// The node meets all [obligations of the caller](raft_rocks#obligations-of-the-caller). It has no
/// clock or sockets. Pass it [ticks](Self::tick), [messages](Self::step) and
/// [proposals](Self::propose), and then call [`handle_readies`](Self::handle_readies), which acts
/// on them. The [crate's example](crate#example) shows these calls. With a
/// [waker](Self::set_waker), the node keeps working while its disk syncs. For many groups on one
/// store, use a [`Host`](crate::Host).
///
/// The first start of a node is [`bootstrap`](Self::bootstrap), [`join`](Self::join),
/// [`adopt`](Self::adopt) or [`force_new_cluster`](Self::force_new_cluster). Each later one is
/// [`restart`](Self::restart).
///
/// The transport may lose, repeat and reorder messages. The node forwards no messages of others, so
/// a transport can compare the sender of each with the peer of its connection. No message exceeds
/// [`NodeConfig::envelope_bytes_max`], because a large snapshot travels in chunks. The node does
/// nothing else while it restores a snapshot. The same holds while it creates one, unless the
/// machine can [freeze](StateMachine::freeze) its state for another thread.
///
/// The node compacts early enough to leave disk space for a copy of its state. If the disk fills
/// all the same, it refuses proposals and drops entries and snapshots, but still votes, and
/// continues when space returns. A leader hands over to a voter that has space. If another program
/// takes the last byte, the next write fails and stops the node.
///
/// Invariants:
/// 1. A term, a vote or an acknowledgement leaves the node only when it is durable.
/// 2. The commit of a configuration change is durable before the node acts on the change, or
///    reports the commit to its leader.
/// 3. After an error in `handle_readies`, and after a failure or a panic in any call, the node
///    sends, applies and acknowledges nothing.
///
/// # Panics
/// raft-rs panics with the store's error if an entry becomes unreadable while the node runs.
pub struct DurableNode<M: StateMachine> {
    /// The storage handle inside it gives raft-rs references to snapshots instead of their data;
    /// see [`snapshot`](crate::snapshot).
    pub(crate) raw: RawNode<RaftMachineStorage>,
    pub(crate) membership: Membership,
    /// Refuses all calls after a failure or a panic (invariant 3).
    pub(crate) fuse: Fuse,

    // Commands and other requests.
    pub(crate) requests: Requests<M::Output>,
    pub(crate) proposer: Proposer<M::Output>,
    pub(crate) decisions: Decisions,
    /// The size of the largest command that fits in an envelope.
    pub(crate) command_bytes_max: u64,

    // The other members.
    pub(crate) followers: Followers,
    pub(crate) early_appends: EarlyAppends,
    pub(crate) receiver: SnapshotReceiver,
    pub(crate) stall: Stall,
    pub(crate) disputes: Disputes,
    pub(crate) comparison: Comparison,

    // The way of an entry from the disk to the machine.
    pub(crate) space: NodeSpace,
    pub(crate) writes: PendingWrites,
    pub(crate) held_messages: HeldMessages,
    pub(crate) backlog: Backlog,
    pub(crate) state: AppliedState<M>,

    /// Keeps other nodes off the group. It is dropped last, after the job of a snapshot has ended.
    pub(crate) admission: Admission,
}

impl<M: StateMachine> DurableNode<M> {
    /// Advances the node's clock. Call it at a fixed interval, such as 100 ms; the timeouts in
    /// [`raft::Config`] count these calls. Do not make up for ticks that a long call has delayed.
    pub fn tick(&mut self) {
        // If the node has stopped, the next `handle_readies` reports that.
        let _ = self.guarded(|node| {
            node.requests.tick(node.raw.raft.raft_log.persisted);
            node.proposer.tick(&node.raw.raft);
            node.state.tick(&node.raw.raft, &node.followers);
            node.space.tick(&node.raw.raft);
            node.receiver.tick(&node.raw.raft);
            node.stall.tick(&node.raw.raft);
            node.disputes.tick(node.raw.raft.election_timeout());
            node.backlog.tick(node.state.index());
            node.writes.tick(&node.raw.raft);
            node.comparison
                .tick(&node.raw.raft, &node.state.applier.digests);

            // A node that holds its messages back must not take the silence for that of the others.
            if !node.writes.has_binding() {
                let readiness = node.backlog.readiness(&node.raw.raft, node.state.index());
                node.membership
                    .tick(&mut node.raw, &mut node.followers, readiness);
            }
            Ok(())
        });
    }

    /// Takes a message from another node. Outdated messages are ignored without an error, and so
    /// are entries and snapshots that do not fit on the disk. The leader sends these again.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the message is for another node or group. It was ignored.
    /// - [`ErrorKind::Failed`]: the node has stopped, in this call or in an earlier one. It stops
    ///   at a snapshot whose version or families its [`RowMachine`] does not know, and keeps its
    ///   rows.
    /// - [`ErrorKind::Corruption`]: the store lacks entries that this node has acknowledged, or a
    ///   working majority has another history; see [`Error::is_divergence`]. The node has stopped
    ///   and refuses to restart. Keep its store, which may have the only copy of some writes.
    pub fn step(&mut self, envelope: Envelope) -> Result<()> {
        self.guarded(|node| {
            let Membership {
                identity, cluster, ..
            } = &mut node.membership;
            identity.admit(&envelope, cluster, node.raw.store())?;

            if let Some(id) = envelope.cluster.history_id {
                let history = &mut node.state.applier.history;
                history
                    .learn(node.raw.store(), id)
                    .map_err(fuse::into_fatal)?;
            }
            node.receive(envelope).map_err(fuse::into_fatal)
        })
    }

    /// Proposes a command on any member. The group applies it at most once, and the request ends as
    /// [`Outcome::Applied`], [`Outcome::Dropped`], [`Outcome::Refused`] or [`Outcome::Unknown`].
    ///
    /// A follower or a learner forwards the command to its leader, and finds the outcome in its own
    /// log, even if that leader crashes. It thus waits for its own disk, and its machine has the
    /// command when the request ends. The leader refuses the commands of a member that has not
    /// [caught up](FollowerStatus::is_caught_up).
    ///
    /// # Errors
    /// Nothing was proposed after these errors. If the leader meets one with a forwarded command,
    /// that request ends as `Refused`.
    /// - [`ErrorKind::NotLeader`]: the node knows no [`leader`](Self::leader).
    /// - [`ErrorKind::Busy`]: the leader is handing over, has reached `max_uncommitted_size`, is
    ///   [throttled](Self::handle_readies_until) by a slow machine, or has waited for a commit for
    ///   half an election timeout, apart from syncs. Or this node leads and has an election timeout
    ///   of work, is no member, or has [`NodeConfig::in_flight_bytes`] of forwarded commands
    ///   without an outcome. Try again later.
    /// - [`ErrorKind::StorageFull`]: this node, the leader or too many voters lack disk space. They
    ///   have begun to free some, so try again later.
    /// - [`ErrorKind::Rejected`]: the leader's machine has refused the command in its
    ///   [check](StateMachine::check_command).
    /// - [`ErrorKind::InvalidInput`]: the command is empty, like the first entry of each leader,
    ///   or too large for [`NodeConfig::envelope_bytes_max`].
    /// - [`ErrorKind::Failed`]: the node has stopped.
    pub fn propose(&mut self, command: impl Into<Vec<u8>>) -> Result<RequestId> {
        let command = command.into();
        self.request(|node| node.propose_command(command))
    }

    /// Proposes a configuration change on the leader; each pair is an action and a node id. The
    /// request ends as [`Outcome::MembersChanged`], [`Outcome::Dropped`] or [`Outcome::Unknown`].
    ///
    /// To add a node, let it [`join`](Self::join), and propose `AddLearnerNode` and then `AddNode`.
    /// Several pairs pass through a joint configuration, and the request succeeds after its end.
    /// Keep the removed nodes running until then. A leader that loses its vote hands over.
    ///
    /// The leader holds a change of the voters until a majority of the future voters has answered a
    /// new heartbeat, so later commands can precede it in the log. The request ends as `Dropped` if
    /// that takes an election timeout, if the leader steps down or begins a handover meanwhile, or
    /// if it then has reached `max_uncommitted_size`.
    ///
    /// # Errors
    /// Nothing was proposed after these errors:
    /// - [`ErrorKind::NotLeader`]: send the request to the [`leader`](Self::leader).
    /// - [`ErrorKind::Failed`]: the node has stopped.
    /// - [`ErrorKind::Busy`]: an earlier change or a handover is incomplete, the leader has reached
    ///   `max_uncommitted_size`, a new voter has not [caught up](FollowerStatus::is_caught_up), or
    ///   no majority of the future voters is live and has acknowledged an entry of this leader.
    ///   Or the current voters have a majority with disk space, and the future ones do not.
    /// - [`ErrorKind::InvalidInput`]: there is no change, an id is 0, a promoted or removed node is
    ///   not a member, no voter would remain, or the changes do not fit in an envelope. Or they, or
    ///   the members that they add up to, exceed [`MEMBERS_MAX`](raft_rocks::limits::MEMBERS_MAX).
    pub fn change_members(&mut self, changes: &[(ConfChangeType, u64)]) -> Result<RequestId> {
        self.request_change(changes, None)
    }

    /// Proposes a configuration change that also replaces the whole
    /// [membership data](Self::membership_data), as [`change_members`](Self::change_members) does.
    ///
    /// A pair may repeat the role that its member has. To change only the data, pass `AddNode` with
    /// the leader's id. In a joint change, the data takes effect with the joint configuration.
    ///
    /// # Errors
    /// As `change_members`. [`ErrorKind::InvalidInput`]: `data` exceeds
    /// [`NodeConfig::membership_data_bytes_max`]; nothing was proposed.
    pub fn change_members_with_data(
        &mut self,
        changes: &[(ConfChangeType, u64)],
        data: impl Into<Vec<u8>>,
    ) -> Result<RequestId> {
        self.request_change(changes, Some(&data.into()))
    }

    fn request_change(
        &mut self,
        changes: &[(ConfChangeType, u64)],
        data: Option<&[u8]>,
    ) -> Result<RequestId> {
        self.request(|node| {
            let membership = &mut node.membership;
            let members = &node.state.members;
            let valid =
                membership.check_change(&node.raw.raft, &node.followers, members, changes, data)?;
            membership.propose_change(&mut node.raw, &mut node.requests, members, valid)
        })
    }

    /// Starts a linearizable read on any member. The request ends as [`Outcome::Readable`] or
    /// [`Outcome::Dropped`]. Reads write nothing, and share their round of messages to a majority:
    /// those that begin during a round wait for the next one, for at most a tick.
    pub fn read(&mut self) -> RequestId {
        self.requests.add_read()
    }

    /// Passes the lead to the voter that acknowledges soonest, so that a shutdown causes no
    /// election timeout. The request ends as [`Outcome::HandedOver`] or [`Outcome::Unknown`]. Until
    /// then, keep the node running. It finishes its proposals, and refuses new ones.
    ///
    /// # Errors
    /// Nothing has changed after these errors:
    /// - [`ErrorKind::NotLeader`]: this node can be stopped at once.
    /// - [`ErrorKind::Busy`]: no other voter has [caught up](FollowerStatus::is_caught_up).
    /// - [`ErrorKind::InvalidInput`]: there is no other voter.
    /// - [`ErrorKind::Failed`]: the node has stopped.
    pub fn hand_over(&mut self) -> Result<RequestId> {
        self.request_handover(self.members().voters.clone())
    }

    /// Passes the lead to the voter `id`, as [`hand_over`](Self::hand_over) does. If that voter
    /// loses the election, a third one may lead.
    ///
    /// # Errors
    /// As `hand_over`, with `id` as the only choice.
    pub fn hand_over_to(&mut self, id: u64) -> Result<RequestId> {
        self.request_handover(vec![id])
    }

    fn request_handover(&mut self, candidates: Vec<u64>) -> Result<RequestId> {
        self.request(|node| {
            guards::check_is_leader(&node.raw.raft)?;
            node.membership.departure.check_not_begun()?;

            handover::begin(
                &mut node.raw,
                &node.followers,
                &node.state.members,
                candidates,
            )?;
            Ok(node.requests.add_handover())
        })
    }

    /// Starts an election in the next [`handle_readies`](Self::handle_readies), without a wait for
    /// the timeout. It has no effect unless this node is a voter and a majority has no leader.
    pub fn campaign(&mut self) {
        self.membership.election.request_campaign();
    }

    /// Lets [`handle_readies`](Self::handle_readies) return before new commands are durable, so
    /// that reads, heartbeats and the replication of further commands need not wait for the disk. A
    /// further call replaces the waker.
    ///
    /// It also returns before a term, a vote or a configuration change is durable, so that the nodes
    /// of a store share these syncs. The node sends and applies nothing until then.
    ///
    /// A thread of the store calls `waker` when writes have ended or failed. Call `handle_readies`
    /// after each wake, and as always after each tick, so that a lost wake costs at most a tick.
    /// Like any waker, this one must not block: use `try_send` on a bounded channel.
    ///
    /// A leader with a waker hands over if its syncs keep taking more than a tick, and several
    /// times as long as those of a majority.
    ///
    /// `handle_readies` still waits for the disk:
    /// - for snapshots, and once per memtable;
    /// - if the unsynced commands exceed half of
    ///   [`write_queue_bytes`](raft_rocks::StoreOptions::write_queue_bytes);
    /// - if a sync has taken an election timeout, so that a leader with a hanging disk is replaced.
    pub fn set_waker(&mut self, waker: Waker) {
        self.writes.set_waker(waker);
    }

    /// Reports that the connection to a node is lost. A leader then sends it no more entries until
    /// it responds. The call is optional, because the leader also detects lost messages itself.
    pub fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(id);
    }

    /// Reports that the process of a node has ended, for example because its port refuses
    /// connections. Make the call after passing on the last message of that node.
    ///
    /// If that node was the leader, this one forgets it, and the survivors elect another one
    /// without a wait for a tick. Each voter that is down or has no report can cost two ticks. The
    /// call is optional, but without it the same happens only after an election timeout of silence.
    /// A wrong report causes no election unless a majority has lost the leader.
    pub fn report_dead(&mut self, id: u64) {
        self.membership.election.lose_leader(&mut self.raw.raft, id);
    }

    /// Replaces the random election timeout by `ticks`, so that a test can repeat its run. Nodes
    /// with the same timeout can split their votes again and again. A silent leader still counts as
    /// [dead](Self::report_dead) after `election_tick` ticks, and this timeout begins again then.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: `ticks` is outside of the range in [`NodeConfig::raft`], which
    /// by default is from `election_tick` to less than twice as many.
    pub fn set_election_timeout(&mut self, ticks: usize) -> Result<()> {
        self.membership.election.set_timeout(ticks)
    }

    /// Asks for a snapshot at the current applied index or a later one, unless the stored snapshot
    /// is that recent. The following calls of [`handle_readies`](Self::handle_readies) create it,
    /// once an earlier snapshot is complete and the disk has enough space.
    ///
    /// Check [`Status::snapshot_index`] after each of these calls. If the machine's data is durable
    /// without the snapshot, a later call may discard it.
    pub fn request_snapshot(&mut self) {
        self.state.request_snapshot();
    }

    /// Begins a backup of this node, which another thread can then [write](Backup::write). Make a
    /// [read](Self::read) first, so that the backup has all acknowledged commands.
    ///
    /// [External](crate::DataLocation::External) data is not in the store, so its backup has a
    /// snapshot and the entries after it. The node creates that snapshot unless it has one. It
    /// postpones its compactions until the result is dropped, unless the disk fills up.
    pub fn begin_backup(&mut self) -> Backup {
        self.state.begin_backup()
    }

    /// Waits until a [frozen](StateMachine::freeze) state is written, and stores its snapshot.
    /// Returns at once if there is none.
    ///
    /// The call is optional, because [`handle_readies`](Self::handle_readies) collects a finished
    /// snapshot. A test makes it so that its run does not depend on the speed of a thread.
    ///
    /// # Errors
    /// As `handle_readies`.
    pub fn wait_for_snapshot(&mut self) -> Result<()> {
        self.guarded(|node| node.state.wait_for_job().map_err(fuse::into_fatal))
    }

    /// Writes, sends and applies the results of all inputs, and returns the requests that have
    /// ended. The inputs since the last call share one sync, and the proposals also share their
    /// messages. `send` should queue or drop each message without blocking. The call waits for the
    /// sync unless the node has a [waker](Self::set_waker).
    ///
    /// # Errors
    /// - [`ErrorKind::Failed`]: the store or the machine has failed, or an earlier call has
    ///   panicked. [`Error::is_storage_full`] is true if a received snapshot or the machine's
    ///   changes did not fit after all.
    /// - [`ErrorKind::Corruption`]: an entry or a snapshot is corrupt.
    ///
    /// After any error the node has stopped, and the outcomes of its requests are unknown. Drop the
    /// node and all handles of its store, remove the cause, and [`restart`](Self::restart) it.
    pub fn handle_readies(
        &mut self,
        send: impl FnMut(Envelope),
    ) -> Result<Vec<(RequestId, Outcome<M::Output>)>> {
        self.handle_readies_until(send, || false)
    }

    /// Does the work of [`handle_readies`](Self::handle_readies), but applies no further command
    /// once `should_pause` has returned `true`. Use it if a burst of commands can take longer than
    /// a tick, so that heartbeats, reads and outcomes pass between them.
    ///
    /// The node calls `should_pause` after each command, so each call makes progress. A typical
    /// function compares the time with a deadline a few milliseconds away. While the node [is
    /// paused](Self::is_paused), pass it the waiting inputs, and repeat this call without waiting
    /// for further ones.
    ///
    /// A node with more than a quarter of an election timeout of work, or with more than 8 MiB of
    /// unapplied entries, is *overloaded*. While the leader is, or a member that it needs for a
    /// majority, it takes one command for two entries that this node applies. It shares these
    /// equally among the proposing nodes, and refuses the others as [`ErrorKind::Busy`]. A member
    /// with more than 16 MiB of unapplied entries gets further ones only if the majority needs it.
    ///
    /// # Errors
    /// As `handle_readies`.
    pub fn handle_readies_until(
        &mut self,
        send: impl FnMut(Envelope),
        should_pause: impl FnMut() -> bool,
    ) -> Result<Vec<(RequestId, Outcome<M::Output>)>> {
        self.handle_readies_as(Mode::Lone, Upkeep::Now, send, should_pause)
    }

    /// Does the work of `handle_readies_until`. A host must publish the outcomes only after it has
    /// written what the node has deferred.
    pub(crate) fn handle_readies_as(
        &mut self,
        mode: Mode,
        upkeep: Upkeep,
        mut send: impl FnMut(Envelope),
        mut should_pause: impl FnMut() -> bool,
    ) -> Result<Vec<(RequestId, Outcome<M::Output>)>> {
        let result = self.guarded(|node| {
            let mut pause = Pause::new(&mut should_pause);
            node.handle_pending_work(mode, upkeep, &mut send, &mut pause)
                .map_err(fuse::into_fatal)
        });

        // Update the gauges also after an error, so that they show that the node has stopped.
        let raft = &self.raw.raft;
        let role = Role::of(raft, &self.fuse);
        let applied_index = self.state.index();
        labels::report_state(&mut self.state.metrics, raft, role, applied_index);
        result?;

        let mut ended = self.requests.take_ended(applied_index);
        ended.append(&mut self.proposer.take_ended());
        for (_, outcome) in &ended {
            self.state
                .metrics
                .count_outcome(labels::outcome_label(outcome));
        }
        Ok(ended)
    }

    /// Returns whether the last [pause](Self::handle_readies_until) has left committed entries
    /// unapplied.
    pub fn is_paused(&self) -> bool {
        self.backlog.is_paused()
    }

    /// Deletes all applied entries, so that a member that lacks one needs a snapshot. For tests.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn compact_all(&mut self) -> Result<()> {
        self.guarded(|node| node.state.compact_all().map_err(fuse::into_fatal))
    }

    /// Returns the state machine. It can lag behind the group; see [`read`](Self::read). After its
    /// failure or panic, it can hold a part of the last change.
    pub fn machine(&self) -> &M {
        &self.state.applier.machine
    }

    /// Returns the id of the leader, if this node knows one and has not stopped. A node forgets a
    /// leader that has been silent for an election timeout.
    pub fn leader(&self) -> Option<u64> {
        if self.fuse.has_stopped() {
            return None;
        }
        guards::known_leader(&self.raw.raft)
    }

    /// Returns the term in which this node leads, once it has applied all commands of earlier
    /// terms.
    ///
    /// Start the leader's own work, such as the timers of leases, whenever this value changes. At
    /// [`Role::Leader`], the machine may still lack acknowledged commands. A leader that is cut off
    /// notices that only later, so its work should take effect through proposals alone.
    ///
    /// A follower can apply and acknowledge its command before a leader with a slow disk does. A
    /// leader that serves reads without [`read`](Self::read) has to wait until it has applied its
    /// [commit index](Status::commit_index).
    pub fn leading_term(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        // `apply_to_current_term` only asks whether the last applied entry is of this term.
        let is_established = self.leader() == Some(raft.id) && raft.apply_to_current_term();
        is_established.then_some(raft.term)
    }

    /// Returns the configuration after the applied entries. A joining node has an empty one until
    /// it receives its first snapshot.
    pub fn members(&self) -> &ConfState {
        &self.state.members
    }

    /// Returns the newest membership data that this node has stored, without reading the disk.
    ///
    /// The value is committed. It stems from [`NodeConfig::initial_membership_data`] or
    /// [`change_members_with_data`](Self::change_members_with_data). A snapshot brings the leader's
    /// current value, which can be newer than [`members`](Self::members), so derive changes from
    /// it only while there is a [`leading_term`](Self::leading_term).
    pub fn membership_data(&self) -> &MembershipData {
        self.membership.data.stored()
    }

    /// Returns the role, the indexes, and on a leader the lag of each follower.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            id: raft.id,
            role: Role::of(raft, &self.fuse),
            term: raft.term,
            leader: self.leader(),
            first_index: raft.raft_log.first_index(),
            last_index: raft.raft_log.last_index(),
            commit_index: raft.raft_log.committed,
            applied_index: self.state.index(),
            snapshot_index: self.state.snapshots.stored_index(),
            write_wait_ticks: self.writes.oldest_unsynced_ticks(),
            is_disk_full: self.space.free() < SpaceFor::Proposals,
            is_state_too_large: self.state.restore_size.is_exceeded,
            is_stalled: self.stall.exists(raft),
            followers: self.followers.status(raft),
            compared_intervals: self.comparison.compared_intervals,
            differences: self.comparison.differences(),
            disputed: BTreeSet::from_iter(self.disputes.leaders().chain(self.followers.disputed())),
        }
    }

    /// Returns the storage, for [reads](RaftMachineStorage::reader) and backups. Only the node may
    /// change its log and states. The store refuses other writes to the families of a [`RowMachine`]
    /// until the node is dropped.
    pub fn storage(&self) -> &RaftMachineStorage {
        &self.state.storage
    }

    /// Returns the `RawNode`, for details that the [`status`](Self::status) lacks.
    pub fn raw(&self) -> &RawNode<RaftMachineStorage> {
        &self.raw
    }

    /// Runs a call unless the node has stopped. A panic or a fatal error in it stops the node.
    fn guarded<T>(&mut self, call: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.fuse.begin_call()?;
        let result = call(self);
        self.fuse.end_call(result.as_ref().err());
        result
    }

    /// Runs a [guarded](Self::guarded) call that starts a request, and counts its refusal.
    fn request(&mut self, call: impl FnOnce(&mut Self) -> Result<RequestId>) -> Result<RequestId> {
        let result = self.guarded(call);
        if let Err(error) = &result {
            self.state
                .metrics
                .count_refusal(labels::refusal_label(error.kind()));
        }
        result
    }
}

impl<M: StateMachine> fmt::Debug for DurableNode<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DurableNode")
            .field("id", &self.raw.raft.id)
            .field("role", &self.raw.raft.state)
            .field("storage", self.storage())
            .finish_non_exhaustive()
    }
}
