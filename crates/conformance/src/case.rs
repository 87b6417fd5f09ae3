//! A store in a known state, with the operations and expectations of the checks.

use std::fmt;
use std::ops::{Range, RangeInclusive};
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot, SnapshotMetadata};
use raft::storage::GetEntriesContext;
use raft::{Storage, StorageError};

use super::check::{Checked, Failure};
use super::store::{ReadyWrite, Step, StepError, StoreUnderTest};

/// The node for which the checks request snapshots.
const SNAPSHOT_RECEIVER: u64 = 2;

/// The length of the longest list of entries that a failure shows in full.
const SHOWN_ENTRIES_MAX: usize = 24;

/// Fails the check unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($text:tt)+) => {
        if !$condition {
            return Err(Failure::new(format!($($text)+)));
        }
    };
}
pub(super) use ensure;

/// Converts a payload to the type of the codec in use.
pub(super) fn bytes<T: From<Vec<u8>>>(payload: Vec<u8>) -> T {
    payload.into()
}

/// Returns an entry with its index and term as payload, which distinguishes it from the one that it
/// replaces.
pub(super) fn entry(index: u64, term: u64) -> Entry {
    let mut entry = Entry::default();
    entry.set_entry_type(EntryType::EntryNormal);
    entry.index = index;
    entry.term = term;
    entry.data = bytes(format!("{index}@{term}").into_bytes());
    entry
}

/// Returns the entries with these indexes, all in the same term.
pub(super) fn in_term(indexes: RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| entry(index, term)).collect()
}

/// Returns entries of several terms. Each pair is a range of indexes and their term.
pub(super) fn log(runs: &[(RangeInclusive<u64>, u64)]) -> Vec<Entry> {
    runs.iter()
        .flat_map(|(indexes, term)| in_term(indexes.clone(), *term))
        .collect()
}

/// Returns those of `entries` whose index is in `indexes`.
pub(super) fn within(entries: &[Entry], indexes: Range<u64>) -> Vec<Entry> {
    entries
        .iter()
        .filter(|entry| indexes.contains(&entry.index))
        .cloned()
        .collect()
}

pub(super) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let mut hard_state = HardState::default();
    hard_state.term = term;
    hard_state.vote = vote;
    hard_state.commit = commit;
    hard_state
}

pub(super) fn voters(ids: &[u64]) -> ConfState {
    let mut conf_state = ConfState::default();
    conf_state.set_voters(ids.to_vec());
    conf_state
}

/// Returns a joint configuration with every field in use.
pub(super) fn joint() -> ConfState {
    let mut conf_state = voters(&[1, 2, 4]);
    conf_state.set_learners(vec![7, u64::MAX]);
    conf_state.set_voters_outgoing(vec![1, 2, 3]);
    conf_state.set_learners_next(vec![3]);
    conf_state.auto_leave = true;
    conf_state
}

pub(super) fn snapshot(index: u64, term: u64, conf_state: &ConfState, data: &[u8]) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.data = bytes(data.to_vec());
    let metadata = snapshot.mut_metadata();
    metadata.index = index;
    metadata.term = term;
    metadata.set_conf_state(conf_state.clone());
    snapshot
}

/// Returns pseudorandom bytes, which neither compression nor truncation leaves unchanged.
pub(super) fn noise(length: usize) -> Vec<u8> {
    // This is the generator xorshift64, with a fixed seed.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let step = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 32) as u8
    };
    std::iter::repeat_with(step).take(length).collect()
}

/// The two errors for an index outside of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Beyond {
    Compacted,
    Unavailable,
}

/// The readable state of a store.
#[derive(PartialEq)]
pub(super) struct Observed {
    first_index: u64,
    last_index: u64,
    terms: Vec<u64>,
    entries: Vec<Entry>,
    hard_state: HardState,
    conf_state: ConfState,
    applied: u64,
    snapshot: Result<Snapshot, String>,
}

