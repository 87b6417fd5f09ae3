//! Replaces corrupt log entries by those of another node of the group. No quorum is needed.
//!
//! Two logs of a raft group that have an entry of the same index and term are identical up to it
//! (Raft's log matching property). The first intact entry after the corruption is therefore the
//! *anchor*: a node whose log has it has the corrupt entries, too. After the last entry, the record
//! of the last index serves as the anchor, because each write that changes the last index or its
//! term changes this record.
//!
//! Invariants:
//! 1. Entries are accepted only from a log with the anchor, read in the same state of that log, or
//!    if both nodes know that they are committed. The second case matters for the tail of a leader
//!    that failed: no other node may have the anchor.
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
//!   [`replace_corrupt_sst_files`], so that an open still refuses the group.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::path::Path;

use crate::config::COLUMN_FAMILIES;
use crate::error::{CorruptionKind, Error, Result};
use crate::files::snapshot::SnapshotDir;
use crate::files::snapshot::reader;
use crate::format::keys::{self, Meta};
use crate::format::record::{self, FirstIndex};
use crate::format::write_batch::BatchEncoder;
use crate::log::group_state::GroupState;
use crate::log::recovery;
use crate::rocks::db::Db;
use crate::rocks::tools::rewrite;
use crate::storage::supply::{EntryId, SuppliedEntries};

/// Consecutive corrupt or missing entries, which another node can supply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CorruptEntries {
    /// The group.
    pub group: u64,
    /// The indexes that no [accepted](Self::accept) entry has replaced yet.
    pub indexes: Range<u64>,
    /// The first intact entry after them, or the last entry of the log if there is none.
    pub anchor: EntryId,
    /// The commit index of this log.
    pub commit: u64,
    /// The term before the first index.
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
    /// Describes corrupt entries by the rest of the log: its last index, its commit index, and the
    /// terms of its intact entries and of the last index. A simulator needs this;
    /// [`Editor::corrupt_entries`] returns those of a store.
    ///
    /// [`Editor::corrupt_entries`]: super::Editor::corrupt_entries
    pub fn new(
        group: u64,
        indexes: Range<u64>,
        last_index: u64,
        commit: u64,
        term: impl Fn(u64) -> u64,
    ) -> Self {
        let index = indexes.end.min(last_index);
        CorruptEntries {
            group,
            anchor: EntryId {
                index,
                term: term(index),
            },
            commit,
            previous_term: term(indexes.start - 1),
            indexes,
        }
    }

    /// Checks entries that begin at the first corrupt index, and removes their indexes from
    /// [`indexes`](Self::indexes).
    ///
    /// # Errors
    /// [`HealError`]: nothing was accepted.
    pub fn accept(&mut self, supplied: &SuppliedEntries) -> std::result::Result<(), HealError> {
        let (start, first) = (self.indexes.start, supplied.first);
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
        let next = start + count;
        let are_committed = next - 1 <= self.commit.min(supplied.commit);
        if supplied.anchor != self.anchor && !are_committed {
            return Err(HealError::Anchor {
                expected: self.anchor,
                found: supplied.anchor,
            });
        }
        let mut previous = self.previous_term;
        for (index, bytes) in (start..).zip(&supplied.records) {
            let term = term_of(self.group, index, bytes)?;
            // The last entry of the log can be the anchor itself.
            let is_anchor = index == self.anchor.index;
            let lowest = if is_anchor {
                self.anchor.term
            } else {
                previous.max(1)
            };
            let expected = (lowest, self.anchor.term);
            if !(expected.0..=expected.1).contains(&term) {
                return Err(HealError::Term {
                    index,
                    term,
                    expected,
                });
            }
            previous = term;
        }
        self.previous_term = previous;
        self.indexes.start = next;
        Ok(())
    }
}

fn term_of(group: u64, index: u64, bytes: &[u8]) -> std::result::Result<u64, HealError> {
    let entry = record::view_entry(group, index, bytes);
    entry
        .map(|entry| entry.term)
        .map_err(|corruption| HealError::Corrupt { index, corruption })
}

