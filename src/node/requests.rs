//! The requests that wait for their outcomes. Pure.

use std::collections::VecDeque;

use raft::ReadState;
use raft::eraftpb::Entry;

/// The election timeouts after which a request ends.
const TIMEOUT_ELECTIONS: u64 = 4;

/// Identifies a request to a [`DurableNode`](super::DurableNode). Other nodes and other starts of
/// this node return different ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    start: [u8; 16],
    number: u64,
}

/// The end of a request to a [`DurableNode`](super::DurableNode).
///
/// Each request has one outcome, at the latest after four times
/// [`election_tick`](raft::Config::election_tick) ticks. For a proposal, this time begins again
/// whenever an earlier proposal succeeds, so a slow group still finishes the work that it accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome<T> {
    /// The command is committed, and this node's machine has returned this output for it.
    Applied(T),
    /// The configuration change is complete, and the removed nodes can be stopped.
    MembersChanged,
    /// The [machine](super::DurableNode::machine) now contains every command that any node had
    /// applied before the read began.
    Readable,
    /// Another node leads and has committed an entry, so this one can be stopped.
    HandedOver,
    /// The request has had no effect and will have none, so it is safe to repeat.
    Dropped,
    /// The request may have had its effect, or may have it later. Repeat a command only if the
    /// machine recognises repeated ones, for example by a client id and a sequence number.
    Unknown,
}

#[derive(Clone, Copy)]
struct Pending {
    id: RequestId,
    start_tick: u64,
}

struct Proposal {
    request: Pending,
    term: u64,
    index: u64,
}

struct Read {
    request: Pending,
    /// The index that the machine must reach, once a majority has confirmed the read.
    index: Option<u64>,
}

/// The pending requests, each kind in the order of its arrival.
///
/// Invariants:
/// 1. A request ends once.
/// 2. A proposal is `Dropped` only if the applied entries prove that it is never committed.
/// 3. A read is confirmed only by a `ReadIndex` request that this start of the node has made after
///    the read.
pub(super) struct Requests<T> {
    /// Random bytes that distinguish this start of the node.
    start: [u8; 16],
    /// The last result of `next_number`.
    number: u64,
    ticks: u64,
    election_ticks: u64,
    /// The tick at which the last proposal succeeded.
    success_tick: u64,
    proposals: VecDeque<Proposal>,
    /// The configuration change whose first entry is applied.
    change: Option<Pending>,
    handovers: Vec<Pending>,
    reads: VecDeque<Read>,
    is_read_index_due: bool,
    ended: Vec<(RequestId, Outcome<T>)>,
}

impl<T> Requests<T> {
    pub(super) fn new(start: [u8; 16], election_ticks: usize) -> Self {
        Requests {
            start,
            number: 0,
            ticks: 0,
            election_ticks: election_ticks as u64,
            success_tick: 0,
            proposals: VecDeque::new(),
            change: None,
            handovers: Vec::new(),
            reads: VecDeque::new(),
            is_read_index_due: false,
            ended: Vec::new(),
        }
    }

    /// Returns a higher number than all earlier calls.
    pub(super) fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn begin(&mut self) -> Pending {
        let id = RequestId {
            start: self.start,
            number: self.next_number(),
        };
        Pending {
            id,
            start_tick: self.ticks,
        }
    }

    pub(super) fn add_proposal(&mut self, term: u64, index: u64) -> RequestId {
        let request = self.begin();
        self.proposals.push_back(Proposal {
            request,
            term,
            index,
        });
        request.id
    }

    pub(super) fn add_read(&mut self) -> RequestId {
        let request = self.begin();
        self.reads.push_back(Read {
            request,
            index: None,
        });
        self.is_read_index_due = true;
        request.id
    }

    pub(super) fn add_handover(&mut self) -> RequestId {
        let request = self.begin();
        self.handovers.push(request);
        request.id
    }

