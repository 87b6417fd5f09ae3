//! A durable store with the interface of raft-rs's `MemStorage`.
//!
//! This crate is only for tests. Its API follows that of raft-rs 0.7.
//!
//! Tests that were written against `MemStorage` run on raft-rocks when they import this type
//! instead:
//!
//! ```
//! // Before: use raft::storage::MemStorage;
//! use raft_rocks_memstorage::MemStorage;
//!
//! let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
//! storage.wl().mut_hard_state().term = 5;
//! assert_eq!(storage.rl().hard_state().term, 5);
//! ```
//!
//! Each storage has a temporary directory, which its last clone deletes. Like `MemStorage`, it
//! panics when a test misuses it. It also panics at states that no node can have, such as entries
//! of term 0, or a second vote in a term, because raft-rocks refuses to store them.
//!
//! In an application, use [`RaftMachineStorage`] itself.

use std::fmt::Display;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use parking_lot::{FairMutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};
use raft_rocks::{RaftMachineStorage, StoreOptions};
use tempfile::TempDir;

/// A store in a temporary directory. Clones share it.
#[derive(Clone, Debug)]
pub struct MemStorage {
    core: Arc<RwLock<MemStorageCore>>,
    /// Held while a thread waits for `core`. That lock is not fair, and a writer holds it across a
    /// sync, so a loop of writes would otherwise starve the readers.
    turn: Arc<FairMutex<()>>,
}

/// The content of a [`MemStorage`].
#[derive(Debug)]
pub struct MemStorageCore {
    // Fields are dropped in order, so the store is closed before its directory is deleted.
    storage: RaftMachineStorage,
    _dir: TempDir,
    /// The hard state as the test has set it. Its commit index can be ahead of the stored one.
    hard_state: HardState,
    snapshot_unavailable: bool,
    log_unavailable: bool,
    /// The context of the last postponed read.
    context: Option<GetEntriesContext>,
}

/// The hard state, which is stored when this value is dropped.
#[derive(Debug)]
pub struct MutHardState<'a> {
    core: &'a mut MemStorageCore,
    hard_state: HardState,
}

/// Returns the value, or ends the test with the error of raft-rocks.
fn or_panic<T>(result: std::result::Result<T, impl Display>) -> T {
    result.unwrap_or_else(|e| panic!("raft-rocks: {e}"))
}

impl Default for MemStorage {
    fn default() -> Self {
        let dir = or_panic(tempfile::tempdir());
        let mut options = StoreOptions::default();
        options.reserve_bytes = Some(0);
        let storage = or_panic(RaftMachineStorage::create(dir.path(), options));

        let core = MemStorageCore {
            storage,
            _dir: dir,
            hard_state: HardState::default(),
            snapshot_unavailable: false,
            log_unavailable: false,
            context: None,
        };
        MemStorage {
            core: Arc::new(RwLock::new(core)),
            turn: Arc::default(),
        }
    }
}

impl MemStorage {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a store with this configuration.
    pub fn new_with_conf_state<T>(conf_state: T) -> Self
    where
        ConfState: From<T>,
    {
        let storage = Self::new();
        storage.initialize_with_conf_state(conf_state);
        storage
    }

    /// Gives a store its first configuration.
    pub fn initialize_with_conf_state<T>(&self, conf_state: T)
    where
        ConfState: From<T>,
    {
        let mut core = self.wl();
        let current = core.storage.conf_state();
        assert!(
            current == ConfState::default(),
            "it has the configuration {current:?}"
        );
        core.set_conf_state(ConfState::from(conf_state));
    }

    /// Locks the content for reading.
    pub fn rl(&self) -> RwLockReadGuard<'_, MemStorageCore> {
        let _turn = self.turn.lock();
        self.core.read()
    }

    /// Locks the content for writing.
    pub fn wl(&self) -> RwLockWriteGuard<'_, MemStorageCore> {
        let _turn = self.turn.lock();
        self.core.write()
    }
}

impl MemStorageCore {
    /// Stores a hard state.
    ///
    /// The commit index may refer to a snapshot or to entries that the test stores next. It is
    /// written as soon as the log has reached it.
    pub fn set_hardstate(&mut self, hard_state: HardState) {
        let mut storable = hard_state.clone();
        storable.commit = self.storage.hard_state().commit;
        or_panic(self.storage.set_hard_state(&storable));
        self.hard_state = hard_state;
    }

    /// Stores the commit index of the last hard state, as far as the log has its entries.
    fn store_commit(&mut self) {
        let mut storable = self.hard_state.clone();
        storable.commit = storable.commit.min(self.storage.log_range().end - 1);
        or_panic(self.storage.set_hard_state(&storable));
    }

