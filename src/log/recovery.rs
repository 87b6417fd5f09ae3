//! Loads a group and verifies its records.
//!
//! A node that lost entries or a vote must not take part in elections. Each record is therefore
//! checked against its checksum and its key, and all of them against the invariants of
//! [`GroupState`]. A violation is a [`Reason::Corruption`] that names the key.
//!
//! A load reads the state records first, then the entries, from which it rebuilds the terms in
//! memory, and last the metadata and the snapshot. The [`Depth`] decides which entries it *skips*,
//! of which it reads only enough to learn their terms. It never skips an unapplied configuration
//! change. A load writes nothing.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Instant;

use raft::eraftpb::EntryType;

use crate::db::Db;
use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::keys::{self, Meta};
use crate::format::record::{
    self, AppliedConfState, FirstIndex, HardState, LastIndex, MetaRecord, SnapshotFile,
    SnapshotRecord, UncommitIndex,
};
use crate::log::group_state::{GroupState, Violation};
use crate::log::member_history::MemberHistory;
use crate::log::metadata;
use crate::log::safeguards::Safeguards;
use crate::log::search_budget::SearchBudget;
use crate::log::stored_snapshot::StoredSnapshot;
use crate::log::term_index::{TermIndex, lowest_term_after};
use crate::snapshots::SnapshotDir;
use crate::snapshots::reader;

/// A load that decodes at least this many entries is logged at the info level. Shorter loads use
/// the debug level, because a store can have thousands of groups.
const LONG_SCAN_ENTRIES: u64 = 10_000;

/// The reads with which a search finds that a log has a single term: its first and its last entry.
const PROBES_MIN: u64 = 2;

/// The reads that a quick load spends on its search even if a scan would be faster, because its
/// caller expects it to pass over corrupt applied entries. They suffice for about fifty terms.
const QUICK_PROBES_MIN: u64 = 1000;

/// How much of a group is verified; see [`VerifyOnOpen`](crate::VerifyOnOpen).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    /// Verifies all entries and the data of the snapshot.
    Full,
    /// Skips the applied entries and the runs of commands if the segment map lists them all,
    /// because their SST files have already matched their checksums.
    AfterChecksums,
    /// Skips the applied entries, and the data of the snapshot unless a restore will need it.
    Quick,
}

/// The terms of a log, and the indexes of the configuration changes among the entries that were
/// read.
struct ScannedLog {
    terms: TermIndex,
    conf_changes: Vec<u64>,
}

/// Loads and verifies the state of a group, which is empty if the group has no records. `depth`
/// says how much of the log and of the snapshot is verified.
///
/// # Errors
/// [`Reason::Corruption`] for the first violation. Nothing was written.
pub(crate) fn load(db: &Db, dir: &SnapshotDir, group: u64, depth: Depth) -> Result<GroupState> {
    load_with_progress(db, dir, group, depth, || {})
}

