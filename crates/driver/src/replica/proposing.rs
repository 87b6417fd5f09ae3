//! The way of a request through the table: admitted, started, and finished.
//!
//! Invariants:
//! 1. A proposal is applied only if the applied entry has its index *and* its term: after a change
//!    of leaders another entry may be at its index.
//! 2. It is dropped only if another entry is applied at its index, or one of a later term before it: terms
//!    never decrease along the log. Its absence from this node's log proves nothing: a later leader may still
//!    have it. Every other end has an unknown outcome.
//! 3. A linearizable read is served once the machine has applied the index of its round.
//! 4. A change of the voters is proposed only once a majority of the future voters has responded *after* its arrival.
//!    Earlier responses prove nothing about a node that has just stopped, and a new leader has none.

use std::time::Duration;

use raft_rocks::internal::EntryId;

use super::Replica;
use super::messages::Action;
use super::requests::{Caller, Forwarding, Wait, Waiting};
use crate::apply::{AppliedEntry, Progress};
use crate::consensus::peer::Consistency;
use crate::model::{
    Applied, CommandContext, ENTRY_OVERHEAD_BYTES, LogStore, MemberChange, MembershipError, NodeId,
    NodeInfo, Proposal, RaftId, Request, RequestError, RequestResult, Response,
};
use crate::protocol::{Body, encoded_len};

/// The limit for the output of a preprocessor, which must fit a packet.
const PROCESSED_BYTES_MAX: usize = 5 << 20;
/// Election timeouts for which a change waits for the responses of the future voters.
const ROLL_CALL_ELECTIONS: u64 = 2;

impl<S: LogStore, R> Replica<S, R> {
    pub(super) fn waiting(&self, caller: Caller<R>) -> Waiting<R> {
        let ticks = self.options.peer.request_ticks;
        Waiting {
            caller,
            until: ticks.saturating_add(self.peer.core.ticks() + 1),
            request: None,
            joined: None,
            forwarding: Forwarding::default(),
            _memory: None,
        }
    }

    /// Starts a request within the limits. The host limits the number of local ones.
    pub(super) fn admit(&mut self, request: Request, caller: Caller<R>) {
        let max = self.options.command_bytes_max;
        let bytes = match &request {
            Request::Propose(proposal) => proposal.command.len(),
            other => encoded_len(other),
        };
        let is_remote = matches!(caller, Caller::Remote(..));
        let is_full = is_remote && self.requests.len() >= self.options.requests_max;
        let mut waiting = self.waiting(caller);
        waiting._memory = self.request_share.try_reserve(bytes);
        let error = if bytes > max && matches!(request, Request::Propose(_)) {
            RequestError::TooLarge { bytes, max }
        } else if self.book.identity.removed && !is_remote {
            RequestError::Removed
        } else if self.book.identity.removed || self.stopping.is_some() {
            RequestError::Dropped
        } else if is_full || waiting._memory.is_none() {
            RequestError::Busy
        } else {
            return self.start_in_order(request, waiting);
        };
        self.finish(waiting, Err(error));
    }

    /// Starts a request, unless it is a proposal that has to wait for the disk.
    pub(super) fn start_in_order(&mut self, request: Request, mut waiting: Waiting<R>) {
        let is_proposal = matches!(request, Request::Propose(_)) && self.peer.core.is_leader();
        if is_proposal && (!self.memory.unpersisted.has_room() || self.requests.has(Wait::DISK)) {
            waiting.request = Some(Box::new(request));
            return self.requests.insert(Wait::Disk, waiting);
        }
        self.start(request, waiting);
    }

    /// Starts the proposals that have waited for the disk. Another leader has another disk.
    pub(super) fn release_proposals(&mut self) {
        while (self.memory.unpersisted.has_room() || !self.peer.core.is_leader())
            && let Some((_, mut waiting)) = self.requests.pop(Wait::DISK)
            && let Some(request) = waiting.request.take()
        {
            self.start(*request, waiting);
        }
    }

