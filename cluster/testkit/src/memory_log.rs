//! A log store in memory, for tests.
//!
//! Invariants:
//! 1. Reads see the latest write. A crash keeps a prefix of the writes, at least the synced ones.
//! 2. Callbacks run in the order of the writes, and outside of the lock.
//! 3. As in the engine, `initial_state` first makes all writes durable, and refuses a failed log.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Cursor, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, RaftState, Ready, StorageError};

use raft_rocks::SnapshotReference;
use raft_rocks::internal::Reason;
use raft_rocks::{BulkWrite, Error, Result};
use raft_rocks_driver::Writes;
use raft_rocks_driver::core::{LogStore, METADATA, OnFetched};

/// Called when a write is durable or has failed.
type OnDurable = Box<dyn FnOnce(Result<()>) + Send>;

/// A log store in memory. A clone is another handle of the same store.
#[derive(Clone)]
pub struct MemoryLog {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    /// The readable state.
    image: Image,
    /// The state of the disk, if the test decides when writes are synced.
    held: Option<Held>,
    store_id: [u8; 16],
    failed: bool,
    is_corrupt: bool,
    /// The number of commands in the log at which proposals are refused.
    capacity: Option<usize>,
    /// Whether the log is compacted up to the stored snapshot only.
    needs_snapshots: bool,
}

struct Held {
    durable: Image,
    unsynced: VecDeque<(LogWrite, Option<OnDurable>)>,
    fetches: Fetches,
}

impl Held {
    fn new(durable: Image) -> Self {
        Held {
            durable,
            unsynced: VecDeque::new(),
            fetches: Fetches::default(),
        }
    }
}

/// Reads for followers, of which every other one is deferred.
#[derive(Default)]
struct Fetches {
    on_fetched: Option<OnFetched>,
    deferred: VecDeque<GetEntriesContext>,
    serves_next: bool,
}

impl Fetches {
    /// Defers this read if it is its turn, and returns whether it did.
    fn try_defer(&mut self, context: GetEntriesContext) -> bool {
        if !context.can_async() || self.on_fetched.is_none() {
            return false;
        }
        self.serves_next = !self.serves_next;
        if self.serves_next {
            self.deferred.push_back(context);
        }
        self.serves_next
    }
}

#[derive(Clone, Default)]
struct Image {
    /// The entries from `truncated + 1` on.
    entries: VecDeque<Entry>,
    truncated: u64,
    truncated_term: u64,
    hard_state: HardState,
    conf_state: ConfState,
    applied: u64,
    snapshot: Option<Stored>,
    keys: BTreeMap<(String, Vec<u8>), Vec<u8>>,
}

#[derive(Clone)]
struct Stored {
    metadata: SnapshotMetadata,
    data: Arc<[u8]>,
}

/// An atomic write.
#[derive(Clone, Default)]
struct LogWrite {
    install: Option<Stored>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    commit: u64,
    applied: Option<(u64, ConfState)>,
    create: Option<Stored>,
    discard: Option<u64>,
    compact: Option<u64>,
    writes: Writes,
}

/// Receives the data of a snapshot.
pub struct MemorySnapshot {
    metadata: SnapshotMetadata,
    data: Vec<u8>,
}

