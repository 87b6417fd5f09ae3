//! The state of a Raft node under random valid operations, and the rounds of the random tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use fastrand::Rng;
use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};

use crate::common::{entry, from_env, hard_state, members};

/// Runs `RAFT_ROCKS_IMPORT_SEEDS` seeds from `RAFT_ROCKS_SEED` on. `case` returns the names of the
/// situations that it has met, which are counted.
pub fn for_each_seed(source: &str, default: u64, case: fn(&mut Rng) -> Vec<&'static str>) {
    let first = from_env("RAFT_ROCKS_SEED", 1);
    let seeds = from_env("RAFT_ROCKS_IMPORT_SEEDS", default);
    let mut met = std::collections::BTreeMap::new();
    let mut failed = Vec::new();
    for seed in first..first + seeds {
        // raft-engine caches a block per thread, without the engine's identity.
        let thread = thread::Builder::new().name(format!("{source}, RAFT_ROCKS_SEED={seed}"));
        let running = thread.spawn(move || case(&mut Rng::with_seed(seed)));
        match running.unwrap().join() {
            Ok(names) => names
                .into_iter()
                .for_each(|name| *met.entry(name).or_insert(0) += 1),
            Err(_) => failed.push(seed),
        }
    }

    println!(
        "{source}: {seeds} seeds from {first}, {} violations; {met:?}",
        failed.len()
    );
    assert!(failed.is_empty(), "seeds {failed:?}");
}

/// A change that a storage has to write in addition to the hard state and the configuration.
pub enum Change {
    None,
    /// Replaces the log from the first of these entries on.
    Append(Vec<Entry>),
    /// Deletes the entries up to the truncated index.
    Compact,
    /// Replaces the log by a snapshot at the truncated index.
    Install,
}

#[derive(Clone)]
pub struct Model {
    /// The entries from index 1 on, including compacted ones.
    pub entries: Vec<Entry>,
    pub truncated: u64,
    pub applied: u64,
    pub hard_state: HardState,
    pub conf_state: ConfState,
    /// The terms whose leaders have written entries. A replaced leader writes no more.
    terms: BTreeSet<u64>,
}

impl Model {
    pub fn new() -> Model {
        Model {
            entries: Vec::new(),
            truncated: 0,
            applied: 0,
            hard_state: hard_state(1, 1, 0),
            conf_state: members(),
            terms: BTreeSet::new(),
        }
    }

    pub fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn term(&self, index: u64) -> u64 {
        index
            .checked_sub(1)
            .map_or(0, |at| self.entries[at as usize].term)
    }

