//! [`DurableNode`], the driver for one group. This file has its inputs and the order of a Ready.

mod compaction;
mod fuse;
pub(crate) mod guards;
mod identity;
pub(crate) mod logger;
pub(crate) mod machine;
pub(crate) mod requests;
pub(crate) mod start;
mod votes;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType,
    Message, MessageType,
};
use raft::{Changer, INVALID_ID, RawNode, Ready, SnapshotStatus, StateRole};

use self::fuse::Fuse;
use self::identity::Identity;
use self::machine::{Applier, StateMachine};
use self::requests::{Outcome, RequestId, Requests};
use crate::error::{Error, ErrorKind, Reason, Result};
use crate::format::messages::RaftMessage;
use crate::log::batch::entries_len;
use crate::rocks::db::space::rule::BulkWrite;
use crate::storage::RaftMachineStorage;

/// One member of a Raft group: a [`RawNode`], its storage and a [`StateMachine`].
///
/// The node meets all [obligations of the caller](crate#obligations-of-the-caller). It has no
/// threads, clock or sockets. Pass it [ticks](Self::tick), [messages](Self::step) and
/// [proposals](Self::propose), and then call [`handle_readies`](Self::handle_readies), which acts
/// on them. The [crate's example](crate#example-with-a-durablenode) shows these calls.
///
/// The first start of a node is [`bootstrap`](Self::bootstrap), [`join`](Self::join) or
/// [`adopt`](Self::adopt). Each later one is [`restart`](Self::restart).
///
/// The transport may lose, repeat and reorder messages, but has to keep all their fields. A
/// snapshot is one message, and the node does nothing else while it creates or restores one.
///
/// The node compacts early enough to leave disk space for a copy of its state. If the disk fills
/// all the same, it refuses proposals and drops entries and snapshots, but still votes, and
/// continues when space returns.
///
/// Invariants:
/// 1. A term, a vote or an acknowledgement leaves the node only when it is durable.
/// 2. The stored configuration is the one at the stored applied index, and a restart can bring the
///    machine to that index.
/// 3. The commit of a configuration change is durable before the node acts on the change.
/// 4. After an error in `handle_readies`, and after a fatal error or a panic in any call, the node
///    sends, applies and acknowledges nothing.
///
/// # Panics
/// raft-rs panics with the store's error if an entry becomes unreadable while the node runs.
pub struct DurableNode<M: StateMachine> {
    raw: RawNode<RaftMachineStorage>,
    applier: Applier<M>,
    requests: Requests<M::Output>,
    /// The configuration after the applied entries. The stored one can be older.
    members: ConfState,
    identity: Identity,
    kept_entries: u64,
    ticks: u64,
    /// The nodes that have sent a message within an election timeout, with the tick of the last
    /// one.
    heard: BTreeMap<u64, u64>,
    /// Set by the store when a follower needs a newer snapshot, as each new node does.
    needs_snapshot: Arc<AtomicBool>,
    /// The earliest tick at which the node retries a snapshot that did not fit on the disk.
    next_snapshot_tick: u64,
    /// The bytes of the entries that were applied since the last compaction.
    applied_bytes: u64,
    /// The value of `applied_bytes` at which the node next checks the free disk space.
    next_space_check: u64,
    /// A Ready that the store has refused for lack of space. raft-rs takes no input until its
    /// write.
    refused_ready: Option<Ready>,
    /// Keeps invariant 4.
    fuse: Fuse,
}

impl<M: StateMachine> DurableNode<M> {
    /// Advances the node's clock. Call it at a fixed interval, such as 100 ms; the timeouts in
    /// [`raft::Config`] count these calls.
    pub fn tick(&mut self) {
        // If the node has stopped, the next `handle_readies` reports that.
        let _ = self.guarded(|node| {
            node.advance_clock();
            Ok(())
        });
    }

