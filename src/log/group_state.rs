//! The state of a group in memory: bounds, terms, hard state and snapshot. Does no I/O.

use std::sync::Arc;

use crate::error::{Error, Reason, Result};
use crate::format::record::{ConfState, CreationId, HardState, Owner, SnapshotFile};
use crate::log::member_history::MemberHistory;
use crate::log::safeguards::{DataPlace, Declaration, Import, Safeguards};
use crate::log::stored_snapshot::StoredSnapshot;
use crate::log::term_index::TermIndex;

/// The state of one group after its last accepted write.
///
/// Cheap to clone: a write changes a copy, which replaces the original only if the write is not
/// refused (rule 19 of the storage contract in docs/store/contract.md).
///
/// Invariants, checked by [`GroupState::check`] before every write and at open:
/// 1. `first_index - 1 <= applied <= commit <= last_index` (rules 12 and 13).
/// 2. The snapshot's index is at most `applied`. If the log knows the term at that index, the
///    snapshot has the same term.
/// 3. The term at the *truncated index*, which is `first_index - 1`, is 0 if that index is 0, and
///    above 0 otherwise.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupState {
    /// The random id that the group gets with its first write. It is `None` until then, and zero if
    /// the group was imported.
    pub creation_id: Option<CreationId>,
    /// The bounds of the log, and the term of each entry.
    pub terms: TermIndex,
    pub hard_state: HardState,
    /// The configuration at the applied index.
    pub conf_state: Arc<ConfState>,
    pub applied: u64,
    /// The indexes of the configuration changes in `(applied, last_index]`, in ascending order.
    /// The list has no record on disk: each open reads the unapplied entries and rebuilds it.
    pub unapplied_changes: Vec<u64>,
    pub snapshot: Option<Arc<StoredSnapshot>>,
    pub member_history: Arc<MemberHistory>,
    pub safeguards: Safeguards,
    /// The last node that was admitted in this process.
    pub admitted: Option<Owner>,
    /// Whether `start_node` has started a node in this process.
    pub is_started: bool,
}

/// A violated invariant of a [`GroupState`], described for an error message.
#[derive(Debug, PartialEq)]
pub(crate) struct Violation {
    pub expected: String,
    pub found: String,
}

impl GroupState {
    /// Returns the state of a group without records.
    pub(crate) fn fresh() -> Self {
        GroupState {
            creation_id: None,
            terms: TermIndex::new(0, 0),
            hard_state: HardState::default(),
            conf_state: Arc::default(),
            applied: 0,
            unapplied_changes: Vec::new(),
            snapshot: None,
            member_history: Arc::default(),
            safeguards: Safeguards::default(),
            admitted: None,
            is_started: false,
        }
    }

    pub(crate) fn first_index(&self) -> u64 {
        self.terms.truncated() + 1
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.terms.last()
    }

    pub(crate) fn commit(&self) -> u64 {
        self.hard_state.commit
    }

    /// Returns whether the log has an entry of a later term than the hard state. That happens if
    /// the entries of a `Ready` are stored before its hard state, or without it.
    #[inline]
    fn is_term_behind(&self) -> bool {
        self.hard_state.term < self.terms.last_term()
    }

    /// Returns whether a started node has stored entries, but not yet their term.
    #[inline]
    pub(crate) fn lacks_term_of_started_node(&self) -> bool {
        self.is_term_behind() && self.is_started
    }

    /// Returns the hard state for a starting node, whose term is at least that of its last entry.
    ///
    /// With a lower term, the node would let a former leader overwrite that entry. A lost vote in
    /// the entry's term does no harm: no candidate of that term has a log as recent as this one.
    pub(crate) fn starting_hard_state(&self) -> HardState {
        if !self.is_term_behind() {
            return self.hard_state.clone();
        }

        HardState {
            term: self.terms.last_term(),
            vote: raft::INVALID_ID,
            commit: self.commit(),
        }
    }

    /// Notes that a started node has the stored members, so that no write can replace them without
    /// a configuration change. A group without voters has yet to learn its members.
    pub(crate) fn observe_stored_members(&mut self) {
        if self.is_started && !self.conf_state.voters.is_empty() {
            Arc::make_mut(&mut self.member_history).observe_stored(self.applied, &self.conf_state);
        }
    }