/// Loads a group like [`load`], and calls `on_entry` for each entry that it scans.
pub(crate) fn load_with_progress(
    db: &Db,
    dir: &SnapshotDir,
    group: u64,
    depth: Depth,
    on_entry: impl Fn(),
) -> Result<GroupState> {
    let start = Instant::now();
    let mut decoded = 0;
    let state = load_with(db, group, |empty_log, last, applied| {
        // This closure rebuilds the terms of the log, starting from the terms of an empty log. The
        // applied index is not verified yet, so it may lie beyond the log.
        let applied = applied.min(last.last_index);
        let mut scan = LogScan::new(group, last, empty_log, |index, stored_term| {
            decoded += 1;
            on_entry();
            require_intact(index, stored_term)
        });

        let first_index = scan.terms.last() + 1;
        let probes_min = match depth {
            Depth::Quick => QUICK_PROBES_MIN,
            Depth::Full | Depth::AfterChecksums => PROBES_MIN,
        };
        for run in skipped_runs(db, group, first_index..last.last_index + 1, applied, depth) {
            scan.read_before(db, run.start)?;
            let budget = SearchBudget::new(run.end - run.start, probes_min);
            bisect_terms(db, group, &mut scan.terms, run.end - 1, budget)?;
        }

        // Read the first entry only to bring its block into the block cache, which the scan does
        // not fill. The short logs of many groups can share that block.
        if depth == Depth::Full {
            read_entry(db, group, first_index)?;
        }
        scan.finish(db)
    })?;

    // The load has already verified a record that contains its data.
    if let Some(snapshot) = &state.snapshot
        && let Some(record) = snapshot.record_in_memory()
    {
        // If no later entry is applied, the state machine is restored from the snapshot, so even a
        // quick load verifies the data.
        let is_needed_for_restore = record.index == state.applied;
        let verifies_all_data = depth != Depth::Quick || is_needed_for_restore;
        reader::verify(dir, group, &record, verifies_all_data)?;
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

/// Returns the runs of entries in `log` that a load need not read one by one, in ascending order.
fn skipped_runs(
    db: &Db,
    group: u64,
    log: Range<u64>,
    applied: u64,
    depth: Depth,
) -> Vec<Range<u64>> {
    let first_unapplied = log.start.max(applied + 1);
    let commands = match depth {
        // The SST files have matched their checksums, so it is enough that the segment map lists
        // every entry.
        Depth::AfterChecksums if db.layout().lists_entries(group, log.clone()) => db
            .layout()
            .verified_commands(group, first_unapplied..log.end),
        Depth::Quick => Vec::new(),
        Depth::Full | Depth::AfterChecksums => return Vec::new(),
    };

    // Join adjacent runs, because the search for the terms begins again in each.
    let mut runs = Vec::<Range<u64>>::new();
    for run in std::iter::once(log.start..first_unapplied).chain(commands) {
        match runs.last_mut() {
            Some(previous) if previous.end == run.start => previous.end = run.end,
            _ if run.is_empty() => {}
            _ => runs.push(run),
        }
    }
    runs
}

/// Accepts the stored term of an entry, and fails if the entry is corrupt or missing. This is the
/// `resolve_term` callback of a [`LogScan`] that tolerates no corruption.
pub(crate) fn require_intact(_index: u64, stored_term: Result<u64>) -> Result<Option<u64>> {
    stored_term.map(Some)
}

/// Loads a group and reads all of its entries, but lets `resolve_term` decide about corrupt and
/// missing entries. Unlike [`load`], it does not verify the snapshot file.
///
/// `resolve_term` gets each index of the log, with the term or the error found there. It returns
/// the term to use, or `None` if the term is unknown.
///
/// # Errors
/// As [`load`]; the errors of `resolve_term`.
#[cfg(feature = "tools")]
pub(crate) fn load_despite_corruption(
    db: &Db,
    group: u64,
    mut resolve_term: impl FnMut(u64, Result<u64>) -> Result<Option<u64>>,
) -> Result<GroupState> {
    load_with(db, group, |empty_log, last, _| {
        let scan = LogScan::new(group, last, empty_log, |index, found| {
            // A scan fails at a corrupt SST file even if a newer file has an intact copy of the
            // entry. A read of the single entry finds that copy.
            let found = match found {
                Err(e) if is_unreadable(&e) => probe(db, group, index).map(|probed| probed.term),
                found => found,
            };
            resolve_term(index, found)
        });
        scan.finish(db)
    })
}

/// Loads and verifies the state records and metadata of a group, and leaves its entries to
/// `read_terms`.
///
/// `read_terms` gets three arguments: a [`TermIndex`] to extend, which ends before the first entry,
/// the record of the last index, and the applied index.
fn load_with(
    db: &Db,
    group: u64,
    read_terms: impl FnOnce(TermIndex, &LastIndex, u64) -> Result<ScannedLog>,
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

    // The records of the hard state and of the last index both contain a commit index, and the
    // higher value counts. A third record stores the first uncommitted index, which must agree.
    hard_state.commit = hard_state.commit.max(last.commit);
    if Some(uncommit.uncommit_index) != hard_state.commit.checked_add(1) {
        return Err(corrupt_state(
            group,
            Meta::UncommitIndex,
            hard_state.commit.saturating_add(1).to_string(),
            uncommit.uncommit_index.to_string(),
        ));
    }

    let empty_log = TermIndex::new(first.truncated_index, first.truncated_term);
    let ScannedLog {
        terms,
        mut conf_changes,
    } = read_terms(empty_log, &last, applied.applied)?;
    conf_changes.retain(|index| *index > applied.applied);

    let record = snapshot_record(db, group)?.map(Arc::new);
    let snapshot = record.map(|record| Arc::new(StoredSnapshot::of(&record)));

    let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let safeguards = Safeguards::decode(&applied, snapshot_index);

    let state = GroupState {
        // An imported group has no stored id, and gets the id zero.
        creation_id: Some(applied.creation_id.unwrap_or_default()),
        terms,
        unapplied_changes: conf_changes,
        hard_state,
        conf_state: Arc::new(applied.conf_state),
        applied: applied.applied,
        snapshot,
        member_history: Arc::new(MemberHistory::of(first.former_members)),
        safeguards,
        admitted: None,
        is_started: false,
    };

    metadata::verify(db, group)?;
    state.check().map_err(|Violation { expected, found }| {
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
    let hard_state: HardState = read_required(db, group)?;
    if hard_state != HardState::default() {
        return Ok(true);
    }

    let last: LastIndex = read_required(db, group)?;
    if last.last_index > 0 {
        return Ok(true);
    }

    let applied: AppliedConfState = read_required(db, group)?;
    Ok(applied.conf_state != record::ConfState::default())
}

/// Returns the indexes of a group's log on disk, unless its bounds are missing or unreadable.
pub(crate) fn stored_range(db: &Db, group: u64) -> Option<Range<u64>> {
    let first: FirstIndex = read(db, group).ok()??;
    let last: LastIndex = read(db, group).ok()??;
    Some(first.first_index..last.last_index.checked_add(1)?)
}

/// Returns the error for a state record that is missing or has an impossible value.
fn corrupt_state(
    group: u64,
    meta: Meta,
    expected: impl Into<String>,
    found: impl Into<String>,
) -> Error {
    Error::corruption(
        CorruptionKind::StateRecord,
        keys::display(&keys::meta(group, meta)),
        expected,
        found,
    )
}

/// Reads and verifies a state record. Returns `None` if the group does not have it.
fn read<R: MetaRecord>(db: &Db, group: u64) -> Result<Option<R>> {
    let Some(bytes) = db.records().meta(group, R::META)? else {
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

/// Reads a state record that every stored group has, so that its absence is corruption.
fn read_required<R: MetaRecord>(db: &Db, group: u64) -> Result<R> {
    read(db, group)?.ok_or_else(|| corrupt_state(group, R::META, "a record", "none"))
}

/// Returns the record of a group's applied index, which also describes its last start.
pub(crate) fn applied_record(db: &Db, group: u64) -> Result<Option<AppliedConfState>> {
    read(db, group)
}

/// Returns the record of a group's snapshot.
pub(crate) fn snapshot_record(db: &Db, group: u64) -> Result<Option<SnapshotRecord>> {
    read(db, group)
}

/// Returns the last index and the commit index of a group, after a check of its log's bounds and
/// its hard state.
#[cfg(feature = "tools")]
pub(crate) fn last_index(db: &Db, group: u64) -> Result<LastIndex> {
    let first: FirstIndex = read_required(db, group)?;
    let last: LastIndex = read_required(db, group)?;
    check_bounds(group, &first, &last)?;

    read_required::<HardState>(db, group)?;
    Ok(last)
}

/// Returns the file that a group's snapshot record names.
pub(crate) fn snapshot_file(db: &Db, group: u64) -> Result<Option<SnapshotFile>> {
    Ok(read::<SnapshotRecord>(db, group)?.and_then(|record| record.file))
}

/// Checks that a group without a record of its first index has no other records either. Any other
/// record proves that the group exists, and has lost its first index.
pub(crate) fn check_absent(db: &Db, group: u64) -> Result<()> {
    let lost_first_index = |key: &[u8]| {
        let found = format!("none, but a record at {}", keys::display(key));
        corrupt_state(group, Meta::FirstIndex, "a record", found)
    };

    for meta in Meta::STATES {
        if db.records().meta(group, meta)?.is_some() {
            return Err(lost_first_index(&keys::meta(group, meta)));
        }
    }

    // Both scans must find nothing, so each fails at its first key.
    let group_keys = keys::group_range(group);
    let _ = db
        .records()
        .scan_records(&group_keys.start, Some(&group_keys.end), |key, _| {
            Err(lost_first_index(key))
        })?;
    let _ = db
        .records()
        .scan_stored_entries(group, 0..u64::MAX, |index, _| {
            Err(lost_first_index(&keys::entry(group, index)))
        })?;
    Ok(())
}

/// Checks that the records of the first and the last index describe a possible log. The *truncated
/// index* is the one before the first entry.
fn check_bounds(group: u64, first: &FirstIndex, last: &LastIndex) -> Result<()> {
    if first.truncated_index.checked_add(1) != Some(first.first_index) {
        let expected = first.truncated_index.saturating_add(1).to_string();
        return Err(corrupt_state(
            group,
            Meta::FirstIndex,
            expected,
            first.first_index.to_string(),
        ));
    }

    // No write stores the index `u64::MAX`, because the index after it would overflow.
    if last.last_index < first.truncated_index || last.last_index == u64::MAX {
        let expected = format!("at least {}", first.truncated_index);
        return Err(corrupt_state(
            group,
            Meta::LastIndex,
            expected,
            last.last_index.to_string(),
        ));
    }

    let is_empty = last.last_index == first.truncated_index;
    if is_empty && last.last_term != first.truncated_term {
        let expected = format!("term {} of an empty log", first.truncated_term);
        return Err(corrupt_state(
            group,
            Meta::LastIndex,
            expected,
            format!("term {}", last.last_term),
        ));
    }
    Ok(())
}

/// A read of a log from its start to its end. It checks that the indexes of the entries are
/// contiguous, that their terms never decrease, and that they end at the last index.
struct LogScan<'a, F> {
    group: u64,
    last: &'a LastIndex,
    /// The terms up to the last entry that the scan has handled.
    terms: TermIndex,
    /// The indexes of the configuration changes found so far.
    conf_changes: Vec<u64>,
    /// Gets each index with the term or the error found there. Returns the term to use, `None` if
    /// the term is unknown, or an error that ends the scan.
    resolve_term: F,
}

impl<'a, F: FnMut(u64, Result<u64>) -> Result<Option<u64>>> LogScan<'a, F> {
    /// Begins a scan. `empty_log` holds only the term before the first entry.
    fn new(group: u64, last: &'a LastIndex, empty_log: TermIndex, resolve_term: F) -> Self {
        LogScan {
            group,
            last,
            terms: empty_log,
            conf_changes: Vec::new(),
            resolve_term,
        }
    }

    /// Reads the remaining entries. Returns the terms of the whole log, and the configuration
    /// changes among the entries read.
    fn finish(mut self, db: &Db) -> Result<ScannedLog> {
        // Scan beyond the last index too, where any entry is corruption.
        self.read_before(db, u64::MAX)?;
        check_last_term(self.group, self.last, self.terms.last_term())?;
        Ok(ScannedLog {
            terms: self.terms,
            conf_changes: self.conf_changes,
        })
    }

    /// Reads the entries from the end of `terms` up to the index `end`, without that one.
    fn read_before(&mut self, db: &Db, end: u64) -> Result<()> {
        let last_expected = self.last.last_index.min(end - 1);

        // An unreadable SST file ends RocksDB's iteration. Report that as the error of the next
        // entry, and resume after that entry if `resolve_term` tolerates the error.
        while self.terms.last() + 1 < end {
            let remaining_indexes = self.terms.last() + 1..end;
            let result =
                db.records()
                    .scan_stored_entries(self.group, remaining_indexes, |index, value| {
                        self.visit(index, value)
                    });
            match result {
                Ok(_) => break,
                Err(e) if is_unreadable(&e) && self.terms.last() < last_expected => {
                    self.push(Err(e))?;
                }
                Err(e) => return Err(e),
            }
        }

        // If the stored entries end too early, the remaining ones are missing.
        while self.terms.last() < last_expected {
            let missing = missing_entry(self.group, self.terms.last() + 1, "the end of the log");
            self.push(Err(missing))?;
        }
        Ok(())
    }

    /// Verifies the stored entry at `index`, adds its term, and notes whether it is a configuration
    /// change. If the scan has jumped over indexes, each of them is first passed to `resolve_term`
    /// as a missing entry. An entry beyond the last index is an error.
    fn visit(&mut self, index: u64, value: &[u8]) -> Result<ControlFlow<()>> {
        let last_index = self.last.last_index;

        // Each `push` extends the terms by one index, or fails.
        while self.terms.last() < last_index && self.terms.last() + 1 != index {
            let missing = self.terms.last() + 1;
            let found = keys::display(&keys::entry(self.group, index));
            self.push(Err(missing_entry(self.group, missing, &found)))?;
        }

        if self.terms.last() >= last_index {
            let key = keys::entry(self.group, index);
            return Err(past_the_end(&key, self.last).located(self.group, index));
        }

        let entry = verify_entry(self.group, index, value);
        if let Ok(entry) = &entry
            && entry.entry_type != EntryType::EntryNormal
        {
            self.conf_changes.push(index);
        }
        self.push(entry.map(|entry| entry.term))?;
        Ok(ControlFlow::Continue(()))
    }

    /// Adds the term of the next index to `terms`, and fails if it is lower than the previous term.
    ///
    /// `found` is the stored term, or the error of reading it. `resolve_term` turns it into the
    /// term to use, into `None` if the term is unknown, or into an error that ends the scan.
    fn push(&mut self, found: Result<u64>) -> Result<()> {
        let index = self.terms.last() + 1;
        let previous = self.terms.last_term();

        let found = found.map_err(|e| e.located(self.group, index));
        let term = match (self.resolve_term)(index, found)? {
            Some(term) => term,
            None if index == self.last.last_index => self.last.last_term,
            // Assume the lowest possible term, which cannot contradict a later entry.
            None => lowest_term_after(previous),
        };

        check_term(self.group, index, term, previous)?;
        self.terms.push(term);
        Ok(())
    }
}

/// Returns whether `error` says that RocksDB itself found corruption, such as a bad SST block.
fn is_unreadable(error: &Error) -> bool {
    matches!(
        error,
        Error(Reason::Corruption {
            kind: CorruptionKind::Database,
            ..
        })
    )
}

/// Returns the unverified record of an entry, or `None` if it is missing.
fn read_entry(db: &Db, group: u64, index: u64) -> Result<Option<Vec<u8>>> {
    let read = db.records().entry(group, index);
    read.map_err(|e| e.located(group, index))
}

/// The result of the read of a single entry.
struct ProbedEntry {
    term: u64,
    record_len: usize,
}

/// Reads the term of one entry.
fn probe(db: &Db, group: u64, index: u64) -> Result<ProbedEntry> {
    let Some(bytes) = read_entry(db, group, index)? else {
        return Err(missing_entry(group, index, "none"));
    };
    Ok(ProbedEntry {
        term: verify_entry(group, index, &bytes)?.term,
        record_len: bytes.len(),
    })
}

/// Verifies the record of an entry, and returns its fields.
fn verify_entry(group: u64, index: u64, bytes: &[u8]) -> Result<record::EntryView<'_>> {
    let key = || keys::display(&keys::entry(group, index));
    record::view_entry(group, index, bytes).map_err(|corruption| {
        corruption
            .at(CorruptionKind::Entry, key())
            .located(group, index)
    })
}

/// Returns the error for an entry that is stored after the last index.
fn past_the_end(key: &[u8], last: &LastIndex) -> Error {
    let expected = format!("nothing past the last index {}", last.last_index);
    Error::corruption(
        CorruptionKind::Entry,
        keys::display(key),
        expected,
        "an entry",
    )
}

/// Returns the error for a missing entry. `found` describes what is stored in its place.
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

/// Checks that the term of an entry is above 0, and at least the term of an earlier entry.
fn check_term(group: u64, index: u64, term: u64, previous: u64) -> Result<()> {
    let term_min = lowest_term_after(previous);
    if term < term_min {
        let key = keys::display(&keys::entry(group, index));
        let expected = format!("a term of at least {term_min}: terms never fall");
        return Err(
            Error::corruption(CorruptionKind::Entry, key, expected, term.to_string())
                .located(group, index),
        );
    }
    Ok(())
}

/// Checks that the record of the last index has the term that was `found` in the last entry.
fn check_last_term(group: u64, last: &LastIndex, found: u64) -> Result<()> {
    if found != last.last_term {
        let expected = format!("term {} of entry {}", found, last.last_index);
        return Err(corrupt_state(
            group,
            Meta::LastIndex,
            expected,
            format!("term {}", last.last_term),
        ));
    }
    Ok(())
}

/// Extends `terms` up to index `last` without reading every entry, or until `budget` is spent.
/// Terms never decrease, so a binary search finds the last entry of each term.
fn bisect_terms(
    db: &Db,
    group: u64,
    terms: &mut TermIndex,
    last: u64,
    mut budget: SearchBudget,
) -> Result<()> {
    let term_at = |index, budget: &mut SearchBudget| -> Result<u64> {
        let probed = probe(db, group, index)?;
        budget.count_probe(probed.record_len);
        Ok(probed.term)
    };

    while terms.last() < last && budget.allows_probe(last - terms.last()) {
        let start = terms.last() + 1;
        let term = term_at(start, &mut budget)?;
        check_term(group, start, term, terms.last_term())?;

        // The last entry of this term lies in `low..=high`. Probe the end first, because most logs
        // have a single term.
        let mut low = start;
        let mut high = last;
        let mut index = last;
        while low < high && budget.allows_probe(last - low) {
            let found = term_at(index, &mut budget)?;
            check_term(group, index, found, term)?;
            if found == term {
                low = index;
            } else {
                high = index - 1;
            }
            index = low + (high - low).div_ceil(2);
        }

        terms.push_run(term, low);
    }
    Ok(())
}
