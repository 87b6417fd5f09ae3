//! The steps that make a group open again.
//!
//! Two rules decide what is free of loss: the recorded bounds can be rebuilt from the entries, and
//! entries are not needed if the snapshot or the state machine's data in the store covers them.
//! Every other step loses data that the node has acknowledged. This includes uncommitted entries,
//! because the leader may have counted them, and the commit index: a node that forgets the commit
//! of a membership change could elect a leader with the old members.
//!
//! An entry that a corrupt part of an SST file could hold counts as lost, like a missing one. A
//! repair is refused if the state machine is known to be unable to start after it.

use std::cmp::Ordering;
use std::fmt;

use raft_rocks::internal::record::{self, FirstIndex, LastIndex, MetaRecord, UncommitIndex};
use raft_rocks::keys::{self, Meta};
use raft_rocks::tools::Change;

use crate::scan::{GroupScan, MachineData, RecordFault, States};

/// One step of a repair.
#[derive(Clone, Debug)]
pub struct Step {
    pub description: String,
    pub loss: Loss,
    /// The change of records, if the step consists of one.
    pub change: Option<Change>,
}

/// The data that a step loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    None,
    /// The step loses data that the node has acknowledged, so it needs `--accept-loss`.
    Acknowledged,
}

impl Step {
    pub fn is_lossy(&self) -> bool {
        self.loss == Loss::Acknowledged
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.is_lossy() {
            " (loses acknowledged data)"
        } else {
            ""
        };
        write!(f, "{}{mark}", self.description)
    }
}

/// The index before the first entry of the log, and its term.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Base {
    index: u64,
    term: u64,
}

/// Collects the steps for one group. Its indexes are those that the group has after the repair.
struct Planner<'a> {
    scan: &'a GroupScan,
    states: &'a States,
    base: Base,
    last: u64,
    commit: u64,
    applied: u64,
    steps: Vec<Step>,
}

/// Returns the steps that repair a group.
///
/// # Errors
/// The reason why the group cannot be repaired.
pub fn plan(scan: &GroupScan) -> Result<Vec<Step>, String> {
    let states = &scan.states;
    // Only the recorded bounds show which entries a corrupt block could hold.
    if scan.log.scan_failure.is_some() && (states.first.is_err() || states.last.is_err()) {
        return Err("an SST file is corrupt, and the bounds of the log are lost".into());
    }
    if scan.log.has_unknown_keys {
        return Err("there are unknown keys between the entries".into());
    }
    let Some(commit) = states.commit() else {
        return Err("term and vote are lost; the node could vote twice in a term".into());
    };
    let Ok(conf_state) = &states.conf_state else {
        return Err("configuration and applied index are lost".into());
    };
    if let Err(RecordFault::Corrupt(_)) = states.snapshot {
        return Err("the snapshot record is corrupt".into());
    }
    if scan.metadata_corruption.is_some() {
        return Err("a metadata record is corrupt".into());
    }

    let base = find_base(scan, conf_state.applied)?;
    check_machine_can_start(scan, base, conf_state.applied)?;

    let mut planner = Planner {
        scan,
        states,
        base,
        last: scan.log.last_sound_after(base.index),
        // Applied entries are committed, even if the record of their commit is lost.
        commit: commit.max(conf_state.applied),
        applied: conf_state.applied,
        steps: Vec::new(),
    };

    planner.repair_log()?;
    planner.check()?;
    planner.repair_first_index();
    planner.repair_last_index();
    planner.repair_uncommit_index();
    planner.repair_snapshot();
    Ok(planner.steps)
}

/// Checks that the state machine does not depend on a snapshot that is lost.
fn check_machine_can_start(scan: &GroupScan, base: Base, applied: u64) -> Result<(), String> {
    if scan.snapshot_corruption.is_none() && !scan.lacks_needed_snapshot() {
        return Ok(());
    }

    let is_latest_state = matches!(&scan.states.snapshot, Ok(record) if record.index == applied);
    let obstacle = match scan.data {
        // The log cannot replace the snapshot, because it never has the machine's initial state.
        MachineData::InMemory => {
            "the state machine is in memory, and cannot start without the snapshot"
        }
        // Without the record of the snapshot, the node would take its partial data for complete.
        MachineData::Restoring => "the state machine's data is incomplete without the snapshot",
        MachineData::Unknown if is_latest_state && base.index > 0 => {
            "the snapshot is the only known copy of the state machine's data"
        }
        MachineData::Unknown | MachineData::Applied | MachineData::Unverified => return Ok(()),
    };
    Err(obstacle.into())
}