impl Write for MemorySnapshot {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.data.extend_from_slice(buf);
        Ok(buf.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Image {
    fn last(&self) -> u64 {
        self.truncated + self.entries.len() as u64
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.truncated {
            return Ok(self.truncated_term);
        }
        if index < self.truncated {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        let at = (index - self.truncated - 1) as usize;
        let entry = self.entries.get(at);
        entry
            .map(|entry| entry.term)
            .ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn apply(&mut self, change: &LogWrite) {
        if let Some(stored) = &change.install {
            self.entries.clear();
            self.truncated = stored.metadata.index;
            self.truncated_term = stored.metadata.term;
            self.conf_state = stored.metadata.get_conf_state().clone();
            self.applied = stored.metadata.index;
            self.hard_state.commit = self.hard_state.commit.max(stored.metadata.index);
            self.hard_state.term = self.hard_state.term.max(stored.metadata.term);
            self.snapshot = Some(stored.clone());
        }

        if let Some(first) = change.entries.first() {
            let keep = first.index.saturating_sub(self.truncated + 1);
            self.entries.truncate(keep as usize);
            self.entries.extend(change.entries.iter().cloned());
        }

        if let Some(hard_state) = &change.hard_state {
            self.hard_state = hard_state.clone();
        }
        self.hard_state.commit = self.hard_state.commit.max(change.commit);
        if let Some((applied, conf_state)) = &change.applied {
            self.set_applied(*applied, conf_state);
        }

        if let Some(stored) = &change.create {
            let metadata = &stored.metadata;
            if metadata.index > self.applied {
                self.set_applied(metadata.index, metadata.get_conf_state());
            }
            self.snapshot = Some(stored.clone());
        }
        self.snapshot
            .take_if(|stored| Some(stored.metadata.index) == change.discard);

        if let Some(to) = change.compact {
            self.compact(to);
        }
        for (family, key, value) in change.writes.iter() {
            let key = (family.to_owned(), key.to_vec());
            match value {
                Some(value) => self.keys.insert(key, value.to_vec()),
                None => self.keys.remove(&key),
            };
        }
    }

    fn set_applied(&mut self, applied: u64, conf_state: &ConfState) {
        self.applied = applied;
        self.hard_state.commit = self.hard_state.commit.max(applied);
        self.conf_state = conf_state.clone();
    }

    fn compact(&mut self, to: u64) {
        let drop = to.saturating_sub(self.truncated + 1) as usize;
        let dropped = self.entries.drain(..drop.min(self.entries.len()));
        if let Some(last) = { dropped }.next_back() {
            self.truncated_term = last.term;
            self.truncated = last.index;
        }
    }
}

impl MemoryLog {
    /// Creates a store whose writes are durable at once.
    pub fn new(store_id: [u8; 16]) -> Self {
        MemoryLog::with(Image::default(), None, store_id)
    }

    /// Creates a store whose writes become durable by [`sync_one`](MemoryLog::sync_one), and whose
    /// deferred reads end by [`fetch_one`](MemoryLog::fetch_one).
    pub fn with_held_syncs(store_id: [u8; 16]) -> Self {
        let held = Held::new(Image::default());
        MemoryLog::with(Image::default(), Some(held), store_id)
    }

    fn with(image: Image, held: Option<Held>, store_id: [u8; 16]) -> Self {
        let inner = Inner {
            image,
            held,
            store_id,
            failed: false,
            is_corrupt: false,
            capacity: None,
            needs_snapshots: true,
        };
        MemoryLog {
            inner: Arc::new(Mutex::new(inner)),
        }
    }

    /// Returns the number of writes that are not durable.
    pub fn unsynced(&self) -> usize {
        let inner = self.inner.lock();
        inner.held.as_ref().map_or(0, |held| held.unsynced.len())
    }

    /// Makes the oldest unsynced write durable, and calls its callback. Returns whether there was
    /// one.
    pub fn sync_one(&self) -> bool {
        let synced = {
            let mut inner = self.inner.lock();
            inner.held.as_mut().and_then(|held| {
                let (change, on_durable) = held.unsynced.pop_front()?;
                held.durable.apply(&change);
                Some(on_durable)
            })
        };
        let Some(on_durable) = synced else {
            return false;
        };
        if let Some(on_durable) = on_durable {
            on_durable(Ok(()));
        }
        true
    }

    /// Returns the number of deferred reads.
    pub fn deferred(&self) -> usize {
        let inner = self.inner.lock();
        let held = inner.held.as_ref();
        held.map_or(0, |held| held.fetches.deferred.len())
    }

    /// Reports that the entries of the oldest deferred read can be read now.
    pub fn fetch_one(&self) {
        let fetched = {
            let mut inner = self.inner.lock();
            inner.held.as_mut().and_then(|held| {
                let context = held.fetches.deferred.pop_front()?;
                Some((held.fetches.on_fetched.clone()?, context))
            })
        };
        if let Some((on_fetched, context)) = fetched {
            on_fetched(context);
        }
    }

    /// Fails all unsynced and later writes.
    pub fn fail(&self) {
        let callbacks: Vec<_> = {
            let mut inner = self.inner.lock();
            inner.failed = true;
            let held = inner.held.as_mut();
            let unsynced = held.map(|held| std::mem::take(&mut held.unsynced));
            let callbacks = unsynced.into_iter().flatten();
            callbacks.filter_map(|(_, on_durable)| on_durable).collect()
        };
        for on_durable in callbacks {
            on_durable(Err(poisoned()));
        }
    }

    /// Sets the result of [`LogStore::is_corrupt`]. All data stays readable.
    pub fn set_corrupt(&self, is_corrupt: bool) {
        self.inner.lock().is_corrupt = is_corrupt;
    }

    /// Limits the log until the next crash. With this many commands it has no space for a proposal,
    /// and with twice as many none for entries. A capacity of 0 is a disk that another program has
    /// filled.
    pub fn set_capacity(&self, commands: Option<usize>) {
        self.inner.lock().capacity = commands;
    }

    /// Returns the store after a crash, with the durable writes and the first `kept` unsynced ones.
    #[must_use]
    pub fn after_crash(&self, kept: usize) -> Self {
        let inner = self.inner.lock();
        let mut image = match &inner.held {
            Some(held) => held.durable.clone(),
            None => Image::default(),
        };
        let unsynced = inner.held.iter().flat_map(|held| &held.unsynced);
        for (change, _) in unsynced.take(kept) {
            image.apply(change);
        }
        let held = inner.held.is_some().then(|| Held::new(image.clone()));
        MemoryLog::with(image, held, inner.store_id)
    }

    /// Returns the term of a durable entry, or `Some(None)` if a snapshot contains it.
    pub fn durable_term(&self, index: u64) -> Option<Option<u64>> {
        let inner = self.inner.lock();
        let held = inner.held.as_ref();
        let image = held.map_or(&inner.image, |held| &held.durable);
        if index <= image.truncated {
            return Some(None);
        }
        image.term(index).ok().map(Some)
    }

    /// Returns the latest hard state, without a sync.
    pub fn hard_state(&self) -> HardState {
        self.inner.lock().image.hard_state.clone()
    }

    /// Returns the durable hard state.
    pub fn durable_hard_state(&self) -> HardState {
        let inner = self.inner.lock();
        let held = inner.held.as_ref();
        let image = held.map_or(&inner.image, |held| &held.durable);
        image.hard_state.clone()
    }

    fn submit(&self, change: LogWrite, on_durable: Option<OnDurable>) -> Result<()> {
        let done = {
            let mut inner = self.inner.lock();
            if inner.failed {
                return Err(poisoned());
            }
            inner.image.apply(&change);
            match &mut inner.held {
                None => on_durable,
                Some(held) => {
                    held.unsynced.push_back((change, on_durable));
                    None
                }
            }
        };
        if let Some(on_durable) = done {
            on_durable(Ok(()));
        }
        Ok(())
    }

    /// Submits a write and makes it durable.
    fn submit_synced(&self, change: LogWrite) -> Result<()> {
        self.submit(change, None)?;
        LogStore::sync(self)
    }
}

fn poisoned() -> Error {
    let cause = "injected fault of the disk".into();
    Error(Reason::Poisoned { cause })
}

impl raft::Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let durable = self.wait_until_durable();
        durable.map_err(|e| StorageError::Other(Box::new(e)))?;
        let image = &self.inner.lock().image;
        Ok(RaftState::new(
            image.hard_state.clone(),
            image.conf_state.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let mut inner = self.inner.lock();
        let Inner { image, held, .. } = &mut *inner;
        if low <= image.truncated {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= image.last() + 1,
            "entries [{low}, {high}) reach past the last index {}",
            image.last()
        );

        if held
            .as_mut()
            .is_some_and(|held| held.fetches.try_defer(context))
        {
            return Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable));
        }

        let skip = (low - image.truncated - 1) as usize;
        let take = high.saturating_sub(low) as usize;
        let found = image.entries.iter().skip(skip).take(take);
        let mut entries: Vec<Entry> = found.cloned().collect();
        raft::util::limit_size(&mut entries, max_size.into());
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.inner.lock().image.term(index)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.inner.lock().image.truncated + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.inner.lock().image.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let image = &self.inner.lock().image;
        let needed = request_index.max(image.truncated).max(1);
        match &image.snapshot {
            Some(stored) if stored.metadata.index >= needed => {
                let mut snapshot = Snapshot::default();
                snapshot.set_metadata(stored.metadata.clone());
                snapshot.data = reference_of(stored).into();
                Ok(snapshot)
            }
            _ => Err(raft::Error::Store(
                StorageError::SnapshotTemporarilyUnavailable,
            )),
        }
    }
}

fn reference_of(stored: &Stored) -> Vec<u8> {
    SnapshotReference {
        index: stored.metadata.index,
        term: stored.metadata.term,
        data_bytes: stored.data.len() as u64,
        data_crc: crc32c::crc32c(&stored.data),
    }
    .to_bytes()
}

/// A complete snapshot that is not installed yet.
pub struct MemoryStaged(Stored);

impl LogStore for MemoryLog {
    type Writer = MemorySnapshot;
    type Staged = MemoryStaged;
    type Reader = Cursor<Arc<[u8]>>;

    fn group_id(&self) -> u64 {
        0
    }

    fn is_corrupt(&self) -> bool {
        self.inner.lock().is_corrupt
    }

    fn has_space(&self, write: BulkWrite, _bytes: u64) -> bool {
        let inner = self.inner.lock();
        let commands = inner
            .image
            .entries
            .iter()
            .filter(|entry| !entry.data.is_empty());
        let factor = if write == BulkWrite::Proposal { 1 } else { 2 };
        inner
            .capacity
            .is_none_or(|capacity| commands.count() < factor * capacity)
    }

    fn submit_ready(
        &self,
        ready: &Ready,
        commit: u64,
        staged: Option<MemoryStaged>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let install = staged.map(|MemoryStaged(stored)| stored);
        if install.is_none() && !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            let index = metadata.index;
            let term = metadata.term;
            return Err(Error(Reason::SnapshotNotStaged { index, term }));
        }

        let change = LogWrite {
            install,
            entries: ready.entries().clone(),
            hard_state: ready.hs().cloned(),
            commit,
            ..LogWrite::default()
        };
        self.submit(change, Some(Box::new(on_durable)))
    }

    fn record_applied(&self, applied: u64, conf_state: &ConfState, writes: &Writes) -> Result<()> {
        let current = self.inner.lock().image.applied;
        if applied < current {
            return Err(Error(Reason::AppliedOutOfDate { applied, current }));
        }
        let change = LogWrite {
            applied: Some((applied, conf_state.clone())),
            writes: writes.clone(),
            ..LogWrite::default()
        };
        self.submit(change, None)
    }

    fn write(&self, writes: &Writes) -> Result<()> {
        let writes = writes.clone();
        self.submit_synced(LogWrite {
            writes,
            ..LogWrite::default()
        })
    }

    fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = (family.to_owned(), key.to_vec());
        Ok(self.inner.lock().image.keys.get(&key).cloned())
    }

