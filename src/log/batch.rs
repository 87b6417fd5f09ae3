//! The atomic writes of a group: snapshots, entries, states and compaction.
//!
//! [`encode`] validates and encodes a write against a copy of the group's state, and writes
//! nothing. It returns the changes to commit and the state after them, or refuses the whole write.
//!
//! A write has three forms. The caller collects it in a [`Write`]. A [`Draft`] applies its parts
//! one by one, so each part is validated against the result of the earlier ones. The outcome is an
//! [`EncodedWrite`]: the *changes*, which are the bytes for RocksDB, and the [`Effect`] on the
//! state in memory. Plain appends skip the draft; see [`extension`].
//!
//! A *contract rule* is one of the numbered rules of the storage contract in
//! docs/store/contract.md.
//!
//! The parts of a write take effect in a fixed order: initial configuration, installed snapshot,
//! truncation, entries, hard state, commit index, rewind, configuration and applied index, created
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
use crate::format::rows;
use crate::format::write_batch::{BatchEncoder, EncodedBatch, EntryOp};
use crate::log::entry_cache::ByteRanges;
use crate::log::group_state::{GroupState, Violation};
use crate::log::metadata;
use crate::log::term_index::TermIndex;
use crate::rocks::db::Db;
use crate::rocks::format_record::random_id;
use crate::rocks::records::application::{ApplicationChange, MEMTABLE_ROW_OVERHEAD_BYTES};
use crate::rocks::records::check_len;
use crate::rocks::segments::POINT_DELETES_MAX;
use crate::rocks::space::rule::BulkWrite;

/// The most entries that a truncation deletes one by one. Only a longer tail gets a range
/// tombstone, because such a tombstone slows down every later read across it.
const TAIL_POINT_DELETES_MAX: u64 = 64;

/// The maximum size of tag, lengths and key in the put of an entry.
const PUT_OVERHEAD_BYTES: usize = 56;

/// The estimated size of the put of the last index, which every append changes.
const LAST_INDEX_BYTES: usize = 80;

/// The estimated size of the puts of hard state and commit index.
const STATES_BYTES: usize = 160;

/// The most bytes of empty entries, configuration changes or snapshot data that a write may have
/// without a check of the free disk space.
const EXEMPT_BYTES_MAX: usize = 4 << 10;

/// Returns an upper bound of the bytes that these entries take in a write.
#[inline]
fn entries_len(entries: &[Entry]) -> usize {
    entries
        .iter()
        .map(|entry| record::entry_len(entry, None) + PUT_OVERHEAD_BYTES)
        .sum()
}

/// Returns whether these entries are a bulk write, which the store refuses when disk space is low.
///
/// Any command of the application makes them one. The empty entry of a new leader and configuration
/// changes are exempt, up to a total of `EXEMPT_BYTES_MAX`.
#[inline]
fn are_bulk(entries: &[Entry]) -> bool {
    let is_command =
        |entry: &Entry| !entry.data.is_empty() && entry.get_entry_type() == EntryType::EntryNormal;
    entries.iter().any(is_command) || entries_len(entries) > EXEMPT_BYTES_MAX
}

/// The highest index that a log may have, so that `index + 1` cannot overflow.
const INDEX_MAX: u64 = u64::MAX - 1;

/// Whether a write is synced before it is acknowledged. The variants are ordered by strength, so a
/// combination of writes needs the maximum of their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SyncNeed {
    /// The write needs no sync, because raft acknowledges nothing in it.
    No,
    /// The write is synced only under [`FsyncPolicy::Always`](crate::FsyncPolicy::Always).
    ByPolicy,
    /// The write is synced under every policy, for example because a snapshot file is deleted
    /// afterwards.
    Force,
}

/// The queue capacity and the disk space that a write needs.
#[derive(Clone, Copy)]
pub(crate) struct Demand {
    /// The estimated size of the encoded write.
    pub bytes: usize,
    /// The check of the disk space for these bytes, if they have entries or snapshot data.
    pub bulk: Option<BulkWrite>,
    /// The memtable bytes of the application's data: its rows and its metadata records.
    pub data_bytes: u64,
    /// Whether the caller has checked the queue capacity and the space for the bulk write itself.
    pub is_unchecked: bool,
}