/// Returns the start of the log: by its record or, if that is faulty, by the entries.
fn find_base(scan: &GroupScan, applied: u64) -> Result<Base, String> {
    let GroupScan { states, log, .. } = scan;
    if let Ok(first) = &states.first {
        if first.truncated_index.checked_add(1) != Some(first.first_index) {
            return Err("the record of the first index contradicts itself".into());
        }
        return Ok(Base {
            index: first.truncated_index,
            term: first.truncated_term,
        });
    }

    let Some(lowest) = log.lowest() else {
        return match &states.last {
            Ok(last) => Ok(Base {
                index: last.last_index,
                term: last.last_term,
            }),
            Err(_) => Err("entries and bounds are lost".into()),
        };
    };
    if lowest == 1 {
        return Ok(Base { index: 0, term: 0 });
    }

    if let Ok(snapshot) = &states.snapshot
        && scan.snapshot_corruption.is_none()
        && snapshot.index.saturating_add(1) >= lowest
    {
        return Ok(Base {
            index: snapshot.index,
            term: snapshot.term,
        });
    }

    // The term before the first entry is lost, so the log must start after that entry.
    if applied < lowest {
        return Err(format!(
            "the term before entry {lowest}, the first one left, is lost"
        ));
    }
    Ok(Base {
        index: lowest,
        term: log.term(lowest).unwrap_or(0),
    })
}

