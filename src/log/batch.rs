//! The atomic writes of a group: snapshots, entries, states and compaction.
//!
//! [`stage`] validates and encodes a write against a copy of the group's state, and writes nothing.
//! It returns the changes to commit and the state after them, or refuses the whole write.
//!
//! Numbered rules are those of the storage contract in docs/internals/testing.md.
//!
//! The parts of a write take effect in a fixed order: initial configuration, installed snapshot,
//! truncation, entries, hard state, commit index, configuration and applied index, created
//! snapshot, compaction.

pub(crate) mod extension;
mod ready;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType, SnapshotMetadata};
use smallvec::SmallVec;

use self::ready::Expectations;
use crate::error::{Error, Reason, Result};
use crate::files::snapshot::writer::StagedSnapshot;
use crate::format::keys;
use crate::format::record::{
    self, AppliedConfState, ConfState, CreationId, FirstIndex, HardState, LastIndex, MetaRecord,
    SnapshotRecord, UncommitIndex,
};
use crate::format::write_batch::{BatchEncoder, EncodedBatch, EntryOp};
use crate::log::entry_cache::Places;
use crate::log::group_state::GroupState;
use crate::log::metadata;
use crate::rocks::db::Db;
use crate::rocks::format_record::random_id;
use crate::rocks::records::application::ApplicationPut;
use crate::rocks::records::check_len;
use crate::rocks::segments::POINT_DELETES_MAX;
use crate::rocks::space::rule::BulkWrite;

/// The longest tail, in entries, that is deleted entry by entry: a range tombstone slows down every
/// later read across it.
const TAIL_POINT_DELETES_MAX: u64 = 64;

/// The maximum size of tag, lengths and key in the put of an entry.
const PUT_OVERHEAD_BYTES: usize = 56;

/// The estimated size of the put of the last index, which every append changes.
const LAST_INDEX_BYTES: usize = 80;

/// The estimated size of the puts of hard state and commit index.
const STATES_BYTES: usize = 160;

/// The most bytes of empty entries, configuration changes or snapshot data that are exempt from the
/// rule for disk space.
const EXEMPT_BYTES_MAX: usize = 4 << 10;

/// Returns an upper bound of the bytes that these entries take in a write.
#[inline]
pub(crate) fn entries_len(entries: &[Entry]) -> usize {
    entries
        .iter()
        .map(|entry| record::entry_len(entry, None) + PUT_OVERHEAD_BYTES)
        .sum()
}

/// Returns whether the rule for disk space applies to these entries. The small entries of elections
/// and configuration changes are exempt.
#[inline]
pub(crate) fn are_bulk(entries: &[Entry]) -> bool {
    let is_command =
        |entry: &Entry| !entry.data.is_empty() && entry.get_entry_type() == EntryType::EntryNormal;
    entries.iter().any(is_command) || entries_len(entries) > EXEMPT_BYTES_MAX
}

/// The highest index in a log, so that the next one does not overflow.
const INDEX_MAX: u64 = u64::MAX - 1;

/// Whether a write is synced before it is acknowledged, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Sync {
    /// The write needs no sync, because raft acknowledges nothing in it.
    No,
    /// The write is synced only under [`FsyncPolicy::Always`](crate::FsyncPolicy::Always).
    ByPolicy,
    /// The write is synced under every policy, for example because a snapshot file is deleted
    /// afterwards.
    Force,
}

/// A snapshot to be stored: its record, and the file if the data is not in the record.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    pub record: SnapshotRecord,
    pub file: Option<StagedSnapshot>,
}

impl IncomingSnapshot {
    pub(crate) fn inline(metadata: &SnapshotMetadata, data: &[u8]) -> Self {
        let record = SnapshotRecord {
            index: metadata.index,
            term: metadata.term,
            conf_state: metadata.get_conf_state().into(),
            data: data.to_vec(),
            file: None,
        };
        IncomingSnapshot { record, file: None }
    }

    pub(crate) fn staged(file: StagedSnapshot) -> Self {
        IncomingSnapshot {
            record: file.record(),
            file: Some(file),
        }
    }
}

