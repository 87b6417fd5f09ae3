//! The terms of a log in memory, as runs of equal terms. Does no I/O.
//!
//! raft-rs finds conflicts by reading the term of one index after another (rule 18 of the storage
//! contract in docs/store/contract.md), which must not need I/O. A log has one run per term, so
//! the index stays small for logs of any length.

mod runs;

use self::runs::{TermRun, TermRuns};

/// Returns the lowest term that an entry can have after an entry of term `previous`. Terms never
/// decrease, and no leader has the term 0, which only the index before a new log has.
#[inline]
pub fn lowest_term_after(previous: u64) -> u64 {
    previous.max(1)
}

/// The terms at `[truncated index, last index]` as runs of equal terms.
///
/// Invariants:
/// 1. There is at least one run. The first starts at or before the truncated index
///    (`first_index - 1`), whose term is kept after its entry was deleted.
/// 2. Runs start at strictly increasing indexes and have strictly increasing terms.
/// 3. The last run ends at `last`, which is at least the truncated index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TermIndex {
    truncated: u64,
    last: u64,
    /// Most writes append entries of the last term, which changes only `last`.
    runs: TermRuns,
}

impl TermIndex {
    /// Returns the terms of an empty log after index `truncated`, whose entry had `term`.
    pub fn new(truncated: u64, term: u64) -> Self {
        TermIndex {
            runs: TermRuns::new(TermRun {
                first_index: truncated,
                term,
            }),
            truncated,
            last: truncated,
        }
    }

    /// Returns the index before the log, `first_index - 1`.
    pub fn truncated(&self) -> u64 {
        self.truncated
    }

    /// Returns the term at the truncated index.
    pub fn truncated_term(&self) -> u64 {
        self.term(self.truncated).unwrap_or(0)
    }

