//! Reads that wait for a quorum or for the state machine; pure.
//!
//! Invariants:
//! 1. A linearizable read is served only after a quorum has confirmed a round that began *after*
//!    the read arrived, and after the machine has applied the index of that round.
//! 2. A lease begins when its round *begins*: the quorum that confirms the round grants no vote for
//!    an election timeout from a later moment on. The caller's clock must count pauses of the
//!    process.
//! 3. A lease ends with the term, and with the first attempt to transfer leadership: that election
//!    ignores leases.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::model::request::RequestId;

/// Reads that one question to the quorum confirms.
#[derive(Debug)]
struct Round {
    /// A question that is repeated gets a new number: raft-rs takes the answer to an earlier
    /// question with the same context for the answer to a later one, and for all before it.
    numbers: Vec<u64>,
    reads: Vec<RequestId>,
    begun: Duration,
    term: u64,
    since_tick: u64,
    asked_tick: u64,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    term: u64,
    until: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Arrived since the last round began.
    arrived: Vec<RequestId>,
    round: Option<Round>,
    questions: u64,
    /// Confirmed reads with their ticks, by the index that the machine must reach.
    confirmed: BTreeMap<u64, Vec<(RequestId, u64)>>,
    lease: Option<Lease>,
    /// The last term with an attempt to transfer leadership.
    transfer_term: u64,
}

impl Reads {
    pub(crate) fn arrive(&mut self, id: RequestId) {
        self.arrived.push(id);
    }

    pub(crate) fn len(&self) -> usize {
        let confirmed: usize = self.confirmed.values().map(Vec::len).sum();
        let asked = self.round.as_ref().map_or(0, |round| round.reads.len());
        self.arrived.len() + asked + confirmed
    }

    /// Begins a round if reads wait and none is open. Returns the number of the question.
    pub(crate) fn begin(&mut self, now: Duration, term: u64, tick: u64) -> Option<u64> {
        if self.round.is_some() || self.arrived.is_empty() {
            return None;
        }
        self.questions += 1;
        self.round = Some(Round {
            numbers: vec![self.questions],
            reads: std::mem::take(&mut self.arrived),
            begun: now,
            term,
            since_tick: tick,
            asked_tick: tick,
        });
        Some(self.questions)
    }

    /// Returns the number for a repetition of the question, which may be lost, when it is due.
    pub(crate) fn ask_again(&mut self, tick: u64, every: u64) -> Option<u64> {
        let round = self.round.as_mut()?;
        if tick < round.asked_tick + every {
            return None;
        }
        round.asked_tick = tick;
        self.questions += 1;
        round.numbers.push(self.questions);
        Some(self.questions)
    }

    /// Ends the round: a quorum has confirmed a question at `index`. On a leader in `term`,
    /// `lease` is how long the confirmation keeps other leaders away.
    pub(crate) fn confirm(&mut self, number: u64, index: u64, term: u64, lease: Option<Duration>) {
        let Some(round) = self.round.take_if(|round| round.numbers.contains(&number)) else {
            return;
        };
        for id in round.reads {
            self.wait_for(index, id, round.since_tick);
        }
        if let Some(lasts) = lease
            && round.term == term
            && self.transfer_term != term
        {
            let until = round.begun + lasts;
            self.lease = Some(Lease { term, until });
        }
    }

    pub(crate) fn has_lease(&self, now: Duration, term: u64) -> bool {
        self.lease
            .is_some_and(|lease| lease.term == term && now < lease.until)
    }

    /// Ends the lease: leadership is to be transferred in this term.
    pub(crate) fn end_lease(&mut self, term: u64) {
        self.transfer_term = term;
        self.lease = None;
    }

    /// Returns whether reads wait for the machine.
    pub(crate) fn await_machine(&self) -> bool {
        !self.confirmed.is_empty()
    }

    /// Serves a read of tick `since_tick` as soon as `index` is applied.
    pub(crate) fn wait_for(&mut self, index: u64, id: RequestId, since_tick: u64) {
        let confirmed = self.confirmed.entry(index).or_default();
        confirmed.push((id, since_tick));
    }