/// The contents of one write; empty by default. It is small, because each append moves it several
/// times.
#[derive(Default)]
pub(crate) struct Write<'a> {
    /// Whether raft has made the snapshot and the entries.
    pub is_ready: bool,
    /// Whether to sync by policy even if raft acknowledges nothing of the write.
    pub must_sync: bool,
    /// The first run of entries.
    pub entries: Cow<'a, [Entry]>,
    pub hard_state: Option<HardState>,
    pub commit: Option<u64>,
    pub rest: Option<Box<Rest<'a>>>,
}

/// The parts that most writes lack.
#[derive(Default)]
pub(crate) struct Rest<'a> {
    pub install: Option<Box<IncomingSnapshot>>,
    /// The first index to delete, with all later ones.
    pub truncate: Option<u64>,
    /// Further runs of entries, as the caller has added them.
    pub runs: Vec<Cow<'a, [Entry]>>,
    pub conf_state: Option<(Box<ConfState>, u64)>,
    pub applied: Option<u64>,
    pub create: Option<Box<IncomingSnapshot>>,
    /// The index of the stored snapshot to delete. One with another index stays.
    pub discard: Option<u64>,
    pub compact: Option<Compact>,
    /// The initial configuration, refused if the group has a configuration or a log.
    pub initialize: Option<Box<ConfState>>,
    /// Names of metadata records with their new values; `None` deletes the record.
    pub metadata: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    pub application: Vec<ApplicationPut>,
    /// `Some` for a `Ready` without entries, which the caller may have taken.
    expected: Option<Expectations>,
}

impl<'a> Write<'a> {
    /// Returns a write that stores a snapshot of the group's own state.
    pub(crate) fn creating(snapshot: IncomingSnapshot) -> Self {
        let mut write = Write::default();
        write.rest().create = Some(Box::new(snapshot));
        write
    }

    pub(crate) fn rest(&mut self) -> &mut Rest<'a> {
        self.rest.get_or_insert_default()
    }

    #[inline]
    pub(crate) fn push_entries(&mut self, entries: &'a [Entry]) {
        if self.entries.is_empty() {
            self.entries = entries.into();
        } else if !entries.is_empty() {
            self.rest().runs.push(entries.into());
        }
    }

    /// Returns the size of the encoded write without compression. It leaves out the few small
    /// records that depend on the group's state, so that it is known before the group is locked.
    #[inline]
    pub(crate) fn estimated_len(&self) -> usize {
        let of_run = |run: &Cow<'_, [Entry]>| entries_len(run);
        let of_rest = |rest: &Rest<'_>| {
            let snapshots = rest
                .install
                .iter()
                .chain(&rest.create)
                .map(|snapshot| snapshot.record.data.len());
            let metadata = rest
                .metadata
                .iter()
                .map(|(name, value)| name.len() + value.as_ref().map_or(0, Vec::len));
            let records = snapshots
                .chain(metadata)
                .map(|len| len + PUT_OVERHEAD_BYTES);
            let application = rest.application.iter().map(ApplicationPut::len_max);
            rest.runs
                .iter()
                .map(of_run)
                .chain(records)
                .chain(application)
                .sum()
        };
        let changes_states = self.hard_state.is_some() || self.commit.is_some();
        let states = LAST_INDEX_BYTES + usize::from(changes_states) * STATES_BYTES;
        of_run(&self.entries) + states + self.rest.as_deref().map_or(0, of_rest)
    }

    /// Returns the kind of this write for the rule for disk space, or `None` if it is exempt. A
    /// snapshot in a file has its space already.
    #[inline]
    pub(crate) fn bulk(&self) -> Option<BulkWrite> {
        let Some(rest) = self.rest.as_deref() else {
            return are_bulk(&self.entries).then_some(BulkWrite::Entries);
        };
        let has_entries = are_bulk(&self.entries) || rest.runs.iter().any(|run| are_bulk(run));
        let mut snapshots = rest.install.iter().chain(&rest.create);
        let has_data = snapshots.any(|snapshot| snapshot.record.data.len() > EXEMPT_BYTES_MAX);
        // An installed snapshot deletes the old log, so the entries after it may use its margin.
        if has_entries && rest.install.is_none() {
            Some(BulkWrite::Entries)
        } else {
            (has_entries || has_data).then_some(BulkWrite::Snapshot)
        }
    }

    /// Makes the write fail if `ready`, which has no entries, needs some.
    pub(crate) fn expect(&mut self, ready: &raft::Ready) {
        if let Some(expected) = Expectations::of(ready) {
            self.rest().expected = Some(expected);
        }
    }

    /// Returns whether readers may see the write before it is durable. Metadata and keys of the
    /// application are not kept in memory, and raft acknowledges no compaction.
    #[inline]
    pub(crate) fn may_be_visible_early(&self) -> bool {
        let Some(Rest {
            install: None,
            truncate: None,
            runs,
            conf_state: None,
            applied: None,
            create: None,
            discard: None,
            compact: _,
            initialize: None,
            metadata: _,
            application: _,
            expected: None,
        }) = self.rest.as_deref()
        else {
            return false;
        };
        let has_entries = !self.entries.is_empty() || !runs.is_empty();
        !has_entries && self.hard_state.is_none() && self.commit.is_none()
    }

    /// Makes the snapshot files permanent before the commit: even after a failed write, the record
    /// on disk may name them. A write that is dropped before this call deletes them.
    #[inline]
    pub(crate) fn keep_files(self) {
        let Some(rest) = self.rest else { return };
        let snapshots = rest.install.into_iter().chain(rest.create);
        snapshots
            .filter_map(|snapshot| snapshot.file)
            .for_each(StagedSnapshot::keep);
    }

    /// Clones the borrowed entries.
    pub(crate) fn into_owned(self) -> Write<'static> {
        let owned = |run: Cow<'_, [Entry]>| Cow::Owned(run.into_owned());
        let rest = self.rest.map(|rest| Rest {
            runs: rest.runs.into_iter().map(owned).collect(),
            install: rest.install,
            truncate: rest.truncate,
            conf_state: rest.conf_state,
            applied: rest.applied,
            create: rest.create,
            discard: rest.discard,
            compact: rest.compact,
            initialize: rest.initialize,
            metadata: rest.metadata,
            application: rest.application,
            expected: rest.expected,
        });
        Write {
            is_ready: self.is_ready,
            must_sync: self.must_sync,
            entries: owned(self.entries),
            hard_state: self.hard_state,
            commit: self.commit,
            rest: rest.map(Box::new),
        }
    }
}

