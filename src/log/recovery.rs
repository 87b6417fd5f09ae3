//! Loads a group and verifies its records.
//!
//! A node that lost entries or a vote must not take part in elections. Each record is therefore
//! checked against its checksum and its key, and all of them against the invariants of
//! [`GroupState`]. A violation is an [`Reason::Corruption`] that names the key.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Instant;

use raft::eraftpb::EntryType;

use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::snapshot::SnapshotDir;
use crate::files::snapshot::reader;
use crate::format::keys::{self, Meta};
use crate::format::record::{
    self, AppliedConfState, FirstIndex, HardState, LastIndex, MetaRecord, SnapshotFile,
    SnapshotRecord, UncommitIndex,
};
use crate::log::group_state::GroupState;
use crate::log::metadata;
use crate::log::term_index::TermIndex;
use crate::rocks::db::Db;

/// The fewest decoded entries for which a load is logged as information. A store can have thousands
/// of short logs.
const LONG_SCAN_ENTRIES: u64 = 10_000;

/// How much of a group is verified; see [`VerifyOnOpen`](crate::VerifyOnOpen).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    Full,
    /// The SST files of the entries have matched their checksums.
    AfterChecksums,
    Quick,
}

/// The terms of a log, and the indexes of the configuration changes among the entries that were
/// read.
struct Scanned {
    terms: TermIndex,
    changes: Vec<u64>,
}

/// Loads the state of a group, which is empty if the group has no records.
///
/// # Errors
/// [`Reason::Corruption`] for the first violation. Nothing was written.
pub(crate) fn load(db: &Db, dir: &SnapshotDir, group: u64, depth: Depth) -> Result<GroupState> {
    let start = Instant::now();
    let mut decoded = 0;
    let state = load_with(db, group, |before, last, applied| {
        let applied = applied.min(last.last_index);
        let skips_applied = match depth {
            Depth::Full => false,
            Depth::AfterChecksums => db.has_extents(group, before.last() + 1..applied + 1),
            Depth::Quick => true,
        };

        let known = if skips_applied {
            bisect_terms(db, group, before, applied)?
        } else {
            // Unlike the scan, this caches the first block, which short logs of many groups share.
            read_entry(db, group, before.last() + 1)?;
            before
        };
        decoded = last.last_index - known.last();
        scan_log(db, group, known, last, |_, found| found.map(Some))
    })?;

    if let Some(record) = &state.snapshot {
        // A state machine that has applied no later entry is restored from the snapshot.
        let is_needed = record.index == state.applied;
        reader::verify(dir, group, record, depth != Depth::Quick || is_needed)?;
    }

    let level = if decoded < LONG_SCAN_ENTRIES {
        log::Level::Debug
    } else {
        log::Level::Info
    };
    log::log!(
        level,
        "group {group} verified its states, its snapshot and {decoded} entries in {:.1?}",
        start.elapsed()
    );
    Ok(state)
}

/// Loads a group like [`load`], but without its snapshot file, and lets `term_of` decide about
/// corrupt and missing entries. It gets each index of the log with the term or the corruption found
/// there, and returns the term to use, or `None` if the term is unknown. An entry in a corrupt SST
/// file is intact if a newer SST file contains it.
///
/// # Errors
/// As [`load`]; the errors of `term_of`.
#[cfg(feature = "tools")]
pub(crate) fn load_despite_corruption(
    db: &Db,
    group: u64,
    mut term_of: impl FnMut(u64, Result<u64>) -> Result<Option<u64>>,
) -> Result<GroupState> {
    load_with(db, group, |before, last, _| {
        scan_log(db, group, before, last, |index, found| {
            let found = match found {
                Err(e) if is_unreadable(&e) => read_term(db, group, index),
                found => found,
            };
            term_of(index, found)
        })
    })
}