impl fmt::Display for Observed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "[{}, {}]: {}; {}; {}; applied {}; snapshot {}",
            self.first_index,
            self.last_index,
            show(&self.entries),
            show_hard_state(&self.hard_state),
            show_conf_state(&self.conf_state),
            self.applied,
            match &self.snapshot {
                Ok(snapshot) => show_metadata(snapshot.get_metadata()),
                Err(error) => error.clone(),
            }
        )
    }
}

/// The applied index with which a check begins.
pub(super) struct Applied(pub u64);

/// The index of the snapshot with which a check begins.
pub(super) struct SnapshotAt(pub u64);

/// A store under test. Its operations return a [`Failure`] instead of an error.
pub(super) struct Case<S> {
    pub(super) store: S,
}

impl<S: StoreUnderTest> Case<S> {
    pub(super) fn new() -> Checked<Self> {
        let store = S::fresh().map_err(|error| failure_of("fresh()", &error))?;
        Ok(Case { store })
    }

    /// Creates a store with `entries`, which start at index 1.
    pub(super) fn with_log(entries: &[Entry]) -> Checked<Self> {
        let mut case = Self::new()?;
        case.append(entries)?;
        Ok(case)
    }

    /// Creates a store with `entries` and a snapshot. The log is committed and applied up to
    /// `applied`, and not compacted. The voters are 1, 2 and 3.
    pub(super) fn with_snapshot(
        entries: &[Entry],
        Applied(applied): Applied,
        SnapshotAt(snapshot_index): SnapshotAt,
    ) -> Checked<Self> {
        let mut case = Self::with_log(entries)?;
        let term = entries.last().map_or(0, |entry| entry.term);
        case.set_hard_state(&hard_state(term, 1, applied))?;
        case.set_conf_state(&voters(&[1, 2, 3]), applied)?;
        case.create_snapshot(snapshot_index, &voters(&[1, 2, 3]), b"state")?;
        Ok(case)
    }

    pub(super) fn append(&mut self, entries: &[Entry]) -> Checked {
        expect_ok(
            &format!("append of {}", show(entries)),
            self.store.append(entries),
        )
    }

    pub(super) fn set_hard_state(&mut self, state: &HardState) -> Checked {
        expect_ok(
            &format!("set_hard_state({})", show_hard_state(state)),
            self.store.set_hard_state(state),
        )
    }

    pub(super) fn set_commit(&mut self, commit: u64) -> Checked {
        expect_ok(
            &format!("set_commit({commit})"),
            self.store.set_commit(commit),
        )
    }

    pub(super) fn set_conf_state(&mut self, state: &ConfState, applied: u64) -> Checked {
        expect_ok(
            &format!("set_conf_state({}, {applied})", show_conf_state(state)),
            self.store.set_conf_state(state, applied),
        )
    }

    pub(super) fn set_applied(&mut self, applied: u64) -> Checked {
        expect_ok(
            &format!("set_applied({applied})"),
            self.store.set_applied(applied),
        )
    }

    pub(super) fn write(&mut self, write: &ReadyWrite) -> Checked {
        expect_ok("write of a Ready", self.store.write(write))
    }

    pub(super) fn install(&mut self, snapshot: &Snapshot) -> Checked {
        expect_ok(
            &format!("install at {}", snapshot.get_metadata().index),
            self.store.install(snapshot),
        )
    }

    pub(super) fn create_snapshot(
        &mut self,
        index: u64,
        state: &ConfState,
        data: &[u8],
    ) -> Checked {
        expect_ok(
            &format!("create_snapshot({index})"),
            self.store.create_snapshot(index, state, data),
        )
    }

    pub(super) fn compact(&mut self, to: u64) -> Checked {
        expect_ok(&format!("compact({to})"), self.store.compact(to))
    }

    pub(super) fn reopen(&mut self) -> Checked {
        expect_ok("reopen", self.store.reopen())
    }

    /// Checks the open store, and again after a restart.
    pub(super) fn now_and_reopened(&mut self, check: impl Fn(&Self) -> Checked) -> Checked {
        check(self)?;
        self.reopen()?;
        check(self).map_err(|failure| Failure::new(format!("after reopening: {failure}")))
    }