/// A requested compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compact {
    /// The new first index.
    pub to: u64,
    /// Whether a snapshot producer is registered.
    pub has_producer: bool,
}

/// The first index of each run of appended entries, and the positions of its records in the
/// changes.
type Appended = SmallVec<[(u64, Places); 1]>;

/// A validated and encoded write.
pub(crate) struct Staged {
    pub changes: Arc<EncodedBatch>,
    pub sync: Sync,
    /// Whether there is nothing to commit.
    pub is_empty: bool,
    /// The index up to which the write leaves the old log unchanged.
    pub kept_last: u64,
    pub effect: Effect,
}

/// The change of a group once a write is committed.
pub(crate) enum Effect {
    /// That of an [`extension`]: the positions of the new entries in the changes, and the new
    /// commit index.
    Extend(Places, u64),
    Replace(Box<Replacement>),
}

/// The [`Effect`] of any write.
pub(crate) struct Replacement {
    pub next: GroupState,
    pub appended: Appended,
    /// Whether the write installs a snapshot, which deletes all earlier entries.
    pub installed: bool,
}

impl Staged {
    /// Returns the changes, unless there is nothing to commit.
    #[inline]
    pub(crate) fn to_commit(&self) -> Option<Arc<EncodedBatch>> {
        (!self.is_empty).then(|| Arc::clone(&self.changes))
    }

    /// Returns the last index after the write.
    #[inline]
    pub(crate) fn last_index(&self) -> u64 {
        match &self.effect {
            Effect::Extend(places, _) => self.kept_last + places.len() as u64,
            Effect::Replace(effect) => effect.next.last_index(),
        }
    }

    /// Returns the state after the write. `published` is the group's state in memory, which an
    /// extension continues.
    pub(crate) fn next(&self, published: &GroupState) -> GroupState {
        match &self.effect {
            Effect::Extend(_, commit) => {
                let mut next = published.clone();
                next.extend(self.last_index(), *commit);
                next
            }
            Effect::Replace(effect) => effect.next.clone(),
        }
    }
}

