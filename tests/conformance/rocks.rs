//! The storage of this crate under the conformance suite.

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Ready, Storage};
use raft_rocks::RaftMachineStorage;
use raft_rocks_testkit::{DEADLINE, small_files};
use raft_storage_conformance::{
    AsyncStoreUnderTest, OnDurable, OnFetched, ReadyWrite, Step, StepError, StoreUnderTest,
};
use tempfile::TempDir;

/// Blocks a thread.
struct Pause {
    reached: Sender<()>,
    released: Receiver<()>,
}

impl Pause {
    /// Returns the pause, a receiver of the thread's arrival, and a sender whose drop releases it.
    fn new() -> (Self, Receiver<()>, Sender<()>) {
        let (release, released) = mpsc::channel();
        let (reached, arrival) = mpsc::channel();
        (Pause { reached, released }, arrival, release)
    }

    fn wait(self) {
        self.reached.send(()).unwrap_or_default();
        // Fails as soon as the sender is dropped.
        let _ = self.released.recv();
    }
}

/// A store with small limits. Even the short logs of the suite are thus read from both the cache
/// and the disk, and its snapshots are stored both in records and in files.
pub struct Rocks {
    /// Each blocks a thread of the store until it is dropped.
    held: Vec<Sender<()>>,
    /// Whether RocksDB blocks all writers.
    stopped: bool,
    /// Blocks the report of the next fetch.
    next_fetch: Arc<Mutex<Option<Pause>>>,
    /// `None` only while it is closed.
    storage: Option<RaftMachineStorage>,
    /// Whether the database's directory was moved away.
    broken: bool,
    dir: TempDir,
}

impl Rocks {
    fn open(path: PathBuf) -> raft_rocks::Result<RaftMachineStorage> {
        let mut options = small_files();
        options.entry_cache_bytes = Some(16 << 10);
        options.snapshot_inline_bytes_max = 4 << 10;
        RaftMachineStorage::open_or_create(path, options)
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("store")
    }

    /// Blocks or unblocks all writes in RocksDB, through its limit of SST files in level 0. With a
    /// limit of 0, every write waits for a compaction that never runs. 36 is RocksDB's default.
    fn stop_writes(&mut self, stopped: bool) -> Step {
        let limit = if stopped { "0" } else { "36" };
        let database = self.storage().store().raw_database();
        database.set_options(&[("level0_stop_writes_trigger", limit)])?;
        self.stopped = stopped;
        Ok(())
    }

    /// Releases all blocked threads and writes.
    fn let_go(&mut self) -> Step {
        self.held.clear();
        if self.stopped {
            self.stop_writes(false)?;
        }
        Ok(())
    }

    /// Returns the database's directory, and its place while the disk is broken.
    fn database(&self) -> [PathBuf; 2] {
        [self.path().join("db"), self.dir.path().join("elsewhere")]
    }
}

impl StoreUnderTest for Rocks {
    type Storage = RaftMachineStorage;

    fn fresh() -> Result<Self, StepError> {
        let dir = raft_rocks_testkit::scratch()?;
        let mut rocks = Rocks {
            held: Vec::new(),
            stopped: false,
            next_fetch: Arc::default(),
            storage: None,
            broken: false,
            dir,
        };
        rocks.storage = Some(Rocks::open(rocks.path())?);
        Ok(rocks)
    }

    fn storage(&self) -> &RaftMachineStorage {
        self.storage.as_ref().expect("the store is open")
    }

    fn applied(&self) -> Result<u64, StepError> {
        Ok(self.storage().applied_index())
    }

    fn states(&self) -> Result<RaftState, StepError> {
        let storage = self.storage();
        Ok(RaftState::new(storage.hard_state(), storage.conf_state()))
    }

    fn append(&mut self, entries: &[Entry]) -> Step {
        Ok(self.storage().append(entries)?)
    }

    fn set_hard_state(&mut self, hard_state: &HardState) -> Step {
        Ok(self.storage().set_hard_state(hard_state)?)
    }

    fn set_commit(&mut self, commit: u64) -> Step {
        Ok(self.storage().set_commit(commit)?)
    }

    fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Step {
        Ok(self
            .storage()
            .set_applied_and_conf_state(applied, conf_state)?)
    }

    fn set_applied(&mut self, applied: u64) -> Step {
        Ok(self.storage().set_applied(applied)?)
    }