    fn advance_clock(&mut self) {
        if !self.has_unwritten_log() && self.refused_ready.is_none() {
            self.raw.tick();
        }
        self.requests.tick();
        self.ticks += 1;
        let timeout = self.raw.raft.election_timeout() as u64;
        self.heard.retain(|_, tick| self.ticks - *tick < timeout);
        if self.ticks.is_multiple_of(timeout) {
            // A leader that waits for the acknowledgement of a snapshot then asks whether it is
            // lost.
            for id in self.heard.keys() {
                self.raw.report_snapshot(*id, SnapshotStatus::Finish);
            }
        }
    }

    /// Takes a message from another node. Outdated messages are ignored without an error, and so
    /// are entries and snapshots that do not fit on the disk. The leader sends these again.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the message is for another node or group, and was ignored.
    /// - [`ErrorKind::Failed`]: the node has stopped, in this call or in an earlier one.
    /// - [`ErrorKind::Corruption`]: the leader knows of entries that this node has acknowledged and
    ///   its store lacks. The node has stopped; replace it under a new id.
    pub fn step(&mut self, message: Message) -> Result<()> {
        self.guarded(|node| node.receive(message))
    }

    fn receive(&mut self, mut message: Message) -> Result<()> {
        let raft = &self.raw.raft;
        let (id, last) = (raft.id, raft.raft_log.last_index());
        self.identity.admit(&message, self.raw.store())?;
        self.heard.insert(message.from, self.ticks);
        match message.get_msg_type() {
            MessageType::MsgHeartbeat if message.term >= raft.term && message.commit > last => {
                let commit = message.commit;
                let error = Error(Reason::NodeLostEntries { id, last, commit });
                self.fuse.stop(&error);
                return Err(error);
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote
                if !votes::may_vote(raft, &message) =>
            {
                return Ok(());
            }
            MessageType::MsgTimeoutNow if self.has_unwritten_log() => return Ok(()),
            // raft-rs would panic.
            MessageType::MsgPropose | MessageType::MsgReadIndex if message.entries.is_empty() => {
                return Ok(());
            }
            MessageType::MsgReadIndex if raft.state == StateRole::Leader => {
                self.requests.tag_question(&mut message);
            }
            _ => {}
        }
        if self.refused_ready.is_none() && self.has_space_for(&message)? {
            // raft-rs refuses the responses of removed nodes, which are no fault of the caller.
            drop(self.raw.step(message));
        }
        Ok(())
    }

    /// Proposes a command on the leader. The group applies it at most once, and the request ends
    /// as [`Outcome::Applied`], [`Outcome::Dropped`] or [`Outcome::Unknown`].
    ///
    /// # Errors
    /// Nothing was proposed after these errors:
    /// - [`ErrorKind::NotLeader`]: send the command to the [`leader`](Self::leader).
    /// - [`ErrorKind::Busy`]: the leader is handing over, or has reached `max_uncommitted_size`.
    /// - [`ErrorKind::StorageFull`]: the disk is full even after a compaction; try again later.
    /// - [`ErrorKind::InvalidInput`]: the command is empty, like the first entry of each leader.
    /// - [`ErrorKind::Failed`]: the node has stopped.
    pub fn propose(&mut self, command: impl Into<Vec<u8>>) -> Result<RequestId> {
        let command = command.into();
        if command.is_empty() {
            let reason = "it is empty; pass at least one byte";
            return Err(Error::invalid("command", reason));
        }

        self.guarded(|node| {
            node.check_leads()?;
            node.make_space(BulkWrite::Proposal, command.len())?;
            node.append(|raw| raw.propose(Vec::new(), command))
        })
    }

    /// Proposes a configuration change on the leader; each pair is an action and a node id. The
    /// request ends as [`Outcome::MembersChanged`], [`Outcome::Dropped`] or [`Outcome::Unknown`].
    ///
    /// To add a node, let it [`join`](Self::join), and propose `AddLearnerNode` and then `AddNode`.
    /// Several pairs pass through a joint configuration, which the leader ends by itself. Keep a
    /// removed node running until the others have applied its removal: they may need its vote.
    ///
    /// # Errors
    /// As [`propose`](Self::propose), and:
    /// - [`ErrorKind::Busy`]: an earlier change is incomplete, a new voter has no state yet, or no
    ///   majority of the future voters has acknowledged an entry and has responded within an
    ///   election timeout.
    /// - [`ErrorKind::InvalidInput`]: there is no change, an id is 0, a promoted or removed node is
    ///   not a member, or no voter would remain.
    pub fn change_members(&mut self, changes: &[(ConfChangeType, u64)]) -> Result<RequestId> {
        self.guarded(|node| node.propose_change(changes))
    }

    fn propose_change(&mut self, changes: &[(ConfChangeType, u64)]) -> Result<RequestId> {
        self.check_leads()?;
        let raft = &self.raw.raft;
        let busy = |cause| Err(Error(Reason::LeaderBusy { cause }));
        let invalid = |reason: &str| Err(Error::invalid("changes", reason));
        if raft.has_pending_conf() || !self.members.voters_outgoing.is_empty() {
            return busy("an election or an earlier configuration change is incomplete");
        }
        let mut change = ConfChangeV2::default();
        for &(action, id) in changes {
            match (action, raft.prs().get(id).map(|progress| progress.matched)) {
                _ if id == INVALID_ID => return invalid("one has the id 0; ids start at 1"),
                (ConfChangeType::AddNode, None) => {
                    return invalid("a new voter is not a member; propose AddLearnerNode first");
                }
                (ConfChangeType::RemoveNode, None) => {
                    return invalid("a node to remove is not a member; check its id");
                }
                (ConfChangeType::AddNode, Some(0)) => {
                    return busy("a new voter has not acknowledged the leader's log yet");
                }
                _ => {}
            }
            let mut single = ConfChangeSingle::default();
            single.node_id = id;
            single.set_change_type(action);
            change.changes.push(single);
        }
        let trial = Changer::new(raft.prs()).enter_joint(true, &change.changes);
        let Some((next, _)) = trial.ok().filter(|_| !changes.is_empty()) else {
            return invalid("they are empty or remove all voters; keep at least one voter");
        };
        let voters = next.to_conf_state().voters;
        let is_live = |id: &&u64| {
            **id == raft.id || (self.heard.contains_key(id) && votes::will_vote(raft, **id))
        };
        if voters.iter().filter(is_live).count() < raft::majority(voters.len()) {
            return busy("no majority of the future voters responds and has acknowledged an entry");
        }
        self.append(|raw| raw.propose_conf_change(Vec::new(), change))
    }

    /// Starts a linearizable read on any member. The request ends as [`Outcome::Readable`] or
    /// [`Outcome::Dropped`]. Reads write nothing, and share their round of messages to a majority.
    pub fn read(&mut self) -> RequestId {
        self.requests.add_read()
    }

    /// Writes, sends and applies the results of all inputs, and returns the requests that have
    /// ended. The inputs since the last call share one sync. `send` should queue or drop each
    /// message without blocking.
    ///
    /// If the disk has no space for these results, the node keeps them and retries in a later call.
    /// Until then it sends no messages, and [`Health`](crate::Health) reports the lack of space.
    ///
    /// # Errors
    /// The errors of the store, and [`ErrorKind::Failed`] if the machine has failed or an earlier
    /// call has panicked. After any of them the node has stopped, and the outcomes of its requests
    /// are unknown. Drop the node and all handles of its store, remove the cause, and
    /// [`restart`](Self::restart) it.
    pub fn handle_readies(
        &mut self,
        mut send: impl FnMut(Message),
    ) -> Result<Vec<(RequestId, Outcome<M::Output>)>> {
        self.guarded(|node| {
            let handled = node.handle_all(&mut send);
            handled.inspect_err(|error| node.fuse.stop(error))?;
            Ok(node.requests.take_ended(node.raw.raft.raft_log.applied))
        })
    }

    /// Returns the state machine. It can lag behind the group; see [`read`](Self::read). After its
    /// failure or panic, it can hold a part of the last change.
    pub fn machine(&self) -> &M {
        &self.applier.machine
    }

    /// Returns the id of the leader, if this node knows one and has not stopped.
    pub fn leader(&self) -> Option<u64> {
        if self.fuse.has_stopped() {
            return None;
        }
        self.known_leader()
    }

    fn known_leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != INVALID_ID)
    }

    /// Returns the configuration after the applied entries. A joining node has an empty one until
    /// it receives its first snapshot.
    pub fn members(&self) -> &ConfState {
        &self.members
    }

    /// Returns the storage, for reads and backups. Only the node may change its log and states.
    pub fn storage(&self) -> &RaftMachineStorage {
        self.raw.store()
    }

    /// Returns the `RawNode`, for example for its `status`.
    pub fn raw(&self) -> &RawNode<RaftMachineStorage> {
        &self.raw
    }

    /// Returns the `RawNode` for further inputs, such as `campaign`, `transfer_leader` and
    /// `report_unreachable`. Do not use it to step messages, change the configuration or take a
    /// `Ready`.
    pub fn raw_mut(&mut self) -> &mut RawNode<RaftMachineStorage> {
        &mut self.raw
    }

    /// Returns whether this node does not lead and has entries that are not persisted yet. It must
    /// not campaign then, because raft-rs panics if it wins, and a sole voter wins at once.
    fn has_unwritten_log(&self) -> bool {
        let raft = &self.raw.raft;
        raft.state != StateRole::Leader && raft.raft_log.persisted < raft.raft_log.last_index()
    }

    /// Runs a call unless the node has stopped. A panic or a fatal error in it stops the node.
    fn guarded<T>(&mut self, call: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.fuse.begin_call()?;
        let result = call(self);
        match &result {
            Err(error) if error.is_fatal() => self.fuse.stop(error),
            _ => self.fuse.end_call(),
        }
        result
    }

    /// Refuses a proposal unless this node leads. raft-rs would forward it, and a duplicated
    /// message would then apply it twice.
    fn check_leads(&self) -> Result<()> {
        if self.raw.raft.state != StateRole::Leader {
            let leader = self.known_leader();
            return Err(Error(Reason::NotLeader { leader }));
        }
        Ok(())
    }

    fn append(
        &mut self,
        propose: impl FnOnce(&mut RawNode<RaftMachineStorage>) -> raft::Result<()>,
    ) -> Result<RequestId> {
        if self.refused_ready.is_some() {
            let cause = "its last write has waited for disk space";
            return Err(Error(Reason::LeaderBusy { cause }));
        }
        let pending_change = self.raw.raft.pending_conf_index;
        if propose(&mut self.raw).is_err() {
            // raft-rs 0.7 counts a dropped change as pending, and would accept no further one.
            self.raw.raft.pending_conf_index = pending_change;
            let cause = "it is handing over, or has too many uncommitted entries";
            return Err(Error(Reason::LeaderBusy { cause }));
        }
        let (index, term) = (self.raw.raft.raft_log.last_index(), self.raw.raft.term);
        Ok(self.requests.add_proposal(index, term))
    }

    fn handle_all(&mut self, send: &mut impl FnMut(Message)) -> Result<()> {
        loop {
            if self.refused_ready.is_some() && !self.has_space_for_ready()? {
                return Ok(());
            }
            let ready = match self.refused_ready.take() {
                Some(ready) => {
                    // `raw_mut` may have added messages, at which `advance_append` would panic.
                    self.raw.raft.msgs.clear();
                    Some(ready)
                }
                None => self.next_ready(),
            };
            let Some(ready) = ready else {
                return self.snapshot_and_compact();
            };
            self.handle_ready(ready, send)?;
            if self.refused_ready.is_some() {
                return Ok(());
            }
        }
    }

    fn next_ready(&mut self) -> Option<Ready> {
        // raft-rs drops the question until the leader has committed an entry of its term.
        if self.raw.raft.commit_to_current_term()
            && let Some(question) = self.requests.next_question()
        {
            self.raw.read_index(question);
        }
        self.raw.has_ready().then(|| self.raw.ready())
    }

    /// Handles one Ready. Raft's safety depends on the order of these steps.
    fn handle_ready(
        &mut self,
        mut ready: Ready,
        transport: &mut impl FnMut(Message),
    ) -> Result<()> {
        let tag = self.identity.tag();
        let mut send = |mut message: Message| {
            message.priority = tag;
            if message.get_msg_type() == MessageType::MsgReadIndexResp {
                requests::untag_answer(&mut message);
            }
            transport(message);
        };
        let storage = self.raw.store();
        // 1. A leader sends its entries before it writes them, so that all nodes sync at the same
        //    time. A sole voter leads before its term is durable, and has to wait.
        if storage.hard_state().term == self.raw.raft.term {
            ready.take_messages().into_iter().for_each(&mut send);
        }
        // 2. One atomic write makes snapshot, entries and vote durable.
        if !unless_full(storage.write_ready(&ready))? {
            self.refused_ready = Some(ready);
            return Ok(());
        }
        log::trace!("node {} wrote Ready {}", self.raw.raft.id, ready.number());
        if !ready.snapshot().is_empty() {
            self.members = storage.conf_state();
            self.applier.restore(storage, false)?;
        }
        // 3. Only now may the node acknowledge them. The write may also commit more entries.
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        self.requests.confirm_reads(ready.read_states());
        let mut light = self.raw.advance_append(ready);
        messages.extend(light.take_messages());
        committed.extend(light.take_committed_entries());
        messages.into_iter().for_each(send);
        // 4. Apply last: a configuration change must not alter raft-rs while a Ready is pending.
        self.applied_bytes += entries_len(&committed) as u64;
        for entry in &committed {
            self.apply(entry)?;
        }
        self.raw.advance_apply();
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        let mut outcome = Outcome::Dropped;
        if let Some(mut members) = apply_change(&mut self.raw, entry) {
            members.voters.sort_unstable();
            members.learners.sort_unstable();
            // Sync the commit. Otherwise the node could restart with the former members, whose
            // majority may be gone.
            let batch = self.raw.store().batch().set_commit(entry.index);
            batch.must_sync().write()?;
            // raft-rs 0.7 does not end the term of a removed or demoted leader.
            let raft = &mut self.raw.raft;
            if raft.state != StateRole::Follower && !raft.promotable() {
                raft.become_follower(raft.term, INVALID_ID);
            }
            log::debug!("node {} has the members {members:?}", raft.id);
            (self.members, outcome) = (members, Outcome::MembersChanged);
        }
        let output = self.applier.apply(self.raw.store(), entry, &self.members)?;
        let outcome = output.map_or(outcome, Outcome::Applied);
        self.requests.end_proposals(entry, outcome);
        Ok(())
    }
}

/// Returns false after a refusal for lack of space, which has changed nothing.
fn unless_full(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns the new configuration if the entry is a valid change. All nodes refuse the same ones.
fn apply_change(raw: &mut RawNode<RaftMachineStorage>, entry: &Entry) -> Option<ConfState> {
    let data = &entry.data;
    match entry.get_entry_type() {
        EntryType::EntryNormal => return None,
        EntryType::EntryConfChange => raw.apply_conf_change(&ConfChange::from_bytes(data).ok()?),
        EntryType::EntryConfChangeV2 => {
            raw.apply_conf_change(&ConfChangeV2::from_bytes(data).ok()?)
        }
    }
    .ok()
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
