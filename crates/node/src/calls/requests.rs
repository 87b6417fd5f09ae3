//! The requests that wait for their outcomes. This module does no I/O.
//!
//! - A proposal is identified by the term and index of its entry. It succeeds when the node applies
//!   that entry, and is dropped when the applied entries prove that it was replaced.
//! - A configuration change becomes a proposal, perhaps after the leader has held it. If its entry
//!   enters a joint configuration, the request keeps waiting until the group has left that.
//! - A read waits for the response to a `ReadIndex` request, which names a commit index, and then
//!   for the machine to reach that index. One such request is in flight at a time, and serves all
//!   earlier reads.
//! - A handover waits until the node reports its result.
//!
//! A command that this node forwards waits in the [proposer](crate::forwarding) instead.
//!
//! Every request can also time out. The outcomes collect until [`Requests::take_ended`].

use std::collections::VecDeque;

use raft::eraftpb::Entry;
use raft::{Raft, ReadState, Storage};

use crate::forwarding::messages::Refusal;

/// The time after which a request ends without a result, in election timeouts.
const TIMEOUT_ELECTIONS: u64 = 4;
/// A command gets a further election timeout for each such size. With the default of 2 s, that
/// suffices for a link of 1 Mbit/s.
const BYTES_PER_ELECTION: u64 = 256 << 10;

/// Returns the ticks after which a request with a command of `bytes` ends without a result.
pub(crate) fn timeout_ticks(election_ticks: u64, bytes: u64) -> u64 {
    election_ticks.saturating_mul(TIMEOUT_ELECTIONS + bytes / BYTES_PER_ELECTION)
}

/// Identifies a request to a [`DurableNode`](crate::DurableNode). Other nodes and other
/// starts of this node return different ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    /// The random bytes that identify the start of the node which has accepted the request.
    start: [u8; 16],
    number: u64,
}

/// The end of a request to a [`DurableNode`](crate::DurableNode).
///
/// Each request has one outcome, at the latest after four times
/// [`election_tick`](raft::Config::election_tick) ticks. For a proposal, this time begins again
/// whenever an earlier proposal succeeds, so a slow group still finishes the work that it accepts.
/// A command gets a further election timeout for each 256 KiB, and later ones wait for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome<T> {
    /// The command is committed, and this node's machine has returned this output for it.
    Applied(T),
    /// The configuration change is complete, and the removed nodes can be stopped.
    MembersChanged,
    /// The [machine](crate::DurableNode::machine) now contains every command that any node
    /// had applied before the read began.
    Readable,
    /// Another node leads and has committed an entry, so this one can be stopped.
    HandedOver,
    /// The request has had no effect and will have none, so it is safe to retry.
    Dropped,
    /// The leader has refused the forwarded command, which has had no effect and will have none.
    Refused(Refusal),
    /// The request may have had its effect, or may have it later. Retry a command only if the
    /// machine recognises repeated ones, for example by a client id and a sequence number.
    Unknown,
}

#[derive(Clone, Copy)]
struct PendingRequest {
    id: RequestId,
    start_tick: u64,
}

struct PendingProposal {
    /// `None` for the commands of another member, which count only in `is_commit_overdue`.
    id: Option<RequestId>,
    start_tick: u64,
    command_bytes: u64,
    term: u64,
    index: u64,
    /// The ticks for which the entry has waited for this node's disk.
    disk_ticks: u64,
}

impl PendingProposal {
    fn of_last_entry<S: Storage>(id: Option<RequestId>, start_tick: u64, raft: &Raft<S>) -> Self {
        PendingProposal {
            id,
            start_tick,
            command_bytes: 0,
            term: raft.term,
            index: raft.raft_log.last_index(),
            disk_ticks: 0,
        }
    }
}

struct PendingRead {
    request: PendingRequest,
    /// The index that the machine must reach, once a majority has confirmed the read.
    index: Option<u64>,
}

#[derive(Clone, Copy)]
struct SentReadIndex {
    term: u64,
    number: u64,
}