/// Validates `write` against `state` and encodes it.
///
/// # Errors
/// The errors with which [`RaftMachineStorage`](crate::RaftMachineStorage) refuses operations.
/// Nothing was written.
pub(crate) fn stage(db: &Db, group: u64, state: &GroupState, write: &Write<'_>) -> Result<Staged> {
    let no_rest = Rest::default();
    let rest = write.rest.as_deref().unwrap_or(&no_rest);
    let estimated_len = write.estimated_len();
    let mut draft = Draft {
        db,
        group,
        next: state.clone(),
        changes: BatchEncoder::with_capacity(estimated_len),
        appended: SmallVec::new(),
        installed: false,
        kept_last: state.last_index(),
        highest: state.last_index(),
        has_compressed: false,
    };
    let has_keys = !rest.application.is_empty() || !rest.metadata.is_empty();
    let puts_metadata = rest.metadata.iter().any(|(_, value)| value.is_some());
    let must_sync = write.must_sync;
    // A caller may also assemble a `Ready` from its parts. It has a hard state only after a change.
    let old = &state.hard_state;
    let is_new =
        |new: &HardState| (new.term, new.vote) != (old.term, old.vote) || new.commit > old.commit;
    let is_deliberate =
        write.is_ready || write.hard_state.as_ref().is_some_and(is_new) || rest.truncate.is_some();
    let installed = rest
        .install
        .as_ref()
        .map(|snapshot| (snapshot.record.index, snapshot.record.term));
    draft.apply(write, rest)?;
    let inconsistent = |(expected, found)| Error(Reason::Inconsistent { expected, found });
    draft.next.check().map_err(inconsistent)?;
    if !is_deliberate {
        check_keeps_acknowledged(state, &draft.next, installed)?;
    }
    let snapshots = rest.install.iter().chain(&rest.create);
    for file in snapshots.flat_map(|snapshot| &snapshot.file) {
        file.check_present()?;
    }
    draft.delete_tail()?;
    let is_empty = draft.next == *state && draft.kept_last == state.last_index();
    if !is_empty || puts_metadata {
        draft.put_metas(state)?;
    }
    let sync = sync_needed(state, &draft, must_sync);
    if draft.has_compressed || draft.changes.position() > estimated_len {
        // The queue and the cache keep this buffer, so its unused capacity would waste memory.
        draft.changes.shrink_to_fit();
    }
    let effect = Replacement {
        next: draft.next,
        appended: draft.appended,
        installed: draft.installed,
    };
    Ok(Staged {
        changes: Arc::new(draft.changes.finish()),
        sync,
        is_empty: is_empty && !has_keys,
        kept_last: draft.kept_last,
        effect: Effect::Replace(Box::new(effect)),
    })
}

/// Refuses to delete entries without a conflict (Raft paper, figures 2 and 13). `installed` is the
/// index and term of the write's snapshot. A `Ready` is exempt: raft has compared it with its own
/// log, which can be ahead of the stored one.
fn check_keeps_acknowledged(
    old: &GroupState,
    next: &GroupState,
    installed: Option<(u64, u64)>,
) -> Result<()> {
    if let Some((index, term)) = installed
        && index == old.commit()
        && old.terms.term(index) != Some(term)
    {
        return Err(Error(Reason::InvalidSnapshot { index, term }));
    }
    let (index, last) = (next.last_index(), old.last_index());
    if index < last && old.terms.term(index) == Some(next.terms.last_term()) {
        return Err(Error(Reason::AlreadyInLog { index, last }));
    }
    Ok(())
}

