//! Replaces corrupt log entries by those of another node of the group. No quorum is needed.
//!
//! Two logs of a raft group that have an entry of the same index and term are identical up to it
//! (Raft's log matching property). The first intact entry after the corruption is therefore the
//! *anchor*: a node whose log contains the anchor has the right versions of the corrupt entries.
//! If the last entry is corrupt, the record of the last index provides the anchor, because each
//! write that changes the last index or its term changes this record.
//!
//! [`corrupt_entries`] finds the corrupt ranges and their anchors, an `EntrySupplier` reads the
//! entries on the other node, and [`heal`] checks and writes them.
//!
//! Invariants:
//! 1. Entries are accepted only if the other log contained the anchor at the moment when they were
//!    read, or if both nodes know that they are committed. The second case matters for the end of a
//!    failed leader's log, whose anchor may never have reached another node.
//! 2. Only corrupt entries are replaced, all of a group in one synced write, and only if the
//!    records of the group then pass the checks of an open.
//! 3. All other corruption is refused. A lost end of the log looks like a shorter sound log, so
//!    nothing shows which entries and votes are missing.
//!
//! Limits:
//! - Indexes and terms identify entries only within a cluster. The caller ensures that the other
//!   node belongs to the same one.
//! - The proof assumes that no node has voted twice in a term.
//!   `raft-rocks-ctl repair --accept-loss` can violate this.
//! - A record is intact only if all newer SST files that can contain its key are readable. RocksDB
//!   ensures this: a read fails if it cannot read one of them.
//! - Entries in a corrupt SST file can be replaced like others. The SST file stays corrupt until
//!   [`replace_corrupt_sst_files`], and until then an open still refuses the group.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::config::{COLUMN_FAMILIES, has_segments};
use crate::db::Db;
use crate::error::{Error, Result};
use crate::format::keys::{self, Meta};
use crate::format::record;
use crate::format::write_batch::BatchEncoder;
use crate::log::group_state::GroupState;
use crate::log::recovery;
use crate::log::term_index::lowest_term_after;
use crate::snapshots::SnapshotDir;
use crate::snapshots::reader;
use crate::storage::supply::{EntryId, SuppliedEntries};
use crate::tools::rewrite;

/// Consecutive corrupt or missing entries, which another node can supply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorruptEntries {
    /// The group.
    pub group: u64,
    /// The indexes that no [accepted](Self::accept) entry has replaced yet.
    pub indexes: Range<u64>,
    /// The first intact entry after the corrupt ones, or the last entry of the log if there is
    /// none. Any log with this index and term has the same entries up to this index.
    pub anchor: EntryId,
    /// The commit index of this log.
    pub commit: u64,
    /// The term of the entry before `indexes`. No supplied entry may have a lower term.
    previous_term: u64,
}

/// Why supplied entries were refused. Nothing was written unless the source of a
/// [`Store`](Self::Store) says otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HealError {
    /// There are no entries.
    #[error("no entries were supplied")]
    Empty,
    /// An entry would replace an intact one, or lies outside of the log.
    #[error("entry {index} was supplied, but is not corrupt")]
    NotCorrupt {
        /// The index.
        index: u64,
    },
    /// A corrupt entry was skipped or not supplied.
    #[error("corrupt entry {index} was not supplied")]
    Missing {
        /// The index.
        index: u64,
    },
    /// The entries belong to a log that may differ from this one.
    #[error(
        "the entries may differ from the corrupt ones: expected a log with term {} at index {}, found \
         term {} at index {}", expected.term, expected.index, found.term, found.index
    )]
    Anchor {
        /// An entry of this log.
        expected: EntryId,
        /// The entry in the log of the other node.
        found: EntryId,
    },
    /// The term of an entry contradicts its neighbours.
    #[error("entry {index} has term {term}; expected {} to {}", expected.0, expected.1)]
    Term {
        /// The index.
        index: u64,
        /// The term.
        term: u64,
        /// The lowest and the highest possible term.
        expected: (u64, u64),
    },
    /// A supplied entry is corrupt itself.
    #[error("supplied entry {index} is corrupt: expected {}, found {}", corruption.expected, corruption.found)]
    Corrupt {
        /// The index.
        index: u64,
        /// The mismatch.
        corruption: record::Corruption,
    },
    /// The store has other corruption, or failed.
    #[error(transparent)]
    Store(#[from] Error),
}

impl fmt::Display for CorruptEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.indexes.end - self.indexes.start {
            1 => write!(f, "entry {}", self.indexes.start),
            _ => write!(
                f,
                "entries {} to {}",
                self.indexes.start,
                self.indexes.end - 1
            ),
        }
    }
}

impl CorruptEntries {
    /// Describes the corrupt entries `indexes` of the log in `state`, and chooses their anchor.
    fn new(group: u64, indexes: Range<u64>, state: &GroupState) -> Self {
        let term = |index| state.terms.term(index).unwrap_or(0);

        // The anchor is the entry after the corrupt ones, unless they reach the end of the log.
        let index = indexes.end.min(state.last_index());
        CorruptEntries {
            group,
            anchor: EntryId {
                index,
                term: term(index),
            },
            commit: state.commit(),
            previous_term: term(indexes.start - 1),
            indexes,
        }
    }