    fn write(&mut self, write: &ReadyWrite) -> Step {
        let mut batch = self.storage().batch().append(&write.entries);
        if let Some(snapshot) = &write.snapshot {
            batch = batch.apply_snapshot(snapshot);
        }
        if let Some(hard_state) = &write.hard_state {
            batch = batch.set_hard_state(hard_state);
        }
        Ok(batch.write()?)
    }

    fn install(&mut self, snapshot: &Snapshot) -> Step {
        // Like the snapshot of a `Ready`, this one must replace the whole log, even if the log has
        // a matching entry. The truncation removes the entries after it.
        let batch = self.storage().batch().apply_snapshot(snapshot);
        Ok(batch.truncate(snapshot.get_metadata().index + 1).write()?)
    }

    fn create_snapshot(&mut self, index: u64, conf_state: &ConfState, data: &[u8]) -> Step {
        Ok(self.storage().create_snapshot(index, conf_state, data)?)
    }

    fn compact(&mut self, to: u64) -> Step {
        Ok(self.storage().compact(to)?)
    }

    fn reopen(&mut self) -> Step {
        self.let_go()?;
        // The old handle locks the directory.
        self.storage = None;
        if std::mem::take(&mut self.broken) {
            let [database, elsewhere] = self.database();
            std::fs::rename(elsewhere, database)?;
        }
        self.storage = Some(Rocks::open(self.path())?);
        Ok(())
    }
}

impl AsyncStoreUnderTest for Rocks {
    fn submit_ready(&mut self, ready: &mut Ready, on_durable: OnDurable) -> Step {
        let on_durable =
            move |result: raft_rocks::Result<()>| on_durable(result.map_err(Into::into));
        Ok(self.storage().submit_ready(ready, on_durable)?)
    }

    fn submit_applied(&mut self, applied: u64) -> Option<Step> {
        let batch = self.storage().batch().set_applied(applied);
        Some(batch.submit(drop).map_err(Into::into))
    }

    fn persisted_index(&self) -> Result<u64, StepError> {
        Ok(self.storage().persisted_index())
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.storage().store().stats().syncs)
    }

    /// Blocks the committer in a callback, and all later writes in RocksDB.
    fn hold(&mut self) -> Step {
        let (pause, arrival, release) = Pause::new();
        let batch = self.storage().batch().must_sync();
        batch.submit(move |_| pause.wait())?;
        arrival.recv_timeout(DEADLINE)?;
        self.held.push(release);
        self.stop_writes(true)
    }

    /// Blocks the thread that fetches entries. The call requests an uncached entry, and pauses the
    /// thread in the callback that reports this fetch.
    fn hold_fetches(&mut self) -> Step {
        let (pause, arrival, release) = Pause::new();
        *self.next_fetch.lock().expect("not poisoned") = Some(pause);
        let low = self.storage().log_range().start;
        let context = GetEntriesContext::empty(true);
        let read = Storage::entries(self.storage(), low, low + 1, None, context);
        if read.is_ok() {
            return Err("the entry is cached".into());
        }
        arrival.recv_timeout(DEADLINE)?;
        self.held.push(release);
        Ok(())
    }

    fn release(&mut self) -> Step {
        self.let_go()
    }

    /// Makes all writes fail. The call moves the database's directory away and forces a flush,
    /// after whose failure RocksDB stops for good.
    fn break_disk(&mut self) -> Step {
        let [database, elsewhere] = self.database();

        // Blocked writers would prevent the flush.
        if self.stopped {
            self.stop_writes(false)?;
        }
        std::fs::rename(database, elsewhere)?;
        self.broken = true;
        let db = self.storage().store().raw_database();
        match db.flush_cf(
            &db.cf_handle(raft_rocks::internal::STATE_COLUMN_FAMILY)
                .ok_or("no states")?,
        ) {
            Err(_) => Ok(()),
            Ok(()) => Err("the flush succeeded without its directory".into()),
        }
    }

    /// Empties the entry cache by reopening the store. Only appends fill the cache.
    fn cool(&mut self) -> Step {
        self.reopen()
    }

    fn set_async_fetch(&mut self, on_fetched: OnFetched) -> Step {
        let next_fetch = Arc::clone(&self.next_fetch);
        let report = move |context| match next_fetch.lock().expect("not poisoned").take() {
            Some(pause) => pause.wait(),
            None => on_fetched(context),
        };
        Ok(self.storage().set_async_fetch(Some(Arc::new(report)))?)
    }
}

impl Drop for Rocks {
    /// Releases the blocked threads, because the close of the store waits for them.
    fn drop(&mut self) {
        // An error means a broken disk, which unblocks the threads as well.
        let _ = self.let_go();
    }
}