/// The pending requests, each kind in the order of its arrival.
///
/// Invariants:
/// 1. A request ends once.
/// 2. A proposal is `Dropped` only if it has no entry, or the applied entries prove that its entry
///    is never committed.
/// 3. A read is confirmed only by a `ReadIndex` request that this start of the node has made after
///    the read.
pub(crate) struct Requests<T> {
    /// Random bytes that distinguish this start of the node.
    start: [u8; 16],
    /// The last result of `next_number`.
    last_number: u64,
    ticks: u64,
    election_ticks: u64,
    /// The tick at which the last proposal succeeded.
    last_success_tick: u64,
    proposals: VecDeque<PendingProposal>,
    /// The configuration change that has no entry yet.
    held_change: Option<PendingRequest>,
    /// The configuration change whose entry is applied, but whose joint configuration has not
    /// ended.
    change: Option<PendingRequest>,
    handovers: Vec<PendingRequest>,
    reads: VecDeque<PendingRead>,
    /// The `ReadIndex` request for whose response the later reads wait, until the next tick.
    read_index: Option<SentReadIndex>,
    /// The outcomes that the caller has not taken yet.
    ended: Vec<(RequestId, Outcome<T>)>,
}

impl<T> Requests<T> {
    pub(crate) fn new(start: [u8; 16], election_ticks: usize) -> Self {
        Requests {
            start,
            last_number: 0,
            ticks: 0,
            election_ticks: election_ticks as u64,
            last_success_tick: 0,
            proposals: VecDeque::new(),
            held_change: None,
            change: None,
            handovers: Vec::new(),
            reads: VecDeque::new(),
            read_index: None,
            ended: Vec::new(),
        }
    }