    /// Changes the state according to a caller's statement. A `Start` can also raise the term.
    /// Writes nothing, so the caller has to store any change of the safeguards or the hard state.
    pub(crate) fn declare(&mut self, declaration: Declaration) {
        match declaration {
            Declaration::Guest(node) => self.admitted = Some(node),
            Declaration::Owner(node) => {
                self.admitted = Some(node);
                self.safeguards.owner = Some(node);
            }
            Declaration::Data(place) => self.safeguards.data = Some(place),
            Declaration::Start => {
                self.is_started = true;
                // For a state in the store, `start_node` has refused a missing import, or rewound
                // the applied index to rows that are behind. Other states do not use the mark.
                self.safeguards.import = None;
                self.hard_state = self.starting_hard_state();
                self.observe_stored_members();
            }
            Declaration::RequiresImports(true) => self.safeguards.requires_imports = true,
            Declaration::RequiresImports(false) => {
                self.safeguards.requires_imports = false;
                // The caller restores the rows in another way, so no import is missing. `Behind`
                // stays, because a complete import has really taken the rows back.
                self.safeguards
                    .import
                    .take_if(|import| *import == Import::Missing);
            }
            // An import takes many writes, so the rows are incomplete until it ends.
            Declaration::ImportBegins(index) => self.mark_import(index, Some(Import::Missing)),
            Declaration::ImportEnds(index) => {
                // The rows count as those of the snapshot, so they lack the entries applied since.
                // A snapshot without data cannot be the source of the import, and proves nothing.
                let is_behind = index < self.applied && self.has_snapshot_data();
                self.mark_import(index, is_behind.then_some(Import::Behind));
            }
        }
    }

    /// Records the progress of the import of the snapshot at `index`. A snapshot that has replaced
    /// that one has nothing to do with this import, and keeps its own mark.
    fn mark_import(&mut self, index: u64, mark: Option<Import>) {
        if index == self.snapshot_index() {
            self.safeguards.import = mark;
        }
    }

