//! Log stores that a simulation can crash: one in memory that loses unsynced writes, and the
//! durable one.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Ready};

use super::machine::MACHINE_FAMILY;
use raft_rocks::RaftMachineStorage;
use raft_rocks::Result;
use raft_rocks::StoreOptions;
use raft_rocks::internal::Reason;
use raft_rocks::{BulkWrite, SnapshotReader, SnapshotWriter, StagedSnapshot};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::LogStore;
use raft_rocks_driver::{Writes, store_options};
use raft_rocks_testkit::model::draw_options;

/// A log store with simulated syncs and crashes.
pub(crate) trait SimStore: LogStore {
    /// Creates the store with this serial number.
    fn create(serial: u64, scratch: Option<&PathBuf>, seed: u64) -> io::Result<Self>;
    /// Returns the number of unsynced writes.
    fn unsynced(&self) -> usize;
    /// Syncs the oldest write. Returns whether there was one.
    fn sync_one(&self) -> bool;
    /// Returns the number of deferred reads.
    fn deferred(&self) -> usize {
        0
    }
    /// Reports that the entries of the oldest deferred read can be read.
    fn fetch_one(&self) {}
    /// Fails the disk.
    fn fail(&self);
    /// Sets the result of [`LogStore::is_corrupt`] until the next crash.
    fn set_corrupt(&self, is_corrupt: bool);
    /// Limits the log to about so many commands.
    fn set_capacity(&self, commands: Option<usize>);
    /// Returns the store after a crash, with `kept` of its unsynced writes.
    fn after_crash(self, kept: usize) -> io::Result<Self>;
    /// Returns the term of a durable entry, or `Some(None)` if a snapshot contains it.
    fn durable_term(&self, index: u64) -> Option<Option<u64>>;
    /// Returns the latest hard state. `initial_state` would make it durable.
    fn hard_state(&self) -> HardState;
    /// Returns the durable hard state.
    fn durable_hard_state(&self) -> HardState;
}

impl SimStore for MemoryLog {
    fn create(serial: u64, _scratch: Option<&PathBuf>, _seed: u64) -> io::Result<Self> {
        let mut store_id = [0; 16];
        store_id[..8].copy_from_slice(&serial.to_be_bytes());
        Ok(MemoryLog::with_held_syncs(store_id))
    }

    fn unsynced(&self) -> usize {
        MemoryLog::unsynced(self)
    }

    fn sync_one(&self) -> bool {
        MemoryLog::sync_one(self)
    }

    fn deferred(&self) -> usize {
        MemoryLog::deferred(self)
    }

    fn fetch_one(&self) {
        MemoryLog::fetch_one(self);
    }

    fn fail(&self) {
        MemoryLog::fail(self);
    }

    fn set_corrupt(&self, is_corrupt: bool) {
        MemoryLog::set_corrupt(self, is_corrupt);
    }

    fn set_capacity(&self, commands: Option<usize>) {
        MemoryLog::set_capacity(self, commands);
    }

    fn after_crash(self, kept: usize) -> io::Result<Self> {
        Ok(MemoryLog::after_crash(&self, kept))
    }

    fn durable_term(&self, index: u64) -> Option<Option<u64>> {
        MemoryLog::durable_term(self, index)
    }

    fn hard_state(&self) -> HardState {
        MemoryLog::hard_state(self)
    }

    fn durable_hard_state(&self) -> HardState {
        MemoryLog::durable_hard_state(self)
    }
}

/// The durable store. Its writes survive all simulated crashes, which only end processes. The
/// simulation delays its acknowledgements.
#[derive(Clone)]
pub(crate) struct DurableLog {
    storage: RaftMachineStorage,
    dir: PathBuf,
    options: StoreOptions,
    held: Arc<Mutex<Held>>,
}

/// The acknowledgements that the simulation holds back, and the faults that it has injected.
#[derive(Default)]
struct Held {
    waiting: std::collections::VecDeque<Box<dyn FnOnce(Result<()>) + Send>>,
    failed: bool,
    is_corrupt: bool,
    capacity: Option<usize>,
}

fn poisoned() -> raft_rocks::Error {
    raft_rocks::Error(Reason::Poisoned {
        cause: "the simulation failed the disk".into(),
    })
}

impl DurableLog {
    fn open(dir: PathBuf, options: StoreOptions) -> io::Result<Self> {
        let storage =
            RaftMachineStorage::open_or_create(&dir, options.clone()).map_err(io::Error::other)?;
        Ok(DurableLog {
            storage,
            dir,
            options,
            held: Arc::default(),
        })
    }

    fn ensure_not_failed(&self) -> Result<()> {
        if self.held.lock().failed {
            return Err(poisoned());
        }
        Ok(())
    }
}

impl SimStore for DurableLog {
    fn create(serial: u64, scratch: Option<&PathBuf>, seed: u64) -> io::Result<Self> {
        let scratch = scratch.ok_or_else(|| io::Error::other("no directory for the stores"))?;
        let dir = scratch.join(format!("store-{serial}"));
        let mut rng = fastrand::Rng::with_seed(seed ^ serial.rotate_left(32));
        let mut options = draw_options(&dir, || rng.u8(..));
        options.column_families.push(MACHINE_FAMILY.to_owned());
        std::fs::create_dir_all(options.wal_dir.as_ref().unwrap_or(&dir))?;
        DurableLog::open(dir.join("store"), store_options(options))
    }

