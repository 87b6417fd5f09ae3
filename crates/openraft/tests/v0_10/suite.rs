//! openraft's own test suite for storages.

use std::fmt::Debug;
use std::io::Result;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft_0_10::StorageError;
use openraft_0_10::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft_0_10::testing::log::{StoreBuilder, Suite};
use openraft_0_10::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use raft_rocks_openraft::v0_10::{LogStorage, SupportedConfig};
use raft_rocks_testkit::{scratch, small_files};
use tempfile::TempDir;

use crate::machine::Machine;
use crate::types::{Log, OneLeaderPerTerm, Types, open};

type Built<C, G, L> = std::result::Result<(G, L, Machine<C>), StorageError<C>>;

/// Builds a new store for each test.
struct Stores;

impl<C: SupportedConfig<R = ()>> StoreBuilder<C, LogStorage<C>, Machine<C>, TempDir> for Stores {
    async fn build(&self) -> Built<C, TempDir, LogStorage<C>> {
        let dir = scratch().unwrap();
        let log = LogStorage::open_or_create(dir.path(), small_files()).unwrap();
        Ok((dir, log, Machine::default()))
    }
}

#[tokio::test]
async fn storage_passes_the_suite_of_openraft() {
    Suite::<Types, _, _, _, _>::test_all(Stores).await.unwrap();
}

#[tokio::test]
async fn storage_passes_the_suite_with_one_leader_per_term() {
    let passed = Suite::<OneLeaderPerTerm, _, _, _, _>::test_all(Stores);
    passed.await.unwrap();
}

/// Opens the store for each call and closes it afterwards.
#[derive(Clone)]
struct Reopened(Arc<TempDir>);

impl Reopened {
    fn open(&self) -> Log {
        open(self.0.path())
    }
}

impl RaftLogReader<Types> for Reopened {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<EntryOf<Types>>> {
        self.open().try_get_log_entries(range).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<EntryOf<Types>>> {
        self.open().limited_get_log_entries(start, end).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<Types>>> {
        self.open().read_vote().await
    }
}

impl RaftLogStorage<Types> for Reopened {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        self.open().get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> Result<()> {
        self.open().save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> Result<()> {
        self.open().save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<Types>>> {
        self.open().read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        self.open().append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> Result<()> {
        self.open().truncate_after(last).await
    }

    async fn purge(&mut self, log_id: LogIdOf<Types>) -> Result<()> {
        self.open().purge(log_id).await
    }
}

struct ReopenedStores;

impl StoreBuilder<Types, Reopened, Machine<Types>> for ReopenedStores {
    async fn build(&self) -> Built<Types, (), Reopened> {
        let log = Reopened(Arc::new(scratch().unwrap()));
        Ok(((), log, Machine::default()))
    }
}

#[tokio::test]
async fn storage_passes_the_suite_if_each_call_reopens_it() {
    Suite::test_all(ReopenedStores).await.unwrap();
}
