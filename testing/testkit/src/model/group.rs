//! The expected state of a group: a list of entries, a few fields, and the rules of the store.

use std::collections::BTreeMap;

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft_rocks::Error;
use raft_rocks::internal::Reason;

/// Why the model refuses an operation. The store must return the error with the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Gap,
    Compacted,
    Unavailable,
    EntryTerm,
    CommittedEntry,
    AlreadyInLog,
    HardStateOutOfDate,
    AlreadyVoted,
    AppliedOutOfDate,
    ConfChangeSkipped,
    ConfStateMissing,
    Inconsistent,
    InvalidSnapshot,
    StagedSnapshotMismatch,
    SnapshotOutOfDate,
    CompactUnsafe,
    AlreadyInitialized,
    GroupDestroyed,
    InvalidArgument(&'static str),
}

impl Refusal {
    /// Returns the refusal that matches an error of the store; `None` for failures.
    pub(super) fn of(error: &Error) -> Option<Refusal> {
        Refusal::of_reason(&error.0)
    }

    pub(super) fn of_reason(reason: &Reason) -> Option<Refusal> {
        match reason {
            Reason::Gap { .. } => Some(Refusal::Gap),
            Reason::Compacted { .. } => Some(Refusal::Compacted),
            Reason::Unavailable { .. } => Some(Refusal::Unavailable),
            Reason::EntryTerm { .. } => Some(Refusal::EntryTerm),
            Reason::CommittedEntry { .. } => Some(Refusal::CommittedEntry),
            Reason::AlreadyInLog { .. } => Some(Refusal::AlreadyInLog),
            Reason::HardStateOutOfDate { .. } => Some(Refusal::HardStateOutOfDate),
            Reason::AlreadyVoted { .. } => Some(Refusal::AlreadyVoted),
            Reason::AppliedOutOfDate { .. } => Some(Refusal::AppliedOutOfDate),
            Reason::ConfStateMissing { .. } => Some(Refusal::ConfStateMissing),
            Reason::ConfChangeSkipped { .. } => Some(Refusal::ConfChangeSkipped),
            Reason::Inconsistent { .. } => Some(Refusal::Inconsistent),
            Reason::InvalidSnapshot { .. } => Some(Refusal::InvalidSnapshot),
            Reason::StagedSnapshotMismatch { .. } => Some(Refusal::StagedSnapshotMismatch),
            Reason::SnapshotOutOfDate { .. } => Some(Refusal::SnapshotOutOfDate),
            Reason::CompactUnsafe { .. } => Some(Refusal::CompactUnsafe),
            Reason::AlreadyInitialized { .. } => Some(Refusal::AlreadyInitialized),
            Reason::GroupDestroyed { .. } => Some(Refusal::GroupDestroyed),
            Reason::InvalidArgument { field, .. } => Some(Refusal::InvalidArgument(field)),
            _ => None,
        }
    }
}

pub(super) type Outcome = Result<(), Refusal>;

/// The parts of a write, in the order of their effect.
#[derive(Clone, Debug, Default)]
pub(super) struct Write {
    pub snapshot: Option<Snapshot>,
    pub truncate: Option<u64>,
    pub entries: Vec<Entry>,
    pub hard_state: Option<HardState>,
    pub commit: Option<u64>,
    /// A configuration and its applied index.
    pub conf_state: Option<(ConfState, u64)>,
    pub applied: Option<u64>,
    /// The name of a record and its new value; `None` deletes the record.
    pub metadata: Option<(Vec<u8>, Option<Vec<u8>>)>,
}

/// The expected state of a group.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Group {
    /// Whether the group was ever written, so that a reopened store lists it.
    pub exists: bool,
    /// The index before the first entry.
    pub truncated_index: u64,
    /// The term at `truncated_index`.
    pub truncated_term: u64,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    pub applied: u64,
    pub snapshot: Option<Snapshot>,
    pub metadata: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The id that the store has chosen with the first write.
    pub creation_id: Option<[u8; 16]>,
    /// Whether a snapshot producer is registered. A reopen removes it.
    pub has_producer: bool,
}

impl Group {
    pub(super) fn first_index(&self) -> u64 {
        self.truncated_index + 1
    }

    pub(super) fn last_index(&self) -> u64 {
        self.truncated_index + self.entries.len() as u64
    }

    pub(super) fn commit(&self) -> u64 {
        self.hard_state.commit
    }