impl Demand {
    /// Returns the demand of one write that has the contents of both.
    pub(crate) fn plus(self, other: Demand) -> Demand {
        Demand {
            bytes: self.bytes + other.bytes,
            // `BulkWrite` is ordered by the free disk space that a write needs, so the maximum
            // selects the strictest check.
            bulk: self.bulk.max(other.bulk),
            data_bytes: self.data_bytes + other.data_bytes,
            is_unchecked: self.is_unchecked && other.is_unchecked,
        }
    }
}

/// A snapshot to be stored: its record, and the file if the data is not in the record.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    pub record: SnapshotRecord,
    pub file: Option<StagedSnapshot>,
}

impl IncomingSnapshot {
    /// Returns a snapshot whose data is copied into its record.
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

    /// Returns a snapshot whose data has already been written to `file`.
    pub(crate) fn staged(file: StagedSnapshot) -> Self {
        IncomingSnapshot {
            record: file.record(),
            file: Some(file),
        }
    }

    /// Returns whether the data is an export of rows.
    fn is_export(&self) -> bool {
        match &self.file {
            Some(file) => file.is_export(),
            None => rows::is_export(&self.record.data),
        }
    }
}

/// The contents of one write; empty by default.
///
/// Each append moves this struct several times. To keep it small, the rare parts are in a box.
#[derive(Default)]
pub(crate) struct Write<'a> {
    /// Whether the snapshot and the entries come from a `Ready` of raft-rs.
    pub is_from_raft_ready: bool,
    /// Whether to sync by policy even if raft acknowledges nothing of the write.
    pub must_sync: bool,
    /// Whether the write skips the checks of queue capacity and disk space.
    pub is_unchecked: bool,
    /// The first run of consecutive entries. Any further runs are in [`RareParts::runs`].
    pub entries: Cow<'a, [Entry]>,
    pub hard_state: Option<HardState>,
    pub commit: Option<u64>,
    pub rare_parts: Option<Box<RareParts<'a>>>,
}

/// The parts that most writes lack.
#[derive(Default)]
pub(crate) struct RareParts<'a> {
    /// A snapshot that replaces the whole log, usually one from the leader.
    pub install: Option<Box<IncomingSnapshot>>,
    /// The first index to delete, with all later ones.
    pub truncate: Option<u64>,
    /// Further runs of entries, as the caller has added them.
    pub runs: Vec<Cow<'a, [Entry]>>,
    pub rewind: Option<Box<Rewind>>,
    /// A configuration, and the applied index at which it is in effect.
    pub conf_state: Option<(Box<ConfState>, u64)>,
    pub applied: Option<u64>,
    /// A snapshot of the group's own state machine, which leaves the log unchanged.
    pub create: Option<Box<IncomingSnapshot>>,
    /// Deletes the stored snapshot if it has this index.
    pub discard: Option<u64>,
    pub compact: Option<Compact>,
    /// The initial configuration, refused if the group has a term, a configuration or a log.
    pub initialize: Option<Box<ConfState>>,
    /// Names of metadata records with their new values; `None` deletes the record.
    pub metadata: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Changes to the application's column families.
    pub application: Vec<ApplicationChange>,
    /// The group whose [`OwnedFamilies`](crate::OwnedFamilies) make the `application` changes, or
    /// `None` for any other caller. An owned column family accepts changes only from its owner.
    pub family_owner: Option<u64>,
    /// Whether the caller accepts that a power cut can lose the rows and the metadata.
    pub is_unsynced: bool,
    /// Whether the write records the start of a node.
    pub records_start: bool,
    pub import: Option<ImportStep>,
    /// For a `Ready` without entries, the data with which encoding detects that the caller has
    /// removed them with `Ready::take_entries`.
    taken_entries_check: Option<Expectations>,
}

