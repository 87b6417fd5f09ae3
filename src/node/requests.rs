//! The proposals and reads that wait for their outcomes.

use std::collections::{BTreeMap, VecDeque};

use raft::ReadState;
use raft::eraftpb::{Entry, Message};

/// Identifies a request to a [`DurableNode`](crate::DurableNode). Other nodes and other starts of
/// this node return different ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId {
    start: [u8; 16],
    number: u64,
}

/// The end of a request to a [`DurableNode`](crate::DurableNode). Each request has one outcome, at
/// the latest after four times [`election_tick`](raft::Config::election_tick) ticks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<T> {
    /// The command is committed, and this node's machine has returned this output for it.
    Applied(T),
    /// The configuration change is committed, and this node has applied it.
    MembersChanged,
    /// The [machine](crate::DurableNode::machine) now contains every command that any node had
    /// applied before the read began.
    Readable,
    /// The request has had no effect and will have none, so it is safe to repeat.
    Dropped,
    /// The proposal may have been applied, or may be applied later. Repeat it only if the machine
    /// recognises repeated commands, for example by a client id and a sequence number.
    Unknown,
}

struct Pending {
    id: RequestId,
    deadline_tick: u64,
}

/// The pending requests. A *question* is a `ReadIndex` request for all reads before it.
///
/// Invariants:
/// 1. A request ends once.
/// 2. A proposal is `Dropped` only if another entry was applied at its index.
/// 3. A read is confirmed only by a question that this start of the node has asked after the read.
/// 4. A leader never passes the same question to raft-rs twice. raft-rs would take the heartbeat
///    responses for the first copy as confirmation of the second, and of all reads between them.
pub(super) struct Requests<T> {
    /// Random bytes that distinguish this start of the node.
    start: [u8; 16],
    /// The last number of a request, question or tag.
    number: u64,
    ticks: u64,
    timeout_ticks: u64,
    /// The proposals by index and term.
    proposals: BTreeMap<(u64, u64), Pending>,
    /// The reads in their order. A confirmed one has the index that the machine must reach.
    reads: VecDeque<(Pending, Option<u64>)>,
    is_question_due: bool,
    ended: Vec<(RequestId, Outcome<T>)>,
}

impl<T> Requests<T> {
    pub(super) fn new(start: [u8; 16], election_ticks: usize) -> Self {
        Requests {
            start,
            number: 0,
            ticks: 0,
            timeout_ticks: (election_ticks as u64).saturating_mul(4),
            proposals: BTreeMap::new(),
            reads: VecDeque::new(),
            is_question_due: false,
            ended: Vec::new(),
        }
    }

    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn begin(&mut self) -> Pending {
        let (start, number) = (self.start, self.next_number());
        Pending {
            id: RequestId { start, number },
            deadline_tick: self.ticks.saturating_add(self.timeout_ticks),
        }
    }

    pub(super) fn add_proposal(&mut self, index: u64, term: u64) -> RequestId {
        let pending @ Pending { id, .. } = self.begin();
        self.proposals.insert((index, term), pending);
        id
    }

    pub(super) fn add_read(&mut self) -> RequestId {
        let pending @ Pending { id, .. } = self.begin();
        self.reads.push_back((pending, None));
        self.is_question_due = true;
        id
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        let mut waits = |pending: &Pending, outcome| {
            let is_due = pending.deadline_tick <= self.ticks;
            self.ended.extend(is_due.then_some((pending.id, outcome)));
            !is_due
        };
        self.proposals.retain(|_, it| waits(it, Outcome::Unknown));
        self.reads.retain(|(it, _)| waits(it, Outcome::Dropped));
        // The last question or its answer may be lost.
        self.is_question_due = matches!(self.reads.back(), Some((_, None)));
    }

    /// Ends the proposals at the index of an applied entry. Those whose entries a snapshot has
    /// replaced end with their timeout.
    pub(super) fn end_proposals(&mut self, entry: &Entry, outcome: Outcome<T>) {
        let own = self.proposals.remove(&(entry.index, entry.term));
        self.ended.extend(own.map(|own| (own.id, outcome)));
        let others = (entry.index, 0)..=(entry.index, u64::MAX);
        while let Some((&key, other)) = self.proposals.range(others.clone()).next() {
            self.ended.push((other.id, Outcome::Dropped));
            self.proposals.remove(&key);
        }
    }

    pub(super) fn next_question(&mut self) -> Option<Vec<u8>> {
        let number = std::mem::take(&mut self.is_question_due).then(|| self.next_number())?;
        Some([&self.start[..], &number.to_be_bytes()].concat())
    }

    /// Makes a follower's question differ from other copies of the message (invariant 4).
    pub(super) fn tag_question(&mut self, message: &mut Message) {
        if let Some(question) = message.entries.first_mut() {
            let tag = self.next_number().to_be_bytes();
            question.data = [&question.data[..], &tag].concat().into();
        }
    }

    pub(super) fn confirm_reads(&mut self, answers: &[ReadState]) {
        for answer in answers {
            let number = answer.request_ctx.strip_prefix(&self.start);
            let number = number.and_then(|bytes| bytes.first_chunk().copied());
            let number = number.map_or(0, u64::from_be_bytes);
            let reads = self.reads.iter_mut();
            for (_, index) in reads.take_while(|(read, _)| read.id.number < number) {
                index.get_or_insert(answer.index);
            }
        }
    }

    pub(super) fn take_ended(&mut self, applied: u64) -> Vec<(RequestId, Outcome<T>)> {
        while let Some((read, Some(index))) = self.reads.front()
            && *index <= applied
        {
            self.ended.push((read.id, Outcome::Readable));
            self.reads.pop_front();
        }
        std::mem::take(&mut self.ended)
    }
}

/// Removes the tag of [`Requests::tag_question`], which a plain `RawNode` would not recognise.
pub(super) fn untag_answer(message: &mut Message) {
    if let Some(answer) = message.entries.first_mut() {
        let len = answer.data.len().saturating_sub(size_of::<u64>());
        answer.data.truncate(len);
    }
}