    fn scan(&self, family: &str, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let low = (family.to_owned(), prefix.to_vec());
        let inner = self.inner.lock();
        let found = inner.image.keys.range(low..);
        let own = found
            .take_while(|((key_family, key), _)| key_family == family && key.starts_with(prefix));
        Ok(own
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect())
    }

    fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        let inner = self.inner.lock();
        let stored = inner.image.snapshot.as_ref();
        stored.map(|stored| stored.metadata.clone())
    }

    fn snapshot_bytes(&self) -> u64 {
        let inner = self.inner.lock();
        let stored = inner.image.snapshot.as_ref();
        stored.map_or(0, |stored| stored.data.len() as u64)
    }

    fn store_id(&self) -> Result<[u8; 16]> {
        Ok(self.inner.lock().store_id)
    }

    fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<MemorySnapshot> {
        let mut metadata = SnapshotMetadata::default();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(conf_state.clone());
        let data = Vec::new();
        Ok(MemorySnapshot { metadata, data })
    }

    fn finish_snapshot(&self, writer: MemorySnapshot) -> Result<MemoryStaged> {
        Ok(MemoryStaged(Stored {
            metadata: writer.metadata,
            data: writer.data.into(),
        }))
    }

    fn create_snapshot(&self, MemoryStaged(stored): MemoryStaged) -> Result<()> {
        let index = stored.metadata.index;
        let current = self.snapshot_metadata().map_or(0, |stored| stored.index);
        if index < current {
            return Err(Error(Reason::SnapshotOutOfDate { index, current }));
        }
        self.submit_synced(LogWrite {
            create: Some(stored),
            ..LogWrite::default()
        })
    }

    fn discard_snapshot(&self, index: u64) -> Result<()> {
        self.submit_synced(LogWrite {
            discard: Some(index),
            ..LogWrite::default()
        })
    }

    fn begin_with(&self, MemoryStaged(stored): MemoryStaged) -> Result<()> {
        self.submit_synced(LogWrite {
            install: Some(stored),
            ..LogWrite::default()
        })
    }

    fn open_snapshot(&self) -> Result<Option<(u64, Self::Reader)>> {
        let inner = self.inner.lock();
        let stored = inner.image.snapshot.as_ref();
        Ok(stored.map(|stored| (stored.metadata.index, Cursor::new(Arc::clone(&stored.data)))))
    }

    fn compact_without_snapshots(&self) {
        self.inner.lock().needs_snapshots = false;
    }

    fn set_async_fetch(&self, on_fetched: OnFetched) -> Result<()> {
        if let Some(held) = &mut self.inner.lock().held {
            held.fetches.on_fetched = Some(on_fetched);
        }
        Ok(())
    }

    fn compact(&self, to: u64) -> Result<()> {
        {
            let inner = self.inner.lock();
            let applied = inner.image.applied;
            let stored = inner.image.snapshot.as_ref();
            let covered = stored.map_or(0, |stored| stored.metadata.index);
            if to > applied + 1 || (to > covered + 1 && inner.needs_snapshots) {
                return Err(Error(Reason::CompactUnsafe {
                    to,
                    applied,
                    snapshot: covered,
                }));
            }
        }
        self.submit(
            LogWrite {
                compact: Some(to),
                ..LogWrite::default()
            },
            None,
        )
    }

    fn destroy(self) -> Result<Self> {
        self.sync()?;
        let inner = self.inner.lock();
        let mut image = Image::default();
        image.keys.clone_from(&inner.image.keys);
        image.keys.retain(|(family, _), _| family != METADATA);
        let held = inner.held.is_some().then(|| Held::new(image.clone()));
        let store_id = u128::from_be_bytes(inner.store_id).wrapping_add(1);
        Ok(MemoryLog::with(image, held, store_id.to_be_bytes()))
    }

    fn sync(&self) -> Result<()> {
        while self.sync_one() {}
        if self.inner.lock().failed {
            return Err(poisoned());
        }
        Ok(())
    }
}
