//! The size and the directory of one run, and the set-ups that the cases share.

use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::Result;
use raft_rocks::raft::eraftpb::{ConfState, Entry, HardState};
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::settle;
use tempfile::TempDir;

/// The application's column family.
pub const ROWS: &str = "rows";

/// The size of an entry, a command or a value, unless a case varies it.
pub const VALUE_LEN: u64 = 256;

/// One run of a case.
pub struct Run {
    /// The size that the name of the case calls N.
    pub n: u64,
    dir: TempDir,
}

impl Run {
    pub fn new(n: u64, parent: &Path) -> Result<Run> {
        let dir = tempfile::tempdir_in(parent)?;
        Ok(Run { n, dir })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the run's store, which the first call creates.
    pub fn store(&self) -> Result<RaftStore> {
        self.store_with(options())
    }

    pub fn store_with(&self, options: StoreOptions) -> Result<RaftStore> {
        Ok(RaftStore::open_or_create(self.path("store"), options)?)
    }

    /// Returns group 0 of the run's store.
    pub fn group(&self) -> Result<RaftMachineStorage> {
        Ok(self.store()?.group(0)?)
    }

    /// Returns a group with the uncommitted entries `0..len`.
    pub fn log(&self, len: u64) -> Result<RaftMachineStorage> {
        let log = self.group()?;
        log.bootstrap(members(), &[])?;
        log.set_hard_state(&hard_state(1, index(0) - 1))?;
        log.append(&entries(0..len, 1))?;
        settle(log.store());
        Ok(log)
    }

    /// Returns a group with the applied entries `0..len`, and a snapshot at the last one.
    pub fn applied_log(&self, len: u64) -> Result<RaftMachineStorage> {
        let log = self.log(len)?;
        log.create_snapshot(index(len - 1), &members(), &[])?;
        Ok(log)
    }

    /// Returns a group whose store has the rows `0..len` in SST files.
    pub fn rows(&self, len: u64) -> Result<RaftMachineStorage> {
        let group = self.log(0)?;
        put_rows(&group, 0..len)?;
        group.store().compact_family(ROWS)?;
        settle(group.store());
        Ok(group)
    }

    /// Returns the groups `1..=count` with their store. Each has the applied entries `0..10`.
    pub fn groups(&self, count: u64) -> Result<(RaftStore, Vec<RaftMachineStorage>)> {
        let store = self.store()?;
        let entries = entries(0..10, 1);

        let mut groups = Vec::new();
        for id in 1..=count {
            let group = store.group(id)?;
            group.bootstrap(members(), &[])?;
            let batch = group.batch().append(&entries);
            let batch = batch.set_hard_state(&hard_state(1, index(9)));
            batch.set_applied(index(9)).write()?;
            groups.push(group);
        }

        settle(&store);
        Ok((store, groups))
    }

    /// Closes and opens a group, so that its reads miss the cache of entries.
    pub fn reopen(&self, group: RaftMachineStorage) -> Result<RaftMachineStorage> {
        group.close()?;
        let group = self.group()?;
        settle(group.store());
        Ok(group)
    }
}

/// Returns the default options with the family [`ROWS`], but without the reserve, whose allocation
/// in memory would outweigh an open.
pub fn options() -> StoreOptions {
    let options = StoreOptions::default().with_reserve_bytes(0);
    options.with_column_families([ROWS])
}

/// Returns the index of an entry. The cases number their entries from 0, but a bootstrapped log
/// begins at 2.
pub fn index(number: u64) -> u64 {
    number + 2
}

/// Returns an entry of `len` bytes.
pub fn entry(number: u64, term: u64, len: u64) -> Entry {
    let mut entry = Entry::default();
    entry.index = index(number);
    entry.term = term;
    entry.data = noise(len).into();
    entry
}

/// Returns entries of the usual size.
pub fn entries(numbers: Range<u64>, term: u64) -> Vec<Entry> {
    Vec::from_iter(numbers.map(|number| entry(number, term, VALUE_LEN)))
}

pub fn hard_state(term: u64, commit: u64) -> HardState {
    let mut state = HardState::default();
    state.term = term;
    state.commit = commit;
    state
}

/// Returns a configuration with the sole voter 1.
pub fn members() -> ConfState {
    ConfState::from((vec![1], Vec::new()))
}

/// Returns bytes that cannot be compressed.
pub fn noise(len: u64) -> Vec<u8> {
    let mut bytes = vec![0; len as usize];
    fastrand::fill(&mut bytes);
    bytes
}

/// Returns the key of a row. Keys have the order of their numbers.
pub fn key(number: u64) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Puts rows of the usual size, in one write.
pub fn put_rows(group: &RaftMachineStorage, numbers: Range<u64>) -> Result<()> {
    let mut batch = group.batch();
    for number in numbers {
        batch = batch.put(ROWS, key(number), noise(VALUE_LEN));
    }
    Ok(batch.write()?)
}
