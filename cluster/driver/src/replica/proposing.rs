//! The start of requests: within the limits, in order, and on the leader.
//!
//! A change of the voters is proposed only once a majority of the future voters has responded
//! *after* its arrival. Earlier responses prove nothing about a node that has just stopped, and a
//! new leader has none.
//!
//! A change succeeds when the remaining voters no longer need the others: one of them leads outside
//! a joint configuration, or a majority of them has told the former leader of its removal.

use std::time::Duration;

use raft_rocks::internal::EntryId;

use super::outbox::Caller;
use super::requests::{Wait, Waiting};
use super::{Replica, moving};
use crate::consensus::peer::Consistency;
use crate::model::{
    CommandContext, ENTRY_OVERHEAD_BYTES, LogStore, MemberChange, MembershipError, NodeId,
    NodeInfo, Proposal, RaftId, Request, RequestError,
};
use crate::protocol::{Body, encoded_len};

/// The limit for the output of a preprocessor, which must fit a packet.
const PROCESSED_BYTES_MAX: usize = 5 << 20;
/// Election timeouts for which a change waits for the responses of the future voters.
const ROLL_CALL_ELECTIONS: u64 = 2;
/// Election timeouts for which a request for a transfer waits for the new leader.
const TRANSFER_ELECTIONS: u64 = 2;

impl<S: LogStore, R> Replica<S, R> {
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
        waiting.memory = self.admission.reserve_request(bytes);