    /// Checks that `supplied` has the right replacements for a prefix of these corrupt entries, and
    /// removes that prefix from [`indexes`](Self::indexes). Writes nothing to the store.
    ///
    /// # Errors
    /// [`HealError`]: nothing was accepted.
    pub fn accept(&mut self, supplied: &SuppliedEntries) -> std::result::Result<(), HealError> {
        self.check_indexes(supplied)?;
        let end = supplied.first + supplied.records.len() as u64;

        // Either condition proves that both logs have the same entries here (invariant 1).
        let has_same_anchor = supplied.anchor == self.anchor;
        let are_committed = end - 1 <= self.commit.min(supplied.commit);
        if !has_same_anchor && !are_committed {
            return Err(HealError::Anchor {
                expected: self.anchor,
                found: supplied.anchor,
            });
        }

        self.previous_term = self.check_terms(supplied)?;
        self.indexes.start = end;
        Ok(())
    }

    /// Checks that the supplied entries are a non-empty prefix of the corrupt ones.
    fn check_indexes(&self, supplied: &SuppliedEntries) -> std::result::Result<(), HealError> {
        let start = self.indexes.start;
        let first = supplied.first;
        let count = supplied.records.len() as u64;

        if count == 0 {
            return Err(HealError::Empty);
        }
        if !self.indexes.contains(&first) {
            return Err(HealError::NotCorrupt { index: first });
        }
        if first != start {
            return Err(HealError::Missing { index: start });
        }
        if count > self.indexes.end - start {
            let index = self.indexes.end;
            return Err(HealError::NotCorrupt { index });
        }
        Ok(())
    }

    /// Checks that the supplied entries are intact, and that their terms neither decrease nor
    /// exceed the anchor's. Returns the term of the last entry.
    fn check_terms(&self, supplied: &SuppliedEntries) -> std::result::Result<u64, HealError> {
        let term_max = self.anchor.term;
        let mut previous_term = self.previous_term;

        for (index, bytes) in (supplied.first..).zip(&supplied.records) {
            // A corrupt last entry of the log is its own anchor, so its exact term is known.
            let term_min = if index == self.anchor.index {
                self.anchor.term
            } else {
                lowest_term_after(previous_term)
            };

            let term = term_of(self.group, index, bytes)?;
            if !(term_min..=term_max).contains(&term) {
                return Err(HealError::Term {
                    index,
                    term,
                    expected: (term_min, term_max),
                });
            }
            previous_term = term;
        }
        Ok(previous_term)
    }
}

/// Verifies the record of an entry, and returns its term.
fn term_of(group: u64, index: u64, bytes: &[u8]) -> std::result::Result<u64, HealError> {
    match record::view_entry(group, index, bytes) {
        Ok(entry) => Ok(entry.term),
        Err(corruption) => Err(HealError::Corrupt { index, corruption }),
    }
}

/// Returns the ranges of corrupt or missing entries of a group in ascending order. Also verifies
/// the snapshot file, because a group with other corruption cannot be healed (invariant 3).
///
/// # Errors
/// `Reason::Corruption`: something else is corrupt.
pub(super) fn corrupt_entries(
    db: &Db,
    snapshots: &SnapshotDir,
    group: u64,
) -> Result<Vec<CorruptEntries>> {
    let (state, corrupt_ranges) = scan(db, group)?;
    if let Some(snapshot) = &state.snapshot
        && let Some(record) = snapshot.record_in_memory()
    {
        let verifies_all_data = true;
        reader::verify(snapshots, group, &record, verifies_all_data)?;
    }
    Ok(corrupt_ranges)
}

/// Reads the whole log of a group, and returns its state and its corrupt entries. In that state,
/// the term of an unreadable entry may be only a guess.
fn scan(db: &Db, group: u64) -> Result<(GroupState, Vec<CorruptEntries>)> {
    let snapshot = recovery::snapshot_record(db, group)?;

    let mut corrupt_indexes: Vec<Range<u64>> = Vec::new();

    // The callback gets the term or the read error of each entry. It collects the corrupt indexes,
    // and returns the term if that is known.
    let state = recovery::load_despite_corruption(db, group, |index, stored_term| {
        match stored_term {
            Ok(term) => return Ok(Some(term)),
            Err(e) if e.is_corruption() => {}
            Err(e) => return Err(e),
        }

        match corrupt_indexes.last_mut() {
            Some(range) if range.end == index => range.end += 1,
            _ => corrupt_indexes.push(index..index + 1),
        }

        // The term of a corrupt entry is still known if the snapshot has the same index.
        match &snapshot {
            Some(snapshot) if snapshot.index == index => Ok(Some(snapshot.term)),
            _ => Ok(None),
        }
    })?;

    let corrupt_ranges = corrupt_indexes
        .into_iter()
        .map(|indexes| CorruptEntries::new(group, indexes, &state))
        .collect();
    Ok((state, corrupt_ranges))
}

