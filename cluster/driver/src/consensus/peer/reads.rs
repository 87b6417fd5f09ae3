//! The rounds in which a quorum confirms reads, and the lease that they grant.
//!
//! Invariants:
//! 1. A read is confirmed only by a round that began *after* the read arrived.
//! 2. A lease begins when its round *begins*: the quorum that confirms the round grants no vote for
//!    an election timeout from a later moment on. The caller's clock must count pauses of the
//!    process.
//! 3. A lease ends with the term, and with the first attempt to transfer leadership: that election
//!    ignores leases.

use std::time::Duration;

use raft::eraftpb::Message;
use raft_rocks::internal::tag_read_request;

use super::core::Core;
use crate::model::LogStore;

/// The `ReadIndex` requests that confirm the same reads: the first one, and its repetitions.
#[derive(Debug)]
struct Round {
    /// The number of the first request. A repetition gets a new number. With the same context,
    /// raft-rs would let a response to the earlier request confirm the later one, and all requests
    /// between them.
    first: u64,
    begun: Duration,
    term: u64,
    /// The tick of the last request.
    asked_tick: u64,
}

/// The rounds and the lease of one node.
#[derive(Debug, Default)]
pub struct Reads {
    /// The latest time that the caller has reported.
    now: Duration,
    /// The number of rounds that have begun.
    rounds: u64,
    open: Option<Round>,
    /// Whether a read waits for the next round.
    is_wanted: bool,
    /// The number of `ReadIndex` requests that this node has made.
    sent: u64,
    /// The number of `ReadIndex` requests that followers have sent to this node.
    received: u64,
    /// The term of the lease, and its end.
    lease: Option<(u64, Duration)>,
    /// The last term with an attempt to transfer leadership.
    transfer_term: u64,
}

/// Returns the context of a `ReadIndex` request, which is unique among all nodes and starts.
fn request_context(core: &Core<impl LogStore>, number: u64) -> Vec<u8> {
    let parts = [core.id(), core.incarnation(), number];
    parts.iter().flat_map(|part| part.to_be_bytes()).collect()
}

impl Reads {
    pub(super) fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Asks the quorum to confirm a read that arrives at `now`. Returns its round, which a later
    /// output confirms.
    pub(crate) fn request(&mut self, core: &mut Core<impl LogStore>, now: Duration) -> u64 {
        self.now = self.now.max(now);
        let round = self.next_round();
        self.ask_quorum(core);
        round
    }

    /// Returns whether this leader may serve a read at `now` alone: until its lease ends no other
    /// node is elected.
    pub fn has_lease(&self, core: &Core<impl LogStore>, now: Duration) -> bool {
        core.is_leader()
            && core.raw.raft.commit_to_current_term()
            && self.is_leased(self.now.max(now), core.term())
    }

    /// Makes a `ReadIndex` request if one is due. raft-rs drops it unless the leader has committed
    /// an entry of its term.
    pub(super) fn ask_quorum(&mut self, core: &mut Core<impl LogStore>) {
        let retry_ticks = core.options.heartbeat_ticks as u64;
        if let Some(number) = self.ask(self.now, core.term(), core.ticks(), retry_ticks) {
            core.raw.read_index(request_context(core, number));
        }
    }

    /// Outputs the open round as confirmed at `index`, if `context` belongs to one of its requests.
    pub(super) fn on_read_state(
        &mut self,
        core: &mut Core<impl LogStore>,
        index: u64,
        context: &[u8],
    ) {
        // The leader has appended a tag to the three numbers of a follower's request.
        let context = context.get(..3 * size_of::<u64>()).unwrap_or_default();
        let Some(number) = context.last_chunk().copied().map(u64::from_be_bytes) else {
            return;
        };
        if request_context(core, number) != context {
            return;
        }

        let lease = if core.is_leader() {
            core.options.lease
        } else {
            None
        };
        if let Some(round) = self.confirm(number, core.term(), lease) {
            core.out.confirmed.push((round, index));
            self.ask_quorum(core);
        }
    }

    /// Asks for another round, which will confirm a read that arrives now, and returns its number.
    fn next_round(&mut self) -> u64 {
        self.is_wanted = true;
        self.rounds + 1
    }