/// `read_terms` gets the terms of the empty log before the first entry, the last index and the
/// applied index.
fn load_with(
    db: &Db,
    group: u64,
    read_terms: impl FnOnce(TermIndex, &LastIndex, u64) -> Result<Scanned>,
) -> Result<GroupState> {
    let Some(first) = read::<FirstIndex>(db, group)? else {
        check_absent(db, group)?;
        return Ok(GroupState::fresh());
    };
    let last: LastIndex = read_required(db, group)?;
    check_bounds(group, &first, &last)?;
    let mut hard_state: HardState = read_required(db, group)?;
    let applied: AppliedConfState = read_required(db, group)?;
    let uncommit: UncommitIndex = read_required(db, group)?;
    hard_state.commit = hard_state.commit.max(last.commit);
    if Some(uncommit.uncommit_index) != hard_state.commit.checked_add(1) {
        return Err(corrupt(
            group,
            Meta::UncommitIndex,
            hard_state.commit.saturating_add(1).to_string(),
            uncommit.uncommit_index.to_string(),
        ));
    }
    let before = TermIndex::new(first.truncated_index, first.truncated_term);
    let Scanned { terms, mut changes } = read_terms(before, &last, applied.applied)?;
    changes.retain(|index| *index > applied.applied);
    let state = GroupState {
        creation_id: Some(applied.creation_id.unwrap_or_default()),
        terms,
        unapplied_changes: changes,
        hard_state,
        conf_state: Arc::new(applied.conf_state),
        applied: applied.applied,
        snapshot: read::<SnapshotRecord>(db, group)?.map(Arc::new),
    };
    metadata::scan(db, group, b"", |_, _| {})?;
    state.check().map_err(|(expected, found)| {
        Error::corruption(
            CorruptionKind::Group,
            format!("group {group}"),
            expected,
            found,
        )
    })?;
    Ok(state)
}

/// Returns whether a stored group has a term, a log or a configuration. Reads no entries.
pub(crate) fn has_raft_state(db: &Db, group: u64) -> Result<bool> {
    Ok(
        read_required::<HardState>(db, group)? != HardState::default()
            || read_required::<LastIndex>(db, group)?.last_index > 0
            || read_required::<AppliedConfState>(db, group)?.conf_state
                != record::ConfState::default(),
    )
}

/// Returns the indexes of a group's log on disk, unless its bounds are missing or unreadable.
pub(crate) fn stored_range(db: &Db, group: u64) -> Option<Range<u64>> {
    let first: FirstIndex = read(db, group).ok()??;
    let last: LastIndex = read(db, group).ok()??;
    Some(first.first_index..last.last_index.checked_add(1)?)
}

fn corrupt(group: u64, meta: Meta, expected: impl Into<String>, found: impl Into<String>) -> Error {
    Error::corruption(
        CorruptionKind::StateRecord,
        keys::display(&keys::meta(group, meta)),
        expected,
        found,
    )
}

fn read<R: MetaRecord>(db: &Db, group: u64) -> Result<Option<R>> {
    let Some(bytes) = db.records.meta(group, R::META)? else {
        return Ok(None);
    };
    let decoded = record::decode_meta(group, &bytes);
    decoded.map(Some).map_err(|corruption| {
        corruption
            .at(
                CorruptionKind::StateRecord,
                keys::display(&keys::meta(group, R::META)),
            )
            .located(group, None)
    })
}

fn read_required<R: MetaRecord>(db: &Db, group: u64) -> Result<R> {
    read(db, group)?.ok_or_else(|| corrupt(group, R::META, "a record", "none"))
}

/// Returns the record of a group's snapshot.
#[cfg(feature = "tools")]
pub(crate) fn snapshot_record(db: &Db, group: u64) -> Result<Option<SnapshotRecord>> {
    read(db, group)
}

/// Returns the bounds of a group's log and its commit index.
#[cfg(feature = "tools")]
pub(crate) fn bounds(db: &Db, group: u64) -> Result<(FirstIndex, LastIndex, u64)> {
    let (first, last) = (read_required(db, group)?, read_required(db, group)?);
    check_bounds(group, &first, &last)?;
    let hard_state: HardState = read_required(db, group)?;
    let commit = hard_state.commit.max(last.commit);
    Ok((first, last, commit))
}