/// Returns the sync that a write needs. Entries, terms, votes and snapshots need one because raft
/// acknowledges them, and a configuration because it may have no entry in the log. A node can
/// recover its commit and applied indexes, so these need none.
fn sync_needed(old: &GroupState, draft: &Draft<'_>, must_sync: bool) -> Sync {
    let next = &draft.next;
    let same_snapshot = old.snapshot == next.snapshot;
    let has_file = |state: &GroupState| state.snapshot.as_ref().is_some_and(|s| s.file.is_some());
    if !same_snapshot && (has_file(old) || has_file(next)) {
        // The old file is deleted afterwards, so the new record must survive a crash.
        return Sync::Force;
    }
    let moved_only_commit = old.creation_id.is_some()
        && same_snapshot
        && !draft.installed
        && old.terms.last() == next.terms.last()
        && draft.kept_last == old.last_index()
        && (old.hard_state.term, old.hard_state.vote)
            == (next.hard_state.term, next.hard_state.vote)
        && old.conf_state == next.conf_state;
    if moved_only_commit && !must_sync {
        Sync::No
    } else {
        Sync::ByPolicy
    }
}

/// Refuses a configuration with which a node could not restart, or would never be elected
/// (`confchange::restore` of raft-rs 0.7).
pub(crate) fn check_members(conf: &ConfState) -> Result<()> {
    let are_distinct = |roles: &[&Vec<u64>]| {
        let mut taken = BTreeSet::from([raft::INVALID_ID]);
        roles.iter().copied().flatten().all(|id| taken.insert(*id))
    };
    let outgoing = &conf.voters_outgoing;
    let fault = if conf.voters.is_empty() {
        "has no voter"
    } else if !are_distinct(&[&conf.voters, &conf.learners, &conf.learners_next])
        || !are_distinct(&[outgoing, &conf.learners])
    {
        "has the id 0, or an id twice"
    } else if conf.learners_next.iter().any(|id| !outgoing.contains(id)) {
        "has a next learner that is not an outgoing voter"
    } else if conf.auto_leave && outgoing.is_empty() {
        "has auto_leave but is not joint"
    } else {
        return Ok(());
    };
    Err(Error(Reason::InvalidArgument {
        field: "conf_state",
        reason: format!(
            "{conf:?} {fault}; pass the initial members, or the last result of apply_conf_change"
        ),
    }))
}

#[inline]
fn is_conf_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

struct Draft<'a> {
    db: &'a Db,
    group: u64,
    next: GroupState,
    changes: BatchEncoder,
    appended: Appended,
    installed: bool,
    kept_last: u64,
    /// The highest index that has a key on disk or in `changes`.
    highest: u64,
    has_compressed: bool,
}

