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

/// The questions to the quorum that confirm the same reads.
#[derive(Debug)]
struct Round {
    /// The number of the first question. A repeated one gets a new number: raft-rs takes the answer to
    /// an earlier question with the same context for the answer to a later one, and for all before it.
    first: u64,
    begun: Duration,
    term: u64,
    asked_tick: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// The number of rounds that have begun.
    rounds: u64,
    open: Option<Round>,
    /// Whether a read waits for the next round.
    is_wanted: bool,
    questions: u64,
    /// The number of questions that followers have sent to this node.
    received: u64,
    /// The term of the lease, and its end.
    lease: Option<(u64, Duration)>,
    /// The last term with an attempt to transfer leadership.
    transfer_term: u64,
}

impl Reads {
    /// Returns the round that will confirm a read that arrives now.
    pub(crate) fn next_round(&mut self) -> u64 {
        self.is_wanted = true;
        self.rounds + 1
    }

    /// Returns the number of a question to ask now: for a new round, or again after `every` ticks,
    /// because it may be lost.
    pub(crate) fn ask(&mut self, now: Duration, term: u64, tick: u64, every: u64) -> Option<u64> {
        match &mut self.open {
            Some(round) if tick >= round.asked_tick + every => round.asked_tick = tick,
            None if self.is_wanted => {
                (self.rounds, self.is_wanted) = (self.rounds + 1, false);
                self.open = Some(Round {
                    first: self.questions + 1,
                    begun: now,
                    term,
                    asked_tick: tick,
                });
            }
            _ => return None,
        }
        self.questions += 1;
        Some(self.questions)
    }

    /// Appends a number to a follower's question, so that it differs from other copies of the packet, for
    /// the reason at [`Round::first`]. The answer includes this number.
    pub(crate) fn tag_question(&mut self, message: &mut Message) {
        self.received += 1;
        if let Some(question) = message.entries.first_mut() {
            question.data = [&question.data[..], &self.received.to_be_bytes()]
                .concat()
                .into();
        }
    }

    /// Returns the round that ends because a quorum has confirmed a question. On a leader in `term`,
    /// `lease` is how long the confirmation keeps other leaders away.
    pub(crate) fn confirm(
        &mut self,
        number: u64,
        term: u64,
        lease: Option<Duration>,
    ) -> Option<u64> {
        let round = self.open.take_if(|round| number >= round.first)?;
        if let Some(lasts) = lease
            && round.term == term
            && self.transfer_term != term
        {
            self.lease = Some((term, round.begun + lasts));
        }
        Some(self.rounds)
    }

    pub(crate) fn has_lease(&self, now: Duration, term: u64) -> bool {
        self.lease
            .is_some_and(|(granted, end)| granted == term && now < end)
    }

    /// Ends the lease: leadership is to be transferred in this term.
    pub(crate) fn end_lease(&mut self, term: u64) {
        self.transfer_term = term;
        self.lease = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns reads with an open round, and the number of its question.
    fn begun(term: u64, tick: u64) -> (Reads, u64) {
        let mut reads = Reads::default();
        assert_eq!(reads.next_round(), 1);
        let question = reads.ask(SECOND, term, tick, 2).unwrap();
        (reads, question)
    }

    #[test]
    fn read_during_a_round_waits_for_the_next() {
        let (mut reads, first) = begun(1, 0);
        assert_eq!(reads.next_round(), 2);
        assert_eq!(reads.ask(SECOND, 1, 0, 2), None);
        assert_eq!(reads.confirm(first, 1, None), Some(1));
        let second = reads.ask(SECOND, 1, 0, 2).unwrap();
        assert_eq!(reads.confirm(first, 1, None), None);
        assert_eq!(reads.confirm(second, 1, None), Some(2));
        assert_eq!(reads.ask(SECOND, 1, 9, 2), None);
    }

    #[test]
    fn lease_lasts_from_begin_of_round_to_end_of_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 3, Some(SECOND));
        assert!(reads.has_lease(SECOND + SECOND / 2, 3));
        assert!(!reads.has_lease(2 * SECOND, 3));
        assert!(!reads.has_lease(SECOND, 4));
    }

    #[test]
    fn lease_is_not_granted_after_leader_transfer() {
        let (mut reads, round) = begun(3, 0);
        reads.end_lease(3);
        reads.confirm(round, 3, Some(SECOND));
        assert!(!reads.has_lease(SECOND, 3));
    }

    #[test]
    fn lease_is_not_granted_by_round_of_earlier_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 4, Some(SECOND));
        assert!(!reads.has_lease(SECOND, 4));
    }

    #[test]
    fn unanswered_round_is_repeated() {
        let (mut reads, first) = begun(1, 5);
        assert_eq!(reads.ask(SECOND, 1, 6, 2), None);
        assert_ne!(reads.ask(SECOND, 1, 7, 2).unwrap(), first);
        assert_eq!(reads.ask(SECOND, 1, 8, 2), None);
        assert_eq!(reads.confirm(first, 1, None), Some(1));
    }
}