/// Returns the file that a group's snapshot record names.
pub(crate) fn snapshot_file(db: &Db, group: u64) -> Result<Option<SnapshotFile>> {
    Ok(read::<SnapshotRecord>(db, group)?.and_then(|record| record.file))
}

/// Checks that a group without a first index has no other records.
pub(crate) fn check_absent(db: &Db, group: u64) -> Result<()> {
    let missing = |key: &[u8]| {
        let found = format!("none, but a record at {}", keys::display(key));
        corrupt(group, Meta::FirstIndex, "a record", found)
    };
    for meta in Meta::STATES {
        if db.records.meta(group, meta)?.is_some() {
            return Err(missing(&keys::meta(group, meta)));
        }
    }
    let (all, records) = (keys::group_range(group), &db.records);
    records.scan_records(&all.start, Some(&all.end), 0, |key, _| Err(missing(key)))?;
    records.scan_stored_entries(group, 0..u64::MAX, |index, _| {
        Err(missing(&keys::entry(group, index)))
    })
}

fn check_bounds(group: u64, first: &FirstIndex, last: &LastIndex) -> Result<()> {
    if first.truncated_index.checked_add(1) != Some(first.first_index) {
        let expected = first.truncated_index.saturating_add(1).to_string();
        return Err(corrupt(
            group,
            Meta::FirstIndex,
            expected,
            first.first_index.to_string(),
        ));
    }
    let empty = last.last_index == first.truncated_index;
    if last.last_index < first.truncated_index || last.last_index == u64::MAX {
        let expected = format!("at least {}", first.truncated_index);
        return Err(corrupt(
            group,
            Meta::LastIndex,
            expected,
            last.last_index.to_string(),
        ));
    }
    if empty && last.last_term != first.truncated_term {
        let expected = format!("term {} of an empty log", first.truncated_term);
        return Err(corrupt(
            group,
            Meta::LastIndex,
            expected,
            format!("term {}", last.last_term),
        ));
    }
    Ok(())
}

/// Reads all entries after the `known` ones, and checks that their indexes are contiguous, their
/// terms never decrease, and the last index ends the log. `term_of` is that of
/// [`load_despite_corruption`].
fn scan_log(
    db: &Db,
    group: u64,
    known: TermIndex,
    last: &LastIndex,
    term_of: impl FnMut(u64, Result<u64>) -> Result<Option<u64>>,
) -> Result<Scanned> {
    let mut log = LogScan {
        group,
        last,
        terms: known,
        changes: Vec::new(),
        term_of,
    };
    loop {
        let rest = log.terms.last() + 1..u64::MAX;
        match db
            .records
            .scan_stored_entries(group, rest, |index, value| log.visit(index, value))
        {
            Err(e) if is_unreadable(&e) && log.terms.last() < last.last_index => {
                log.push(Err(e))?;
            }
            scanned => break scanned?,
        }
    }
    while log.terms.last() < last.last_index {
        let missing = missing_entry(group, log.terms.last() + 1, "the end of the log");
        log.push(Err(missing))?;
    }
    check_last_term(group, last, log.terms.last_term())?;
    let LogScan { terms, changes, .. } = log;
    Ok(Scanned { terms, changes })
}

/// The entries that a scan has read.
struct LogScan<'a, F> {
    group: u64,
    last: &'a LastIndex,
    terms: TermIndex,
    changes: Vec<u64>,
    term_of: F,
}

