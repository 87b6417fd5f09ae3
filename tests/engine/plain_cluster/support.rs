//! Replaces the module `support` of the recipes, so that a node can stop between any two of its calls.
//!
//! The recipes get wrappers of the store and of `replace_file`, which pass a [`stop_point`] before each call.

#[path = "../../../examples/recipes/support.rs"]
mod original;

use std::cell::Cell;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc;

use raft::eraftpb::{Entry, Snapshot};
use raft::{GetEntriesContext, RaftState, Ready, Storage};
use raft_rocks::StoreOptions;

use crate::common::{sync_marker_file, wal_files_in};

pub use original::Result;

thread_local! {
    /// The number of stop points that the running node still passes.
    static POINTS_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
}

struct Stopped;

pub fn stop_point() {
    if let Some(left) = POINTS_LEFT.take() {
        let left = left.checked_sub(1);
        POINTS_LEFT.set(left.or_else(|| resume_unwind(Box::new(Stopped))));
    }
}

/// Runs calls of a node, and counts `points` down. Returns `None` if the node has stopped.
pub fn stoppable<T>(points: &mut Option<u32>, calls: impl FnOnce() -> T) -> Option<T> {
    POINTS_LEFT.set(*points);
    let result = catch_unwind(AssertUnwindSafe(calls));
    *points = POINTS_LEFT.take();
    match result {
        Err(panic) if !panic.is::<Stopped>() => resume_unwind(panic),
        result => result.ok(),
    }
}

pub fn replace_file(path: &Path, content: &[u8]) -> std::io::Result<()> {
    stop_point();
    original::replace_file(path, content)
}

#[derive(Clone)]
pub struct RaftMachineStorage {
    pub real: original::RaftMachineStorage,
    synced: Rc<Cell<Option<Synced>>>,
}

/// The content of the sync marker, and the newest WAL with its length after the sync that it records.
type Synced = (Vec<u8>, PathBuf, u64);

impl RaftMachineStorage {
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self> {
        Ok(original::RaftMachineStorage::open_or_create(dir, options)?.into())
    }

    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self> {
        Ok(original::RaftMachineStorage::open(dir, options)?.into())
    }

    /// Waits for the callback, so that a seed repeats its run. The node learns the result later.
    pub fn submit_ready(
        &self,
        ready: &Ready,
        on_durable: impl FnOnce(raft_rocks::Result<()>),
    ) -> raft_rocks::Result<()> {
        let (sender, result) = mpsc::channel();
        (**self).submit_ready(ready, move |result| sender.send(result).unwrap())?;
        on_durable(result.recv().unwrap());
        Ok(())
    }

    /// Returns the WAL of the last sync, and the length that a power cut leaves of it at least.
    pub fn synced(&self) -> (PathBuf, u64) {
        let database = self.real.store().database();
        // The statistics of the group commit lack the syncs that precede the drop of a segment.
        let marker = std::fs::read(sync_marker_file(database.path().parent().unwrap())).unwrap();
        let known = self.synced.take().filter(|known| known.0 == marker);
        let (marker, wal, len) = known.unwrap_or_else(|| {
            let wal = wal_files_in(database.path()).pop().unwrap();
            // If the WAL was replaced just now, all of it is in a table.
            let len = wal.metadata().map_or(u64::MAX, |file| file.len());
            (marker, wal, len)
        });
        self.synced.set(Some((marker, wal.clone(), len)));
        (wal, len)
    }
}

impl From<original::RaftMachineStorage> for RaftMachineStorage {
    fn from(real: original::RaftMachineStorage) -> Self {
        let synced = Rc::default();
        RaftMachineStorage { real, synced }
    }
}

impl Deref for RaftMachineStorage {
    type Target = original::RaftMachineStorage;

    fn deref(&self) -> &Self::Target {
        // The previous call may have synced, and the next one may append to the WAL.
        self.synced();
        stop_point();
        &self.real
    }
}

impl Storage for RaftMachineStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        (**self).initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        self.real.entries(low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.real.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        self.real.first_index()
    }

    fn last_index(&self) -> raft::Result<u64> {
        self.real.last_index()
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.real.snapshot(request_index, to)
    }
}