    /// Proposes or refuses the changes that wait for the responses of voters, as far as these suffice or are overdue.
    pub(super) fn release_changes(&mut self) {
        let all: Vec<_> = std::iter::from_fn(|| self.requests.pop(Wait::VOTERS)).collect();
        for (wait, waiting) in all {
            let (proposed, until) = match (wait, waiting.request.as_deref()) {
                (
                    Wait::Voters(roll_call, until),
                    Some(Request::ChangeMembership(changes, seen)),
                ) if self.peer.core.is_leader() => (
                    self.peer.members.propose_change(
                        &mut self.peer.core,
                        &self.peer.followers,
                        changes.clone(),
                        seen.clone(),
                        Some(roll_call),
                    ),
                    until,
                ),
                _ => (Err(RequestError::Dropped), 0),
            };
            match proposed {
                Err(RequestError::InvalidChange(MembershipError::NoLiveMajority { .. }))
                    if self.peer.core.ticks() < until =>
                {
                    self.requests.insert(wait, waiting)
                }
                proposed => self.await_entry(proposed.map(Some), waiting),
            }
        }
    }

    /// Lets a change wait for the responses of the future voters.
    fn await_voters(&mut self, change: Request, mut waiting: Waiting<R>) {
        // The refusal has to reach the caller before the request expires.
        let ticks_max = self.options.peer.request_ticks.div_ceil(2);
        let until =
            self.peer.core.ticks() + ticks_max.min(ROLL_CALL_ELECTIONS * self.election_ticks());
        waiting.request = Some(Box::new(change));
        self.requests.insert(
            Wait::Voters(
                self.peer.followers.begin_roll_call(&mut self.peer.core),
                until,
            ),
            waiting,
        );
    }

    fn start(&mut self, request: Request, mut waiting: Waiting<R>) {
        if !self.peer.core.is_leader() {
            return self.forward_to_leader(request, waiting);
        }
        let proposed = match request {
            Request::Propose(proposal) => self.propose(proposal, &waiting.caller).map(Some),
            Request::ChangeMembership(..) => return self.await_voters(request, waiting),
            Request::Join(node) => self.join(node, &mut waiting.joined),
            Request::Publish(node) => self.store_address(node),
            Request::TransferLeader(to) => return self.transfer_leader(to.0, waiting),
        };
        self.await_entry(proposed, waiting);
    }

    /// Lets a request wait for its entry, or ends it if it has none.
    fn await_entry(
        &mut self,
        proposed: Result<Option<EntryId>, RequestError>,
        waiting: Waiting<R>,
    ) {
        match proposed {
            Ok(Some(EntryId { index, term })) => {
                self.requests.insert(Wait::Entry(index, term), waiting)
            }
            Ok(None) => self.finish_applied(waiting),
            Err(error) => self.finish(waiting, Err(error)),
        }
        // The client may read from the node that forwarded its request.
        self.peer
            .core
            .share_commits_at_once(self.requests.has_remote());
    }

    fn propose(&mut self, mut proposal: Proposal, by: &Caller<R>) -> Result<EntryId, RequestError> {
        let mut context = CommandContext::default();
        context.session = proposal.session;
        if let (Some(term), Caller::Remote(_, key)) = (proposal.term, by) {
            if term != self.peer.core.term() {
                return Err(self.not_leader());
            }
            context.key = Some(*key);
        }
        if let Some(preprocessor) = &self.preprocessor {
            proposal.command = preprocessor(proposal.command)?;
        }
        let (bytes, max) = (proposal.command.len(), PROCESSED_BYTES_MAX);
        if bytes > max {
            return Err(RequestError::TooLarge { bytes, max });
        }
        self.unpersisted
            .resize(self.unpersisted.bytes() + bytes + ENTRY_OVERHEAD_BYTES as usize);
        self.peer.core.propose(proposal.command, context)
    }