    /// Returns a snapshot at the truncated index.
    pub fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.data = format!("state at {}", self.truncated).into_bytes().into();
        snapshot.mut_metadata().index = self.truncated;
        snapshot.mut_metadata().term = self.term(self.truncated);
        snapshot
            .mut_metadata()
            .set_conf_state(self.conf_state.clone());
        snapshot
    }

    pub fn step(&mut self, random: &mut Rng) -> Change {
        let commit = self.hard_state.commit;
        let last = self.last();

        match random.u8(..20) {
            0..6 => Change::Append(self.append(last + 1, random.u64(1..8), random)),
            6..11 => {
                let from = random.u64(commit + 1..=last + 1);
                Change::Append(self.append(from, random.u64(1..5), random))
            }
            11..13 => {
                self.vote(random);
                Change::None
            }
            13..15 => {
                self.commit(random);
                Change::None
            }
            15..19 => {
                self.commit(random);
                self.compact(random);
                Change::Compact
            }
            _ => {
                self.install(random);
                Change::Install
            }
        }
    }

    /// Compacts all applied entries, or some of them.
    fn compact(&mut self, random: &mut Rng) {
        let some = random.u64(self.truncated..=self.applied);
        self.truncated = if random.bool() { self.applied } else { some };
    }

    /// Replaces the log by a snapshot after the commit index.
    fn install(&mut self, random: &mut Rng) {
        self.append(self.hard_state.commit + 1, random.u64(1..10), random);
        self.truncated = self.last();
        self.applied = self.last();
        self.hard_state.commit = self.last();
    }

    fn vote(&mut self, random: &mut Rng) {
        self.hard_state.term += random.u64(1..4);
        self.hard_state.vote = random.u64(..4);
    }

    fn commit(&mut self, random: &mut Rng) {
        let commit = random.u64(self.hard_state.commit..self.last() + 3);
        self.hard_state.commit = commit.min(self.last());
        let applied = random.u64(self.applied..self.hard_state.commit + 3);
        let applied = applied.min(self.hard_state.commit);
        if applied > self.applied && random.u8(..4) == 0 {
            self.conf_state = ConfState::from((1..random.u64(3..6), 6..random.u64(6..8)));
            if random.bool() {
                self.conf_state.voters_outgoing = vec![1, 8];
                self.conf_state.learners_next = vec![8];
                self.conf_state.auto_leave = random.bool();
            }
        }
        self.applied = applied;
    }

    /// Writes entries from `from` on. Their term may be below that of the replaced ones.
    fn append(&mut self, from: u64, count: u64, random: &mut Rng) -> Vec<Entry> {
        let mut term = self.term(from - 1);
        if term == 0 || from <= self.last() || random.u8(..4) == 0 {
            let unused = |model: &Model| {
                (term + 1..=model.hard_state.term).find(|term| !model.terms.contains(term))
            };
            if unused(self).is_none() || random.bool() {
                self.vote(random);
            }
            term = if random.bool() && !self.terms.contains(&self.hard_state.term) {
                self.hard_state.term
            } else {
                unused(self).unwrap()
            };
            self.terms.insert(term);
        }

        self.entries.truncate(from as usize - 1);
        for index in from..from + count {
            let data = vec![random.u8(..); random.usize(..60)];
            let mut entry = entry(index, term, data);
            if random.u8(..8) == 0 {
                entry.context = b"context".to_vec().into();
                entry.set_entry_type(EntryType::EntryConfChangeV2);
            }
            self.entries.push(entry);
        }
        self.entries[from as usize - 1..].to_vec()
    }

    /// Asserts that a group has this state, and the entries after `base`.
    pub fn assert_equals(&self, storage: &RaftMachineStorage, base: u64) {
        assert_eq!(storage.log_range(), base + 1..self.last() + 1);
        let entries = storage.read_entries(storage.log_range(), None).unwrap();
        assert_eq!(entries, self.entries[base as usize..]);
        assert_eq!(storage.term_at(base).unwrap(), self.term(base));
        assert_eq!(storage.hard_state(), self.hard_state);
        assert_eq!(storage.conf_state(), self.conf_state);
        assert_eq!(storage.applied_index(), self.applied);
    }
}

/// Returns the files of a directory whose names end with `ending`, in order.
pub fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let listing = fs::read_dir(dir).unwrap();
    let mut files: Vec<PathBuf> = listing.map(|file| file.unwrap().path()).collect();
    files.retain(|path| path.to_str().unwrap().ends_with(ending));
    files.sort();
    files
}

/// Corrupts one of `files`, or deletes one of `deletable`. No cut is as long as a write, because no
/// reader can detect the loss of the last write as a whole.
pub fn corrupt(files: &[PathBuf], deletable: &[PathBuf], random: &mut Rng) {
    let files: Vec<_> = files
        .iter()
        .filter(|file| file.metadata().unwrap().len() > 0)
        .collect();
    let path = files[random.usize(..files.len())];
    let mut bytes = fs::read(path).unwrap();
    let len = bytes.len();
    let at = random.usize(..bytes.len());

    match random.u8(..6) {
        0 if !deletable.is_empty() => {
            return fs::remove_file(&deletable[random.usize(..deletable.len())]).unwrap();
        }
        1 => bytes.truncate(len.saturating_sub(random.usize(1..7))),
        2 => bytes[at..len.min(at + random.usize(1..200))].fill(0),
        3 => bytes[at..].fill(0),
        _ => bytes[at] ^= 1 << random.u8(..8),
    }
    fs::write(path, bytes).unwrap();
}