    /// Returns whether the oldest proposal has waited for more than half an election timeout.
    /// Unlike a limit of bytes, this sign of overload fits links and disks of any speed.
    pub(super) fn is_overloaded(&self) -> bool {
        let oldest = self.proposals.front();
        oldest
            .is_some_and(|oldest| self.ticks - oldest.request.start_tick > self.election_ticks / 2)
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;

        let timeout = self.election_ticks.saturating_mul(TIMEOUT_ELECTIONS);
        let mut keeps = |request: &Pending, restart_tick: u64, outcome| {
            let is_in_time = self.ticks - request.start_tick.max(restart_tick) < timeout;
            if !is_in_time {
                self.ended.push((request.id, outcome));
            }
            is_in_time
        };
        self.proposals
            .retain(|proposal| keeps(&proposal.request, self.success_tick, Outcome::Unknown));
        self.change
            .take_if(|change| !keeps(change, self.success_tick, Outcome::Unknown));
        self.handovers
            .retain(|handover| keeps(handover, 0, Outcome::Unknown));
        self.reads
            .retain(|read| keeps(&read.request, 0, Outcome::Dropped));

        // The last request or its response may be lost.
        self.is_read_index_due = self.reads.back().is_some_and(|read| read.index.is_none());
    }

    /// Ends the proposal of an applied command.
    pub(super) fn end_command(&mut self, entry: &Entry, output: T) {
        if let Some(request) = self.take_proposal(entry) {
            self.ended.push((request.id, Outcome::Applied(output)));
        }
    }

    /// Lets the proposal of an applied change wait for [`end_change`](Self::end_change).
    pub(super) fn begin_change(&mut self, entry: &Entry) {
        if let Some(request) = self.take_proposal(entry) {
            self.change = Some(request);
        }
    }

    pub(super) fn end_change(&mut self, outcome: Outcome<T>) {
        if let Some(request) = self.change.take() {
            self.ended.push((request.id, outcome));
        }
    }

    /// Drops the proposals up to an applied entry that have not succeeded.
    pub(super) fn drop_through(&mut self, entry: &Entry) {
        if let Some(request) = self.take_proposal(entry) {
            self.ended.push((request.id, Outcome::Dropped));
        }
    }

    /// Returns the proposal of an applied entry, and drops all earlier ones. Terms never decrease
    /// in a log, so those of earlier terms cannot be committed at a later index either.
    fn take_proposal(&mut self, entry: &Entry) -> Option<Pending> {
        while let Some(&Proposal {
            request,
            term,
            index,
        }) = self.proposals.front()
            && (term, index) <= (entry.term, entry.index)
        {
            self.proposals.pop_front();
            if (term, index) == (entry.term, entry.index) {
                self.success_tick = self.ticks;
                return Some(request);
            }
            self.ended.push((request.id, Outcome::Dropped));
        }
        None
    }

    /// Ends the proposals that a received snapshot may contain.
    pub(super) fn skip_through(&mut self, snapshot_index: u64) {
        self.end_change(Outcome::Unknown);
        self.proposals.retain(|proposal| {
            let is_later = proposal.index > snapshot_index;
            if !is_later {
                self.ended.push((proposal.request.id, Outcome::Unknown));
            }
            is_later
        });
    }

    pub(super) fn has_handovers(&self) -> bool {
        !self.handovers.is_empty()
    }

    pub(super) fn end_handovers(&mut self, outcome: impl Fn() -> Outcome<T>) {
        let ended = self
            .handovers
            .drain(..)
            .map(|request| (request.id, outcome()));
        self.ended.extend(ended);
    }

    pub(super) fn is_read_index_due(&self) -> bool {
        self.is_read_index_due
    }

    /// Returns the context of a `ReadIndex` request for all reads so far.
    pub(super) fn next_read_index(&mut self) -> Vec<u8> {
        self.is_read_index_due = false;
        let number = self.next_number();
        [&self.start[..], &number.to_be_bytes()].concat()
    }

    pub(super) fn confirm_reads(&mut self, responses: &[ReadState]) {
        for response in responses {
            let number = response.request_ctx.strip_prefix(&self.start);
            let Some(number) = number.and_then(|bytes| bytes.first_chunk()) else {
                continue;
            };

            let number = u64::from_be_bytes(*number);
            for read in self
                .reads
                .iter_mut()
                .take_while(|read| read.request.id.number < number)
            {
                read.index.get_or_insert(response.index);
            }
        }
    }

    pub(super) fn take_ended(&mut self, applied: u64) -> Vec<(RequestId, Outcome<T>)> {
        while let Some(read) = self.reads.front()
            && read.index.is_some_and(|index| index <= applied)
        {
            self.ended.push((read.request.id, Outcome::Readable));
            self.reads.pop_front();
        }
        std::mem::take(&mut self.ended)
    }
}
