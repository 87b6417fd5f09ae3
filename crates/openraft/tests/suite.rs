//! openraft's own test suite for storages.
#![expect(clippy::result_large_err, reason = "the error is that of openraft")]

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::sync::Arc;

use machine::{Machine, TypeConfig};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{
    Entry, LogId, LogState, OptionalSend, RaftLogReader, StorageError, StorageIOError, Vote,
};
use raft_rocks_openraft::LogStorage;
use raft_rocks_testkit::{scratch, small_files};
use tempfile::TempDir;

#[path = "../examples/three_nodes/machine.rs"]
#[expect(dead_code, reason = "the suite does not read the machine's pairs")]
mod machine;

type Result<T> = std::result::Result<T, StorageError<u64>>;

fn new_dir() -> Result<TempDir> {
    scratch().map_err(|e| StorageIOError::write(&e).into())
}

fn open(dir: &TempDir) -> Result<LogStorage<TypeConfig>> {
    LogStorage::open_or_create(dir.path(), small_files())
        .map_err(|e| StorageIOError::read(&e).into())
}

/// Builds a new store for each test.
struct Stores;

impl StoreBuilder<TypeConfig, LogStorage<TypeConfig>, Machine, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, LogStorage<TypeConfig>, Machine)> {
        let dir = new_dir()?;
        let log = open(&dir)?;
        Ok((dir, log, Machine::default()))
    }
}

#[test]
fn storage_passes_the_suite_of_openraft() {
    Suite::test_all(Stores).unwrap();
}

/// Opens the store for each call and closes it afterwards.
#[derive(Clone)]
struct Reopened(Arc<TempDir>);

impl RaftLogReader<TypeConfig> for Reopened {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>> {
        open(&self.0)?.try_get_log_entries(range).await
    }
}

impl RaftLogStorage<TypeConfig> for Reopened {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>> {
        open(&self.0)?.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<()> {
        open(&self.0)?.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>> {
        open(&self.0)?.read_vote().await
    }

    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> Result<()> {
        open(&self.0)?.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>> {
        open(&self.0)?.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<()>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        open(&self.0)?.append(entries, callback).await
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> Result<()> {
        open(&self.0)?.truncate(log_id).await
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> Result<()> {
        open(&self.0)?.purge(log_id).await
    }
}

struct ReopenedStores;

impl StoreBuilder<TypeConfig, Reopened, Machine> for ReopenedStores {
    async fn build(&self) -> Result<((), Reopened, Machine)> {
        let log = Reopened(Arc::new(new_dir()?));
        Ok(((), log, Machine::default()))
    }
}

#[test]
fn storage_passes_the_suite_if_each_call_reopens_it() {
    Suite::test_all(ReopenedStores).unwrap();
}