    /// Returns the last index, or the truncated one if the log is empty.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Returns the term at the last index.
    pub fn last_term(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.term)
    }

    /// Returns the term at `index`, or `None` outside `[truncated, last]`.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index < self.truncated || index > self.last {
            return None;
        }

        // Most calls ask for one of the latest entries.
        if let Some(last_run) = self.runs.last()
            && last_run.first_index <= index
        {
            return Some(last_run.term);
        }

        Some(self.runs.containing(index)?.term)
    }

    /// Appends the term of the next entry, which must not be lower than the last one.
    pub fn push(&mut self, term: u64) {
        debug_assert!(term >= self.last_term());
        self.last += 1;
        if term != self.last_term() {
            self.runs.push(TermRun {
                first_index: self.last,
                term,
            });
        }
    }

    /// Appends entries of `term` up to index `last`, inclusive, which must lie beyond the log.
    pub fn push_run(&mut self, term: u64, last: u64) {
        debug_assert!(last > self.last);
        self.push(term);
        self.extend(last);
    }

    /// Appends entries of the last term up to index `last`, inclusive.
    #[inline]
    pub fn extend(&mut self, last: u64) {
        debug_assert!(last >= self.last);
        self.last = last;
    }

    /// Removes the terms after index `last`, which must lie in `[self.truncated, self.last]`.
    pub fn truncate_suffix(&mut self, last: u64) {
        debug_assert!((self.truncated..=self.last).contains(&last));

        // The first run always stays, because it has the term at the truncated index.
        self.runs.remove_after(last);
        self.last = last.max(self.truncated);
    }

    /// Removes the terms before index `truncated`, which must lie in
    /// `[self.truncated, self.last]`.
    pub fn compact(&mut self, truncated: u64) {
        debug_assert!((self.truncated..=self.last).contains(&truncated));
        self.runs.free_before(truncated);
        self.truncated = truncated;
    }

    /// Returns the number of runs, which take 16 bytes each.
    #[cfg(test)]
    pub fn runs(&self) -> usize {
        self.runs.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of a log with one entry for each of `terms`. `truncated` is the index and
    /// the term before the first entry.
    fn index_of(truncated: (u64, u64), terms: &[u64]) -> TermIndex {
        let (truncated_index, truncated_term) = truncated;
        let mut index = TermIndex::new(truncated_index, truncated_term);
        terms.iter().for_each(|term| index.push(*term));
        index
    }

    #[test]
    fn term_of_an_empty_log_is_known_at_zero_only() {
        let index = TermIndex::new(0, 0);
        assert_eq!(index.term(0), Some(0));
        assert_eq!(index.term(1), None);
        assert_eq!(index.last(), 0);
    }

    #[test]
    fn term_is_found_in_each_run() {
        // The log is compacted up to entry 4 of term 1, and has the entries 5 to 8. The indexes 3
        // and 9 lie outside, and the terms 1, 2 and 5 are one run each.
        let index = index_of((4, 1), &[1, 2, 2, 5]);

        let terms: Vec<_> = (3..=9).map(|i| index.term(i)).collect();
        assert_eq!(
            terms,
            [None, Some(1), Some(1), Some(2), Some(2), Some(5), None]
        );
        assert_eq!(index.runs(), 3);
    }

    /// The entries 1 to 4 have the terms 1, 1, 2 and 3. The last two are replaced by one entry of
    /// term 4, and then all entries are removed.
    #[test]
    fn truncated_suffix_can_be_replaced() {
        let mut index = index_of((0, 0), &[1, 1, 2, 3]);

        index.truncate_suffix(2);
        assert_eq!(index.last(), 2);
        assert_eq!(index.last_term(), 1);
        assert_eq!(index.term(3), None);

        index.push(4);
        assert_eq!(index.term(2), Some(1));
        assert_eq!(index.term(3), Some(4));

        index.truncate_suffix(0);
        assert_eq!(index, TermIndex::new(0, 0));
    }

    #[test]
    fn compaction_keeps_the_term_before_the_first_entry() {
        let mut index = index_of((0, 0), &[1, 1, 2, 3]);

        // Delete the entries 1 and 2. The term of entry 2 stays known.
        index.compact(2);
        assert_eq!(index.term(1), None);
        assert_eq!(index.term(2), Some(1));
        assert_eq!(index.term(3), Some(2));

        // Delete the remaining entries. Only the run of the last term, 3, is left.
        index.compact(4);
        assert_eq!(index.term(4), Some(3));
        assert_eq!(index.last(), 4);
        assert_eq!(index.runs(), 1);

        // A new entry of that term continues the run.
        index.push(3);
        assert_eq!(index.term(5), Some(3));
        assert_eq!(index.runs(), 1);
    }

    /// Each entry has a term of its own, so the runs fill several chunks. The cuts lie within
    /// chunks and at their bounds.
    #[test]
    fn cuts_of_many_terms_keep_the_others_and_free_the_runs() {
        let original = index_of((0, 0), &Vec::from_iter(1..=1000));
        let cuts = [0, 1, 255, 256, 257, 511, 512, 767, 768, 999, 1000];

        for truncated in cuts {
            for last in cuts.into_iter().filter(|last| *last >= truncated) {
                let mut index = original.clone();
                index.compact(truncated);
                index.truncate_suffix(last);
                assert!((index.runs() as u64) <= last - truncated + 256);
                index.push(2000);

                for i in 0..=last {
                    assert_eq!(index.term(i), (i >= truncated).then_some(i));
                }
                assert_eq!(index.term(last + 1), Some(2000));
            }
        }
        assert!((0..=1000).all(|i| original.term(i) == Some(i)));
    }

    /// Random truncations, compactions and appends give the same terms as in a plain list.
    #[test]
    fn random_changes_match_a_list_of_terms() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut index = TermIndex::new(0, 0);
        // The model: `terms[i]` is the term at index `base + i`.
        let mut terms = vec![0u64];
        let mut base = 0u64;

        for _ in 0..20_000 {
            match random.u8(..10) {
                0 => {
                    let last = random.u64(base..=index.last());
                    index.truncate_suffix(last);
                    terms.truncate((last - base + 1) as usize);
                }
                1 => {
                    let to = random.u64(base..=index.last());
                    index.compact(to);
                    terms.drain(..(to - base) as usize);
                    base = to;
                }
                _ => {
                    // One in four appends begins a new term.
                    let term = index.last_term() + u64::from(random.u8(..4) == 0);
                    index.push(term);
                    terms.push(term);
                }
            }

            // The probe can also lie up to two indexes beyond the log.
            let probe = base + random.u64(..terms.len() as u64 + 2);
            assert_eq!(
                index.term(probe),
                terms.get((probe - base) as usize).copied()
            );
            assert_eq!(index.last() + 1 - base, terms.len() as u64);
        }
    }
}