/// Returns the corrupt entries of a group in ascending order, none if the group is sound.
///
/// # Errors
/// [`Reason::Corruption`]: something else is corrupt.
pub(super) fn corrupt_entries(
    db: &Db,
    snapshots: &SnapshotDir,
    group: u64,
) -> Result<Vec<CorruptEntries>> {
    let (state, corrupt) = scan(db, group)?;
    check_snapshot(snapshots, group, &state)?;
    Ok(corrupt)
}

fn check_snapshot(snapshots: &SnapshotDir, group: u64, state: &GroupState) -> Result<()> {
    let mut record = state.snapshot.iter();
    record.try_for_each(|record| reader::verify(snapshots, group, record, true))
}

/// Returns the state of a group and its corrupt entries. The state has plausible terms in place of
/// the unreadable ones.
fn scan(db: &Db, group: u64) -> Result<(GroupState, Vec<CorruptEntries>)> {
    let snapshot = recovery::snapshot_record(db, group)?;
    let snapshot = snapshot.map(|record| (record.index, record.term));
    let mut corrupt: Vec<Range<u64>> = Vec::new();
    let state = recovery::load_despite_corruption(db, group, |index, found| {
        match found {
            Err(e) if e.is_corruption() => {}
            found => return found.map(Some),
        }
        match corrupt.last_mut().filter(|range| range.end == index) {
            Some(range) => range.end += 1,
            None => corrupt.push(index..index + 1),
        }
        let known = snapshot.filter(|(at, _)| *at == index);
        Ok(known.map(|(_, term)| term))
    })?;
    let term = |index| state.terms.term(index).unwrap_or(0);
    let corrupt = corrupt.into_iter().map(|indexes| {
        CorruptEntries::new(group, indexes, state.last_index(), state.commit(), term)
    });
    let corrupt = corrupt.collect();
    Ok((state, corrupt))
}