impl RareParts<'_> {
    /// Returns the snapshots to install and to create.
    fn snapshots(&self) -> impl Iterator<Item = &IncomingSnapshot> {
        self.install.iter().chain(&self.create).map(Box::as_ref)
    }

    /// Returns whether the write changes rows or metadata.
    fn has_data(&self) -> bool {
        !self.application.is_empty() || !self.metadata.is_empty()
    }

    /// Estimates the size of the rows and the metadata records in the memtables.
    fn data_bytes(&self) -> u64 {
        let mut bytes = 0;
        for change in &self.application {
            bytes += change.memtable_bytes();
        }
        for (name, value) in &self.metadata {
            let value_len = value.as_ref().map_or(0, Vec::len);
            bytes += (name.len() + value_len + MEMTABLE_ROW_OVERHEAD_BYTES) as u64;
        }
        bytes
    }

    /// Returns the share of these parts in [`Write::estimated_len`].
    fn estimated_len(&self) -> usize {
        let mut len = 0;
        for run in &self.runs {
            len += entries_len(run);
        }
        for snapshot in self.snapshots() {
            len += snapshot.record.data.len() + PUT_OVERHEAD_BYTES;
        }
        for (name, value) in &self.metadata {
            len += name.len() + value.as_ref().map_or(0, Vec::len) + PUT_OVERHEAD_BYTES;
        }
        for change in &self.application {
            len += change.len_max();
        }
        len
    }
}

impl<'a> Write<'a> {
    /// Returns a write that stores a snapshot of the group's own state.
    pub(crate) fn creating(snapshot: IncomingSnapshot) -> Self {
        let mut write = Write::default();
        write.rare_parts().create = Some(Box::new(snapshot));
        write
    }

    /// Returns the rare parts, and allocates them at the first call.
    pub(crate) fn rare_parts(&mut self) -> &mut RareParts<'a> {
        self.rare_parts.get_or_insert_default()
    }

    /// Adds a run of consecutive entries, which is appended after the runs added so far.
    #[inline]
    pub(crate) fn push_entries(&mut self, entries: &'a [Entry]) {
        if self.entries.is_empty() {
            self.entries = entries.into();
        } else if !entries.is_empty() {
            self.rare_parts().runs.push(entries.into());
        }
    }

    /// Returns the size of the encoded write without compression. It leaves out the few small
    /// records that depend on the group's state, so that it is known before the group is locked.
    #[inline]
    pub(crate) fn estimated_len(&self) -> usize {
        let mut len = entries_len(&self.entries) + LAST_INDEX_BYTES;
        if self.hard_state.is_some() || self.commit.is_some() {
            len += STATES_BYTES;
        }
        if let Some(rare_parts) = &self.rare_parts {
            len += rare_parts.estimated_len();
        }
        len
    }

    /// Returns the resources that have to be reserved for the write.
    #[inline]
    pub(crate) fn demand(&self) -> Demand {
        Demand {
            bytes: self.estimated_len(),
            bulk: self.bulk(),
            data_bytes: self.rare_parts.as_deref().map_or(0, RareParts::data_bytes),
            is_unchecked: self.is_unchecked,
        }
    }

    /// Returns the kind of bulk write for which disk space has to be checked, or `None` if the
    /// write needs no check. A snapshot file does not count, because it is on the disk already.
    #[inline]
    fn bulk(&self) -> Option<BulkWrite> {
        let Some(rare_parts) = self.rare_parts.as_deref() else {
            return are_bulk(&self.entries).then_some(BulkWrite::Entries);
        };

        let has_bulk_entries =
            are_bulk(&self.entries) || rare_parts.runs.iter().any(|run| are_bulk(run));
        let has_bulk_snapshot = rare_parts
            .snapshots()
            .any(|snapshot| snapshot.record.data.len() > EXEMPT_BYTES_MAX);

        // An installed snapshot deletes the old log, so entries in the same write may use the disk
        // space that the store keeps free for snapshots.
        if has_bulk_entries && rare_parts.install.is_none() {
            Some(BulkWrite::Entries)
        } else if has_bulk_entries || has_bulk_snapshot {
            Some(BulkWrite::Snapshot)
        } else {
            None
        }
    }

    /// Makes [`encode`] refuse the write if the caller has taken the entries out of `ready`. Call
    /// this only for a write without entries.
    pub(crate) fn refuse_if_entries_were_taken(&mut self, ready: &raft::Ready) {
        if let Some(expectations) = Expectations::of(ready) {
            self.rare_parts().taken_entries_check = Some(expectations);
        }
    }

    /// Returns whether the write has rows or metadata, and its caller relies on their durability.
    pub(crate) fn has_durable_data(&self) -> bool {
        let rare_parts = self.rare_parts.as_deref();
        rare_parts.is_some_and(|parts| parts.has_data() && !parts.is_unsynced)
    }

    /// Returns whether the write may be published in memory before it is durable.
    ///
    /// That is safe if it has only metadata, keys of the application and a compaction. The first
    /// two are not kept in memory, and raft never acknowledges a compaction to another node.
    #[inline]
    pub(crate) fn may_be_visible_early(&self) -> bool {
        let Some(RareParts {
            install: None,
            truncate: None,
            runs,
            rewind: None,
            conf_state: None,
            applied: None,
            create: None,
            discard: None,
            compact: _,
            initialize: None,
            metadata: _,
            application: _,
            family_owner: _,
            is_unsynced: _,
            records_start: false,
            import: None,
            taken_entries_check: None,
        }) = self.rare_parts.as_deref()
        else {
            return false;
        };

        let has_entries = !self.entries.is_empty() || !runs.is_empty();
        !has_entries && self.hard_state.is_none() && self.commit.is_none()
    }

    /// Makes the snapshot files permanent. Dropping the write without this call deletes them.
    ///
    /// Call this before the commit: even if the commit fails, a record that names the files may
    /// have reached the disk.
    #[inline]
    pub(crate) fn keep_files(self) {
        let Some(rare_parts) = self.rare_parts else {
            return;
        };
        let snapshots = rare_parts.install.into_iter().chain(rare_parts.create);
        snapshots
            .filter_map(|snapshot| snapshot.file)
            .for_each(StagedSnapshot::keep);
    }

    /// Clones the borrowed entries.
    pub(crate) fn into_owned(self) -> Write<'static> {
        let owned = |run: Cow<'_, [Entry]>| Cow::Owned(run.into_owned());
        let rare_parts = self.rare_parts.map(|rare_parts| RareParts {
            runs: rare_parts.runs.into_iter().map(owned).collect(),
            install: rare_parts.install,
            truncate: rare_parts.truncate,
            rewind: rare_parts.rewind,
            conf_state: rare_parts.conf_state,
            applied: rare_parts.applied,
            create: rare_parts.create,
            discard: rare_parts.discard,
            compact: rare_parts.compact,
            initialize: rare_parts.initialize,
            metadata: rare_parts.metadata,
            application: rare_parts.application,
            family_owner: rare_parts.family_owner,
            is_unsynced: rare_parts.is_unsynced,
            records_start: rare_parts.records_start,
            import: rare_parts.import,
            taken_entries_check: rare_parts.taken_entries_check,
        });

        Write {
            is_from_raft_ready: self.is_from_raft_ready,
            must_sync: self.must_sync,
            is_unchecked: self.is_unchecked,
            entries: owned(self.entries),
            hard_state: self.hard_state,
            commit: self.commit,
            rare_parts: rare_parts.map(Box::new),
        }
    }
}