impl<F: FnMut(u64, Result<u64>) -> Result<Option<u64>>> LogScan<'_, F> {
    fn visit(&mut self, index: u64, value: &[u8]) -> Result<ControlFlow<()>> {
        while self.terms.last() < self.last.last_index {
            let expected = self.terms.last() + 1;
            if index == expected {
                let entry = verify_entry(self.group, expected, value);
                if entry
                    .as_ref()
                    .is_ok_and(|entry| entry.entry_type != EntryType::EntryNormal)
                {
                    self.changes.push(expected);
                }
                self.push(entry.map(|entry| entry.term))?;
                return Ok(ControlFlow::Continue(()));
            }
            let found = keys::display(&keys::entry(self.group, index));
            self.push(Err(missing_entry(self.group, expected, &found)))?;
        }
        Err(past_the_end(&keys::entry(self.group, index), self.last).located(self.group, index))
    }

    /// Adds the term of the next entry, or the corruption found there.
    fn push(&mut self, found: Result<u64>) -> Result<()> {
        let (index, previous) = (self.terms.last() + 1, self.terms.last_term());
        let found = found.map_err(|e| e.located(self.group, index));
        let term = match (self.term_of)(index, found)? {
            Some(term) => term,
            None if index == self.last.last_index => self.last.last_term,
            // Any possible term will do.
            None => previous.max(1),
        };
        check_term(self.group, index, term, previous)?;
        self.terms.push(term);
        Ok(())
    }
}

/// Returns whether RocksDB cannot read an SST file.
fn is_unreadable(error: &Error) -> bool {
    let kind = CorruptionKind::Database;
    matches!(error, Error(Reason::Corruption { kind: found, .. }) if *found == kind)
}

fn read_entry(db: &Db, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
    let read = db.records.entry(group, index);
    read.map_err(|e| e.located(group, index))
}

/// Reads the term of one entry.
fn read_term(db: &Db, group: u64, index: u64) -> Result<u64> {
    match read_entry(db, group, index)? {
        Some(bytes) => Ok(verify_entry(group, index, &bytes)?.term),
        None => Err(missing_entry(group, index, "none")),
    }
}

fn verify_entry(group: u64, index: u64, bytes: &[u8]) -> Result<record::EntryView<'_>> {
    let key = || keys::display(&keys::entry(group, index));
    record::view_entry(group, index, bytes).map_err(|corruption| {
        corruption
            .at(CorruptionKind::Entry, key())
            .located(group, index)
    })
}

fn past_the_end(key: &[u8], last: &LastIndex) -> Error {
    let expected = format!("nothing past the last index {}", last.last_index);
    Error::corruption(
        CorruptionKind::Entry,
        keys::display(key),
        expected,
        "an entry",
    )
}

fn missing_entry(group: u64, index: u64, found: &str) -> Error {
    let key = keys::display(&keys::entry(group, index));
    Error::corruption(
        CorruptionKind::Entry,
        key,
        "an entry: indexes have no gaps",
        found,
    )
    .located(group, index)
}

fn check_term(group: u64, index: u64, term: u64, previous: u64) -> Result<()> {
    if term == 0 || term < previous {
        let key = keys::display(&keys::entry(group, index));
        let expected = format!("a term of at least {}: terms never fall", previous.max(1));
        return Err(
            Error::corruption(CorruptionKind::Entry, key, expected, term.to_string())
                .located(group, index),
        );
    }
    Ok(())
}

fn check_last_term(group: u64, last: &LastIndex, found: u64) -> Result<()> {
    if found != last.last_term {
        let expected = format!("term {} of entry {}", found, last.last_index);
        return Err(corrupt(
            group,
            Meta::LastIndex,
            expected,
            format!("term {}", last.last_term),
        ));
    }
    Ok(())
}

/// Adds the terms up to index `last` by bisection: terms never decrease, so few entries are read.
fn bisect_terms(db: &Db, group: u64, mut terms: TermIndex, last: u64) -> Result<TermIndex> {
    let term_at = |index| read_term(db, group, index);
    while terms.last() < last {
        let start = terms.last() + 1;
        let term = term_at(start)?;
        check_term(group, start, term, terms.last_term())?;
        // The end comes first, because most logs have one term.
        let (mut low, mut high, mut probe) = (start, last, last);
        while low < high {
            let found = term_at(probe)?;
            check_term(group, probe, found, term)?;
            if found == term {
                low = probe;
            } else {
                high = probe - 1;
            }
            probe = low + (high - low).div_ceil(2);
        }
        terms.push_run(term, low);
    }
    Ok(terms)
}
