//! A seeded sequence of writes to one group, with the expected state after each. The writing
//! process and its checker generate the same sequence.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: each test uses some of them, and a failure may stop it"
)]

use std::io::Read;

use raft::eraftpb::{Entry, HardState, Snapshot};
use raft_rocks::{RaftMachineStorage, Result};

use super::{conf_state, entry, hard_state, snapshot};

/// The byte of which the data of each snapshot consists.
const FILL: u8 = 7;
/// The length of a snapshot that gets its own file, because it exceeds the default limit of 64 KiB
/// for snapshots in the database.
const FILE_LEN: usize = 100_000;

/// The expected state of a group.
#[derive(Clone, PartialEq, Debug)]
pub struct Expected {
    /// The first index of the log.
    pub first: u64,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    pub applied: u64,
    /// Index and length of the snapshot; zeros without one.
    pub snapshot: (u64, usize),
}

/// A generator of valid random writes.
#[derive(Clone)]
pub struct Workload {
    random: fastrand::Rng,
    /// The state of the group after all writes that were generated so far.
    pub expected: Expected,
    pub snapshot_files: bool,
}

/// One write of a workload.
pub enum Op {
    /// Writes entries and a hard state atomically.
    Ready(Vec<Entry>, HardState),
    /// Votes in a new term.
    Vote(HardState),
    /// Sets the applied index.
    Applied(u64),
    /// Creates a snapshot with this index and length.
    Snapshot(u64, usize),
    /// Installs a leader's snapshot with this index, term and length.
    Install(u64, u64, usize),
    /// Deletes the entries from this index on.
    Truncate(u64),
    /// Deletes the entries before this index.
    Compact(u64),
}

impl Op {
    /// Returns whether `FsyncPolicy::Always` syncs the write. An applied index and a compaction
    /// need no sync, because a node can repeat them after a power cut.
    pub fn is_synced(&self) -> bool {
        !matches!(self, Op::Applied(_) | Op::Compact(_))
    }

    /// Returns whether the write stores a snapshot. It may then create or delete a snapshot file,
    /// which causes a sync under every policy.
    pub fn concerns_snapshots(&self) -> bool {
        matches!(self, Op::Snapshot(..) | Op::Install(..))
    }

    /// Submits the write, and has `on_durable` called with its result. The creation of a snapshot
    /// and a compaction use the blocking calls instead.
    pub fn submit(
        &self,
        storage: &RaftMachineStorage,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let batch = storage.batch();
        match self {
            Op::Ready(entries, state) => batch
                .append(entries)
                .set_hard_state(state)
                .submit(on_durable),
            Op::Vote(state) => batch.set_hard_state(state).submit(on_durable),
            Op::Applied(index) if index % 2 == 0 => batch.set_applied(*index).submit(on_durable),
            Op::Applied(index) => {
                batch.set_applied(*index).write_unsynced()?;
                // A direct call of `on_durable` could overtake the callbacks of earlier writes, so
                // queue it behind them with an empty batch.
                storage.batch().submit(on_durable)
            }
            Op::Install(index, term, len) => batch
                .apply_snapshot(&installed(*index, *term, *len))
                .submit(on_durable),
            Op::Truncate(from) => batch.truncate(*from).submit(on_durable),
            Op::Snapshot(..) | Op::Compact(_) => {
                self.perform(storage)?;
                on_durable(Ok(()));
                Ok(())
            }
        }
    }

    /// Performs the write with a blocking call.
    pub fn perform(&self, storage: &RaftMachineStorage) -> Result<()> {
        match self {
            Op::Ready(entries, state) => storage
                .batch()
                .append(entries)
                .set_hard_state(state)
                .write(),
            Op::Vote(state) => storage.set_hard_state(state),
            // Cover both ways to set the applied index. Neither waits for a sync.
            Op::Applied(index) if index % 2 == 0 => storage.set_applied(*index),
            Op::Applied(index) => storage.batch().set_applied(*index).write_unsynced(),
            Op::Snapshot(index, len) => {
                storage.create_snapshot(*index, &conf_state(&[1, 2, 3]), &vec![FILL; *len])
            }
            Op::Install(index, term, len) => {
                storage.apply_snapshot(&installed(*index, *term, *len))
            }
            Op::Truncate(from) => storage.batch().truncate(*from).write(),
            Op::Compact(to) => storage.compact(*to),
        }
    }
}

impl Workload {
    /// Returns the workload of an empty group. With `snapshot_files`, about half of the snapshots
    /// are so large that they get a file, which every policy syncs.
    pub fn new(seed: u64, snapshot_files: bool) -> Self {
        let expected = Expected {
            first: 1,
            entries: Vec::new(),
            hard_state: HardState::default(),
            applied: 0,
            snapshot: (0, 0),
        };
        Workload {
            random: fastrand::Rng::with_seed(seed),
            expected,
            snapshot_files,
        }
    }

    /// Returns the workload after `done` writes.
    pub fn after(seed: u64, snapshot_files: bool, done: u64) -> Self {
        let mut workload = Workload::new(seed, snapshot_files);
        workload.skip(done);
        workload
    }