    /// Expects an error from the operation, and no change in memory or on disk.
    pub(super) fn expect_refusal(
        &mut self,
        what: &str,
        operation: impl FnOnce(&mut S) -> Step,
    ) -> Checked {
        let before = self.observe()?;
        ensure!(operation(&mut self.store).is_err(), "{what} was accepted");

        self.now_and_reopened(|case| {
            let after = case.observe()?;
            ensure!(
                after == before,
                "{what} was refused, but it changed the store\n    from {before}\n    to   {after}"
            );
            Ok(())
        })
    }

    /// Runs an operation that may succeed or fail.
    pub(super) fn may_refuse(&mut self, operation: impl FnOnce(&mut S) -> Step) {
        let _ = operation(&mut self.store);
    }

    /// Runs an operation that may succeed or fail, and expects no change.
    pub(super) fn expect_no_change(
        &mut self,
        what: &str,
        operation: impl FnOnce(&mut S) -> Step,
    ) -> Checked {
        let before = self.observe()?;
        self.may_refuse(operation);

        self.now_and_reopened(|case| {
            let after = case.observe()?;
            ensure!(
                after == before,
                "{what} changed the store\n    from {before}\n    to   {after}"
            );
            Ok(())
        })
    }

    /// Reads the whole state of the store, for a comparison with a later one.
    pub(super) fn observe(&self) -> Checked<Observed> {
        let first = self.first_index()?;
        let last = self.last_index()?;
        let state = self.states()?;
        let terms = (first..=last)
            .map(|index| self.term(index))
            .collect::<Checked<_>>()?;
        let entries = if first <= last {
            self.entries(first, last + 1, None)?
        } else {
            Vec::new()
        };

        Ok(Observed {
            first_index: first,
            last_index: last,
            terms,
            entries,
            hard_state: state.hard_state,
            conf_state: state.conf_state,
            applied: self.applied()?,
            snapshot: self
                .storage()
                .snapshot(0, SNAPSHOT_RECEIVER)
                .map_err(|error| error.to_string()),
        })
    }

    pub(super) fn storage(&self) -> &S::Storage {
        self.store.storage()
    }

    pub(super) fn first_index(&self) -> Checked<u64> {
        self.storage()
            .first_index()
            .map_err(|error| failure_of("first_index()", &error))
    }

    pub(super) fn last_index(&self) -> Checked<u64> {
        self.storage()
            .last_index()
            .map_err(|error| failure_of("last_index()", &error))
    }

    fn states(&self) -> Checked<raft::RaftState> {
        self.store
            .states()
            .map_err(|error| failure_of("initial_state()", &error))
    }

    pub(super) fn hard_state(&self) -> Checked<HardState> {
        Ok(self.states()?.hard_state)
    }

    pub(super) fn conf_state(&self) -> Checked<ConfState> {
        Ok(self.states()?.conf_state)
    }

    pub(super) fn applied(&self) -> Checked<u64> {
        self.store
            .applied()
            .map_err(|error: StepError| failure_of("applied()", &error))
    }

    fn term(&self, index: u64) -> Checked<u64> {
        let what = format!("term({index})");
        self.storage()
            .term(index)
            .map_err(|error| failure_of(&what, &error))
    }

