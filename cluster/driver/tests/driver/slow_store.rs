//! A log store with a slow disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use raft::eraftpb::{ConfState, Entry, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Ready, Storage, StorageError};
use raft_rocks::{RaftMachineStorage, Result};
use raft_rocks_driver::Writes;
use raft_rocks_driver::core::LogStore;
use raft_rocks_driver::core::OnFetched;

use crate::machines::pause;

/// Each sync takes `delay_ms`. Writes during a sync share the next one.
#[derive(Clone)]
pub struct SlowStore {
    inner: RaftMachineStorage,
    pub delay_ms: Arc<AtomicU64>,
    /// The number of reads that another thread continued.
    pub deferred: Arc<AtomicU64>,
    /// Runs before each read of uncached entries or of a snapshot.
    pub before_read: Arc<dyn Fn() + Send + Sync>,
    late: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl SlowStore {
    pub fn new(inner: RaftMachineStorage) -> Self {
        let delay_ms = Arc::new(AtomicU64::new(0));
        let (late, told) = mpsc::channel::<Box<dyn FnOnce() + Send>>();
        let delay = Arc::clone(&delay_ms);
        std::thread::spawn(move || {
            while let Ok(first) = told.recv() {
                let mut batch = vec![first];
                batch.extend(told.try_iter());
                pause(Duration::from_millis(delay.load(Ordering::SeqCst)));
                batch.into_iter().for_each(|tell| tell());
            }
        });
        SlowStore {
            inner,
            delay_ms,
            deferred: Arc::default(),
            before_read: Arc::new(|| {}),
            late,
        }
    }
}

impl Storage for SlowStore {
    fn initial_state(&self) -> raft::Result<RaftState> {
        self.inner.initial_state()
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if !self.is_cached_from(low) {
            (self.before_read)();
        }
        let entries = Storage::entries(&self.inner, low, high, max_size, context);
        if let Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable)) = &entries {
            self.deferred.fetch_add(1, Ordering::SeqCst);
        }
        entries
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        Storage::term(&self.inner, index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Storage::first_index(&self.inner)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Storage::last_index(&self.inner)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        Storage::snapshot(&self.inner, request_index, to)
    }
}

type Inner = RaftMachineStorage;

impl LogStore for SlowStore {
    type Writer = <Inner as LogStore>::Writer;
    type Staged = <Inner as LogStore>::Staged;
    type Reader = <Inner as LogStore>::Reader;

    fn group_id(&self) -> u64 {
        self.inner.group_id()
    }

    fn has_space(&self, _write: raft_rocks::BulkWrite, _bytes: u64) -> bool {
        true
    }

    fn submit_ready(
        &self,
        ready: &Ready,
        commit: u64,
        staged: Option<Self::Staged>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let late = self.late.clone();
        let on_durable = Box::new(move |result| {
            let tell = Box::new(move || on_durable(result));
            late.send(tell).unwrap();
        });
        LogStore::submit_ready(&self.inner, ready, commit, staged, on_durable)
    }

    fn record_applied(&self, applied: u64, conf_state: &ConfState, writes: &Writes) -> Result<()> {
        self.inner.record_applied(applied, conf_state, writes)
    }

    fn write(&self, writes: &Writes) -> Result<()> {
        LogStore::write(&self.inner, writes)
    }

    fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        LogStore::get(&self.inner, family, key)
    }

    fn scan(&self, family: &str, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        LogStore::scan(&self.inner, family, prefix)
    }

    fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        LogStore::snapshot_metadata(&self.inner)
    }

    fn snapshot_bytes(&self) -> u64 {
        self.inner.snapshot_bytes()
    }

    fn store_id(&self) -> Result<[u8; 16]> {
        LogStore::store_id(&self.inner)
    }

    fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<Self::Writer> {
        LogStore::stage_snapshot(&self.inner, index, term, conf_state)
    }

    fn finish_snapshot(&self, writer: Self::Writer) -> Result<Self::Staged> {
        self.inner.finish_snapshot(writer)
    }

    fn create_snapshot(&self, staged: Self::Staged) -> Result<()> {
        LogStore::create_snapshot(&self.inner, staged)
    }

    fn discard_snapshot(&self, _index: u64) -> raft_rocks::Result<()> {
        unreachable!("its disk is never full")
    }

    fn begin_with(&self, staged: Self::Staged) -> Result<()> {
        self.inner.begin_with(staged)
    }

    fn open_snapshot(&self) -> Result<Option<(u64, Self::Reader)>> {
        (self.before_read)();
        LogStore::open_snapshot(&self.inner)
    }

    fn compact_without_snapshots(&self) {
        self.inner.compact_without_snapshots();
    }

    fn set_async_fetch(&self, on_fetched: OnFetched) -> Result<()> {
        LogStore::set_async_fetch(&self.inner, on_fetched)
    }

    fn is_cached_from(&self, index: u64) -> bool {
        LogStore::is_cached_from(&self.inner, index)
    }

    fn compact(&self, to: u64) -> Result<()> {
        LogStore::compact(&self.inner, to)
    }

    fn destroy(self) -> Result<Self> {
        let inner = self.inner.destroy()?;
        Ok(SlowStore { inner, ..self })
    }

    fn sync(&self) -> Result<()> {
        LogStore::sync(&self.inner)
    }
}