    /// Returns the hard state.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Returns the hard state for changes, which are stored when the returned value is dropped.
    pub fn mut_hard_state(&mut self) -> MutHardState<'_> {
        let hard_state = self.hard_state.clone();
        MutHardState {
            core: self,
            hard_state,
        }
    }

    /// Commits the entries up to `index`, and raises the term to that of the last one.
    ///
    /// # Errors
    /// It returns no error, but panics if the log has no entry at `index`.
    pub fn commit_to(&mut self, index: u64) -> Result<()> {
        let range = self.storage.log_range();
        assert!(range.contains(&index), "no entry {index} in {range:?}");

        let term = or_panic(self.storage.term_at(index));
        let mut hard_state = self.hard_state.clone();
        hard_state.commit = index;
        if hard_state.term < term {
            hard_state.term = term;
            hard_state.vote = 0;
        }
        self.set_hardstate(hard_state);
        Ok(())
    }

    /// Stores a configuration.
    ///
    /// # Panics
    /// If the configuration is new and invalid, for instance because it has no voter or has an id
    /// twice.
    pub fn set_conf_state(&mut self, conf_state: ConfState) {
        let applied = self.storage.applied_index();
        or_panic(
            self.storage
                .set_applied_and_conf_state(applied, &conf_state),
        );
    }

    /// Commits the entries up to `index`, and stores a configuration.
    ///
    /// # Errors
    /// It returns no error, but panics if the log has no entry at `index`.
    pub fn commit_to_and_set_conf_states(
        &mut self,
        index: u64,
        conf_state: Option<ConfState>,
    ) -> Result<()> {
        self.commit_to(index)?;
        if let Some(conf_state) = conf_state {
            self.set_conf_state(conf_state);
        }
        Ok(())
    }

    /// Replaces the log by a snapshot.
    ///
    /// As in raft-rs, and unlike `RaftMachineStorage::apply_snapshot`, it also deletes later
    /// entries that do not conflict. Pass only the snapshot of a `Ready`, never one of this node's
    /// own state.
    ///
    /// # Errors
    /// [`StorageError::SnapshotOutOfDate`]: the snapshot is older than the log, or than its commit
    /// index.
    pub fn apply_snapshot(&mut self, snapshot: Snapshot) -> Result<()> {
        let index = snapshot.get_metadata().index;
        if index < self.storage.log_range().start || index < self.storage.hard_state().commit {
            return Err(Error::Store(StorageError::SnapshotOutOfDate));
        }

        let batch = self.storage.batch().apply_snapshot(&snapshot);
        or_panic(batch.truncate(index.saturating_add(1)).write());
        self.reload_hard_state();
        Ok(())
    }

    /// Removes the entries before `index`, which then count as applied.
    ///
    /// # Errors
    /// It returns no error, but panics if the entries before `index` do not exist.
    pub fn compact(&mut self, index: u64) -> Result<()> {
        if index <= self.storage.log_range().start {
            return Ok(());
        }
        self.store_commit();

        // Unlike `MemStorage`, raft-rocks compacts only entries that a snapshot covers.
        let last = index - 1;
        let conf_state = self.storage.conf_state();
        let snapshot = self.storage.snapshot_metadata();
        if snapshot.is_none_or(|snapshot| snapshot.index < last) {
            or_panic(self.storage.create_snapshot(last, &conf_state, b""));
        }

        or_panic(self.storage.compact(index));
        self.reload_hard_state();
        Ok(())
    }

    /// Appends entries, and replaces existing ones from the first of their indexes on.
    ///
    /// As in raft-rs, and unlike `RaftMachineStorage::append`, it also deletes later entries that
    /// do not conflict. Pass only the entries of a `Ready`.
    ///
    /// # Errors
    /// It returns no error, but panics if the entries do not continue the log.
    pub fn append(&mut self, entries: &[Entry]) -> Result<()> {
        if let Some(last) = entries.last() {
            let batch = self.storage.batch().truncate(last.index.saturating_add(1));
            or_panic(batch.append(entries).replicated().write());
        }
        self.store_commit();
        Ok(())
    }

    /// Makes the next snapshot temporarily unavailable.
    pub fn trigger_snap_unavailable(&mut self) {
        self.snapshot_unavailable = true;
    }

    /// Makes entries for followers temporarily unavailable, or available again.
    pub fn trigger_log_unavailable(&mut self, unavailable: bool) {
        self.log_unavailable = unavailable;
    }

    /// Returns the context of the last read that found the log temporarily unavailable.
    pub fn take_get_entries_context(&mut self) -> Option<GetEntriesContext> {
        self.context.take()
    }

    fn reload_hard_state(&mut self) {
        self.hard_state = self.storage.hard_state();
    }
}

impl Deref for MutHardState<'_> {
    type Target = HardState;

    fn deref(&self) -> &HardState {
        &self.hard_state
    }
}

impl DerefMut for MutHardState<'_> {
    fn deref_mut(&mut self) -> &mut HardState {
        &mut self.hard_state
    }
}

impl Drop for MutHardState<'_> {
    fn drop(&mut self) {
        if self.hard_state != self.core.hard_state {
            self.core
                .set_hardstate(std::mem::take(&mut self.hard_state));
        }
    }
}

impl Storage for MemStorage {
    fn initial_state(&self) -> Result<RaftState> {
        let core = self.rl();
        let hard_state = core.hard_state.clone();
        Ok(RaftState::new(hard_state, core.storage.conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let mut core = self.wl();
        let blocking = GetEntriesContext::empty(false);
        let entries = core.storage.entries(low, high, max_size, blocking)?;

        if core.log_unavailable && context.can_async() {
            core.context = Some(context);
            return Err(Error::Store(StorageError::LogTemporarilyUnavailable));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.rl().storage.term(index)
    }

    fn first_index(&self) -> Result<u64> {
        self.rl().storage.first_index()
    }

    fn last_index(&self) -> Result<u64> {
        self.rl().storage.last_index()
    }

    /// Returns a snapshot of the committed entries, without data.
    fn snapshot(&self, request_index: u64, _to: u64) -> Result<Snapshot> {
        let mut core = self.wl();
        if std::mem::take(&mut core.snapshot_unavailable) {
            let unavailable = StorageError::SnapshotTemporarilyUnavailable;
            return Err(Error::Store(unavailable));
        }

        let commit = core.hard_state.commit;
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = commit.max(request_index);
        metadata.term = or_panic(core.storage.term_at(commit));
        metadata.set_conf_state(core.storage.conf_state());
        Ok(snapshot)
    }
}
