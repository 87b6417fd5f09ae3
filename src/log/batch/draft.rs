//! The rules of a log: how each part of a write changes a group, and when it is refused.

use std::ops::Range;
use std::sync::Arc;

use raft::eraftpb::Entry;
use smallvec::SmallVec;

use super::checks::{
    INDEX_MAX, check_next_entry, check_term_is_stored, invalid_snapshot, is_conf_change,
};
use super::compressor::Attempt;
use super::encoded::{AppendedRun, AppendedRuns};
use super::members::check_members;
use super::request::{Compact, IncomingSnapshot, RareParts, Rewind, Write};
use crate::db::Db;
use crate::db::POINT_DELETES_MAX;
use crate::error::{Error, Reason, Result};
use crate::format::limits::check_len;
use crate::format::record::{self, ConfState, HardState, SnapshotRecord};
use crate::format::write_batch::{BatchEncoder, EntryOp};
use crate::log::conf_changes::added_ids;
use crate::log::entry_cache::ByteRanges;
use crate::log::group_state::GroupState;
use crate::log::metadata;
use crate::log::safeguards::Import;
use crate::log::stored_snapshot::StoredSnapshot;
use crate::log::term_index::TermIndex;

/// The most entries that a truncation deletes one by one. Only a longer tail gets a range
/// tombstone, because such a tombstone slows down every later read across it.
const TAIL_POINT_DELETES_MAX: u64 = 64;

