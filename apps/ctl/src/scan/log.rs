//! The entries of a group as they are on disk, within the recorded bounds or not.
//!
//! The store's recovery has its own loop over the entries, because it needs valid state records and
//! reads only between their bounds, while this scan also serves to rebuild those records.

use std::ops::{ControlFlow, RangeInclusive};

use raft_rocks::internal::{Reason, TermIndex, lowest_term_after, record};
use raft_rocks::keys::{self, Key};
use raft_rocks::tools::View;
use raft_rocks::{Error, Result};

/// The number of problems that a scan lists. Further ones are only counted.
const PROBLEMS_MAX: usize = 100;

/// Why an entry cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The entry is absent, although earlier and later entries exist.
    Missing,
    /// The bytes are not those that were written under this key.
    Corrupt,
    /// The term is 0 or lower than that of the previous entry.
    FallingTerm,
    /// RocksDB cannot read the SST file that contains the entry.
    Unreadable,
}

/// Consecutive entries with the same fault.
#[derive(Clone, Debug)]
pub struct Problem {
    pub low: u64,
    /// The last index, included.
    pub high: u64,
    pub fault: Fault,
    pub detail: String,
}

/// Consecutive sound entries whose terms never decrease.
#[derive(Clone, Debug)]
pub struct Run {
    /// The first entry takes the place of the truncated index, whose term is kept too.
    terms: TermIndex,
}

impl Run {
    fn new(index: u64, term: u64) -> Run {
        Run {
            terms: TermIndex::new(index, term),
        }
    }

    pub fn low(&self) -> u64 {
        self.terms.truncated()
    }

    /// Returns the last index, included.
    fn high(&self) -> u64 {
        self.terms.last()
    }
}

/// The result of reading a group's entries.
#[derive(Default)]
pub struct LogScan {
    runs: Vec<Run>,
    pub problems: Vec<Problem>,
    /// The number of problems beyond [`PROBLEMS_MAX`].
    pub problems_left_out: u64,
    /// Whether the key range of the entries contains other keys.
    pub has_unknown_keys: bool,
    pub entries: u64,
    pub bytes: u64,
    /// The lowest index of a stored entry, sound or not.
    pub lowest_stored: Option<u64>,
    /// The highest index of a stored entry, sound or not; 0 if there is none.
    pub highest: u64,
    /// Why RocksDB could not scan the log. All entries may still be readable one by one, if the
    /// corrupt part of the SST file has only replaced entries or those of other groups.
    pub scan_failure: Option<String>,
}

impl LogScan {
    /// Reads every entry. `recorded` are the indexes of the log by the group's own records.
    ///
    /// # Errors
    /// A read has failed for another reason than corruption, so its entry may be intact.
    pub fn read(
        view: &View,
        group: u64,
        recorded: RangeInclusive<u64>,
        mut progress: impl FnMut(u64),
    ) -> Result<Self> {
        let mut log = LogScan::default();
        let low = keys::entry(group, 0);
        let high = keys::entries_end(group);
        let scanned = view.scan(&low, &high, |key, value| {
            match keys::parse(key) {
                Some(Key::Entry(owner, index)) if owner == group => {
                    log.add_entry(group, index, value)
                }
                _ => log.has_unknown_keys = true,
            }
            progress(1);
            Ok(ControlFlow::Continue(()))
        });

        match scanned {
            Ok(()) => return Ok(log),
            Err(e) if e.is_corruption() => log.scan_failure = Some(evidence(&e)),
            Err(e) => return Err(e),
        }

        // A scan cannot pass a corrupt block. The read of a single entry fails only if that block
        // could hold the entry.
        let next = log.highest.saturating_add(1).max(*recorded.start());
        for index in next..=*recorded.end() {
            log.probe(view, group, index)?;
            progress(1);
        }
        Ok(log)
    }

    /// Reads a single entry.
    fn probe(&mut self, view: &View, group: u64, index: u64) -> Result<()> {
        match view.get(&keys::entry(group, index)) {
            Ok(Some(value)) => self.add_entry(group, index, &value),
            Ok(None) => {}
            Err(e) if e.is_corruption() => {
                self.advance_to(index);
                self.add_problem(index, index, Fault::Unreadable, &evidence(&e));
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Records that the next stored entry has `index`, and the gap before it.
    fn advance_to(&mut self, index: u64) {
        let expected_index = self.highest.checked_add(1);
        if self.highest > 0 && Some(index) != expected_index {
            self.add_problem(self.highest + 1, index - 1, Fault::Missing, "none");
        }

        self.lowest_stored.get_or_insert(index);
        self.highest = index;
    }

    /// Adds the next stored entry to the runs if it is sound, and otherwise to the problems.
    fn add_entry(&mut self, group: u64, index: u64, value: &[u8]) {
        self.entries += 1;
        self.bytes += value.len() as u64;
        self.advance_to(index);

        let term = match record::view_entry(group, index, value) {
            Ok(view) => view.term,
            Err(corruption) => {
                let detail = format!("{} instead of {}", corruption.found, corruption.expected);
                return self.add_problem(index, index, Fault::Corrupt, &detail);
            }
        };
        let previous = self.runs.last().map_or(0, |run| run.terms.last_term());
        if term < lowest_term_after(previous) {
            let detail = format!("term {term} after term {previous}");
            return self.add_problem(index, index, Fault::FallingTerm, &detail);
        }

        match self.runs.last_mut() {
            Some(run) if run.high().checked_add(1) == Some(index) => run.terms.push(term),
            _ => self.runs.push(Run::new(index, term)),
        }
    }

    /// Records a fault of the entries `low..=high`, as part of the previous problem if possible.
    fn add_problem(&mut self, low: u64, high: u64, fault: Fault, detail: &str) {
        if let Some(last) = self.problems.last_mut()
            && last.fault == fault
            && last.high.checked_add(1) == Some(low)
        {
            last.high = high;
        } else if self.problems.len() < PROBLEMS_MAX {
            let detail = detail.to_owned();
            self.problems.push(Problem {
                low,
                high,
                fault,
                detail,
            });
        } else {
            self.problems_left_out += 1;
        }
    }

    /// Returns the lowest index with a sound entry.
    pub fn lowest(&self) -> Option<u64> {
        self.runs.first().map(Run::low)
    }

    /// Returns the last of the sound entries that follow `index` without a gap, or `index`.
    pub fn last_sound_after(&self, index: u64) -> u64 {
        let next = index.saturating_add(1);
        self.run_of(next).map_or(index, Run::high)
    }

    /// Returns the run that contains a sound entry.
    pub fn run_of(&self, index: u64) -> Option<&Run> {
        let mut runs = self.runs.iter();
        runs.find(|run| (run.low()..=run.high()).contains(&index))
    }

    /// Returns the term of a sound entry.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.run_of(index)?.terms.term(index)
    }

    /// Returns the term of the last sound entry before the faulty entry `index`.
    pub fn term_before(&self, index: u64) -> Option<u64> {
        let run = self.runs.iter().rfind(|run| run.high() < index)?;
        Some(run.terms.last_term())
    }

    /// Returns the problems that reach `from` or lie after it.
    pub fn problems_from(&self, from: u64) -> impl Iterator<Item = &Problem> {
        self.problems
            .iter()
            .filter(move |problem| problem.high >= from)
    }
}

/// Describes corruption without the error's advice to replace the node, which a repair may spare.
fn evidence(error: &Error) -> String {
    match error {
        Error(Reason::Corruption { found, .. }) => found.clone(),
        other => other.to_string(),
    }
}