/// The return to a lower applied index, for a node whose state machine has lost the later entries.
/// No other write may lower that index.
pub(crate) struct Rewind {
    pub index: u64,
    /// The configuration at `index`.
    pub conf_state: ConfState,
    /// The indexes of the configuration changes that are then no longer applied, ascending.
    pub conf_changes: Vec<u64>,
}

/// The first or the last write of an import of rows, with the index of the snapshot that was stored
/// at its beginning. It has no effect on a snapshot that has been stored since.
#[derive(Clone, Copy)]
pub(crate) enum ImportStep {
    Begin(u64),
    End(u64),
}

/// A requested compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Compact {
    /// The new first index.
    pub to: u64,
    /// Whether the application has registered a snapshot producer, which creates snapshots on
    /// demand. The compaction may then delete entries that the stored snapshot does not cover.
    pub has_producer: bool,
}

/// A run of consecutive entries that a write appends.
#[derive(PartialEq)]
pub(crate) struct AppendedRun {
    pub first_index: u64,
    /// The byte range of each entry's record in the changes.
    pub byte_ranges: ByteRanges,
}

/// The runs of one write, in order. Most writes have a single one.
type AppendedRuns = SmallVec<[AppendedRun; 1]>;

/// A validated and encoded write.
pub(crate) struct EncodedWrite {
    pub changes: Arc<EncodedBatch>,
    pub sync: SyncNeed,
    /// Whether there is nothing to commit.
    pub is_empty: bool,
    /// The index up to which the write leaves the old log unchanged.
    pub unchanged_up_to: u64,
    pub effect: Effect,
}

/// The way in which a write changes the state of its group in memory.
pub(crate) enum Effect {
    /// An [`extension`] updates the state in place.
    Extend {
        /// The byte range of each new entry's record in the changes.
        byte_ranges: ByteRanges,
        /// The commit index after the write.
        commit: u64,
    },
    /// Every other write replaces the whole state.
    Replace(Box<Replacement>),
}