/// A write that is being encoded. Each of its parts updates `next` and adds to `changes`. After an
/// error the draft is dropped, so a method may leave it half updated.
pub(super) struct Draft<'a> {
    db: &'a Db,
    group: u64,
    /// The state of the group after the parts applied so far.
    pub next: GroupState,
    /// The changes of the whole write, which may begin with those of other groups.
    pub changes: &'a mut BatchEncoder,
    pub appended: AppendedRuns,
    pub installs_snapshot: bool,
    /// The index up to which the old log is unchanged so far.
    pub unchanged_up_to: u64,
    /// The highest index that has a key on disk or in `changes`. After a truncation it lies beyond
    /// the last index, and [`Draft::delete_tail`] deletes the keys in between.
    highest_stored_index: u64,
    /// `None` if no entry of this write is to be compressed.
    pub compression: Option<&'a mut Attempt>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(
        db: &'a Db,
        group: u64,
        state: &GroupState,
        changes: &'a mut BatchEncoder,
        compression: Option<&'a mut Attempt>,
    ) -> Self {
        Draft {
            db,
            group,
            next: state.clone(),
            changes,
            appended: SmallVec::new(),
            installs_snapshot: false,
            unchanged_up_to: state.last_index(),
            highest_stored_index: state.last_index(),
            compression,
        }
    }

    /// Validates and applies all parts of a write, in the order that [`super`] describes.
    pub(super) fn apply(&mut self, write: &Write<'_>, rare_parts: &RareParts<'_>) -> Result<()> {
        if let Some(conf_state) = &rare_parts.initialize {
            self.initialize(ConfState::clone(conf_state))?;
        }
        if let Some(snapshot) = &rare_parts.install {
            self.apply_snapshot(snapshot, rare_parts)?;
        }
        if let Some(from) = rare_parts.truncate {
            self.truncate(from)?;
        }

        self.apply_entries(write, rare_parts)?;
        self.apply_hard_state(write)?;

        for declaration in &rare_parts.declarations {
            self.next.declare(*declaration);
        }
        if let Some(rewind) = &rare_parts.rewind {
            self.rewind(rewind);
        }
        if let Some((conf_state, applied)) = &rare_parts.conf_state {
            self.set_conf_state(conf_state, *applied)?;
        }
        if let Some(applied) = rare_parts.applied {
            self.set_applied(applied)?;
        }

        if let Some(snapshot) = &rare_parts.create {
            self.create_snapshot(&snapshot.record)?;
        }

        // Discard the stored snapshot only if it is the one that the caller has named.
        if rare_parts.discard == Some(self.next.snapshot_index()) {
            self.next.snapshot = None;
            self.next.safeguards.import = None;
            self.next
                .check_restartable_without(self.next.first_index() - 1)?;
        }
        if let Some(compact) = rare_parts.compact {
            self.compact(compact)?;
        }

        for (name, value) in &rare_parts.metadata {
            let value = value.as_deref();
            metadata::encode(self.db, self.changes, self.group, name, value)?;
        }

        let rows = &rare_parts.application;
        self.db
            .put_rows(self.changes, rare_parts.family_owner, rows)
    }

    /// Installs the snapshot of a write, and notes if it needs an import.
    fn apply_snapshot(
        &mut self,
        snapshot: &IncomingSnapshot,
        rare_parts: &RareParts<'_>,
    ) -> Result<()> {
        let record = &snapshot.record;

        // A skip within the log takes its members from the caller, and not from a leader.
        let is_skip = rare_parts.discard == Some(record.index);
        if is_skip && self.next.terms.term(record.index) == Some(record.term) {
            self.check_observed_members(record.index, &record.conf_state)?;
        }
        self.install_snapshot(record)?;

        self.next.observe_stored_members();
        let needs_import = self.next.safeguards.requires_imports && self.next.has_snapshot_data();
        self.next.safeguards.import = needs_import.then_some(Import::Missing);
        Ok(())
    }

    /// Refuses members for `index` that differ from those which the node has had there.
    fn check_observed_members(&self, index: u64, members: &ConfState) -> Result<()> {
        let state = &self.next;
        state
            .member_history
            .check(index, members, &state.unapplied_changes)
    }

    /// Validates and appends all runs of entries of a write.
    ///
    /// A write that comes from a `Ready` is also refused if it begins the log of a group without
    /// voters, or if the caller has evidently removed its entries with `Ready::take_entries`.
    fn apply_entries(&mut self, write: &Write<'_>, rare_parts: &RareParts<'_>) -> Result<()> {
        // The initial members are not in any entry. A node that receives its log from index 1 gets
        // no snapshot to learn them from either, so it must have stored them before.
        let begins_log = write.entries.first().is_some_and(|first| first.index == 1);
        if write.is_from_raft_ready && begins_log && self.next.conf_state.voters.is_empty() {
            return Err(Error(Reason::ConfStateMissing { group: self.group }));
        }

        if !write.entries.is_empty() {
            check_term_is_stored(&self.next, write.hard_state.as_ref())?;
        }
        for entries in write.runs() {
            self.append(entries)?;
        }

        if let Some(expectations) = &rare_parts.taken_entries_check {
            expectations.check(
                &self.next,
                write.hard_state.as_ref(),
                self.installs_snapshot,
            )?;
        }
        Ok(())
    }

    /// Applies the hard state and the commit index of a write whose entries are already appended.
    ///
    /// If the write comes from a `Ready` and appends a configuration change, this also [commits the
    /// earlier configuration changes](Self::commit_earlier_changes).
    fn apply_hard_state(&mut self, write: &Write<'_>) -> Result<()> {
        if let Some(hard_state) = &write.hard_state {
            self.set_hard_state(hard_state)?;
        }
        if let Some(commit) = write.commit {
            self.raise_commit(commit)?;
        }

        let appends_conf_change = self
            .next
            .unapplied_changes
            .last()
            .is_some_and(|index| *index > self.unchanged_up_to);
        if write.is_from_raft_ready && appends_conf_change {
            self.commit_earlier_changes()?;
        }
        Ok(())
    }

    /// Sets the initial configuration of a group without Raft state. A term counts too: a node that
    /// has one was running on the empty group, and may have voted.
    fn initialize(&mut self, conf_state: ConfState) -> Result<()> {
        let state = &self.next;
        let has_members = *state.conf_state != ConfState::default();
        if has_members || state.last_index() != 0 || state.hard_state.term != 0 {
            return Err(Error(Reason::AlreadyInitialized { group: self.group }));
        }

        self.check_new_members(&conf_state)?;
        self.next.conf_state = Arc::new(conf_state);
        Ok(())
    }

    /// Validates a configuration if it differs from the stored one. The stored one is always
    /// accepted, even if it is empty.
    fn check_new_members(&self, conf_state: &ConfState) -> Result<()> {
        if *self.next.conf_state == *conf_state {
            return Ok(());
        }
        check_members(conf_state)
    }

    /// Installs a snapshot and deletes all entries, also those after its index (contract rule 9).
    ///
    /// The snapshot sets the commit index, the applied index and the configuration, and may raise
    /// the term. It is refused if it is older than the last committed entry.
    fn install_snapshot(&mut self, record: &Arc<SnapshotRecord>) -> Result<()> {
        if !(1..=INDEX_MAX).contains(&record.index) || record.term == 0 {
            return Err(invalid_snapshot(record));
        }

        if record.index < self.next.commit() {
            let current = self.next.commit();
            return Err(Error(Reason::SnapshotOutOfDate {
                index: record.index,
                current,
            }));
        }

        // The snapshot includes the last committed entry. Terms never decrease, so the snapshot's
        // term cannot be lower than the term of that entry.
        let committed_term = self.next.terms.term(self.next.commit());
        if committed_term.is_some_and(|term| record.term < term) {
            return Err(invalid_snapshot(record));
        }

        // Delete from the first index, not from 0. Otherwise the range tombstones of successive
        // snapshots would overlap, and RocksDB keeps a fragment for each overlapping pair.
        self.delete_entries(
            self.next.first_index()..self.highest_stored_index + 1,
            POINT_DELETES_MAX,
        )?;

        let next = &mut self.next;
        next.terms = TermIndex::new(record.index, record.term);

        // The node enters the term of the snapshot, in which it has not voted.
        if record.term > next.hard_state.term {
            next.hard_state.term = record.term;
            next.hard_state.vote = raft::INVALID_ID;
        }
        next.hard_state.commit = record.index;
        next.applied = record.index;
        next.unapplied_changes.clear();
        next.member_history = Arc::default();
        next.conf_state = Arc::new(record.conf_state.clone());
        next.snapshot = Some(Arc::new(StoredSnapshot::of(record)));

        // No entry of the old log remains, so `delete_tail` has none of their keys to delete.
        self.installs_snapshot = true;
        self.unchanged_up_to = 0;
        self.highest_stored_index = next.last_index();
        Ok(())
    }

    /// Deletes the entries from `from` on. [`GroupState::check`] refuses to delete committed ones.
    fn truncate(&mut self, from: u64) -> Result<()> {
        let first = self.next.first_index();
        if from < first {
            return Err(Error(Reason::Compacted { index: from, first }));
        }

        if from <= self.next.last_index() {
            self.keep_up_to(from - 1);
        }
        Ok(())
    }

    /// Removes the entries after `last` from the state. Their keys are overwritten by an append, or
    /// deleted by [`Draft::delete_tail`].
    fn keep_up_to(&mut self, last: u64) {
        self.next.terms.truncate_suffix(last);
        self.next.unapplied_changes.retain(|index| *index <= last);
        self.unchanged_up_to = self.unchanged_up_to.min(last);
    }

    /// Appends a run of consecutive entries. They replace all entries of the log from the first
    /// index of the run on.
    fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else {
            return Ok(());
        };

        self.check_follows(first.index)?;
        self.check_keeps_committed(entries)?;
        self.keep_up_to(first.index - 1);

        // Validate and encode each entry. `byte_ranges` collects the byte range of each entry's
        // record in the batch, from which the cache later decodes the entry.
        let mut key = self.db.layout().entry_key(self.group);
        let puts_start = self.changes.position();
        let mut byte_ranges = ByteRanges::with_capacity(entries.len());
        let mut last = first.index - 1;
        let mut last_term = self.next.terms.last_term();
        for entry in entries {
            check_next_entry(entry, last, last_term)?;
            last = entry.index;
            last_term = entry.term;

            if is_conf_change(entry) && entry.index > self.next.applied {
                self.next.unapplied_changes.push(entry.index);
                self.next
                    .take_over_if(|_, id| added_ids(entry).any(|added| added == id));
            }

            key.set_index(entry.index);
            let compression = self.compression.as_mut();
            let compressed = compression.and_then(|attempt| attempt.compress(entry));
            let compressed = compressed.as_deref();
            let encode =
                |out: &mut Vec<u8>| record::append_entry(self.group, entry, compressed, out);
            let len = record::entry_len(entry, compressed);
            check_len("record", len)?;
            byte_ranges.push(self.changes.put(&key, len, encode)?);
        }

        // Note in the batch which entries it appends. The thread that writes the batch needs this
        // to update the segment map, which locates the entries in RocksDB.
        let op = EntryOp::Append {
            key_end: key.key_end(),
        };
        self.changes
            .list_entries(self.group, first.index..last + 1, op, puts_start);

        // Add the entries' terms to the state, with one call for each term.
        for run in entries.chunk_by(|a, b| a.term == b.term) {
            if let Some(last) = run.last() {
                self.next.terms.push_run(last.term, last.index);
            }
        }

        self.appended
            .push(AppendedRun::new(first.index, byte_ranges));
        self.highest_stored_index = self.highest_stored_index.max(self.next.last_index());
        Ok(())
    }

    /// Refuses entries that start before the log or leave a gap after it (contract rule 11).
    fn check_follows(&self, index: u64) -> Result<()> {
        let first = self.next.first_index();
        let last = self.next.last_index();
        if index < first {
            return Err(Error(Reason::Compacted { index, first }));
        }
        if index > last + 1 {
            return Err(Error(Reason::Gap { last, first: index }));
        }
        Ok(())
    }

    /// Refuses to replace a committed entry by an entry of another term. Writing the same entry
    /// again is allowed. If that cuts off later committed entries, [`GroupState::check`] fails.
    fn check_keeps_committed(&self, entries: &[Entry]) -> Result<()> {
        let commit = self.next.commit();
        let overlap = entries.iter().take_while(|entry| entry.index <= commit);
        for entry in overlap {
            if self.next.terms.term(entry.index) != Some(entry.term) {
                return Err(Error(Reason::CommittedEntry {
                    index: entry.index,
                    term: entry.term,
                }));
            }
        }
        Ok(())
    }

    /// Sets the term and the vote, and raises the commit index. Refuses to lower the term, or to
    /// change a vote within its term.
    fn set_hard_state(&mut self, new: &HardState) -> Result<()> {
        let old = &self.next.hard_state;
        if new.term < old.term {
            return Err(Error(Reason::HardStateOutOfDate {
                term: new.term,
                current: old.term,
            }));
        }
        if new.term == old.term && old.vote != raft::INVALID_ID && new.vote != old.vote {
            return Err(Error(Reason::AlreadyVoted {
                term: old.term,
                voted_for: old.vote,
                vote: new.vote,
            }));
        }

        self.next.hard_state.term = new.term;
        self.next.hard_state.vote = new.vote;
        self.raise_commit(new.commit)
    }

    /// Raises the commit index. A lower one is outdated and ignored (contract rule 13).
    fn raise_commit(&mut self, commit: u64) -> Result<()> {
        self.check_not_past_end(commit)?;
        self.next.hard_state.commit = commit.max(self.next.commit());
        Ok(())
    }

    /// Raises the commit index to the second to last configuration change in the log.
    ///
    /// That change is committed, because a leader appends a change only after it has applied the
    /// previous one (`Raft::step_leader` of raft-rs 0.7). But raft may have reported the commit
    /// only in a `LightReady`, which need not be stored. A node that restarted without that commit
    /// index could be elected by outdated voters (contract rule 16).
    fn commit_earlier_changes(&mut self) -> Result<()> {
        match self.next.unapplied_changes[..] {
            [.., previous, _] => self.raise_commit(previous),
            _ => Ok(()),
        }
    }

    /// Lowers the applied index. [`GroupState::check`] refuses one before the log or the snapshot.
    fn rewind(&mut self, rewind: &Rewind) {
        let next = &mut self.next;
        next.applied = rewind.index;
        next.conf_state = Arc::new(rewind.conf_state.clone());

        let earlier_changes = rewind.conf_changes.iter().copied();
        next.unapplied_changes.splice(..0, earlier_changes);
    }

    /// Sets the applied index, and `conf_state` as the result of all configuration changes up to
    /// that index. A restart needs both to match, so they are stored together (contract rule 14).
    fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Result<()> {
        // An outdated or unknown index has its own error.
        if (self.next.applied..=self.next.last_index()).contains(&applied) {
            self.check_observed_members(applied, conf_state)?;
        }
        let applies_conf_change = self.pass_conf_changes(conf_state, applied);

        if *self.next.conf_state != *conf_state {
            check_members(conf_state)?;

            // Without initial members or a snapshot, raft has applied the changes to an empty
            // configuration. Refuse the result, because it lacks the initial members.
            if applies_conf_change
                && self.next.conf_state.voters.is_empty()
                && self.next.first_index() == 1
            {
                return Err(Error(Reason::ConfStateMissing { group: self.group }));
            }
            self.next.conf_state = Arc::new(conf_state.clone());
        }
        self.set_applied(applied)
    }

    /// Moves the unapplied changes up to `applied` to the history of the members. `conf_state` is
    /// their result. Returns whether there were any.
    fn pass_conf_changes(&mut self, conf_state: &ConfState, applied: u64) -> bool {
        let next = &mut self.next;
        let count = next
            .unapplied_changes
            .partition_point(|index| *index <= applied);
        if count == 0 {
            return false;
        }
        let changes = Vec::from_iter(next.unapplied_changes.drain(..count));

        // A migration stores the final members before it copies the log, so they are not the ones
        // before its changes. Only a running node has a change that leaves the members as they are.
        let are_former = *next.conf_state != *conf_state || next.is_started;
        let former_members = are_former.then_some(&*next.conf_state);
        Arc::make_mut(&mut next.member_history).pass(&changes, former_members);
        true
    }

    /// Sets the applied index, and raises the commit index to it if necessary (contract rule 13).
    ///
    /// Refuses to lower the applied index. Also refuses to move it over a configuration change,
    /// which needs `set_conf_state`, so that the resulting configuration is stored too.
    fn set_applied(&mut self, applied: u64) -> Result<()> {
        if applied < self.next.applied {
            let current = self.next.applied;
            return Err(Error(Reason::AppliedOutOfDate { applied, current }));
        }

        // The call says where an import has taken the rows. A running node that imports its
        // snapshots would only say so because it continues.
        if self.next.safeguards.import == Some(Import::Behind) {
            if self.next.safeguards.requires_imports {
                self.next.check_rows_are_usable()?;
            }
            self.next.safeguards.import = None;
        }
        if applied > self.next.applied {
            self.next.check_rows_are_usable()?;
        }

        self.raise_commit(applied)?;
        if let Some(&change) = self.next.unapplied_changes.first()
            && change <= applied
        {
            return Err(Error(Reason::ConfChangeSkipped { applied, change }));
        }

        self.next.applied = applied;
        Ok(())
    }

    /// Refuses an index after the end of the log. A compacted index is accepted.
    fn check_not_past_end(&self, index: u64) -> Result<()> {
        let last = self.next.last_index();
        if index > last {
            Err(Error(Reason::Unavailable { index, last }))
        } else {
            Ok(())
        }
    }

    /// Stores a snapshot of the group's own state machine, and keeps the log.
    fn create_snapshot(&mut self, record: &Arc<SnapshotRecord>) -> Result<()> {
        let term = self.next.term_for_snapshot(record.index)?;
        if term != record.term {
            return Err(invalid_snapshot(record));
        }
        self.check_new_members(&record.conf_state)?;

        if record.index >= self.next.applied {
            // The snapshot proves that the entries up to its index are applied, so record that too.
            self.set_conf_state(&record.conf_state, record.index)?;
        } else {
            self.check_observed_members(record.index, &record.conf_state)?;
        }

        self.next.check_rows_are_usable()?;
        self.next.safeguards.import = None;
        self.next.snapshot = Some(Arc::new(StoredSnapshot::of(record)));
        Ok(())
    }

    /// Deletes the entries before `compact.to`, which must be applied. The stored snapshot must
    /// also cover them, unless a snapshot producer can create a newer one on demand (contract rule
    /// 5).
    fn compact(&mut self, compact: Compact) -> Result<()> {
        let Compact { to, has_producer } = compact;
        let first = self.next.first_index();
        if to <= first {
            return Ok(());
        }

        let applied = self.next.applied;
        let snapshot = self.next.snapshot_index();
        let last_deleted = to - 1;
        self.next.check_restartable_without(last_deleted)?;
        if last_deleted > snapshot {
            self.next.check_rows_are_usable()?;
        }

        let can_send_snapshot = last_deleted <= snapshot || has_producer;
        if last_deleted > applied || !can_send_snapshot {
            return Err(Error(Reason::CompactUnsafe {
                to,
                applied,
                snapshot,
            }));
        }

        self.delete_entries(first..to, POINT_DELETES_MAX)?;
        self.next.terms.compact(last_deleted);
        Arc::make_mut(&mut self.next.member_history).compact(last_deleted);
        Ok(())
    }

    /// Deletes the old entries after the new last index, in the same write (contract rule 11).
    pub(super) fn delete_tail(&mut self) -> Result<()> {
        let last = self.next.last_index();
        if last == self.highest_stored_index {
            return Ok(());
        }
        self.delete_entries(
            last + 1..self.highest_stored_index + 1,
            TAIL_POINT_DELETES_MAX,
        )
    }

    /// Deletes the keys of these entries: one by one if there are at most `one_by_one_max`, and
    /// otherwise as a range.
    fn delete_entries(&mut self, indexes: Range<u64>, one_by_one_max: u64) -> Result<()> {
        self.db
            .layout()
            .delete_entries(self.changes, self.group, indexes, one_by_one_max)
    }
}