    fn unsynced(&self) -> usize {
        self.held.lock().waiting.len()
    }

    fn sync_one(&self) -> bool {
        let next = self.held.lock().waiting.pop_front();
        let Some(on_durable) = next else {
            return false;
        };
        on_durable(Ok(()));
        true
    }

    fn fail(&self) {
        let waiting = {
            let mut held = self.held.lock();
            held.failed = true;
            std::mem::take(&mut held.waiting)
        };
        for on_durable in waiting {
            on_durable(Err(poisoned()));
        }
    }

    fn set_corrupt(&self, is_corrupt: bool) {
        self.held.lock().is_corrupt = is_corrupt;
    }

    fn set_capacity(&self, commands: Option<usize>) {
        self.held.lock().capacity = commands;
    }

    fn after_crash(self, _kept: usize) -> io::Result<Self> {
        let DurableLog {
            storage,
            dir,
            options,
            ..
        } = self;
        storage.set_snapshot_producer(None);
        drop(storage);
        DurableLog::open(dir, options)
    }

    fn durable_term(&self, index: u64) -> Option<Option<u64>> {
        if index < self.storage.log_range().start {
            return Some(None);
        }
        self.storage.term_at(index).ok().map(Some)
    }

    fn hard_state(&self) -> HardState {
        self.storage.hard_state()
    }

    fn durable_hard_state(&self) -> HardState {
        self.storage.hard_state()
    }
}

impl raft::Storage for DurableLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        // Like the real store, this one first syncs its writes, and reports an earlier failure.
        while self.sync_one() {}
        self.ensure_not_failed()
            .map_err(|e| raft::StorageError::Other(Box::new(e)))?;
        self.storage.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        raft::Storage::entries(&self.storage, low, high, max_size, context)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        raft::Storage::term(&self.storage, index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        raft::Storage::first_index(&self.storage)
    }

    fn last_index(&self) -> raft::Result<u64> {
        raft::Storage::last_index(&self.storage)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        raft::Storage::snapshot(&self.storage, request_index, to)
    }
}

impl LogStore for DurableLog {
    type Writer = SnapshotWriter;
    type Staged = StagedSnapshot;
    type Reader = SnapshotReader;

    fn group_id(&self) -> u64 {
        LogStore::group_id(&self.storage)
    }

    fn is_corrupt(&self) -> bool {
        self.held.lock().is_corrupt
    }

    fn has_space(&self, write: BulkWrite, _bytes: u64) -> bool {
        let capacity = self.held.lock().capacity;
        let entries = self.storage.log_range().count();
        let factor = if write == BulkWrite::Proposal { 1 } else { 2 };
        capacity.is_none_or(|capacity| entries < factor * capacity)
    }

    fn submit_ready(
        &self,
        ready: &Ready,
        commit: u64,
        staged: Option<StagedSnapshot>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        self.ensure_not_failed()?;

        let (done, outcome) = mpsc::channel();
        let report = move |result| drop(done.send(result));
        LogStore::submit_ready(&self.storage, ready, commit, staged, report)?;
        // The wait makes the run deterministic.
        outcome.recv().map_err(|_| poisoned())??;
        self.held.lock().waiting.push_back(Box::new(on_durable));
        Ok(())
    }

    fn record_applied(&self, applied: u64, conf_state: &ConfState, writes: &Writes) -> Result<()> {
        self.ensure_not_failed()?;
        self.storage.record_applied(applied, conf_state, writes)
    }

    fn write(&self, writes: &Writes) -> Result<()> {
        self.ensure_not_failed()?;
        self.storage.write(writes)
    }

    fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.storage.get(family, key)
    }

    fn scan(&self, family: &str, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.storage.scan(family, prefix)
    }

    fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        self.storage.snapshot_metadata()
    }

    fn snapshot_bytes(&self) -> u64 {
        self.storage.snapshot_bytes()
    }

    fn store_id(&self) -> Result<[u8; 16]> {
        LogStore::store_id(&self.storage)
    }

    fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<SnapshotWriter> {
        LogStore::stage_snapshot(&self.storage, index, term, conf_state)
    }

    fn finish_snapshot(&self, writer: SnapshotWriter) -> Result<StagedSnapshot> {
        self.storage.finish_snapshot(writer)
    }

    fn create_snapshot(&self, staged: StagedSnapshot) -> Result<()> {
        self.ensure_not_failed()?;
        LogStore::create_snapshot(&self.storage, staged)
    }

    fn discard_snapshot(&self, index: u64) -> Result<()> {
        self.ensure_not_failed()?;
        LogStore::discard_snapshot(&self.storage, index)
    }

    fn begin_with(&self, staged: StagedSnapshot) -> Result<()> {
        self.storage.begin_with(staged)
    }

    fn open_snapshot(&self) -> Result<Option<(u64, SnapshotReader)>> {
        LogStore::open_snapshot(&self.storage)
    }

    fn compact_without_snapshots(&self) {
        self.storage.compact_without_snapshots();
    }

    fn compact(&self, to: u64) -> Result<()> {
        self.ensure_not_failed()?;
        LogStore::compact(&self.storage, to)
    }

    fn destroy(self) -> Result<Self> {
        let storage = self.storage.destroy()?;
        Ok(DurableLog { storage, ..self })
    }

    fn sync(&self) -> Result<()> {
        self.ensure_not_failed()?;
        LogStore::sync(&self.storage)
    }
}