impl Draft<'_> {
    fn apply(&mut self, write: &Write<'_>, rest: &Rest<'_>) -> Result<()> {
        if let Some(conf_state) = &rest.initialize {
            self.initialize(ConfState::clone(conf_state))?;
        }
        if let Some(snapshot) = &rest.install {
            self.install(snapshot.record.clone())?;
        }
        if let Some(from) = rest.truncate {
            self.truncate(from)?;
        }
        let begins_log = write.entries.first().is_some_and(|first| first.index == 1);
        if write.is_ready && begins_log && self.next.conf_state.voters.is_empty() {
            return Err(Error(Reason::ConfStateMissing { group: self.group }));
        }
        for entries in std::iter::once(&write.entries).chain(&rest.runs) {
            self.append(entries)?;
        }
        if let Some(expected) = &rest.expected {
            expected.check(&self.next, write.hard_state.as_ref(), self.installed)?;
        }
        if let Some(hard_state) = &write.hard_state {
            self.set_hard_state(hard_state)?;
        }
        if let Some(commit) = write.commit {
            self.raise_commit(commit)?;
        }
        if write.is_ready && self.next.unapplied_changes.last() > Some(&self.kept_last) {
            self.commit_earlier_changes()?;
        }
        if let Some((conf_state, applied)) = &rest.conf_state {
            self.set_conf_state(conf_state, *applied)?;
        }
        if let Some(applied) = rest.applied {
            self.set_applied(applied)?;
        }
        if let Some(snapshot) = &rest.create {
            self.create(snapshot.record.clone())?;
        }
        self.next
            .snapshot
            .take_if(|stored| Some(stored.index) == rest.discard);
        if let Some(compact) = rest.compact {
            self.compact(compact)?;
        }
        for (name, value) in &rest.metadata {
            let value = value.as_deref();
            metadata::stage(self.db, &mut self.changes, self.group, name, value)?;
        }
        self.db
            .records
            .put_application(&mut self.changes, &rest.application)
    }

    fn initialize(&mut self, conf_state: ConfState) -> Result<()> {
        let state = &self.next;
        if *state.conf_state != ConfState::default() || state.last_index() != 0 {
            return Err(Error(Reason::AlreadyInitialized { group: self.group }));
        }
        self.check_new_members(&conf_state)?;
        self.next.conf_state = Arc::new(conf_state);
        Ok(())
    }

    /// Checks a configuration unless it equals the stored one, which may be empty.
    fn check_new_members(&self, conf_state: &ConfState) -> Result<()> {
        if *self.next.conf_state == *conf_state {
            return Ok(());
        }
        check_members(conf_state)
    }

    /// Installs a snapshot and deletes all entries, also those after its index (rule 9).
    fn install(&mut self, record: SnapshotRecord) -> Result<()> {
        if !(1..=INDEX_MAX).contains(&record.index) || record.term == 0 {
            let (index, term) = (record.index, record.term);
            return Err(Error(Reason::InvalidSnapshot { index, term }));
        }
        if record.index < self.next.commit() {
            let current = self.next.commit();
            return Err(Error(Reason::SnapshotOutOfDate {
                index: record.index,
                current,
            }));
        }
        // The snapshot contains the committed entry, and terms never decrease.
        if Some(record.term) < self.next.terms.term(self.next.commit()) {
            let (index, term) = (record.index, record.term);
            return Err(Error(Reason::InvalidSnapshot { index, term }));
        }
        // Tombstones that all began at index 0 would overlap, and RocksDB keeps a fragment for each
        // pair of those.
        self.delete_entries(self.next.first_index()..self.highest + 1, POINT_DELETES_MAX)?;
        let next = &mut self.next;
        next.terms = crate::log::term_index::TermIndex::new(record.index, record.term);
        if record.term > next.hard_state.term {
            next.hard_state.term = record.term;
            next.hard_state.vote = 0;
        }
        next.hard_state.commit = record.index;
        next.applied = record.index;
        next.unapplied_changes.clear();
        next.conf_state = Arc::new(record.conf_state.clone());
        next.snapshot = Some(Arc::new(record));
        self.installed = true;
        self.kept_last = 0;
        self.highest = next.last_index();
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

    fn keep_up_to(&mut self, last: u64) {
        self.next.terms.truncate_suffix(last);
        self.next.unapplied_changes.retain(|index| *index <= last);
        self.kept_last = self.kept_last.min(last);
    }

    fn append(&mut self, entries: &[Entry]) -> Result<()> {
        let Some(first) = entries.first() else {
            return Ok(());
        };
        self.check_follows(first.index)?;
        self.check_keeps_committed(entries)?;
        self.keep_up_to(first.index - 1);

        let (mut key, start) = (
            self.db.records.entry_key(self.group),
            self.changes.position(),
        );
        let mut places = Places::with_capacity(entries.len());
        let (mut last, mut last_term) = (first.index - 1, self.next.terms.last_term());
        for entry in entries {
            if entry.index != last + 1 || entry.index > INDEX_MAX {
                return Err(Error(Reason::Gap {
                    last,
                    first: entry.index,
                }));
            }
            if entry.term == 0 || entry.term < last_term {
                return Err(Error(Reason::EntryTerm {
                    index: entry.index,
                    term: entry.term,
                    previous: last_term,
                }));
            }
            if is_conf_change(entry) && entry.index > self.next.applied {
                self.next.unapplied_changes.push(entry.index);
            }
            key.set_index(entry.index);
            let compressed = self.db.records.compress(entry);
            self.has_compressed |= compressed.is_some();
            let compressed = compressed.as_deref();
            let encode =
                |out: &mut Vec<u8>| record::append_entry(self.group, entry, compressed, out);
            let len = record::entry_len(entry, compressed);
            check_len("record", len)?;
            places.push(self.changes.put(&key, len, encode)?);
            (last, last_term) = (entry.index, entry.term);
        }
        let op = EntryOp::Append {
            key_end: key.key_end(),
        };
        self.changes
            .list_entries(self.group, first.index..last + 1, op, start);
        for run in entries.chunk_by(|a, b| a.term == b.term) {
            if let Some(last) = run.last() {
                self.next.terms.push_run(last.term, last.index);
            }
        }
        self.appended.push((first.index, places));
        self.highest = self.highest.max(self.next.last_index());
        Ok(())
    }

    /// Refuses entries that start before the log or leave a gap after it (rule 11).
    fn check_follows(&self, index: u64) -> Result<()> {
        let (first, last) = (self.next.first_index(), self.next.last_index());
        if index < first {
            return Err(Error(Reason::Compacted { index, first }));
        }
        if index > last + 1 {
            return Err(Error(Reason::Gap { last, first: index }));
        }
        Ok(())
    }

    /// Refuses to replace committed entries by others. Equal ones may be written again, and
    /// [`GroupState::check`] refuses to truncate them.
    fn check_keeps_committed(&self, entries: &[Entry]) -> Result<()> {
        let commit = self.next.commit();
        let overlap = entries.iter().take_while(|entry| entry.index <= commit);
        for entry in overlap {
            if self.next.terms.term(entry.index) != Some(entry.term) {
                let (index, term) = (entry.index, entry.term);
                return Err(Error(Reason::CommittedEntry { index, term }));
            }
        }
        Ok(())
    }

    fn set_hard_state(&mut self, new: &HardState) -> Result<()> {
        let old = &self.next.hard_state;
        if new.term < old.term {
            let (term, current) = (new.term, old.term);
            return Err(Error(Reason::HardStateOutOfDate { term, current }));
        }
        if new.term == old.term && old.vote != 0 && new.vote != old.vote {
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

    /// Raises the commit index. A lower one is outdated and ignored (rule 13).
    fn raise_commit(&mut self, commit: u64) -> Result<()> {
        self.check_in_log(commit)?;
        let stored = &mut self.next.hard_state.commit;
        *stored = commit.max(*stored);
        Ok(())
    }

    /// Commits all configuration changes but the last: a leader appends one only after it has
    /// applied the previous one (`Raft::step_leader` of raft-rs 0.7). That commit may have been in
    /// a `LightReady` alone, and a node that restarts without it could be elected by outdated
    /// voters (rule 16).
    fn commit_earlier_changes(&mut self) -> Result<()> {
        match self.next.unapplied_changes[..] {
            [.., previous, _] => self.raise_commit(previous),
            _ => Ok(()),
        }
    }

    /// Sets the applied index together with the result of the configuration changes up to it (rule
    /// 14).
    fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Result<()> {
        let passes_change = self
            .next
            .unapplied_changes
            .first()
            .is_some_and(|index| *index <= applied);
        self.next.unapplied_changes.retain(|index| *index > applied);

        if *self.next.conf_state != *conf_state {
            check_members(conf_state)?;
            // The members would follow from the changes alone, and lack the initial ones.
            if passes_change
                && self.next.conf_state.voters.is_empty()
                && self.next.first_index() == 1
            {
                return Err(Error(Reason::ConfStateMissing { group: self.group }));
            }
            self.next.conf_state = Arc::new(conf_state.clone());
        }
        self.set_applied(applied)
    }

    /// Sets the applied index, and raises the commit index to it if necessary (rule 13).
    fn set_applied(&mut self, applied: u64) -> Result<()> {
        if applied < self.next.applied {
            let current = self.next.applied;
            return Err(Error(Reason::AppliedOutOfDate { applied, current }));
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

    fn check_in_log(&self, index: u64) -> Result<()> {
        let last = self.next.last_index();
        if index > last {
            Err(Error(Reason::Unavailable { index, last }))
        } else {
            Ok(())
        }
    }

    fn create(&mut self, record: SnapshotRecord) -> Result<()> {
        let current = self.next.snapshot_index().max(1);
        if record.index < current {
            return Err(Error(Reason::SnapshotOutOfDate {
                index: record.index,
                current,
            }));
        }
        let term = self.next.term(record.index)?;
        if term != record.term {
            let (index, term) = (record.index, record.term);
            return Err(Error(Reason::InvalidSnapshot { index, term }));
        }
        self.check_new_members(&record.conf_state)?;
        if record.index >= self.next.applied {
            // The application had applied these entries when it took the snapshot.
            self.set_conf_state(&record.conf_state, record.index)?;
        }
        self.next.snapshot = Some(Arc::new(record));
        Ok(())
    }

    /// Deletes the entries before `to`. They must be applied and covered by the stored snapshot, or
    /// by a later one of the producer (rule 5).
    fn compact(&mut self, compact: Compact) -> Result<()> {
        let Compact { to, has_producer } = compact;
        let first = self.next.first_index();
        if to <= first {
            return Ok(());
        }
        let (applied, snapshot) = (self.next.applied, self.next.snapshot_index());
        let truncated = to - 1;
        if truncated > applied || (truncated > snapshot && !has_producer) {
            return Err(Error(Reason::CompactUnsafe {
                to,
                applied,
                snapshot,
            }));
        }
        self.delete_entries(first..to, POINT_DELETES_MAX)?;
        self.next.terms.compact(truncated);
        Ok(())
    }

    /// Deletes the old entries after the new last index, in the same write (rule 11).
    fn delete_tail(&mut self) -> Result<()> {
        let last = self.next.last_index();
        if last == self.highest {
            return Ok(());
        }
        self.delete_entries(last + 1..self.highest + 1, TAIL_POINT_DELETES_MAX)
    }

    fn delete_entries(&mut self, indexes: Range<u64>, one_by_one_max: u64) -> Result<()> {
        self.db
            .records
            .delete_entries(&mut self.changes, self.group, indexes, one_by_one_max)
    }

    /// Adds the changed state records, or all of them if the group is new.
    fn put_metas(&mut self, old: &GroupState) -> Result<()> {
        let Draft {
            db,
            group,
            next,
            changes,
            ..
        } = self;
        let all = old.creation_id.is_none();
        let mut metas = MetaWriter {
            db,
            group: *group,
            changes,
        };
        if all {
            next.creation_id = Some(CreationId::from_bytes(random_id()?));
        }
        let (terms, old_terms) = (&next.terms, &old.terms);
        let truncated = (
            terms.truncated(),
            terms.term(terms.truncated()).unwrap_or(0),
        );
        if all
            || Some(truncated.1) != old_terms.term(truncated.0)
            || truncated.0 != old_terms.truncated()
        {
            metas.put(&FirstIndex {
                first_index: truncated.0 + 1,
                truncated_index: truncated.0,
                truncated_term: truncated.1,
            })?;
        }
        let last_of = |state: &GroupState| LastIndex {
            last_index: state.terms.last(),
            last_term: state.terms.last_term(),
            commit: state.commit(),
        };
        let last = last_of(next);
        if all || last != last_of(old) {
            metas.put(&last)?;
        }
        if all || next.hard_state != old.hard_state {
            metas.put(&next.hard_state)?;
        }
        if all || next.commit() != old.commit() {
            metas.put(&UncommitIndex {
                uncommit_index: next.commit() + 1,
            })?;
        }
        if all || (next.applied, &next.conf_state) != (old.applied, &old.conf_state) {
            let conf_state = ConfState::clone(&next.conf_state);
            metas.put(&AppliedConfState {
                conf_state,
                applied: next.applied,
                creation_id: next.creation_id,
            })?;
        }
        match &next.snapshot {
            same if *same == old.snapshot => Ok(()),
            Some(snapshot) => metas.put(snapshot.as_ref()),
            None => db
                .records
                .delete_record(changes, &keys::meta(*group, SnapshotRecord::META)),
        }
    }
}

/// A writer of state records.
struct MetaWriter<'a> {
    db: &'a Db,
    group: u64,
    changes: &'a mut BatchEncoder,
}

impl MetaWriter<'_> {
    fn put<R: MetaRecord>(&mut self, record: &R) -> Result<()> {
        let encode = |out: &mut Vec<u8>| {
            record::append_meta(self.group, record, out);
            Ok(())
        };
        let len = record::meta_len(record);
        self.db
            .records
            .put_meta(self.changes, self.group, R::META, len, encode)
    }
}

/// Returns the changes that delete all records of a group.
pub(crate) fn stage_destroy(db: &Db, group: u64) -> Result<Arc<EncodedBatch>> {
    let mut changes = BatchEncoder::default();
    db.records.delete_group(&mut changes, group)?;
    Ok(Arc::new(changes.finish()))
}