/// The [`Effect`] of a write that is not an extension.
pub(crate) struct Replacement {
    /// The state after the write.
    pub next: GroupState,
    pub appended: AppendedRuns,
    /// Whether the write installs a snapshot, which deletes all earlier entries.
    pub installs_snapshot: bool,
}

impl EncodedWrite {
    /// Returns the changes, unless there is nothing to commit.
    #[inline]
    pub(crate) fn to_commit(&self) -> Option<Arc<EncodedBatch>> {
        if self.is_empty {
            None
        } else {
            Some(Arc::clone(&self.changes))
        }
    }

    /// Returns the last index after the write.
    #[inline]
    pub(crate) fn last_index(&self) -> u64 {
        match &self.effect {
            Effect::Extend { byte_ranges, .. } => self.unchanged_up_to + byte_ranges.len() as u64,
            Effect::Replace(effect) => effect.next.last_index(),
        }
    }

    /// Returns the state after the write. An extension has no copy of the state, so its result is
    /// derived from `published`, the group's current state in memory.
    pub(crate) fn next_state(&self, published: &GroupState) -> GroupState {
        match &self.effect {
            Effect::Extend { commit, .. } => {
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
pub(crate) fn encode(
    db: &Db,
    group: u64,
    state: &GroupState,
    write: &Write<'_>,
) -> Result<EncodedWrite> {
    let no_rare_parts = RareParts::default();
    let rare_parts = write.rare_parts.as_deref().unwrap_or(&no_rare_parts);
    let estimated_len = write.estimated_len();

    let mut draft = Draft::new(db, group, state, estimated_len);
    draft.apply(write, rare_parts)?;

    // Each part was valid by itself. The remaining checks concern the write as a whole.
    if let Err(Violation { expected, found }) = draft.next.check() {
        return Err(Error(Reason::Inconsistent { expected, found }));
    }
    if !may_shorten_log(state, write, rare_parts) {
        check_keeps_acknowledged(state, &draft.next, rare_parts.install.as_deref())?;
    }

    // A snapshot file is gone if its group was destroyed after the file was written.
    for file in rare_parts.snapshots().flat_map(|snapshot| &snapshot.file) {
        file.check_present()?;
    }

    draft.delete_tail()?;

    // The state holds only the terms of entries, so it can stay equal when entries are overwritten.
    let changes_group = draft.next != *state || draft.unchanged_up_to != state.last_index();

    // Metadata can be the first record of a group, which then needs its state records as well.
    let puts_metadata = rare_parts.metadata.iter().any(|(_, value)| value.is_some());
    if changes_group || puts_metadata {
        let next = &mut draft.next;
        next.safeguards.record_started_node(&next.conf_state);
        draft.put_state_records(state)?;
    }

    // The record of a start needs no sync. If a power cut loses it, the next start writes it again.
    // The sync of a later vote also covers it, because it comes earlier in the WAL.
    let sync = if rare_parts.records_start {
        SyncNeed::No
    } else {
        sync_needed(state, &draft, write)
    };
    if draft.has_compressed || draft.changes.position() > estimated_len {
        // Compression leaves a part of the buffer unused, and so does growth beyond the estimate.
        // The queue and the cache keep this buffer, so its unused capacity would waste memory.
        draft.changes.shrink_to_fit();
    }

    let effect = Replacement {
        next: draft.next,
        appended: draft.appended,
        installs_snapshot: draft.installs_snapshot,
    };
    Ok(EncodedWrite {
        changes: Arc::new(draft.changes.finish()),
        sync,
        is_empty: !changes_group && !rare_parts.has_data(),
        unchanged_up_to: draft.unchanged_up_to,
        effect: Effect::Replace(Box::new(effect)),
    })
}

/// Returns whether a write may delete entries that do not conflict with its own.
///
/// An explicit truncation may do so, and so may a `Ready`: raft has compared it with its own log,
/// which can be ahead of the stored one.
fn may_shorten_log(state: &GroupState, write: &Write<'_>, rare_parts: &RareParts<'_>) -> bool {
    // A caller may also pass the entries and the hard state of a `Ready` separately, which does not
    // set `is_from_raft_ready`. A `Ready` has a hard state only if that has changed, so a write
    // that changes the hard state is assumed to come from a `Ready`.
    let old = &state.hard_state;
    let changes_hard_state = write
        .hard_state
        .as_ref()
        .is_some_and(|new| !has_same_term_and_vote(old, new) || new.commit > old.commit);

    write.is_from_raft_ready || changes_hard_state || rare_parts.truncate.is_some()
}

#[inline]
fn has_same_term_and_vote(old: &HardState, new: &HardState) -> bool {
    old.term == new.term && old.vote == new.vote
}

/// Refuses a write that deletes entries without a conflict, because the node may have acknowledged
/// them to its leader (Raft paper, figures 2 and 13). Also refuses to install a snapshot that
/// contradicts the last committed entry.
fn check_keeps_acknowledged(
    old: &GroupState,
    next: &GroupState,
    installed_snapshot: Option<&IncomingSnapshot>,
) -> Result<()> {
    if let Some(IncomingSnapshot { record, .. }) = installed_snapshot
        && record.index == old.commit()
        && old.terms.term(record.index) != Some(record.term)
    {
        return Err(invalid_snapshot(record));
    }

    // If the old log has the new last entry with the same term, both logs are equal up to that
    // entry. The write would then delete the later entries although none of its own conflicts.
    let index = next.last_index();
    let last = old.last_index();
    if index < last && old.terms.term(index) == Some(next.terms.last_term()) {
        return Err(Error(Reason::AlreadyInLog { index, last }));
    }
    Ok(())
}

fn invalid_snapshot(record: &SnapshotRecord) -> Error {
    Error(Reason::InvalidSnapshot {
        index: record.index,
        term: record.term,
    })
}

/// Returns the sync that a write needs. Entries, terms, votes and snapshots need one because raft
/// acknowledges them, and a configuration because it may have no entry in the log. A node can
/// recover its commit and applied indexes, so these need none. Rows and metadata need one unless
/// the write raises the applied index, because only then does a restarted node repeat it.
fn sync_needed(old: &GroupState, draft: &Draft<'_>, write: &Write<'_>) -> SyncNeed {
    let next = &draft.next;
    let same_snapshot = old.snapshot == next.snapshot;
    let involves_file = old.snapshot_file().is_some() || next.snapshot_file().is_some();
    if !same_snapshot && involves_file {
        // The file of the old snapshot is deleted after the write. If a crash then lost the new
        // record, the old record would name a missing file.
        return SyncNeed::Force;
    }

    let same_log_end = !draft.installs_snapshot
        && old.terms.last() == next.terms.last()
        && draft.unchanged_up_to == old.last_index();

    // A group without a creation id is new, and the write that creates it is never safe to lose.
    let is_safe_to_lose = old.creation_id.is_some()
        && same_snapshot
        && same_log_end
        && has_same_term_and_vote(&old.hard_state, &next.hard_state)
        && old.conf_state == next.conf_state;

    let has_unrepeatable_data = write.has_durable_data() && next.applied == old.applied;

    if is_safe_to_lose && !has_unrepeatable_data && !write.must_sync {
        SyncNeed::No
    } else {
        SyncNeed::ByPolicy
    }
}

/// Refuses a configuration with which a node could not restart, or would never be elected
/// (`confchange::restore` of raft-rs 0.7).
pub(crate) fn check_members(conf: &ConfState) -> Result<()> {
    // In a joint configuration, an outgoing voter may also be a new voter or a next learner, but
    // not yet a learner.
    let outgoing = &conf.voters_outgoing;
    let fault = if conf.voters.is_empty() {
        "has no voter"
    } else if !are_distinct_ids(&[&conf.voters, &conf.learners, &conf.learners_next])
        || !are_distinct_ids(&[outgoing, &conf.learners])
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

/// Returns whether each id occurs only once in all `lists` together, and no id is 0.
fn are_distinct_ids(lists: &[&Vec<u64>]) -> bool {
    let mut seen_ids = BTreeSet::new();
    let mut ids = lists.iter().copied().flatten();
    ids.all(|&id| id != raft::INVALID_ID && seen_ids.insert(id))
}

#[inline]
fn is_conf_change(entry: &Entry) -> bool {
    entry.get_entry_type() != EntryType::EntryNormal
}

/// A write that is being encoded. Each of its parts updates `next` and adds to `changes`. After an
/// error the draft is dropped, so a method may leave it half updated.
struct Draft<'a> {
    db: &'a Db,
    group: u64,
    /// The state of the group after the parts applied so far.
    next: GroupState,
    changes: BatchEncoder,
    appended: AppendedRuns,
    installs_snapshot: bool,
    /// The index up to which the old log is unchanged so far.
    unchanged_up_to: u64,
    /// The highest index that has a key on disk or in `changes`. After a truncation it lies beyond
    /// the last index, and [`Draft::delete_tail`] deletes the keys in between.
    highest_stored_index: u64,
    /// Whether an entry was compressed, so that `changes` may be much shorter than estimated.
    has_compressed: bool,
}

impl<'a> Draft<'a> {
    fn new(db: &'a Db, group: u64, state: &GroupState, estimated_len: usize) -> Self {
        Draft {
            db,
            group,
            next: state.clone(),
            changes: BatchEncoder::with_capacity(estimated_len),
            appended: SmallVec::new(),
            installs_snapshot: false,
            unchanged_up_to: state.last_index(),
            highest_stored_index: state.last_index(),
            has_compressed: false,
        }
    }

    /// Validates and applies all parts of a write, in the order that the module describes.
    fn apply(&mut self, write: &Write<'_>, rare_parts: &RareParts<'_>) -> Result<()> {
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

        if rare_parts.records_start {
            self.next.record_start();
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
            self.create_snapshot(snapshot.record.clone())?;
        }

        // Discard the stored snapshot only if it is the one that the caller has named.
        self.next
            .snapshot
            .take_if(|stored| Some(stored.index) == rare_parts.discard);
        self.update_import_mark(rare_parts.import);
        if let Some(compact) = rare_parts.compact {
            self.compact(compact)?;
        }

        for (name, value) in &rare_parts.metadata {
            let value = value.as_deref();
            metadata::encode(self.db, &mut self.changes, self.group, name, value)?;
        }

        // Only its owner may change a claimed column family.
        let application_changes = &rare_parts.application;
        self.db
            .owners
            .check(rare_parts.family_owner, application_changes)?;
        self.db
            .records
            .put_application(&mut self.changes, application_changes)
    }

    /// Installs the snapshot of a write, and marks an export of rows as not imported.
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
        self.install_snapshot(record.clone())?;

        self.next.observe_stored_members();
        self.next.safeguards.unimported_snapshot = snapshot.is_export().then_some(record.index);
        Ok(())
    }

    /// Sets or clears the mark of an incomplete import, which ends with its snapshot at the latest.
    fn update_import_mark(&mut self, step: Option<ImportStep>) {
        let stored = self.next.snapshot_index();
        let mark = &mut self.next.safeguards.unimported_snapshot;
        match step {
            Some(ImportStep::Begin(index)) if index == stored => *mark = Some(index),
            Some(ImportStep::End(index)) if index == stored => *mark = None,
            _ => {}
        }
        mark.take_if(|index| *index != stored);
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
        for entries in std::iter::once(&write.entries).chain(&rare_parts.runs) {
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
    fn install_snapshot(&mut self, record: SnapshotRecord) -> Result<()> {
        if !(1..=INDEX_MAX).contains(&record.index) || record.term == 0 {
            return Err(invalid_snapshot(&record));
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
            return Err(invalid_snapshot(&record));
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
        next.snapshot = Some(Arc::new(record));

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
        let mut key = self.db.records.entry_key(self.group);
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
            }

            key.set_index(entry.index);
            let compressed = self.db.records.compress(entry);
            self.has_compressed |= compressed.is_some();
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

        self.appended.push(AppendedRun {
            first_index: first.index,
            byte_ranges,
        });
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
        let are_former = *next.conf_state != *conf_state || next.safeguards.started_node.is_some();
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

        if applied > self.next.applied {
            self.next.safeguards.check_rows_are_usable()?;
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
    fn create_snapshot(&mut self, record: SnapshotRecord) -> Result<()> {
        let term = self.next.term_for_snapshot(record.index)?;
        if term != record.term {
            return Err(invalid_snapshot(&record));
        }
        self.check_new_members(&record.conf_state)?;
        self.next.safeguards.check_rows_are_usable()?;

        if record.index >= self.next.applied {
            // The snapshot proves that the entries up to its index are applied, so record that too.
            self.set_conf_state(&record.conf_state, record.index)?;
        } else {
            self.check_observed_members(record.index, &record.conf_state)?;
        }
        self.next.snapshot = Some(Arc::new(record));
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
    fn delete_tail(&mut self) -> Result<()> {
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
            .records
            .delete_entries(&mut self.changes, self.group, indexes, one_by_one_max)
    }

    /// Adds the state records that differ from `old` to the changes, and deletes the record of a
    /// discarded snapshot. A new group gets its random creation id here, and all state records.
    fn put_state_records(&mut self, old: &GroupState) -> Result<()> {
        let Draft {
            db,
            group,
            next,
            changes,
            ..
        } = self;
        let mut encoder = StateRecordEncoder {
            db,
            group: *group,
            changes,
        };

        let is_new_group = old.creation_id.is_none();
        if is_new_group {
            next.creation_id = Some(CreationId::from_bytes(random_id()?));
        }

        let has_same_start = next.first_index() == old.first_index()
            && next.terms.truncated_term() == old.terms.truncated_term()
            && (Arc::ptr_eq(&next.member_history, &old.member_history)
                || next.member_history.former() == old.member_history.former());
        if is_new_group || !has_same_start {
            encoder.put(&FirstIndex {
                first_index: next.first_index(),
                truncated_index: next.terms.truncated(),
                truncated_term: next.terms.truncated_term(),
                former_members: next.member_history.former().to_vec(),
            })?;
        }

        let last_of = |state: &GroupState| LastIndex {
            last_index: state.terms.last(),
            last_term: state.terms.last_term(),
            commit: state.commit(),
        };
        let last = last_of(next);
        if is_new_group || last != last_of(old) {
            encoder.put(&last)?;
        }

        if is_new_group || next.hard_state != old.hard_state {
            encoder.put(&next.hard_state)?;
        }

        // This record stores the commit index in the form of the first uncommitted index.
        if is_new_group || next.commit() != old.commit() {
            encoder.put(&UncommitIndex {
                uncommit_index: next.commit() + 1,
            })?;
        }

        let has_same_applied = next.applied == old.applied
            && next.conf_state == old.conf_state
            && next.safeguards == old.safeguards;
        if is_new_group || !has_same_applied {
            let conf_state = ConfState::clone(&next.conf_state);
            encoder.put(&AppliedConfState {
                conf_state,
                applied: next.applied,
                creation_id: next.creation_id,
                owner: next.safeguards.owner,
                has_external_data: next.safeguards.has_external_data,
                unimported_snapshot: next.safeguards.unimported_snapshot,
            })?;
        }

        if next.snapshot == old.snapshot {
            return Ok(());
        }
        match &next.snapshot {
            Some(snapshot) => encoder.put(snapshot.as_ref()),
            None => db
                .records
                .delete_record(changes, &keys::meta(*group, SnapshotRecord::META)),
        }
    }
}

/// Refuses further entries of a started node that has not stored the term of its earlier ones, and
/// does not store it with `hard_state` either. Such a loop stores no votes, so it could vote twice.
fn check_term_is_stored(state: &GroupState, hard_state: Option<&HardState>) -> Result<()> {
    let last_term = state.terms.last_term();
    let stores_term = hard_state.is_some_and(|new| new.term >= last_term);
    if stores_term || !state.lacks_term_of_started_node() {
        return Ok(());
    }

    let reason = format!(
        "the log has an entry of term {last_term}, but the stored term is still {}; store each \
         Ready with write_ready, which also stores its term and vote",
        state.hard_state.term
    );
    Err(Error::invalid("entries", reason))
}

/// Refuses an entry that cannot directly follow the entry with index `last` and term `last_term`.
#[inline]
fn check_next_entry(entry: &Entry, last: u64, last_term: u64) -> Result<()> {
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
    Ok(())
}

/// Adds the state records of one group to the changes of a write.
struct StateRecordEncoder<'a> {
    db: &'a Db,
    group: u64,
    changes: &'a mut BatchEncoder,
}

impl StateRecordEncoder<'_> {
    /// Encodes `record`, and puts it under the key that its type has in this group.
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
pub(crate) fn encode_destroy(db: &Db, group: u64) -> Result<Arc<EncodedBatch>> {
    let mut changes = BatchEncoder::default();
    db.records.delete_group(&mut changes, group)?;
    Ok(Arc::new(changes.finish()))
}