        let error = if bytes > max && matches!(request, Request::Propose(_)) {
            RequestError::TooLarge { bytes, max }
        } else if self.outbox.book.identity.removed && !is_remote {
            RequestError::Removed
        } else if self.outbox.book.identity.removed || self.lifecycle.is_stopping() {
            RequestError::Dropped
        } else if is_full || waiting.memory.is_none() {
            RequestError::Busy
        } else {
            return self.start_in_order(request, waiting);
        };
        waiting.finish(&mut self.outbox, Err(error));
    }

    /// Starts a request, unless it is a proposal that has to wait for the disk.
    pub(super) fn start_in_order(&mut self, request: Request, mut waiting: Waiting<R>) {
        if let Request::Propose(proposal) = &request
            && self.peer.core.is_leader()
            && (self.requests.has(Wait::DISK)
                || !self
                    .admission
                    .try_admit_proposal(self.peer.core.store(), proposal.command.len()))
        {
            waiting.request = Some(Box::new(request));
            return self.requests.insert(Wait::Disk, waiting);
        }
        self.start(request, waiting);
    }

    /// Starts or refuses the proposals that have waited for the disk. A former leader releases all
    /// of them, because its disk no longer matters.
    pub(super) fn release_proposals(&mut self) {
        let is_leader = self.peer.core.is_leader();
        let refuses = is_leader && self.peer.space.refuses_proposals(&self.peer.core);

        while let Some(Request::Propose(proposal)) = self.requests.first(Wait::DISK) {
            let store = self.peer.core.store();
            let bytes = proposal.command.len();
            if is_leader && !refuses && !self.admission.try_admit_proposal(store, bytes) {
                break;
            }

            let Some((_, mut waiting)) = self.requests.pop(Wait::DISK) else {
                break;
            };
            let Some(request) = waiting.request.take() else {
                break;
            };
            if refuses {
                waiting.finish(&mut self.outbox, Err(RequestError::StorageFull));
            } else {
                self.start(*request, waiting);
            }
        }
    }

    /// Proposes each waiting change for which enough voters have responded, and refuses the overdue
    /// ones.
    pub(super) fn release_changes(&mut self) {
        let all: Vec<_> = std::iter::from_fn(|| self.requests.pop(Wait::VOTERS)).collect();
        for (wait, waiting) in all {
            if self.peer.core.is_leader()
                && let Wait::Voters(roll_call, until) = wait
                && let Some(Request::ChangeMembership(changes, seen)) = waiting.request.as_deref()
            {
                let proposed =
                    self.peer
                        .propose_change(changes.clone(), seen.clone(), Some(roll_call));
                if proposed.as_ref().is_err_and(is_due_to_late_voters)
                    && self.peer.core.ticks() < until
                {
                    self.requests.insert(wait, waiting);
                } else {
                    self.await_entry(proposed.map(Some), waiting);
                }
            } else {
                self.await_entry(Err(RequestError::Dropped), waiting);
            }
        }
    }

    /// Responds to the applied changes if the removed nodes can be stopped.
    pub(super) fn finish_changes(&mut self) {
        if !self.requests.has(Wait::CHANGES) {
            return;
        }

        let voters = self.peer.members.conf_state().get_voters();
        let notices = voters
            .iter()
            .filter(|id| self.lifecycle.notified_by.contains(id));
        if notices.count() >= raft::majority(voters.len())
            || self.peer.members.is_settled(&self.peer.core)
        {
            while let Some((Wait::Change(index), waiting)) = self.requests.pop(Wait::CHANGES) {
                waiting.finish_at(&mut self.outbox, index);
            }
        }
    }

    /// Asks for the notices that a removed leader waits for. A member that knows of the removal
    /// responds to any packet with one.
    pub(super) fn ask_for_notices(&mut self) {
        if self.outbox.book.identity.removed && self.requests.has(Wait::CHANGES) {
            self.outbox.send_to_members(&Body::Moved);
        }
    }

    /// Lets a change wait for the responses of the future voters.
    fn await_voters(&mut self, change: Request, mut waiting: Waiting<R>) {
        // The refusal has to reach the caller before the request expires.
        let ticks_max = self.options.peer.request_ticks.div_ceil(2);
        let until = self.peer.core.ticks()
            + ticks_max.min(ROLL_CALL_ELECTIONS * self.peer.core.election_ticks());

        waiting.request = Some(Box::new(change));
        let roll_call = self.peer.followers.begin_roll_call(&mut self.peer.core);
        self.requests
            .insert(Wait::Voters(roll_call, until), waiting);
    }

    fn start(&mut self, request: Request, mut waiting: Waiting<R>) {
        if !self.peer.core.is_leader() {
            return self.forward_to_leader(request, waiting);
        }

        let proposed = match request {
            Request::Propose(proposal) => self.propose(proposal, &waiting.caller).map(Some),
            Request::ChangeMembership(..) => return self.await_voters(request, waiting),
            Request::Join(node) => self.join(node, &mut waiting.joined),
            Request::Publish(node) => moving::store_address(&mut self.peer, node),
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
            Ok(None) => waiting.finish_at(&mut self.outbox, self.peer.core.applied),
            Err(error) => waiting.finish(&mut self.outbox, Err(error)),
        }

        // The client may read from the node that forwarded its request.
        self.peer
            .core
            .share_commits_at_once(self.requests.has_remote());
    }

    /// Preprocesses and proposes a command. A traced command is accepted only in the term that it
    /// names.
    fn propose(&mut self, mut proposal: Proposal, by: &Caller<R>) -> Result<EntryId, RequestError> {
        let mut context = CommandContext::default();
        context.session = proposal.session;
        if let Some(term) = proposal.term
            && let Caller::Remote(_, key) = by
        {
            if term != self.peer.core.term() {
                return Err(self.not_leader());
            }
            context.key = Some(*key);
        }

        if let Some(preprocessor) = &self.preprocessor {
            proposal.command = preprocessor(proposal.command)?;
        }
        let bytes = proposal.command.len();
        let max = PROCESSED_BYTES_MAX;
        if bytes > max {
            return Err(RequestError::TooLarge { bytes, max });
        }

        self.admission.add(bytes + ENTRY_OVERHEAD_BYTES as usize);
        self.peer.core.propose(proposal.command, context)
    }

    /// Adds a node as a learner, unless it is a member already. Sets `joined` to the node's id.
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
            // The node's certificate allows no other number.
            node.id = membership.next_id_of(former);
        }

        if let Some(filter) = &self.options.join_filter {
            (filter.0)(&node, membership).map_err(RequestError::Rejected)?;
        }

        // After the loss of its store, the node may know only this id.
        node.replaces = node.replaces.or(former);
        *joined = Some(node.id);
        let change = vec![MemberChange::Learner(node)];
        self.peer.propose_change(change, None, None).map(Some)
    }

    fn transfer_leader(&mut self, to: RaftId, mut waiting: Waiting<R>) {
        if !self.peer.members.conf_state().get_voters().contains(&to) {
            return waiting.finish(
                &mut self.outbox,
                Err(MembershipError::UnknownNode(NodeId(to)).into()),
            );
        }

        self.peer.transfer_leader(to);
        waiting.until =
            self.peer.core.ticks() + TRANSFER_ELECTIONS * self.peer.core.election_ticks() + 1;
        self.requests.insert(Wait::Leader(to), waiting);
    }

    /// Serves or refuses a read, or lets it wait for a quorum or for the machine.
    pub(super) fn read(&mut self, consistency: Consistency, caller: R, now: Duration) {
        let waiting = self.waiting(Caller::Local(caller));
        if self.outbox.book.identity.removed && consistency != Consistency::Stale {
            return waiting.finish(&mut self.outbox, Err(RequestError::Removed));
        }
        if self.has_leftover_data || self.outbox.book.identity.diverged.is_some() {
            return waiting.finish(&mut self.outbox, Err(RequestError::Dropped));
        }

        let wait = match consistency {
            Consistency::Leader if !self.peer.core.is_leader() => {
                let error = self.not_leader();
                return waiting.finish(&mut self.outbox, Err(error));
            }
            Consistency::Stale | Consistency::Leader => {
                return waiting.finish_at(&mut self.outbox, self.peer.core.applied);
            }
            Consistency::Lease if self.peer.reads.has_lease(&self.peer.core, now) => {
                Wait::Machine(self.peer.core.commit())
            }
            Consistency::Lease | Consistency::Linearizable => {
                Wait::Round(self.peer.reads.request(&mut self.peer.core, now))
            }
        };
        self.requests.insert(wait, waiting);
        self.requests.serve_reads(&self.peer.core, &mut self.outbox);
    }

    fn not_leader(&self) -> RequestError {
        let leader = self
            .peer
            .core
            .leader()
            .and_then(|id| self.outbox.book.node(id));
        RequestError::NotLeader {
            leader: leader.cloned().map(Box::new),
        }
    }

    /// Forwards a request of this node, or names the leader.
    fn forward_to_leader(&mut self, request: Request, waiting: Waiting<R>) {
        let forwards = self.options.forward_requests && matches!(waiting.caller, Caller::Local(_));
        match self.not_leader() {
            RequestError::NotLeader {
                leader: Some(leader),
            } if forwards => {
                let traced_term = match request {
                    Request::Propose(_) => Some(self.peer.core.term()),
                    _ => None,
                };
                self.forwarder.forward(
                    &mut self.requests,
                    &mut self.outbox,
                    &leader,
                    traced_term,
                    request,
                    waiting,
                );
            }
            error => waiting.finish(&mut self.outbox, Err(error)),
        }
    }

    /// Returns the record of a new request, which expires after `request_ticks` whole ticks.
    fn waiting(&self, caller: Caller<R>) -> Waiting<R> {
        let ticks = self.options.peer.request_ticks;
        Waiting::new(caller, ticks.saturating_add(self.peer.core.ticks() + 1))
    }
}

/// Returns whether a change was refused because future voters have not responded or caught up yet.
fn is_due_to_late_voters(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::InvalidChange(MembershipError::NoLiveMajority { .. }) | RequestError::Busy
    )
}