    /// Generates and discards `writes` writes, which advances the expected state.
    pub fn skip(&mut self, writes: u64) {
        (0..writes).for_each(|_| drop(self.next()));
    }

    /// Returns the next write, and applies it to the expected state.
    pub fn next(&mut self) -> Op {
        let commit = self.expected.hard_state.commit;
        // If the drawn kind of write is impossible in this state, the last arm appends entries.
        let op = match self.random.u8(..20) {
            0..2 if commit > self.expected.applied => Op::Applied(commit),
            2..4 if self.expected.applied > self.expected.snapshot.0 => {
                Op::Snapshot(self.expected.applied, self.snapshot_len())
            }
            4..6 if self.expected.snapshot.0 >= self.expected.first => {
                Op::Compact(self.expected.snapshot.0 + 1)
            }
            6 if commit > 0 => {
                let index = self.expected.last() + self.random.u64(1..100);
                Op::Install(index, self.expected.hard_state.term, self.snapshot_len())
            }
            7..10 => Op::Vote(in_term(self.expected.hard_state.term + 1, commit)),
            10 if commit < self.expected.last() => {
                Op::Truncate(self.random.u64(commit + 1..=self.expected.last()))
            }
            _ => self.next_ready(),
        };
        self.expect(&op);
        op
    }

    /// Returns a vote in the next term, the smallest write.
    pub fn vote(&mut self) -> Op {
        let state = &self.expected.hard_state;
        let op = Op::Vote(in_term(state.term + 1, state.commit));
        self.expect(&op);
        op
    }

    fn snapshot_len(&mut self) -> usize {
        if self.random.bool() && self.snapshot_files {
            FILE_LEN
        } else {
            10
        }
    }

    /// Returns a write of entries and a hard state. One in four comes from a new leader, and may
    /// replace uncommitted entries. The others continue the log.
    fn next_ready(&mut self) -> Op {
        let commit = self.expected.hard_state.commit;
        let last = self.expected.last();
        let mut term = self.expected.hard_state.term.max(1);
        let mut from = last + 1;
        if self.random.u8(..4) == 0 {
            term += 1;
            from = self.random.u64(commit + 1..=last + 1);
        }

        let count = self.random.u64(1..8);
        let entries: Vec<Entry> = (from..from + count)
            .map(|index| {
                let mut data = vec![0; self.random.usize(..2000)];
                // The entries of every second term shrink, because they end with zeros.
                let random_len = data.len() / if term.is_multiple_of(2) { 4 } else { 1 };
                self.random.fill(&mut data[..random_len]);
                entry(index, term, data)
            })
            .collect();

        let commit = self.random.u64(commit..from + count);
        Op::Ready(entries, in_term(term, commit))
    }

    /// Applies a write to the expected state.
    fn expect(&mut self, op: &Op) {
        let expected = &mut self.expected;
        match op {
            Op::Ready(entries, hard_state) => {
                expected.entries.retain(|e| e.index < entries[0].index);
                expected.entries.extend_from_slice(entries);
                expected.hard_state = hard_state.clone();
            }
            Op::Vote(hard_state) => expected.hard_state = hard_state.clone(),
            Op::Applied(index) => expected.applied = *index,
            Op::Snapshot(index, len) => expected.snapshot = (*index, *len),
            Op::Install(index, _, len) => {
                expected.entries.clear();
                expected.first = index + 1;
                expected.hard_state.commit = *index;
                expected.applied = *index;
                expected.snapshot = (*index, *len);
            }
            Op::Truncate(from) => expected.entries.retain(|e| e.index < *from),
            Op::Compact(to) => {
                expected.entries.retain(|e| e.index >= *to);
                expected.first = *to;
            }
        }
    }
}

impl Expected {
    pub fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    /// Reads the state of a group, and panics if a read fails.
    pub fn found_in(storage: &RaftMachineStorage) -> Expected {
        Expected::read_from(storage).unwrap()
    }

    /// Reads the state of a group that may be corrupt.
    pub fn read_from(storage: &RaftMachineStorage) -> Result<Expected> {
        let range = storage.log_range();
        Ok(Expected {
            first: range.start,
            entries: storage.read_entries(range, None)?,
            hard_state: storage.hard_state(),
            applied: storage.applied_index(),
            snapshot: found_snapshot(storage)?,
        })
    }
}

fn installed(index: u64, term: u64, len: usize) -> Snapshot {
    snapshot(index, term, &[1, 2, 3], vec![FILL; len])
}

/// Returns a hard state whose vote depends only on the term, so that it never changes within one.
fn in_term(term: u64, commit: u64) -> HardState {
    hard_state(term, term % 3 + 1, commit)
}

/// Verifies the data of the stored snapshot, and returns its index and length, or zeros.
fn found_snapshot(storage: &RaftMachineStorage) -> Result<(u64, usize)> {
    let Some(metadata) = storage.snapshot_metadata() else {
        return Ok((0, 0));
    };
    let mut data = Vec::new();
    let mut reader = storage.open_snapshot()?.expect("a snapshot");
    reader.read_to_end(&mut data).unwrap();
    assert!(data.iter().all(|byte| *byte == FILL), "a snapshot's data");
    Ok((metadata.index, data.len()))
}