    /// Removes the reads that may be served at this applied index.
    pub(crate) fn serve(&mut self, applied: u64) -> Vec<RequestId> {
        let later = self.confirmed.split_off(&(applied + 1));
        let served = std::mem::replace(&mut self.confirmed, later);
        served.into_values().flatten().map(|(id, _)| id).collect()
    }

    /// Removes the reads that wait for the quorum or the machine since `tick` or longer.
    pub(crate) fn expire(&mut self, tick: u64) -> Vec<RequestId> {
        let expired = self.round.take_if(|round| round.since_tick <= tick);
        let mut expired = expired.map_or_else(Vec::new, |round| round.reads);
        self.confirmed.retain(|_, reads| {
            let old = reads.extract_if(.., |(_, since)| *since <= tick);
            expired.extend(old.map(|(id, _)| id));
            !reads.is_empty()
        });
        expired
    }

    pub(crate) fn take_all(&mut self) -> Vec<RequestId> {
        let mut all = std::mem::take(&mut self.arrived);
        all.extend(self.expire(u64::MAX));
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns reads with an open round for read 1, and the number of its question.
    fn begun(term: u64, tick: u64) -> (Reads, u64) {
        let mut reads = Reads::default();
        reads.arrive(1);
        let question = reads.begin(SECOND, term, tick).unwrap();
        (reads, question)
    }

    #[test]
    fn read_during_a_round_waits_for_the_next() {
        let (mut reads, first) = begun(1, 0);
        reads.arrive(2);
        assert_eq!(reads.begin(SECOND, 1, 0), None);
        reads.confirm(first, 10, 1, None);
        assert!(reads.serve(9).is_empty());
        assert_eq!(reads.serve(10), [1]);
        let second = reads.begin(SECOND, 1, 0).unwrap();
        reads.confirm(first, 11, 1, None);
        assert!(reads.serve(11).is_empty());
        reads.confirm(second, 11, 1, None);
        assert_eq!(reads.serve(11), [2]);
    }

    #[test]
    fn lease_lasts_from_begin_of_round_to_end_of_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 10, 3, Some(SECOND));
        assert!(reads.has_lease(SECOND + SECOND / 2, 3));
        assert!(!reads.has_lease(2 * SECOND, 3));
        assert!(!reads.has_lease(SECOND, 4));
    }

    #[test]
    fn lease_is_not_granted_after_leader_transfer() {
        let (mut reads, round) = begun(3, 0);
        reads.end_lease(3);
        reads.confirm(round, 10, 3, Some(SECOND));
        assert!(!reads.has_lease(SECOND, 3));
    }

    #[test]
    fn lease_is_not_granted_by_round_of_earlier_term() {
        let (mut reads, round) = begun(3, 0);
        reads.confirm(round, 10, 4, Some(SECOND));
        assert!(!reads.has_lease(SECOND, 4));
    }

    #[test]
    fn unanswered_round_is_repeated_then_expires() {
        let (mut reads, round) = begun(1, 5);
        assert_eq!(reads.ask_again(6, 2), None);
        let again = reads.ask_again(7, 2).unwrap();
        assert_ne!(again, round);
        assert_eq!(reads.ask_again(8, 2), None);
        assert!(reads.expire(4).is_empty());
        assert_eq!(reads.expire(5), [1]);
        assert_eq!(reads.len(), 0);
    }

    /// It waited indefinitely when the machine never reached its index.
    #[test]
    fn confirmed_read_expires_when_machine_lags() {
        let (mut reads, round) = begun(1, 5);
        reads.confirm(round, 10, 1, None);
        reads.wait_for(10, 2, 6);
        assert!(reads.expire(4).is_empty());
        assert_eq!(reads.expire(5), [1]);
        assert_eq!(reads.serve(10), [2]);
        assert_eq!(reads.len(), 0);
    }
}