impl Planner<'_> {
    /// Returns the highest index in the recorded bounds or among the stored entries.
    fn highest(&self) -> u64 {
        let recorded = self.states.last.as_ref().map_or(0, |last| last.last_index);
        recorded.max(self.scan.log.highest).max(self.base.index)
    }

    /// Deletes entries at either end, so that sound entries without a gap remain.
    fn repair_log(&mut self) -> Result<(), String> {
        let mut loss = Loss::None;
        if self.lacks_committed_entry() {
            loss = self.skip_covered_entries()?;
        }
        self.delete_entries_before_log(loss);

        if self.last < self.highest() {
            let from = self.last + 1;
            let description = format!(
                "delete the entries [{from}, {}), which are not known to be committed; entry \
                 {from} is missing or corrupt",
                self.highest().saturating_add(1)
            );
            let group = self.states.group;
            let change = Change::DeleteRange(keys::entry(group, from), keys::entries_end(group));
            self.add_step(description, Loss::Acknowledged, change);
        }
        Ok(())
    }

    fn lacks_committed_entry(&self) -> bool {
        self.last < self.highest() && self.last < self.commit
    }

    /// Moves the start of the log past all lost committed entries, and returns the resulting loss.
    fn skip_covered_entries(&mut self) -> Result<Loss, String> {
        if let Ok(snapshot) = &self.states.snapshot
            && self.scan.snapshot_corruption.is_none()
            && snapshot.index > self.last
        {
            self.start_after(Base {
                index: snapshot.index,
                term: snapshot.term,
            });
        }
        if !self.lacks_committed_entry() {
            return Ok(Loss::None);
        }

        let loss = match self.scan.data {
            MachineData::Applied => Loss::None,
            MachineData::Unverified => Loss::Acknowledged,
            _ => return Err(self.describe_lost_entry()),
        };
        if self.applied > self.last {
            self.start_after(self.base_within_data()?);
        }

        if self.lacks_committed_entry() {
            return Err(self.describe_lost_entry());
        }
        Ok(loss)
    }

    fn start_after(&mut self, base: Base) {
        self.base = base;
        self.last = self.scan.log.last_sound_after(base.index);
    }

    /// Returns the earliest start from which sound entries lead to the applied index. The entry at
    /// that start is deleted too, because the log needs its term.
    fn base_within_data(&self) -> Result<Base, String> {
        let log = &self.scan.log;
        let index = match log.run_of(self.applied) {
            Some(run) => run.low(),
            None => self.applied,
        };

        match log.term(index).or_else(|| self.scan.term_of_lost(index)) {
            Some(term) => Ok(Base { index, term }),
            None => Err(format!(
                "the term of entry {index}, the last applied one, is lost"
            )),
        }
    }

    /// Explains why the log cannot do without the committed entry that follows its sound entries.
    fn describe_lost_entry(&self) -> String {
        let lost = self.last + 1;
        let reason = match &self.states.snapshot {
            Ok(snapshot) if snapshot.index >= lost => {
                "the file of the snapshot that covers it is missing or corrupt"
            }
            _ => "no snapshot covers it",
        };
        format!("entry {lost} is committed and lost, and {reason}")
    }

    fn delete_entries_before_log(&mut self, loss: Loss) {
        let base = self.base.index;
        let has_such_entries = match &self.states.first {
            Ok(first) => first.truncated_index < base,
            Err(_) => self
                .scan
                .log
                .lowest_stored
                .is_some_and(|lowest| lowest <= base),
        };
        if !has_such_entries {
            return;
        }

        let reason = match loss {
            Loss::None => "are applied and not needed",
            Loss::Acknowledged => "are lost unless the state machine has applied them durably",
        };
        let description = format!("delete the entries up to {base}, which {reason}");

        let group = self.states.group;
        let end = keys::entry(group, base.saturating_add(1));
        self.add_step(
            description,
            loss,
            Change::DeleteRange(keys::entry(group, 0), end),
        );
    }

    /// Checks the repaired state by the rules of an open.
    fn check(&self) -> Result<(), String> {
        let base = self.base.index;
        let last = self.last;
        if last == u64::MAX {
            return Err(format!("last index {last} is impossible"));
        }
        if !(base..=last).contains(&self.commit) {
            return Err(format!(
                "commit index {} lies outside of the remaining log, {base} to {last}",
                self.commit
            ));
        }
        if !(base..=self.commit).contains(&self.applied) {
            return Err(format!(
                "applied index {} lies outside of {base} to the commit index, {}",
                self.applied, self.commit
            ));
        }

        if (base == 0) != (self.base.term == 0) || self.last_term() < self.base.term {
            return Err("the term at the start of the log contradicts the entries".into());
        }

        if let Ok(snapshot) = &self.states.snapshot {
            let term_in_log = match snapshot.index.cmp(&base) {
                Ordering::Less => None,
                Ordering::Equal => Some(self.base.term),
                Ordering::Greater => self.scan.log.term(snapshot.index),
            };
            let fits = term_in_log.is_none_or(|term| term == snapshot.term);
            if !fits || !(1..=self.applied).contains(&snapshot.index) {
                return Err("the snapshot contradicts the log".into());
            }
        }
        Ok(())
    }

    fn last_term(&self) -> u64 {
        if self.last == self.base.index {
            return self.base.term;
        }
        self.scan.log.term(self.last).unwrap_or(0)
    }

    fn repair_first_index(&mut self) {
        let recorded = self.states.first.as_ref();
        let former_members = recorded.map(|first| first.former_members.clone());
        let first = FirstIndex {
            first_index: self.base.index + 1,
            truncated_index: self.base.index,
            truncated_term: self.base.term,
            former_members: former_members.unwrap_or_default(),
        };
        if recorded != Ok(&first) {
            let description = format!("set the first index to {}", first.first_index);
            self.add_put(description, Loss::None, &first);
        }
    }

    fn repair_last_index(&mut self) {
        let recorded = self.states.last.as_ref();
        let last = LastIndex {
            last_index: self.last,
            last_term: self.last_term(),
            commit: self.commit,
        };

        if recorded != Ok(&last) {
            let mut description = format!(
                "set the last index to {}, with term {}",
                last.last_index, last.last_term
            );

            let mut loss = Loss::None;
            // This record and the uncommit index both have the latest commit index. If both are
            // lost, the hard state may have only an older one.
            if recorded.is_err() && self.states.uncommit.is_err() {
                loss = Loss::Acknowledged;
                description += &format!("; of the commit index only {} is known", last.commit);
            }
            self.add_put(description, loss, &last);
        }
    }

    /// Repairs the record of the first uncommitted index.
    fn repair_uncommit_index(&mut self) {
        let uncommit = UncommitIndex {
            uncommit_index: self.commit.saturating_add(1),
        };
        if self.states.uncommit.as_ref() != Ok(&uncommit) {
            let description = format!("set the uncommit index to {}", uncommit.uncommit_index);
            self.add_put(description, Loss::None, &uncommit);
        }
    }

    fn repair_snapshot(&mut self) {
        if self.scan.snapshot_corruption.is_some()
            && let Ok(record) = &self.states.snapshot
        {
            let loss = match self.scan.data {
                MachineData::Applied => Loss::None,
                _ => Loss::Acknowledged,
            };
            let effect = match loss {
                Loss::None => "the state machine's data in the store is intact",
                Loss::Acknowledged => {
                    "a state machine without another copy of its data cannot start"
                }
            };
            let description = format!(
                "delete the record of the snapshot at {}, whose file is missing or corrupt; \
                 {effect}",
                record.index
            );
            let key = keys::meta(self.states.group, Meta::Snapshot);
            self.add_step(description, loss, Change::Delete(key));
        }
    }

    fn add_put<R: MetaRecord>(&mut self, description: String, loss: Loss, record: &R) {
        let group = self.states.group;
        let key = keys::meta(group, R::META);
        let value = record::encode_meta(group, record);
        self.add_step(description, loss, Change::Put(key, value));
    }

    fn add_step(&mut self, description: String, loss: Loss, change: Change) {
        self.steps.push(Step {
            description: format!("group {}: {description}", self.states.group),
            loss,
            change: Some(change),
        });
    }
}