    /// Returns a higher number than all earlier calls. Request ids and `ReadIndex` requests share
    /// this counter, so their numbers show which came first.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn new_id(&mut self) -> RequestId {
        RequestId {
            start: self.start,
            number: self.next_number(),
        }
    }

    fn new_request(&mut self) -> PendingRequest {
        PendingRequest {
            id: self.new_id(),
            start_tick: self.ticks,
        }
    }

    /// Registers a request for the entry that this leader has just appended to its log.
    pub(crate) fn add_proposal<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        command_bytes: u64,
    ) -> RequestId {
        let id = self.new_id();
        self.proposals.push_back(PendingProposal {
            command_bytes,
            ..PendingProposal::of_last_entry(Some(id), self.ticks, raft)
        });
        id
    }

    /// Lets the forwarded commands that this leader has just appended count towards its load.
    pub(crate) fn add_forwarded<S: Storage>(&mut self, raft: &Raft<S>) {
        let proposal = PendingProposal::of_last_entry(None, self.ticks, raft);
        self.proposals.push_back(proposal);
    }

    /// Registers a request that waits for `propose_held_change` or `drop_held_change`.
    pub(crate) fn add_held_change(&mut self) -> RequestId {
        let request = self.new_request();
        self.held_change = Some(request);
        request.id
    }

    /// Lets the held change wait for the entry that this leader has just appended to its log.
    pub(crate) fn propose_held_change<S: Storage>(&mut self, raft: &Raft<S>) {
        if let Some(request) = self.held_change.take() {
            let change = PendingProposal::of_last_entry(Some(request.id), request.start_tick, raft);
            self.proposals.push_back(change);
        }
    }

    pub(crate) fn drop_held_change(&mut self) {
        if let Some(request) = self.held_change.take() {
            self.ended.push((request.id, Outcome::Dropped));
        }
    }

    pub(crate) fn add_read(&mut self) -> RequestId {
        let request = self.new_request();
        self.reads.push_back(PendingRead {
            request,
            index: None,
        });
        request.id
    }

    pub(crate) fn add_handover(&mut self) -> RequestId {
        let request = self.new_request();
        self.handovers.push(request);
        request.id
    }

    /// Returns whether the oldest uncommitted proposal has waited for more than half an election
    /// timeout, apart from syncs. Unlike a limit of bytes, this sign fits links of any speed.
    pub(crate) fn is_commit_overdue<S: Storage>(&self, raft: &Raft<S>) -> bool {
        let commit = (raft.term, raft.raft_log.committed);
        let is_settled = |proposal: &PendingProposal| (proposal.term, proposal.index) <= commit;
        let Some(oldest) = self
            .proposals
            .get(self.proposals.partition_point(is_settled))
        else {
            return false;
        };

        // All waiting proposals share a sync, so a refusal would not shorten it. A follower with an
        // equal disk can take twice as long as this node, because the entry may just miss a sync.
        let sync_ticks = 2 * oldest.disk_ticks;
        let waited_ticks = self.ticks - oldest.start_tick;
        waited_ticks > self.election_ticks / 2 + sync_ticks
    }

    /// Counts a tick, ends the requests that have timed out, and schedules a retry for unconfirmed
    /// reads. `persisted_index` is the last durable index of this node's log.
    pub(crate) fn tick(&mut self, persisted_index: u64) {
        self.ticks += 1;
        self.expire_requests();

        for proposal in &mut self.proposals {
            if proposal.index > persisted_index {
                proposal.disk_ticks += 1;
            }
        }

        // The transport may have lost the `ReadIndex` request or its response.
        self.read_index = None;
    }

    /// Ends the requests that have timed out.
    fn expire_requests(&mut self) {
        // The timeout of a proposal or a change begins again whenever a proposal succeeds.
        while let Some(oldest) = self.proposals.front() {
            let waited_ticks = self.ticks - oldest.start_tick.max(self.last_success_tick);
            if waited_ticks < timeout_ticks(self.election_ticks, oldest.command_bytes) {
                break;
            }

            if let Some(id) = oldest.id {
                self.ended.push((id, Outcome::Unknown));
            }
            self.proposals.pop_front();
        }

        // Ends a request if the timeout has passed since `since_tick`, and returns whether it has.
        let timeout = self.election_ticks.saturating_mul(TIMEOUT_ELECTIONS);
        let mut expire = |id: RequestId, since_tick: u64, outcome| {
            let has_expired = self.ticks - since_tick >= timeout;
            if has_expired {
                self.ended.push((id, outcome));
            }
            has_expired
        };

        self.change.take_if(|change| {
            let since_tick = change.start_tick.max(self.last_success_tick);
            expire(change.id, since_tick, Outcome::Unknown)
        });

        self.handovers
            .retain(|handover| !expire(handover.id, handover.start_tick, Outcome::Unknown));
        self.reads.retain(|PendingRead { request, .. }| {
            !expire(request.id, request.start_tick, Outcome::Dropped)
        });
    }

    /// Ends the proposal of an applied command.
    pub(crate) fn end_command(&mut self, entry: &Entry, output: T) {
        if let Some(request) = self.take_proposal(entry) {
            self.ended.push((request.id, Outcome::Applied(output)));
        }
    }

    /// Lets the proposal of an applied change wait for [`end_change`](Self::end_change).
    pub(crate) fn begin_change(&mut self, entry: &Entry) {
        if let Some(request) = self.take_proposal(entry) {
            self.change = Some(request);
        }
    }

    /// Ends the request that `begin_change` has kept, if there is one.
    pub(crate) fn end_change(&mut self, outcome: Outcome<T>) {
        if let Some(request) = self.change.take() {
            self.ended.push((request.id, outcome));
        }
    }

    /// Ends as `Dropped` all proposals that still wait, up to and including the applied `entry`.
    /// Call it after `end_command` and `begin_change` have removed the successful proposals. The
    /// entries of the remaining proposals were replaced by another leader or skipped.
    pub(crate) fn end_superseded(&mut self, entry: &Entry) {
        if let Some(request) = self.take_proposal(entry) {
            self.ended.push((request.id, Outcome::Dropped));
        }
    }

    /// Removes and returns the proposal of an applied entry, if this node has proposed it. The
    /// timeout of the later proposals then begins again.
    ///
    /// All earlier proposals end as `Dropped`. These include the proposals of earlier terms with a
    /// higher index: terms never decrease in a log, so they can no longer be committed.
    fn take_proposal(&mut self, entry: &Entry) -> Option<PendingRequest> {
        while let Some(&PendingProposal {
            id,
            start_tick,
            term,
            index,
            ..
        }) = self.proposals.front()
            && (term, index) <= (entry.term, entry.index)
        {
            self.proposals.pop_front();
            if (term, index) == (entry.term, entry.index) {
                self.last_success_tick = self.ticks;
                return id.map(|id| PendingRequest { id, start_tick });
            }
            if let Some(id) = id {
                self.ended.push((id, Outcome::Dropped));
            }
        }
        None
    }

    /// Ends the proposals up to the index of a received snapshot, and a configuration change that
    /// waits for the end of its joint configuration. Their outcome is `Unknown`, because the
    /// snapshot does not show whether they have succeeded.
    pub(crate) fn skip_through(&mut self, snapshot_index: u64) {
        self.end_change(Outcome::Unknown);
        self.proposals.retain(|proposal| {
            let is_later = proposal.index > snapshot_index;
            if !is_later && let Some(id) = proposal.id {
                self.ended.push((id, Outcome::Unknown));
            }
            is_later
        });
    }

    pub(crate) fn has_handovers(&self) -> bool {
        !self.handovers.is_empty()
    }

    pub(crate) fn end_handovers(&mut self, outcome: impl Fn() -> Outcome<T>) {
        let ended = self
            .handovers
            .drain(..)
            .map(|request| (request.id, outcome()));
        self.ended.extend(ended);
    }

    /// Returns whether a read is unconfirmed, and no `ReadIndex` request of `term` is in flight.
    pub(crate) fn is_read_index_due(&self, term: u64) -> bool {
        let is_in_flight = self.read_index.is_some_and(|sent| sent.term == term);
        !is_in_flight && self.reads.back().is_some_and(|read| read.index.is_none())
    }

    /// Returns the context for a new `ReadIndex` request in `term`, which serves all reads so far.
    pub(crate) fn next_read_index_context(&mut self, term: u64) -> Vec<u8> {
        let context = self.unique_context();
        let number = self.last_number;
        self.read_index = Some(SentReadIndex { term, number });
        context
    }

    /// Returns the random bytes of this start, and a number above those of all earlier requests.
    pub(crate) fn unique_context(&mut self) -> Vec<u8> {
        let number = self.next_number();
        [&self.start[..], &number.to_be_bytes()].concat()
    }

    /// Gives the index in each `ReadIndex` response to the reads that began before its request.
    pub(crate) fn confirm_reads(&mut self, responses: &[ReadState]) {
        for response in responses {
            // Ignore the response to a request from another start of the node (invariant 3).
            let Some(suffix) = response.request_ctx.strip_prefix(&self.start) else {
                continue;
            };
            let Some(number_bytes) = suffix.first_chunk() else {
                continue;
            };
            let read_index_number = u64::from_be_bytes(*number_bytes);
            self.read_index
                .take_if(|sent| sent.number == read_index_number);

            // Reads and requests share `next_number`, so a read with a lower one began earlier.
            for read in &mut self.reads {
                if read.request.id.number >= read_index_number {
                    break;
                }
                read.index.get_or_insert(response.index);
            }
        }
    }

    /// Ends all requests of a node that stops. The results that the caller has not taken yet become
    /// unknown, because their batch may have failed.
    pub(crate) fn abandon(&mut self) -> Vec<(RequestId, Outcome<T>)> {
        let mut unknown = Vec::new();
        unknown.extend(self.ended.drain(..).map(|(id, _)| id));
        unknown.extend(self.proposals.drain(..).filter_map(|proposal| proposal.id));

        let changes = self
            .held_change
            .take()
            .into_iter()
            .chain(self.change.take());
        let others = changes.chain(self.handovers.drain(..));
        unknown.extend(others.map(|request| request.id));

        let reads = self.reads.drain(..);
        let dropped = reads.map(|read| (read.request.id, Outcome::Dropped));
        let unknown = unknown.into_iter().map(|id| (id, Outcome::Unknown));
        unknown.chain(dropped).collect()
    }

    /// Ends the confirmed reads whose index is at most `applied`, and returns all new outcomes.
    pub(crate) fn take_ended(&mut self, applied: u64) -> Vec<(RequestId, Outcome<T>)> {
        while let Some(read) = self.reads.front()
            && read.index.is_some_and(|index| index <= applied)
        {
            self.ended.push((read.request.id, Outcome::Readable));
            self.reads.pop_front();
        }

        std::mem::take(&mut self.ended)
    }
}