    /// Adds a node as a learner, unless an earlier request of it or of a member has.
    fn join(
        &mut self,
        mut node: NodeInfo,
        joined: &mut Option<NodeId>,
    ) -> Result<Option<EntryId>, RequestError> {
        let membership = self.peer.members.membership();
        let is_same = |known: &&NodeInfo| {
            known.store_id == node.store_id
                && [NodeId(0), known.id, known.id.number().first_id()].contains(&node.id)
        };
        if let Some(known) = membership.nodes.iter().find(is_same) {
            *joined = Some(known.id);
            return Ok(None);
        }
        node = self
            .peer
            .members
            .replacement(&self.peer.core, &self.peer.followers, node)?;
        if node.id == 0 {
            node.id = membership.next_id();
        }
        let former = Some(node.id).filter(|id| membership.is_retired(*id));
        if let Some(former) = former {
            if let Some(member) = membership.node_with_number(former) {
                return Err(MembershipError::StoreMismatch(member.id).into());
            }
            // Its certificate allows no other number.
            node.id = membership.next_id_of(former);
        }
        if let Some(filter) = &self.options.join_filter {
            (filter.0)(&node, membership).map_err(RequestError::Rejected)?;
        }
        // After the loss of its store, the node may know only this id.
        node.replaces = node.replaces.or(former);
        *joined = Some(node.id);
        let change = vec![MemberChange::Learner(node)];
        self.peer
            .members
            .propose_change(
                &mut self.peer.core,
                &self.peer.followers,
                change,
                None,
                None,
            )
            .map(Some)
    }

    fn transfer_leader(&mut self, to: RaftId, mut waiting: Waiting<R>) {
        if !self.peer.members.conf_state().get_voters().contains(&to) {
            return self.finish(
                waiting,
                Err(MembershipError::UnknownNode(NodeId(to)).into()),
            );
        }
        self.peer.transfer_leader(to);
        waiting.until = self.peer.core.ticks() + 2 * self.election_ticks() + 1;
        self.requests.insert(Wait::Leader(to), waiting);
    }

    pub(super) fn finish_transfers(&mut self) {
        while let Some(leader) = self.peer.core.leader().map(Wait::Leader)
            && let Some((_, waiting)) = self.requests.pop(leader..=leader)
        {
            self.finish_applied(waiting);
        }
    }

    pub(super) fn read(&mut self, consistency: Consistency, caller: R, now: Duration) {
        let waiting = self.waiting(Caller::Local(caller));
        if self.book.identity.removed && consistency != Consistency::Stale {
            return self.finish(waiting, Err(RequestError::Removed));
        }
        if self.has_leftover_data || self.book.identity.diverged.is_some() {
            return self.finish(waiting, Err(RequestError::Dropped));
        }
        let wait = match consistency {
            Consistency::Leader if !self.peer.core.is_leader() => {
                return self.finish(waiting, Err(self.not_leader()));
            }
            Consistency::Stale | Consistency::Leader => return self.finish_applied(waiting),
            Consistency::Lease if self.peer.reads.has_lease(&self.peer.core, now) => {
                Wait::Machine(self.peer.core.commit())
            }
            Consistency::Lease | Consistency::Linearizable => {
                Wait::Round(self.peer.reads.request(&mut self.peer.core, now))
            }
        };
        self.requests.insert(wait, waiting);
        self.serve_reads();
    }

    pub(super) fn confirm_reads(&mut self, round: u64, index: u64) {
        while let Some((_, waiting)) = self.requests.pop(Wait::Round(0)..=Wait::Round(round)) {
            self.requests.insert(Wait::Machine(index), waiting);
        }
        self.serve_reads();
    }

    fn serve_reads(&mut self) {
        let reached = Wait::Machine(0)..=Wait::Machine(self.peer.core.applied);
        while let Some((_, waiting)) = self.requests.pop(reached.clone()) {
            self.finish_applied(waiting);
        }
    }