/// Reads the intact entries at the start of `indexes` for another node.
pub(super) fn supply(
    db: &Db,
    group: u64,
    indexes: Range<u64>,
    anchor: u64,
    bytes_max: u64,
) -> Result<SuppliedEntries> {
    let (first, last, commit) = recovery::bounds(db, group)?;
    let intact = |index: u64| {
        if !(first.first_index..=last.last_index).contains(&index) {
            return None;
        }
        let bytes = db.records.entry(group, index).ok()??;
        Some((term_of(group, index, &bytes).ok()?, bytes))
    };
    let (mut records, mut bytes) = (Vec::new(), 0);
    for (_, record) in indexes.clone().map_while(intact) {
        bytes += record.len() as u64;
        if bytes > bytes_max && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    let term = if anchor == last.last_index {
        last.last_term
    } else {
        intact(anchor).map_or(0, |(term, _)| term)
    };
    Ok(SuppliedEntries {
        first: indexes.start,
        records,
        anchor: EntryId {
            index: anchor,
            term,
        },
        commit,
    })
}

/// Writes the supplied entries after checking them again; the caller has locked the store.
pub(super) fn heal(
    db: &Db,
    snapshots: &SnapshotDir,
    group: u64,
    supplied: &[SuppliedEntries],
) -> std::result::Result<(), HealError> {
    if supplied.is_empty() {
        return Err(HealError::Empty);
    }
    let mut corrupt = corrupt_entries(db, snapshots, group)?;
    let (mut terms, mut changes) = (BTreeMap::new(), BatchEncoder::default());
    for entries in supplied {
        let index = entries.first;
        let place = corrupt.iter_mut().find(|of| of.indexes.contains(&index));
        place
            .ok_or(HealError::NotCorrupt { index })?
            .accept(entries)?;
        for (index, bytes) in (index..).zip(&entries.records) {
            terms.insert(index, term_of(group, index, bytes)?);
            db.records
                .put(&mut changes, &keys::entry(group, index), bytes)?;
        }
    }
    if let Some(rest) = corrupt.iter().find(|rest| !rest.indexes.is_empty()) {
        let index = rest.indexes.start;
        return Err(HealError::Missing { index });
    }
    recovery::load_despite_corruption(db, group, |index, found| {
        let supplied = terms.get(&index);
        supplied.map_or(found, |term| Ok(*term)).map(Some)
    })?;
    db.write(&[changes.finish()])?;
    Ok(db.wal.sync()?)
}

/// Deletes corrupt data that the state machine does not need. Returns whether there was any.
pub(super) fn discard_unneeded(
    db: &Db,
    snapshots: &SnapshotDir,
    group: u64,
    is_machine_in_store: bool,
) -> Result<bool> {
    let (state, corrupt) = scan(db, group)?;
    // After its installation, a snapshot may not have been restored yet; then its index is applied.
    let needs_snapshot = !is_machine_in_store || state.snapshot_index() == state.applied;
    let is_snapshot_corrupt = match check_snapshot(snapshots, group, &state) {
        Err(e) if needs_snapshot || !e.is_corruption() => return Err(e),
        checked => checked.is_err(),
    };
    let mut changes = BatchEncoder::default();
    if is_snapshot_corrupt {
        db.records
            .delete(&mut changes, &keys::meta(group, Meta::Snapshot))?;
    }
    if let Some(last) = corrupt.last() {
        let unneeded = if is_machine_in_store {
            state.applied
        } else {
            state.snapshot_index()
        };
        // The log needs the term before its first entry, so it starts after the anchor.
        let EntryId { index, term } = last.anchor;
        if index > unneeded {
            let key = keys::display(&keys::entry(group, last.indexes.start));
            let expected = format!("entries that are needed after index {unneeded}");
            let kind = CorruptionKind::Entry;
            return Err(Error::corruption(kind, key, expected, "corrupt ones"));
        }
        db.records
            .delete_entries(&mut changes, group, 0..index + 1, 0)?;
        let first = FirstIndex {
            first_index: index + 1,
            truncated_index: index,
            truncated_term: term,
        };
        let value = record::encode_meta(group, &first);
        db.records
            .put(&mut changes, &keys::meta(group, Meta::FirstIndex), &value)?;
    }
    if is_snapshot_corrupt || !corrupt.is_empty() {
        db.write(&[changes.finish()])?;
        db.wal.sync()?;
        return Ok(true);
    }
    Ok(false)
}

/// Writes the records of all groups to new SST files if an SST file is corrupt. Returns whether one
/// was.
pub(super) fn replace_corrupt_sst_files(dir: &Path, db: Db) -> Result<bool> {
    let mut old = Vec::new();
    for family in COLUMN_FAMILIES {
        match db.health.scrub_family(family) {
            Err(e) if e.is_corruption() => old.push(rewrite::tables(&db, family)?),
            sound => sound?,
        }
    }
    if old.is_empty() {
        return Ok(false);
    }
    db.write_states_again()?;
    let mut copies = Copies::new(&db);
    copies.add(keys::FORMAT)?;
    for group in db.records.groups_with_any_record()? {
        for meta in Meta::ALL {
            copies.add(&keys::meta(group, meta))?;
        }
        let metadata = keys::metadata_range(group, b"");
        db.records.scan_metadata(&metadata, |key, _| {
            copies.add(key).map(ControlFlow::Continue)
        })?;
        // Fails unless every entry can be read.
        let state = recovery::load_despite_corruption(&db, group, |_, found| found.map(Some))?;
        for index in state.first_index()..=state.last_index() {
            copies.add(&keys::entry(group, index))?;
        }
    }
    copies.write()?;
    db.wal.sync()?;
    rewrite::delete_ssts(dir, db, &old)?;
    Ok(true)
}

/// Writes records again, unchanged.
struct Copies<'a> {
    db: &'a Db,
    changes: BatchEncoder,
    bytes: usize,
}

impl<'a> Copies<'a> {
    /// Size of a write.
    const BYTES: usize = 1 << 20;

    fn new(db: &'a Db) -> Self {
        Copies {
            db,
            changes: BatchEncoder::default(),
            bytes: 0,
        }
    }

    fn add(&mut self, key: &[u8]) -> Result<()> {
        if let Some(value) = self.db.records.get(key)? {
            self.db.records.put(&mut self.changes, key, &value)?;
            self.bytes += value.len();
        }
        if self.bytes >= Self::BYTES {
            self.write()?;
        }
        Ok(())
    }

    fn write(&mut self) -> Result<()> {
        self.bytes = 0;
        let changes = std::mem::take(&mut self.changes);
        self.db.write(&[changes.finish()])
    }
}