    /// Reads the entries `[low, high)` synchronously.
    pub(super) fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
    ) -> Checked<Vec<Entry>> {
        let what = format!("entries({low}, {high})");
        self.storage()
            .entries(low, high, max_size, GetEntriesContext::empty(false))
            .map_err(|error| failure_of(&what, &error))
    }

    /// Reads the entries `[low, high)`, and returns `None` if the store postpones the read.
    pub(super) fn entries_unless_postponed(
        &self,
        low: u64,
        high: u64,
    ) -> Checked<Option<Vec<Entry>>> {
        let context = GetEntriesContext::empty(true);
        match self.storage().entries(low, high, None, context) {
            Ok(entries) => Ok(Some(entries)),
            Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable)) => Ok(None),
            Err(error) => Err(failure_of(&format!("entries({low}, {high})"), &error)),
        }
    }

    /// Returns the newest snapshot.
    pub(super) fn snapshot(&self) -> Checked<Snapshot> {
        self.snapshot_from(0)
    }

    /// Returns the snapshot that the store serves to a follower that needs at least
    /// `request_index`.
    pub(super) fn snapshot_from(&self, request_index: u64) -> Checked<Snapshot> {
        let what = format!("snapshot({request_index}, {SNAPSHOT_RECEIVER})");
        self.storage()
            .snapshot(request_index, SNAPSHOT_RECEIVER)
            .map_err(|error| failure_of(&what, &error))
    }

    pub(super) fn expect_no_snapshot(&self, request_index: u64) -> Checked {
        let what = format!("snapshot({request_index}, {SNAPSHOT_RECEIVER})");
        match self.storage().snapshot(request_index, SNAPSHOT_RECEIVER) {
            Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)) => Ok(()),
            Err(error) => Err(failure_of(&what, &error)),
            Ok(snapshot) => Err(Failure::new(format!(
                "{what} returned {}, expected SnapshotTemporarilyUnavailable",
                show_metadata(snapshot.get_metadata())
            ))),
        }
    }

    pub(super) fn expect_bounds(&self, first: u64, last: u64) -> Checked {
        let found = (self.first_index()?, self.last_index()?);
        ensure!(
            found == (first, last),
            "first and last index are {found:?}, expected ({first}, {last})"
        );
        Ok(())
    }

    pub(super) fn expect_term(&self, index: u64, term: u64) -> Checked {
        let found = self.term(index)?;
        ensure!(found == term, "term({index}) is {found}, expected {term}");
        Ok(())
    }

    pub(super) fn expect_no_term(&self, index: u64, beyond: Beyond) -> Checked {
        let found = self.storage().term(index);
        ensure!(
            found.as_ref().err().and_then(beyond_of) == Some(beyond),
            "term({index}) returned {found:?}, expected {beyond:?}"
        );
        Ok(())
    }

    pub(super) fn expect_no_entries(&self, low: u64, high: u64, beyond: Beyond) -> Checked {
        let context = GetEntriesContext::empty(false);
        let found = self.storage().entries(low, high, None, context);
        ensure!(
            found.as_ref().err().and_then(beyond_of) == Some(beyond),
            "entries({low}, {high}) returned {found:?}, expected {beyond:?}"
        );
        Ok(())
    }

    /// Expects the panic that raft-rs documents for a read beyond the end of the log.
    pub(super) fn expect_entries_panic(&self, low: u64, high: u64) -> Checked {
        let context = GetEntriesContext::empty(false);
        let read = || self.storage().entries(low, high, None, context);
        if let Ok(found) = catch_unwind(AssertUnwindSafe(read)) {
            return Err(Failure::new(format!(
                "entries({low}, {high}) returned {found:?}, expected a panic"
            )));
        }
        Ok(())
    }

    /// Expects the log to consist of exactly these entries, of which there must be at least one. It
    /// reads them one by one, and as a range.
    pub(super) fn expect_log(&self, entries: &[Entry]) -> Checked {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Err(Failure::new(
                "the check expects an empty log; it is mistaken",
            ));
        };

        self.expect_bounds(first.index, last.index)?;
        for entry in entries {
            self.expect_term(entry.index, entry.term)?;
            let alone = self.entries(entry.index, entry.index + 1, None)?;
            expect_entries(&alone, std::slice::from_ref(entry))?;
        }
        expect_entries(&self.entries(first.index, last.index + 1, None)?, entries)?;
        self.expect_no_term(last.index + 1, Beyond::Unavailable)
    }

    /// Expects an empty log that continues after `truncated`, whose term is known.
    pub(super) fn expect_empty_log(&self, truncated: u64, term: u64) -> Checked {
        self.expect_bounds(truncated + 1, truncated)?;
        self.expect_term(truncated, term)?;
        self.expect_no_term(truncated + 1, Beyond::Unavailable)
    }

    pub(super) fn expect_hard_state(&self, expected: &HardState) -> Checked {
        let found = self.hard_state()?;
        ensure!(
            found == *expected,
            "the hard state is {}, expected {}",
            show_hard_state(&found),
            show_hard_state(expected)
        );
        Ok(())
    }

    pub(super) fn expect_conf_state(&self, expected: &ConfState) -> Checked {
        let found = self.conf_state()?;
        ensure!(
            found == *expected,
            "the conf state is {}, expected {}",
            show_conf_state(&found),
            show_conf_state(expected)
        );
        Ok(())
    }

    pub(super) fn expect_applied(&self, expected: u64) -> Checked {
        let found = self.applied()?;
        ensure!(
            found == expected,
            "the applied index is {found}, expected {expected}"
        );
        Ok(())
    }

    pub(super) fn expect_snapshot(&self, expected: &Snapshot) -> Checked {
        let found = self.snapshot()?;
        ensure!(
            found.get_metadata() == expected.get_metadata(),
            "the snapshot is {}, expected {}",
            show_metadata(found.get_metadata()),
            show_metadata(expected.get_metadata())
        );
        ensure!(
            found.data == expected.data,
            "the snapshot's data are {} bytes that differ from the {} bytes it was made with",
            found.data.len(),
            expected.data.len()
        );
        Ok(())
    }
}