    /// Handles the applier's report, and returns the responses that it completes. It handles no Ready, so
    /// the applier's thread can call it and respond without a thread switch. Call it only after a
    /// [`drain`](Self::drain), not between one and its inputs.
    pub fn on_applied(&mut self, progress: Progress) -> Vec<Action<R>> {
        self.peer.core.applied = self.peer.core.applied.max(progress.applied);
        match progress.entries {
            Some(entries) => entries.into_iter().for_each(|entry| self.settle(entry)),
            None => {
                self.has_leftover_data = false;
                self.end_tracing();
            }
        }
        // A snapshot has replaced these.
        let passed = Wait::Entry(0, 0)..=Wait::Entry(progress.applied, u64::MAX);
        while let Some((_, waiting)) = self.requests.pop(passed.clone()) {
            self.finish(waiting, Err(RequestError::OutcomeUnknown));
        }
        self.serve_reads();
        self.peer
            .core
            .share_commits_at_once(self.requests.has_remote());
        if let Some(digest) = progress.digest {
            self.report_digest(digest);
        }
        if let Some(checkpoint) = progress.checkpoint {
            self.peer.compaction.on_checkpoint(checkpoint);
        }
        // A shutdown ends with the last request.
        self.is_due |= progress.checkpoint.is_some() || self.stopping.is_some();
        self.take_actions()
    }

    /// Ends the request of an applied entry, and those that can never be applied after it.
    fn settle(&mut self, entry: AppliedEntry) {
        let (index, term, key) = (entry.index, entry.term, entry.key);
        let own = match key.filter(|key| key.incarnation == self.forwarded.incarnation) {
            Some(key) => Wait::Response(key.counter),
            None => Wait::Entry(index, term),
        };
        if let Some((_, waiting)) = self.requests.pop(own..=own) {
            let applied = |output| Response::Applied(Applied { index, output });
            self.finish(waiting, entry.result.map(applied));
        }
        while let Some((_, other)) = self
            .requests
            .pop(Wait::Entry(index, 0)..=Wait::Entry(index, u64::MAX))
        {
            self.finish(other, Err(RequestError::Dropped));
        }
        if term > self.applied_term {
            self.applied_term = term;
            let is_passed = |wait, waiting: &Waiting<R>| match wait {
                Wait::Entry(at, proposed) => at > index && proposed < term,
                Wait::Response(_) => waiting.forwarding.term.is_some_and(|traced| traced < term),
                _ => false,
            };
            for (_, waiting) in self.requests.extract(is_passed) {
                self.finish(waiting, Err(RequestError::Dropped));
            }
        }
    }

    /// Ends the requests that expire at `tick` or earlier.
    pub(super) fn expire(&mut self, tick: u64) {
        for (wait, waiting) in self.requests.extract(|_, waiting| waiting.until <= tick) {
            let error = match wait {
                Wait::Entry(..) | Wait::Response(_) => RequestError::OutcomeUnknown,
                Wait::Leader(_) if tick == u64::MAX => RequestError::OutcomeUnknown,
                Wait::Disk
                | Wait::Round(_)
                | Wait::Machine(_)
                | Wait::Leader(_)
                | Wait::Voters(..) => RequestError::Dropped,
            };
            self.finish(waiting, Err(error));
        }
    }

    pub(super) fn not_leader(&self) -> RequestError {
        let leader = self.peer.core.leader().and_then(|id| self.book.node(id));
        RequestError::NotLeader {
            leader: leader.cloned().map(Box::new),
        }
    }

    /// Ends a request that needs no entry.
    fn finish_applied(&mut self, waiting: Waiting<R>) {
        let (index, output) = (self.peer.core.applied, None);
        self.finish(waiting, Ok(Response::Applied(Applied { index, output })));
    }

    pub(super) fn finish(&mut self, waiting: Waiting<R>, mut result: RequestResult) {
        if let (Some(id), Ok(response)) = (waiting.joined, &mut result) {
            let membership = self.peer.members.membership().clone();
            *response = Response::Joined { id, membership };
        }
        match waiting.caller {
            Caller::Local(caller) => self.responses.push(Action::Respond(caller, result)),
            Caller::Remote(to, key) => {
                self.send(&to, Body::Response(key, result.map(Response::fit_to_send)))
            }
        }
    }
}
