//! Proposals that wait for their result, identified by index and term; pure.
//!
//! Invariants:
//! 1. A proposal is applied only if the applied entry has its index *and* its term: after a change
//!    of leaders another entry may be at its index.
//! 2. It is dropped only if another entry is committed at its index, or one of a later term before it: terms
//!    never decrease along the log. Its absence from this node's log proves nothing: a later leader may still
//!    have it.
//! 3. Every other end has an unknown outcome.

use std::collections::BTreeMap;

use raft::eraftpb::Entry;

use crate::model::request::RequestId;

#[derive(Debug, Default)]
pub(crate) struct Proposals {
    /// By index and term: after a change of leaders two may wait at one index.
    waiting: BTreeMap<(u64, u64), Waiting>,
    /// The term of the last committed entry.
    committed_term: u64,
}

#[derive(Debug)]
struct Waiting {
    id: RequestId,
    since_tick: u64,
}

impl Proposals {
    pub(crate) fn insert(&mut self, id: RequestId, index: u64, term: u64, since_tick: u64) {
        self.waiting
            .insert((index, term), Waiting { id, since_tick });
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the proposals of these committed entries, by index, and removes the dropped ones.
    pub(crate) fn commit(&mut self, entries: &[Entry]) -> (Vec<(u64, RequestId)>, Vec<RequestId>) {
        let (mut committed, mut dropped) = (Vec::new(), Vec::new());
        for entry in entries {
            let (from, until) = ((entry.index, 0), (entry.index + 1, 0));
            let is_other = |key: &(u64, u64)| key.1 != entry.term;
            while let Some(key) = self
                .waiting
                .range(from..until)
                .map(|(key, _)| *key)
                .find(is_other)
            {
                dropped.extend(self.waiting.remove(&key).map(|waiting| waiting.id));
            }
            let own = self.waiting.get(&(entry.index, entry.term));
            committed.extend(own.map(|waiting| (entry.index, waiting.id)));
        }
        if let Some(last) = entries.last()
            && last.term > self.committed_term
        {
            self.committed_term = last.term;
            let later = self.waiting.range((last.index + 1, 0)..);
            let later = later.map(|(at, _)| *at).filter(|at| at.1 < last.term);
            for at in later.collect::<Vec<_>>() {
                dropped.extend(self.waiting.remove(&at).map(|waiting| waiting.id));
            }
        }
        (committed, dropped)
    }

    /// Removes the proposals up to `index`, which the machine has reached, and returns them with
    /// their indexes.
    pub(crate) fn settle(&mut self, index: u64) -> Vec<(u64, RequestId)> {
        let later = self.waiting.split_off(&(index + 1, 0));
        let settled = std::mem::replace(&mut self.waiting, later);
        let settled = settled.into_iter();
        settled.map(|((at, _), waiting)| (at, waiting.id)).collect()
    }

    /// Removes the proposals that wait since `tick` or longer.
    pub(crate) fn expire(&mut self, tick: u64) -> Vec<RequestId> {
        let mut expired = Vec::new();
        self.waiting.retain(|_, waiting| {
            let is_expired = waiting.since_tick <= tick;
            expired.extend(is_expired.then_some(waiting.id));
            !is_expired
        });
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(at: &[(u64, u64, RequestId)]) -> Proposals {
        let mut proposals = Proposals::default();
        for &(index, term, id) in at {
            proposals.insert(id, index, term, index);
        }
        proposals
    }

    fn entry(index: u64, term: u64) -> Entry {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (index, term);
        entry
    }

    #[test]
    fn proposal_is_committed_by_entry_of_its_term() {
        let mut proposals = waiting(&[(5, 2, 50), (6, 2, 60), (7, 2, 70)]);
        let entries = [entry(4, 2), entry(5, 2), entry(6, 2)];
        assert_eq!(proposals.commit(&entries), (vec![(5, 50), (6, 60)], vec![]));
        assert_eq!(proposals.settle(6), [(5, 50), (6, 60)]);
        assert_eq!(proposals.len(), 1);
    }

    #[test]
    fn proposal_is_dropped_by_entry_of_another_term() {
        let mut proposals = waiting(&[(5, 2, 52), (5, 3, 53), (5, 4, 54), (6, 3, 63)]);
        let committed = proposals.commit(&[entry(5, 3)]);
        assert_eq!(committed, (vec![(5, 53)], vec![52, 54]));
        assert_eq!(proposals.len(), 2);
    }

    /// Its client waited until the timeout, because the log was shorter than before for a while.
    #[test]
    fn proposal_is_dropped_by_earlier_entry_of_a_later_term() {
        let mut proposals = waiting(&[(5, 2, 50), (7, 2, 70), (8, 3, 80)]);
        assert_eq!(proposals.commit(&[entry(5, 2)]), (vec![(5, 50)], vec![]));
        assert_eq!(proposals.commit(&[entry(6, 3)]), (vec![], vec![70]));
        assert_eq!(proposals.settle(6), [(5, 50)]);
        assert_eq!(proposals.len(), 1);
    }

    #[test]
    fn proposal_expires_after_its_ticks() {
        let mut proposals = waiting(&[(5, 2, 50), (6, 2, 60)]);
        assert_eq!(proposals.expire(5), [50]);
        assert_eq!(proposals.expire(u64::MAX), [60]);
    }
}