    /// Returns the number of the request to make now, if any. It begins a new round, or repeats a
    /// request that has had no response for `retry_ticks`.
    fn ask(&mut self, now: Duration, term: u64, tick: u64, retry_ticks: u64) -> Option<u64> {
        match &mut self.open {
            Some(round) if tick >= round.asked_tick + retry_ticks => round.asked_tick = tick,
            None if self.is_wanted => {
                self.rounds += 1;
                self.is_wanted = false;
                self.open = Some(Round {
                    first: self.sent + 1,
                    begun: now,
                    term,
                    asked_tick: tick,
                });
            }
            _ => return None,
        }

        self.sent += 1;
        Some(self.sent)
    }

    /// Appends a number to a follower's request, so that it differs from other copies of the
    /// packet, for the reason at [`Round::first`]. The response includes this number.
    pub(super) fn tag_request(&mut self, message: &mut Message) {
        self.received += 1;
        tag_read_request(message, self.received);
    }

    /// Returns the round that ends because a quorum has confirmed a request. On a leader in `term`,
    /// `lease` is how long the confirmation keeps other leaders away.
    fn confirm(&mut self, number: u64, term: u64, lease: Option<Duration>) -> Option<u64> {
        let round = self.open.take_if(|round| number >= round.first)?;
        if let Some(lasts) = lease
            && round.term == term
            && self.transfer_term != term
        {
            self.lease = Some((term, round.begun + lasts));
        }
        Some(self.rounds)
    }

    fn is_leased(&self, now: Duration, term: u64) -> bool {
        self.lease
            .is_some_and(|(granted, end)| granted == term && now < end)
    }

    /// Ends the lease: leadership is to be transferred in this term.
    pub(super) fn end_lease(&mut self, term: u64) {
        self.transfer_term = term;
        self.lease = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TERM: u64 = 1;
    const RETRY_TICKS: u64 = 2;

    /// Returns reads whose open round began at one second, and the number of its request.
    fn begun(term: u64, tick: u64) -> (Reads, u64) {
        let mut reads = Reads::default();
        assert_eq!(reads.next_round(), 1);
        let request = reads.ask(SECOND, term, tick, RETRY_TICKS).unwrap();
        (reads, request)
    }

    fn ask_at_tick(reads: &mut Reads, tick: u64) -> Option<u64> {
        reads.ask(SECOND, TERM, tick, RETRY_TICKS)
    }

    #[test]
    fn read_during_a_round_waits_for_the_next() {
        let (mut reads, first) = begun(TERM, 0);
        assert_eq!(reads.next_round(), 2);
        assert_eq!(ask_at_tick(&mut reads, 0), None);
        assert_eq!(reads.confirm(first, TERM, None), Some(1));

        let second = ask_at_tick(&mut reads, 0).unwrap();
        assert_eq!(reads.confirm(first, TERM, None), None);
        assert_eq!(reads.confirm(second, TERM, None), Some(2));
        assert_eq!(ask_at_tick(&mut reads, 9), None);
    }

    #[test]
    fn lease_lasts_from_begin_of_round_to_end_of_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 3, Some(SECOND));
        assert!(reads.is_leased(SECOND + SECOND / 2, 3));
        assert!(!reads.is_leased(2 * SECOND, 3));
        assert!(!reads.is_leased(SECOND, 4));
    }

    #[test]
    fn lease_is_not_granted_after_leader_transfer() {
        let (mut reads, round) = begun(3, 0);
        reads.end_lease(3);
        reads.confirm(round, 3, Some(SECOND));
        assert!(!reads.is_leased(SECOND, 3));
    }

    #[test]
    fn lease_is_not_granted_by_round_of_earlier_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 4, Some(SECOND));
        assert!(!reads.is_leased(SECOND, 4));
    }

    #[test]
    fn unanswered_round_is_repeated() {
        let (mut reads, first) = begun(TERM, 5);
        assert_eq!(ask_at_tick(&mut reads, 6), None);
        assert_ne!(ask_at_tick(&mut reads, 7).unwrap(), first);
        assert_eq!(ask_at_tick(&mut reads, 8), None);
        assert_eq!(reads.confirm(first, TERM, None), Some(1));
    }
}