    /// Returns whether a snapshot with data is stored. No other one can hold an export.
    pub(crate) fn has_snapshot_data(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|stored| stored.data_bytes > 0)
    }

    /// Refuses to let a started node continue on rows that are not at the applied index.
    pub(crate) fn check_rows_are_usable(&self) -> Result<()> {
        let uses_rows = self.is_started && self.safeguards.data == Some(DataPlace::Store);
        match self.safeguards.import {
            Some(import) if uses_rows => Err(import.refusal(self.snapshot_index())),
            _ => Ok(()),
        }
    }

    /// Refuses to lose the entries up to `index` for a state in memory that no snapshot has reached.
    pub(crate) fn check_restartable_without(&self, index: u64) -> Result<()> {
        if self.safeguards.data != Some(DataPlace::Memory) || index <= self.snapshot_index() {
            return Ok(());
        }

        let reason = format!(
            "it is in memory, so its restart needs a stored snapshot that covers the deleted \
             entries up to {index}; call create_snapshot first and keep that snapshot, or start the \
             node with the StateIndex of a durable state"
        );
        Err(Error::invalid("state", reason))
    }

    /// Makes the admitted node the owner if `is_named` says that the group has named its id.
    pub(crate) fn take_over_if(&mut self, is_named: impl FnOnce(&Self, u64) -> bool) {
        if let Some(node) = self.admitted
            && self.safeguards.owner != Some(node)
            && is_named(self, node.node)
        {
            self.safeguards.owner = Some(node);
        }
    }

    /// Appends entries of the last term up to the index `last`, and sets the commit index.
    #[inline]
    pub(crate) fn extend(&mut self, last: u64, commit: u64) {
        self.terms.extend(last);
        self.hard_state.commit = commit;
    }

    /// Returns the index of the snapshot, or 0 if there is none.
    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }

    /// Returns the file of the snapshot, or `None` if there is no snapshot or its data is inline.
    pub(crate) fn snapshot_file(&self) -> Option<&SnapshotFile> {
        self.snapshot.as_ref()?.file.as_ref()
    }

    /// Returns the term at `index`, which must lie in `[first_index - 1, last_index]`.
    ///
    /// # Errors
    /// [`Reason::Compacted`] below this range, [`Reason::Unavailable`] above it.
    pub(crate) fn term(&self, index: u64) -> Result<u64> {
        match self.terms.term(index) {
            Some(term) => Ok(term),
            None if index < self.first_index() => Err(Error(Reason::Compacted {
                index,
                first: self.first_index(),
            })),
            None => Err(Error(Reason::Unavailable {
                index,
                last: self.last_index(),
            })),
        }
    }

    /// Returns the term for a new snapshot of this log at `index`.
    ///
    /// # Errors
    /// The stored snapshot is newer, or the log does not know the term at `index`.
    pub(crate) fn term_for_snapshot(&self, index: u64) -> Result<u64> {
        // No snapshot has index 0, so 1 is the lower limit for the first one.
        let current = self.snapshot_index().max(1);
        if index < current {
            return Err(Error(Reason::SnapshotOutOfDate { index, current }));
        }
        self.term(index)
    }

    /// Checks the invariants, and returns the first violation.
    pub(crate) fn check(&self) -> std::result::Result<(), Violation> {
        let truncated = self.terms.truncated();
        let last = self.last_index();
        let commit = self.commit();
        let applied = self.applied;

        if !(truncated..=last).contains(&commit) {
            return Err(Violation {
                expected: format!("commit in {truncated}..={last}"),
                found: format!("commit {commit}"),
            });
        }
        if !(truncated..=commit).contains(&applied) {
            return Err(Violation {
                expected: format!("applied in {truncated}..={commit}"),
                found: format!("applied {applied}"),
            });
        }

        let truncated_term = self.terms.truncated_term();
        if (truncated == 0) != (truncated_term == 0) {
            return Err(Violation {
                expected: "term 0 at index 0 and nowhere else".to_owned(),
                found: format!("term {truncated_term} at the truncated index {truncated}"),
            });
        }

        let Some(snapshot) = &self.snapshot else {
            return Ok(());
        };
        let StoredSnapshot { index, term, .. } = **snapshot;
        if !(1..=applied).contains(&index) {
            return Err(Violation {
                expected: format!("a snapshot at an index in 1..={applied}"),
                found: format!("a snapshot at {index}"),
            });
        }
        match self.terms.term(index) {
            Some(log_term) if log_term != term => Err(Violation {
                expected: format!("a snapshot of term {log_term} at index {index}"),
                found: format!("one of term {term}"),
            }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::record::SnapshotRecord;

    /// The index and the term before the first entry of a log.
    struct Truncated {
        index: u64,
        term: u64,
    }

    /// The start of a compacted log, whose first entry has index 5.
    const AFTER_ENTRY_4: Truncated = Truncated { index: 4, term: 2 };

    struct Commit(u64);
    struct Applied(u64);

    /// Returns a state whose log follows `truncated`, and has one entry for each of `terms`.
    fn state(truncated: Truncated, terms: &[u64], commit: Commit, applied: Applied) -> GroupState {
        let mut state = GroupState::fresh();
        state.terms = TermIndex::new(truncated.index, truncated.term);
        terms.iter().for_each(|term| state.terms.push(*term));
        state.hard_state.commit = commit.0;
        state.applied = applied.0;
        state
    }

    #[test]
    fn check_accepts_valid_states() {
        assert_eq!(GroupState::fresh().check(), Ok(()));
        assert_eq!(
            state(AFTER_ENTRY_4, &[2, 3], Commit(5), Applied(4)).check(),
            Ok(())
        );
    }

    #[test]
    fn check_refuses_each_violated_invariant() {
        assert!(
            state(AFTER_ENTRY_4, &[2], Commit(3), Applied(4))
                .check()
                .is_err(),
            "commit before the log"
        );
        assert!(
            state(AFTER_ENTRY_4, &[2], Commit(6), Applied(4))
                .check()
                .is_err(),
            "commit past the log"
        );
        assert!(
            state(AFTER_ENTRY_4, &[2], Commit(5), Applied(3))
                .check()
                .is_err(),
            "applied before the log"
        );
        assert!(
            state(
                Truncated { index: 0, term: 0 },
                &[2, 2],
                Commit(1),
                Applied(2)
            )
            .check()
            .is_err(),
            "applied past commit"
        );
        assert!(
            state(Truncated { index: 4, term: 0 }, &[2], Commit(5), Applied(4))
                .check()
                .is_err(),
            "truncated without a term"
        );

        // This log has the entries 5 and 6 of term 3, and only entry 5 is applied.
        let with_snapshot = |index, term| {
            let mut state = state(AFTER_ENTRY_4, &[3, 3], Commit(6), Applied(5));
            let record = SnapshotRecord {
                index,
                term,
                ..SnapshotRecord::default()
            };
            state.snapshot = Some(Arc::new(StoredSnapshot::of(&Arc::new(record))));
            state.check()
        };
        assert_eq!(with_snapshot(5, 3), Ok(()));
        assert_eq!(
            with_snapshot(2, 1),
            Ok(()),
            "older than the log: a producer creates newer ones"
        );
        assert!(with_snapshot(5, 2).is_err(), "of another term");
        assert!(with_snapshot(6, 3).is_err(), "not applied");
        assert!(with_snapshot(0, 0).is_err(), "at index 0");
    }
}