    pub(super) fn snapshot_index(&self) -> u64 {
        self.snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.get_metadata().index)
    }

    /// Returns the existing entries in `[low, high)`.
    pub(super) fn entries(&self, low: u64, high: u64) -> Vec<Entry> {
        let within = |entry: &&Entry| (low..high).contains(&entry.index);
        self.entries.iter().filter(within).cloned().collect()
    }

    pub(super) fn term(&self, index: u64) -> Result<u64, Refusal> {
        if index == self.truncated_index {
            return Ok(self.truncated_term);
        }
        if index < self.truncated_index {
            return Err(Refusal::Compacted);
        }

        let found = self.entries.iter().find(|entry| entry.index == index);
        found.map(|entry| entry.term).ok_or(Refusal::Unavailable)
    }

    /// Runs a change on a copy, and keeps the copy if the change succeeds.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Group) -> Outcome) -> Outcome {
        let mut draft = self.clone();
        change(&mut draft)?;
        if draft.last_index() < draft.commit() {
            return Err(Refusal::Inconsistent);
        }

        draft.exists |= draft != *self;
        *self = draft;
        Ok(())
    }

    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Outcome {
        let metadata = snapshot.get_metadata();
        if metadata.index == 0 || metadata.index == u64::MAX || metadata.term == 0 {
            return Err(Refusal::InvalidSnapshot);
        }
        if metadata.index < self.commit() {
            return Err(Refusal::SnapshotOutOfDate);
        }
        if metadata.term < self.term(self.commit())? {
            return Err(Refusal::InvalidSnapshot);
        }

        self.entries.clear();
        self.truncated_index = metadata.index;
        self.truncated_term = metadata.term;
        if metadata.term > self.hard_state.term {
            self.hard_state.term = metadata.term;
            self.hard_state.vote = 0;
        }
        self.hard_state.commit = metadata.index;
        self.applied = metadata.index;
        self.conf_state = metadata.get_conf_state().clone();
        self.snapshot = Some(snapshot.clone());
        Ok(())
    }

    pub(super) fn truncate(&mut self, from: u64) -> Outcome {
        if from < self.first_index() {
            return Err(Refusal::Compacted);
        }
        self.entries.retain(|entry| entry.index < from);
        Ok(())
    }

    pub(super) fn append(&mut self, entries: &[Entry]) -> Outcome {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        if first.index < self.first_index() {
            return Err(Refusal::Compacted);
        }
        if first.index > self.last_index() + 1 {
            return Err(Refusal::Gap);
        }

        let commit = self.commit();
        for entry in entries.iter().take_while(|entry| entry.index <= commit) {
            if self.term(entry.index) != Ok(entry.term) {
                return Err(Refusal::CommittedEntry);
            }
        }

        self.entries.retain(|entry| entry.index < first.index);
        for entry in entries {
            if entry.index != self.last_index() + 1 {
                return Err(Refusal::Gap);
            }
            let term_before = self.term(self.last_index())?;
            if entry.term == 0 || entry.term < term_before {
                return Err(Refusal::EntryTerm);
            }
            self.entries.push(entry.clone());
        }
        Ok(())
    }

    pub(super) fn set_hard_state(&mut self, new: &HardState) -> Outcome {
        let old = &self.hard_state;
        if new.term < old.term {
            return Err(Refusal::HardStateOutOfDate);
        }
        if new.term == old.term && old.vote != 0 && new.vote != old.vote {
            return Err(Refusal::AlreadyVoted);
        }

        self.hard_state.term = new.term;
        self.hard_state.vote = new.vote;
        self.set_commit(new.commit)
    }

    pub(super) fn set_commit(&mut self, commit: u64) -> Outcome {
        if commit > self.last_index() {
            return Err(Refusal::Unavailable);
        }
        self.hard_state.commit = commit.max(self.hard_state.commit);
        Ok(())
    }

    /// Returns whether a configuration change lies after the applied index and at or before
    /// `index`.
    fn has_unapplied_conf_change(&self, index: u64) -> bool {
        self.entries(self.applied + 1, index.saturating_add(1))
            .iter()
            .any(|entry| entry.get_entry_type() != EntryType::EntryNormal)
    }

    pub(super) fn set_applied(&mut self, applied: u64) -> Outcome {
        let skips_change = self.has_unapplied_conf_change(applied);
        self.set_conf_state(&self.conf_state.clone(), applied)?;
        if skips_change {
            return Err(Refusal::ConfChangeSkipped);
        }
        Ok(())
    }

    /// Refuses a new configuration without a voter or with a repeated id. Scripts generate no other
    /// invalid ones.
    fn check_members(&self, new: &ConfState) -> Outcome {
        let mut ids = [&new.voters[..], &new.learners, &new.learners_next].concat();
        ids.sort_unstable();
        let is_valid = !new.voters.is_empty() && ids.is_sorted_by(|a, b| a < b);
        if !is_valid && *new != self.conf_state {
            return Err(Refusal::InvalidArgument("conf_state"));
        }
        Ok(())
    }

    pub(super) fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Outcome {
        self.check_members(conf_state)?;

        // In a log from index 1, the initial members must be stored before a change is applied.
        let is_first_conf = self.conf_state.voters.is_empty() && *conf_state != self.conf_state;
        if is_first_conf && self.has_unapplied_conf_change(applied) && self.first_index() == 1 {
            return Err(Refusal::ConfStateMissing);
        }
        if applied < self.applied {
            return Err(Refusal::AppliedOutOfDate);
        }

        self.set_commit(applied)?;
        self.applied = applied;
        self.conf_state = conf_state.clone();
        Ok(())
    }

    /// Applies the parts in order. The caller uses [`Group::change`] to undo a refused write.
    pub(super) fn write(&mut self, write: &Write) -> Outcome {
        let old = self.clone();

        if let Some(snapshot) = &write.snapshot {
            self.install(snapshot)?;
        }
        if let Some(from) = write.truncate {
            self.truncate(from)?;
        }
        self.append(&write.entries)?;

        if let Some(hard_state) = &write.hard_state {
            self.set_hard_state(hard_state)?;
        }
        if let Some(commit) = write.commit {
            self.set_commit(commit)?;
        }
        if let Some((conf_state, applied)) = &write.conf_state {
            self.set_conf_state(conf_state, *applied)?;
        }
        if let Some(applied) = write.applied {
            self.set_applied(applied)?;
        }
        match write.metadata.clone() {
            Some((name, Some(value))) => drop(self.metadata.insert(name, value)),
            Some((name, None)) => drop(self.metadata.remove(&name)),
            None => {}
        }

        let is_changed = |new: &HardState| {
            new.term > old.hard_state.term
                || new.vote != old.hard_state.vote
                || new.commit > old.commit()
        };
        if write.hard_state.as_ref().is_some_and(is_changed) || write.truncate.is_some() {
            return Ok(());
        }
        self.check_deletions(&old)
    }

    /// Checks a write that has neither a truncation nor a new hard state. Such a write may delete
    /// entries of `old` only through a conflict after the commit index.
    fn check_deletions(&self, old: &Group) -> Outcome {
        if let Ok(term) = self.term(old.commit())
            && old.term(old.commit()) != Ok(term)
        {
            return Err(Refusal::InvalidSnapshot);
        }

        let last = self.last_index();
        let is_shortened = (self.commit()..old.last_index()).contains(&last);
        if is_shortened && old.term(last) == self.term(last) {
            return Err(Refusal::AlreadyInLog);
        }
        Ok(())
    }

    pub(super) fn create_snapshot(&mut self, snapshot: &Snapshot) -> Outcome {
        let metadata = snapshot.get_metadata();
        if metadata.index < self.snapshot_index().max(1) {
            return Err(Refusal::SnapshotOutOfDate);
        }
        if self.term(metadata.index)? != metadata.term {
            return Err(Refusal::InvalidSnapshot);
        }
        self.check_members(metadata.get_conf_state())?;

        if metadata.index >= self.applied {
            self.set_conf_state(metadata.get_conf_state(), metadata.index)?;
        }
        self.snapshot = Some(snapshot.clone());
        Ok(())
    }

    pub(super) fn compact(&mut self, to: u64) -> Outcome {
        if to <= self.first_index() {
            return Ok(());
        }

        let truncated = to - 1;
        let is_covered = self.has_producer || truncated <= self.snapshot_index();
        if truncated > self.applied || !is_covered {
            return Err(Refusal::CompactUnsafe);
        }

        self.truncated_term = self.term(truncated)?;
        self.truncated_index = truncated;
        self.entries.retain(|entry| entry.index >= to);
        Ok(())
    }

    pub(super) fn initialize(&mut self, conf_state: &ConfState) -> Outcome {
        let has_members = self.conf_state != ConfState::default();
        if has_members || self.last_index() != 0 || self.hard_state.term != 0 {
            return Err(Refusal::AlreadyInitialized);
        }

        self.check_members(conf_state)?;
        self.conf_state = conf_state.clone();
        Ok(())
    }
}
