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

const FILL: u8 = 7;
/// Too large for the snapshot record, so it needs a file.
const FILE_LEN: usize = 100_000;

/// The expected state of a group.
#[derive(Clone, PartialEq, Debug)]
pub struct Expected {
    pub first: u64,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    pub applied: u64,
    /// Index and length of the snapshot; zeros without one.
    pub snapshot: (u64, usize),
}

#[derive(Clone)]
pub struct Workload {
    random: fastrand::Rng,
    pub expected: Expected,
    pub snapshot_files: bool,
}

pub enum Op {
    Ready(Vec<Entry>, HardState),
    Vote(HardState),
    Applied(u64),
    Snapshot(u64, usize),
    Install(u64, u64, usize),
    Truncate(u64),
    Compact(u64),
}

impl Op {
    /// Returns whether `FsyncPolicy::Always` syncs the write. A commit or applied index alone and a
    /// compaction can be repeated.
    pub fn is_synced(&self) -> bool {
        !matches!(self, Op::Applied(_) | Op::Compact(_))
    }

    /// Returns whether any policy may sync the write: one that creates or deletes a snapshot file.
    pub fn concerns_snapshots(&self) -> bool {
        matches!(self, Op::Snapshot(..) | Op::Install(..))
    }

    /// Submits the write, or performs it if it can only block, and then calls `on_durable`.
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
                // An empty submission keeps the order of acknowledgements.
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

    pub fn perform(&self, storage: &RaftMachineStorage) -> Result<()> {
        match self {
            Op::Ready(entries, state) => storage
                .batch()
                .append(entries)
                .set_hard_state(state)
                .write(),
            Op::Vote(state) => storage.set_hard_state(state),
            // Both forms may be lost alone.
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
    /// `snapshot_files` makes some snapshots so large that they get a file, which every policy
    /// syncs.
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

    /// Continues after `writes` more writes.
    pub fn skip(&mut self, writes: u64) {
        (0..writes).for_each(|_| drop(self.next()));
    }

    pub fn next(&mut self) -> Op {
        let commit = self.expected.hard_state.commit;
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

    /// Returns entries after the log or, from a new leader, in place of its uncommitted end, with
    /// their hard state.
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
                self.random.fill(&mut data);
                entry(index, term, data)
            })
            .collect();

        let commit = self.random.u64(commit..from + count);
        Op::Ready(entries, in_term(term, commit))
    }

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

/// A node votes once in a term.
fn in_term(term: u64, commit: u64) -> HardState {
    hard_state(term, term % 3 + 1, commit)
}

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
