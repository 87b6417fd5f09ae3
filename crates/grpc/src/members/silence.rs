//! The time for which each member has been silent towards the leader.

use std::collections::BTreeMap;

/// The election timeouts of silence after which a member may be replaced.
const DEAD_ELECTIONS: usize = 10;

/// Invariant: only uninterrupted silence within one term counts, because the member may have
/// responded to another leader.
pub(crate) struct Silence {
    dead_ticks: usize,
    term: u64,
    ticks_by_id: BTreeMap<u64, usize>,
}

impl Silence {
    pub(crate) fn new(election_ticks: usize) -> Self {
        Silence {
            dead_ticks: election_ticks.saturating_mul(DEAD_ELECTIONS),
            term: 0,
            ticks_by_id: BTreeMap::new(),
        }
    }

    /// Adds a tick to the count of each silent member, and resets the counts of all others.
    pub(crate) fn tick(&mut self, term: u64, silent_ids: impl IntoIterator<Item = u64>) {
        let counts = silent_ids
            .into_iter()
            .map(|id| (id, self.ticks(term, id) + 1));
        self.ticks_by_id = counts.collect();
        self.term = term;
    }

    /// Returns whether `id` has been silent in `term` for so long that it may be replaced.
    pub(crate) fn is_dead(&self, term: u64, id: u64) -> bool {
        self.ticks(term, id) >= self.dead_ticks
    }

    fn ticks(&self, term: u64, id: u64) -> usize {
        match self.ticks_by_id.get(&id) {
            Some(ticks) if self.term == term => *ticks,
            _ => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_lost_after_ten_silent_election_timeouts_of_one_term() {
        let mut silence = Silence::new(20);
        for _ in 0..199 {
            silence.tick(1, [2, 3]);
        }
        assert!(!silence.is_dead(1, 2));

        // Node 3 responds once.
        silence.tick(1, [2]);
        assert!(silence.is_dead(1, 2));
        silence.tick(1, [2, 3]);
        assert!(!silence.is_dead(1, 3));

        assert!(!silence.is_dead(2, 2));
        silence.tick(2, [2]);
        assert!(!silence.is_dead(2, 2));
    }
}