pub(super) fn expect_entries(found: &[Entry], expected: &[Entry]) -> Checked {
    let found_ids = show(found);
    let expected_ids = show(expected);
    ensure!(
        found_ids == expected_ids,
        "the entries are {found_ids}, expected {expected_ids}"
    );

    let first_difference = found
        .iter()
        .zip(expected)
        .find(|(found, expected)| found != expected);
    if let Some((found, expected)) = first_difference {
        return Err(Failure::new(format!(
            "entry {} came back changed: {}, expected {}",
            expected.index,
            show_whole(found),
            show_whole(expected)
        )));
    }
    Ok(())
}

/// Formats entries as `index@term`, and shortens long lists.
pub(super) fn show(entries: &[Entry]) -> String {
    let name = |entry: &Entry| format!("{}@{}", entry.index, entry.term);
    match entries {
        [] => "none".to_string(),
        [first, .., last] if entries.len() > SHOWN_ENTRIES_MAX => {
            format!("{} entries {}..={}", entries.len(), name(first), name(last))
        }
        _ => entries.iter().map(name).collect::<Vec<_>>().join(" "),
    }
}

fn show_whole(entry: &Entry) -> String {
    format!(
        "{}@{} {:?} data of {} bytes, context of {} bytes, sync_log {}",
        entry.index,
        entry.term,
        entry.get_entry_type(),
        entry.data.len(),
        entry.context.len(),
        entry.sync_log
    )
}

fn show_hard_state(state: &HardState) -> String {
    format!(
        "term {} vote {} commit {}",
        state.term, state.vote, state.commit
    )
}

fn show_conf_state(state: &ConfState) -> String {
    format!(
        "voters {:?} learners {:?} outgoing {:?} next {:?} auto_leave {}",
        state.get_voters(),
        state.get_learners(),
        state.get_voters_outgoing(),
        state.get_learners_next(),
        state.auto_leave
    )
}

fn show_metadata(metadata: &SnapshotMetadata) -> String {
    let conf_state = show_conf_state(metadata.get_conf_state());
    format!("{}@{} with {conf_state}", metadata.index, metadata.term)
}

/// Returns the side of the log that a read has exceeded, or `None` for any other error.
pub(super) fn beyond_of(error: &raft::Error) -> Option<Beyond> {
    match error {
        raft::Error::Store(StorageError::Compacted) => Some(Beyond::Compacted),
        raft::Error::Store(StorageError::Unavailable) => Some(Beyond::Unavailable),
        _ => None,
    }
}

/// Fails the check if the operation `what` has failed.
pub(super) fn expect_ok(what: &str, outcome: Step) -> Checked {
    outcome.map_err(|error| failure_of(what, &error))
}

/// Returns the failure of a check in which the operation `what` has returned `error`.
pub(super) fn failure_of(what: &str, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(format!("{what} returned an error: {error}"))
}
