//! An application that implements openraft 0.9's old trait `RaftStorage`.
#![allow(clippy::unwrap_used, reason = "a test may stop")]
#![expect(deprecated, reason = "the old trait is the subject")]

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::Cursor;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use machine::{Machine, Put, TypeConfig};
use network::Network;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine, RaftStorage};
use openraft::testing::{StoreBuilder, Suite};
use openraft::{
    BasicNode, Config, Entry, LogId, LogState, Raft, RaftLogReader, ServerState, Snapshot,
    SnapshotMeta, StorageError, StoredMembership, Vote,
};
use raft_rocks_openraft::{LegacyStorage, LogStorage};
use raft_rocks_testkit::{scratch, small_files};
use tempfile::TempDir;

#[path = "../examples/three_nodes/machine.rs"]
mod machine;
#[path = "../examples/three_nodes/network.rs"]
#[expect(dead_code, reason = "a single node sends no messages")]
mod network;

type Log = LogStorage<TypeConfig>;
type Result<T> = std::result::Result<T, StorageError<u64>>;

/// Log and state machine behind the old trait. A clone is another handle of both.
#[derive(Clone)]
struct Old {
    log: Log,
    machine: Machine,
}

impl Old {
    fn new(dir: &TempDir) -> Old {
        Old {
            log: Log::create(dir.path().join("old"), small_files()).unwrap(),
            machine: Machine::default(),
        }
    }
}

impl RaftLogReader<TypeConfig> for Old {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>> {
        self.log.try_get_log_entries(range).await
    }
}

impl RaftStorage<TypeConfig> for Old {
    type LogReader = Self;
    type SnapshotBuilder = Machine;

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<()> {
        self.log.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>> {
        self.log.read_vote().await
    }

    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> Result<()> {
        self.log.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>> {
        self.log.read_committed().await
    }

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn append_to_log<I>(&mut self, entries: I) -> Result<()>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
    {
        self.log.blocking_append(Vec::from_iter(entries)).await
    }

    async fn delete_conflict_logs_since(&mut self, log_id: LogId<u64>) -> Result<()> {
        self.log.truncate(log_id).await
    }

    async fn purge_logs_upto(&mut self, log_id: LogId<u64>) -> Result<()> {
        self.log.purge(log_id).await
    }

    async fn last_applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        self.machine.applied_state().await
    }

    async fn apply_to_state_machine(&mut self, entries: &[Entry<TypeConfig>]) -> Result<Vec<()>> {
        self.machine.apply(entries.to_vec()).await
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.machine.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        self.machine.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<()> {
        self.machine.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>> {
        self.machine.get_current_snapshot().await
    }
}

type Legacy = LegacyStorage<Old>;

struct Stores;

impl StoreBuilder<TypeConfig, Legacy, Legacy, TempDir> for Stores {
    async fn build(&self) -> Result<(TempDir, Legacy, Legacy)> {
        let dir = scratch().unwrap();
        let legacy = LegacyStorage(Old::new(&dir));
        Ok((dir, legacy.clone(), legacy))
    }
}

#[test]
fn legacy_storage_passes_the_suite_of_openraft() {
    Suite::test_all(Stores).unwrap();
}

/// Runs a cluster of one node for one write.
async fn put(log: impl RaftLogStorage<TypeConfig>, machine: Legacy, key: &str) {
    let config = Arc::new(Config::default().validate().unwrap());
    let node = Raft::new(1, config, Network::default(), log, machine);
    let node = node.await.unwrap();
    if !node.is_initialized().await.unwrap() {
        node.initialize(BTreeSet::from([1])).await.unwrap();
    }
    let wait = node.wait(Some(Duration::from_secs(60)));
    wait.state(ServerState::Leader, "a leader").await.unwrap();
    let key = key.to_owned();
    let value = String::new();
    node.client_write(Put { key, value }).await.unwrap();
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn node_of_the_old_trait_continues_with_a_copy_of_its_log() {
    let dir = scratch().unwrap();
    let mut old = Old::new(&dir);
    let legacy = |old: &Old| LegacyStorage(old.clone());
    put(legacy(&old), legacy(&old), "before").await;
    let old_state = old.get_log_state().await.unwrap();
    // The copied entries must restore the machine.
    old.machine = Machine::default();

    let mut machine = legacy(&old);
    let mut log = Log::create(dir.path().join("new"), small_files()).unwrap();
    log.copy_from(&mut machine).await.unwrap();
    assert_eq!(log.read_vote().await, old.read_vote().await);
    put(log, machine, "after").await;
    assert!(old.machine.pairs().keys().eq(["after", "before"]));
    assert_eq!(old.get_log_state().await.unwrap(), old_state);
}