/// Replaces all corrupt entries of a group by the `supplied` ones, in one synced write. Writes
/// nothing unless these are valid and cover each corrupt entry. The caller has locked the store.
pub(super) fn heal(
    db: &Db,
    snapshots: &SnapshotDir,
    group: u64,
    supplied: &[SuppliedEntries],
) -> std::result::Result<(), HealError> {
    if supplied.is_empty() {
        return Err(HealError::Empty);
    }

    let mut corrupt_ranges = corrupt_entries(db, snapshots, group)?;
    let mut supplied_terms = BTreeMap::new();
    let mut changes = BatchEncoder::default();
    for entries in supplied {
        let index = entries.first;
        let Some(range) = corrupt_ranges
            .iter_mut()
            .find(|range| range.indexes.contains(&index))
        else {
            return Err(HealError::NotCorrupt { index });
        };
        range.accept(entries)?;

        for (index, bytes) in (index..).zip(&entries.records) {
            supplied_terms.insert(index, term_of(group, index, bytes)?);
            db.records()
                .put_by_key(&mut changes, &keys::entry(group, index), bytes)?;
        }
    }

    // `accept` has removed the supplied indexes from the ranges, so any remaining index is missing.
    if let Some(range) = corrupt_ranges
        .iter()
        .find(|range| !range.indexes.is_empty())
    {
        let index = range.indexes.start;
        return Err(HealError::Missing { index });
    }

    // Before writing, run the checks of an open as if the entries were replaced (invariant 2).
    recovery::load_despite_corruption(db, group, |index, stored_term| {
        match supplied_terms.get(&index) {
            Some(term) => Ok(Some(*term)),
            None => stored_term.map(Some),
        }
    })?;

    db.write(&[changes.finish()])?;
    Ok(db.sync()?)
}

/// The result of an open's checks of the footers and meta blocks in the SST files of the entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryFiles {
    Accepted,
    /// The files must be replaced even if a scrub succeeds, since RocksDB verifies fewer blocks.
    Refused,
}

/// Replaces all SST files of each column family that has a corrupt file, and closes the store.
/// Returns whether any file was corrupt.
pub(super) fn replace_corrupt_sst_files(
    dir: &Path,
    db: Db,
    entry_files: EntryFiles,
) -> Result<bool> {
    let mut old_ssts = Vec::new();
    for &family in COLUMN_FAMILIES {
        // The open has already found corruption among the files of the entries, which a scrub may
        // miss.
        if entry_files == EntryFiles::Refused && has_segments(family) {
            old_ssts.push(rewrite::current_ssts(&db, family)?);
            continue;
        }

        match db.health().scrub_family(family) {
            Err(e) if e.is_corruption() => old_ssts.push(rewrite::current_ssts(&db, family)?),
            result => result?,
        }
    }
    if old_ssts.is_empty() {
        return Ok(false);
    }

    write_all_records_again(&db)?;
    rewrite::delete_ssts(dir, db, &old_ssts)?;
    Ok(true)
}

/// Writes the records of all groups again and syncs them, so that no older SST file is needed.
fn write_all_records_again(db: &Db) -> Result<()> {
    // The column family of the states is rewritten from its copy in memory.
    db.write_states_again()?;

    let mut copier = RecordCopier::new(db);
    copier.add(keys::FORMAT)?;
    for group in db.records().groups_with_any_record()? {
        for meta in Meta::ALL {
            copier.add(&keys::meta(group, meta))?;
        }

        let all_metadata = keys::metadata_range(group, b"");
        db.records().scan_metadata(&all_metadata, |key, _| {
            copier.add(key).map(ControlFlow::Continue)
        })?;

        // This call fails unless every entry is readable, so the copy cannot omit an entry.
        let state = recovery::load_despite_corruption(db, group, recovery::require_intact)?;
        for index in state.first_index()..=state.last_index() {
            copier.add(&keys::entry(group, index))?;
        }
    }

    copier.write()?;
    db.sync()
}

/// Writes records again under the same keys and with the same values, in batches.
struct RecordCopier<'a> {
    db: &'a Db,
    changes: BatchEncoder,
    /// The total length of the values in `changes`.
    bytes: usize,
}

impl<'a> RecordCopier<'a> {
    /// A batch is written once its values have this many bytes.
    const BATCH_BYTES: usize = 1 << 20;

    fn new(db: &'a Db) -> Self {
        RecordCopier {
            db,
            changes: BatchEncoder::default(),
            bytes: 0,
        }
    }

    /// Adds the record of `key` to the batch if the record exists. Writes the batch if it is full.
    fn add(&mut self, key: &[u8]) -> Result<()> {
        if let Some(value) = self.db.records().get_by_key(key)? {
            self.db
                .records()
                .put_by_key(&mut self.changes, key, &value)?;
            self.bytes += value.len();
        }

        if self.bytes >= Self::BATCH_BYTES {
            self.write()?;
        }
        Ok(())
    }

    /// Writes the batch without a sync, and begins a new one.
    fn write(&mut self) -> Result<()> {
        self.bytes = 0;
        let changes = std::mem::take(&mut self.changes);
        self.db.write(&[changes.finish()])
    }
}
